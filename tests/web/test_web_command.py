"""`demo-t2v web`."""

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

from demo_t2v.web.proxies import without_proxies
from helpers import in_process
from helpers.processes import started
from helpers.program import COMMAND, ENVIRONMENT, PYTHON, assert_one_line

NEW_GRADIO = """
import sys, tempfile, demo_t2v.__main__
tempfile.tempdir = None  # so that TMPDIR is read again
for name in [name for name in sys.modules if name.startswith(("gradio", "demo_t2v.web"))]:
    del sys.modules[name]
demo_t2v.__main__.main()
"""
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@pytest.fixture
def silent_proxy():
    """The address of a proxy that does not answer."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.setblocking(False)
        with pytest.raises(BlockingIOError):  # nobody has asked it
            server.accept()


def test_a_port_that_is_taken(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        done = in_process.run(tmp_path, "web", "--port", port)
    assert_one_line(done, 2, f"port {port}", "--port")


@pytest.mark.parametrize(("words", "model"), [((), "toys"), (("--model", "sprites"), "sprites")])
def test_it_opens_with_figures_that_walk(tmp_path, monkeypatch, words, model):
    serve = Mock()
    monkeypatch.setattr("demo_t2v.web.server.serve", serve)
    assert in_process.run(tmp_path, "web", *words).returncode == 0
    assert serve.call_args.args[0].model == model


@pytest.mark.parametrize("name", ["missing.pem", "text.pem"])
def test_certificates_that_cannot_be_read(tmp_path, monkeypatch, name):
    (tmp_path / "text.pem").write_text("no certificate")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / name))
    for command in ("web", "info"):
        done = in_process.run(tmp_path, command, "--model", "someone/model")
        assert_one_line(done, 2, "SSL_CERT_FILE", str(tmp_path / name), "unset it")


def test_gradio_may_be_missing(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, "demo_t2v.web.server", raising=False)
    monkeypatch.setitem(sys.modules, "gradio", None)
    assert_one_line(in_process.run(tmp_path, "web"), 2, "pip install 'gradio")


def test_it_serves_with_a_login_until_ctrl_c(tiny_folder):
    words = ("web", "--model", tiny_folder, "--port", 0, "--auth", "ada:lovelace")
    with started([*COMMAND, *words], env=ENVIRONMENT, **PIPES) as process:
        address, *rest = process.stdout.readline().split()
        assert " ".join(rest) == "(Ctrl-C ends it)"
        with pytest.raises(HTTPError, match="401"):
            urlopen(f"{address}config", timeout=60)
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=60)
    assert (process.returncode, stderr) == (130, "demo-t2v: stopped\n")


def test_it_needs_no_proxy_and_may_be_behind_one(tmp_path, tiny_folder, silent_proxy):
    """Gradio reads the variables while it is imported, so the program imports it anew.

    A proxy in front of the page cuts the path off, so the page asks for all it needs below it.
    """
    proxies = {
        "http_proxy": f"http://{silent_proxy}",
        "HTTPS_PROXY": "nonsense://x",
        "ALL_PROXY": f"socks5://{silent_proxy}",
        "NO_PROXY": "example.org",
    }
    words = ("web", "--model", tiny_folder, "--port", 0, "--root-path", "/demo")
    environment = ENVIRONMENT | {"TMPDIR": str(tmp_path)} | proxies
    with started([PYTHON, "-c", NEW_GRADIO, *words], env=environment, **PIPES) as process:
        line = process.stdout.readline()
        assert line.startswith("http://127.0.0.1:"), process.stderr.read()
        proxied = {"Host": "example.org", "X-Forwarded-Proto": "https"}
        for headers, root in (
            ({}, f"{line.split()[0]}demo"),
            (proxied, "https://example.org/demo"),
        ):
            with urlopen(
                Request(f"{line.split()[0]}config", headers=headers), timeout=60
            ) as answer:
                assert json.load(answer)["root"] == root
        assert list(tmp_path.glob("demo-t2v-web-*"))
    assert process.returncode == 130  # by SIGTERM
    assert not list(tmp_path.glob("demo-t2v-web-*"))


@pytest.mark.skipif(find_spec("socksio") is not None, reason="httpx has what SOCKS needs")
def test_a_public_address_by_a_socks_proxy(tmp_path, tiny_folder, silent_proxy, monkeypatch):
    monkeypatch.setenv("ALL_PROXY", f"socks5://{silent_proxy}")
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # the program sets it for good
    tunnel = Mock(side_effect=KeyboardInterrupt)  # instead of a request to Gradio's server
    monkeypatch.setattr("gradio.networking.setup_tunnel", tunnel)
    done = in_process.run(tmp_path, "web", "--model", tiny_folder, "--port", 0, "--share")
    gr.close_all(verbose=False)
    assert_one_line(done, 2, "share: ", "SOCKS", "pip install 'httpx[socks]'")


def test_proxies_are_restored(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "example.org")
    monkeypatch.delenv("no_proxy", raising=False)
    with without_proxies("localhost", "127.0.0.1"):
        assert os.environ["NO_PROXY"] == "example.org,localhost,127.0.0.1"
    assert os.environ["NO_PROXY"] == "example.org"
    assert "no_proxy" not in os.environ
