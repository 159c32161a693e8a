"""Tests for the `demo-t2v web` command."""

import json
import os
import signal
import socket
import subprocess
import sys
from importlib.util import find_spec
from unittest.mock import Mock
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import gradio as gr
import pytest

from demo_t2v.web.proxies import bypass_proxies
from helpers import in_process
from helpers.hub import hub_at
from helpers.processes import started
from helpers.program import COMMAND, ENVIRONMENT, assert_one_line, free_port
from helpers.systems import IS_WINDOWS, needs_signals

PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@pytest.fixture
def silent_proxy():
    """The address of a proxy that never responds. Fails the test if anything connects to it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.setblocking(False)
        with pytest.raises(BlockingIOError):  # no pending connection
            server.accept()


def test_busy_port_is_reported(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        done = in_process.run(tmp_path, "web", "--port", port)
    assert_one_line(done, 2, f"port {port}", "--port")


@pytest.mark.parametrize(
    ("arguments", "model"), [((), "tiny"), (("--model", "sprites"), "sprites")]
)
def test_selector_is_offered_only_without_a_model_option(tmp_path, monkeypatch, arguments, model):
    serve = Mock()
    monkeypatch.setattr("demo_t2v.web.server.serve", serve)
    assert in_process.run(tmp_path, "web", *arguments).returncode == 0
    assert serve.call_args.args[0].model == model
    assert serve.call_args.kwargs["model_selector"] == (not arguments)


def test_options_reach_the_server(tmp_path, monkeypatch):
    serve = Mock()
    monkeypatch.setattr("demo_t2v.web.server.serve", serve)
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # restores what the CLI overwrites
    line = "web --scheduler euler --cache deep --cache-interval 3 --max-queue 7 --root-path /demo"
    assert in_process.run(tmp_path, *line.split()).returncode == 0
    config = serve.call_args.args[0]
    assert (config.scheduler, config.cache, config.cache_interval) == ("euler", "deep", 3)
    assert serve.call_args.kwargs.items() >= {"max_queue": 7, "root_path": "/demo"}.items()


@pytest.mark.parametrize("name", ["missing.pem", "text.pem"])
def test_unreadable_certificates_are_reported(tmp_path, monkeypatch, name):
    (tmp_path / "text.pem").write_text("no certificate")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / name))
    for command in ("web", "info"):
        with hub_at(f"https://127.0.0.1:{free_port()}", tmp_path):
            done = in_process.run(tmp_path, command, "--model", "someone/model")
        assert_one_line(done, 2, "SSL_CERT_FILE", str(tmp_path / name), "unset it")


def test_missing_gradio_is_reported(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, "demo_t2v.web.server", raising=False)
    monkeypatch.setitem(sys.modules, "gradio", None)
    assert_one_line(in_process.run(tmp_path, "web"), 2, "pip install ", "gradio<")


@needs_signals
def test_serves_with_a_login_until_interrupted(flat_folder):
    arguments = ("web", "--model", flat_folder, "--port", 0, "--auth", "ada:lovelace")
    with started([*COMMAND, *arguments], env=ENVIRONMENT, **PIPES) as process:
        address, *rest = process.stdout.readline().split()
        assert " ".join(rest) == "(press Ctrl-C to stop)"
        with pytest.raises(HTTPError, match="401"):
            urlopen(f"{address}config", timeout=60)
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=60)
    assert (process.returncode, stderr) == (130, "demo-t2v: stopped\n")


@pytest.mark.slow
def test_ignores_proxy_variables_and_supports_a_root_path(tmp_path, flat_folder, silent_proxy):
    """Gradio reads the proxy variables at import time, so this test avoids the fork server.

    A reverse proxy strips the root path, so the UI must add that path to all of its URLs.
    """
    proxies = {
        "http_proxy": f"http://{silent_proxy}",
        "HTTPS_PROXY": "nonsense://x",
        "ALL_PROXY": f"socks5://{silent_proxy}",
        "NO_PROXY": "example.org",
    }
    arguments = ("web", "--model", flat_folder, "--port", 0, "--root-path", "/demo")
    environment = ENVIRONMENT | {"TMPDIR": str(tmp_path)} | proxies
    with started(
        [sys.executable, "-m", "demo_t2v", *arguments], env=environment, **PIPES
    ) as process:
        line = process.stdout.readline()
        assert line.startswith("http://127.0.0.1:"), process.stderr.read()
        proxied = {"Host": "example.org", "X-Forwarded-Proto": "https"}
        for headers, root in (
            ({}, f"{line.split()[0]}demo"),
            (proxied, "https://example.org/demo"),
        ):
            with urlopen(
                Request(f"{line.split()[0]}config", headers=headers), timeout=60
            ) as response:
                assert json.load(response)["root"] == root
        assert list(tmp_path.glob("demo-t2v-web-*"))
    if not IS_WINDOWS:  # where terminating a process gives it no chance to clean up
        assert process.returncode == 130  # after SIGTERM
        assert not list(tmp_path.glob("demo-t2v-web-*"))


@pytest.mark.skipif(find_spec("socksio") is not None, reason="socksio is installed")
def test_share_through_a_socks_proxy_requires_socksio(
    tmp_path, flat_folder, silent_proxy, monkeypatch
):
    monkeypatch.setenv("ALL_PROXY", f"socks5://{silent_proxy}")
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # restores what the CLI overwrites
    tunnel = Mock(side_effect=KeyboardInterrupt)  # avoids contacting Gradio's server
    monkeypatch.setattr("gradio.networking.setup_tunnel", tunnel)
    done = in_process.run(tmp_path, "web", "--model", flat_folder, "--port", 0, "--share")
    gr.close_all(verbose=False)
    assert_one_line(done, 2, "--share", "SOCKS", "pip install socksio")


def test_proxies_are_restored(monkeypatch):
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.setenv("NO_PROXY", "example.org")
    before = dict(os.environ)
    with bypass_proxies("localhost", "127.0.0.1"):
        assert os.environ["NO_PROXY"] == "example.org,localhost,127.0.0.1"
    assert dict(os.environ) == before
