"""Tests for the signal handlers and for the wrapper around the DeepSpeed launcher."""

import os
import signal
import subprocess
import sys
from unittest.mock import MagicMock, Mock

import pytest

from demo_t2v.core import signals, supervisor
from helpers.program import (
    ENVIRONMENT,
    PYTHON,
    ROOT,
    TIMEOUT,
    assert_one_line,
    build_python_path,
    run,
)
from helpers.stages import AUTOENCODER, load
from helpers.systems import needs_deepspeed, needs_fork, needs_launcher, needs_signals

EIGHT_GPUS = """
import os
from functools import cache
from types import SimpleNamespace

import local_only  # this file hides the network guard's own sitecustomize.py

def list_visible():
    return os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7").split(",")

if "LOCAL_RANK" in os.environ:
    os.mkdir("gpu-" + list_visible()[int(os.environ["LOCAL_RANK"])])
    os._exit(0)

import torch

torch.version.cuda = "13.0"
torch._C._cuda_init = torch._C._cuda_getDeviceCount = cache(lambda: len(list_visible()))
torch._C._cuda_getArchFlags = lambda: "sm_80"
torch._C._cuda_getCurrentRawStream = None
torch.cuda._cudart = object()
torch.cuda._queued_calls.clear()
torch.cuda._lazy_call = lambda *_, **__: None
torch.cuda._raw_device_count_nvml = lambda: 8
torch.cuda._get_device_properties = lambda _: SimpleNamespace(major=8, minor=0, name="A100")
torch.cuda.is_available = lambda: False
"""
"""Simulates only the driver, which reads CUDA_VISIBLE_DEVICES once. Each rank records its GPU."""


@needs_signals
def test_second_ctrl_c_goes_to_the_handler_of_a_library_user(monkeypatch):
    received = []
    previous = signal.signal(signal.SIGINT, lambda signum, _: received.append(signum))
    monkeypatch.setattr(signals, "DUPLICATE_SECONDS", TIMEOUT)
    try:
        with signals.watch_signals() as request:
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGINT)
            assert (request.signum, received) == (signal.SIGINT, [])
            monkeypatch.setattr(signals, "DUPLICATE_SECONDS", 0)
            signal.raise_signal(signal.SIGINT)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert received == [signal.SIGINT]


@needs_fork
def test_terminating_a_forked_child_does_not_stop_its_parent(tmp_path):
    program = """if True:
        import os, signal, time
        from demo_t2v.core.signals import stop_on_signals
        with stop_on_signals(timeout=0.1):
            if os.fork() == 0:
                signal.raise_signal(signal.SIGTERM)
            os.wait()
            time.sleep(0.4)
    """
    done = run(tmp_path, "-Wignore", "-c", program, command=(sys.executable,))
    assert (done.returncode, done.stderr) == (0, "")


@needs_signals
def test_error_after_a_swallowed_signal_is_reported_as_a_stop(tmp_path):
    program = """if True:
        import signal, weakref
        from demo_t2v.cli.errors import handle_cli_errors
        from demo_t2v.core.signals import stop_on_signals
        with stop_on_signals(), handle_cli_errors():
            weakref.finalize(set(), signal.raise_signal, signal.SIGTERM)
            raise ImportError
    """
    assert_one_line(run(tmp_path, "-c", program, command=(PYTHON,)), 143, "stopped")


@needs_fork
def test_forced_exit_shows_the_cursor_again():
    program = """if True:
        import signal, time
        from demo_t2v.core.signals import stop_on_signals
        with stop_on_signals(timeout=0.1):
            try:
                signal.raise_signal(signal.SIGTERM)
            finally:
                time.sleep(1000)
    """
    reader, writer = os.openpty()
    with os.fdopen(reader, "rb") as screen, os.fdopen(writer, "wb", buffering=0) as terminal:
        done = subprocess.run([sys.executable, "-c", program], stderr=terminal, timeout=TIMEOUT)
        terminal.write(b"\n")
        assert done.returncode == 143
        assert b"\x1b[?25h" in screen.readline()


@needs_fork
def test_ctrl_c_ends_a_command_whose_terminal_has_stopped_reading():
    program = """if True:
        import signal, termios
        from demo_t2v.cli.progress import progress_bar
        from demo_t2v.core.signals import stop_on_signals
        with stop_on_signals(timeout=0.1), progress_bar("training", 1):
            termios.tcflow(2, termios.TCOOFF)
            signal.raise_signal(signal.SIGINT)
    """
    reader, writer = os.openpty()
    command, variables = [sys.executable, "-c", program], ENVIRONMENT | {"TERM": "xterm"}
    with os.fdopen(reader, "rb"), os.fdopen(writer, "wb") as terminal:
        done = subprocess.run(command, stderr=terminal, env=variables, timeout=TIMEOUT)
    assert done.returncode == 130


@pytest.mark.parametrize(
    ("command", "ranks", "is_standalone"),
    [
        ("python -u -m demo_t2v train a=1", 1, True),
        ("python -mdemo_t2v train a=1", 1, True),
        ("python bin/demo-t2v train a=1", 1, True),
        ("python Scripts/demo-t2v.exe train a=1", 1, True),
        ("python wrapper.py train a=1", 2, True),
        ("python wrapper.py train a=1", 1, False),
        ("python host.py demo-t2v other args", 1, False),
        ("python -m ipykernel_launcher -f kernel.json", 1, False),
        ("python", 1, False),
        ("", 1, False),
    ],
)
def test_only_a_standalone_command_gets_the_watchdog(monkeypatch, command, ranks, is_standalone):
    monkeypatch.setattr(sys, "orig_argv", command.split())
    monkeypatch.setattr(sys, "argv", ["demo-t2v", "train", "a=1"])
    monkeypatch.setattr(signals, "get_world_size", lambda: ranks)
    monkeypatch.setattr(signals, "stop_on_signals", MagicMock())
    with signals.stop_unless_hosted("demo_t2v"):
        assert signals.stop_on_signals.called == is_standalone


@needs_signals
@pytest.mark.slow
def test_host_program_keeps_its_handlers_and_can_train_in_a_thread(tmp_path):
    load(tmp_path, AUTOENCODER, "run")
    program = """if True:
        import signal, sys, threading
        from concurrent.futures import ThreadPoolExecutor
        from demo_t2v.cli import main
        from demo_t2v.training.distributed.base import Engine

        def train():
            try:
                main()
            except SystemExit as end:
                return end.code

        def get_state():
            handlers = [signal.getsignal(signum) for signum in signal.Signals]
            return handlers, sys.unraisablehook, signal.set_wakeup_fd(-1)

        sys.argv = "demo-t2v train --config run.yaml num_steps=6".split()
        before = get_state()
        for signum in (signal.SIGINT, signal.SIGTERM):
            Engine.update_ema = lambda _: signal.raise_signal(signum)
            assert train() == 128 + signum
            assert get_state() == before
            assert not any("_enforce_stop" in thread.name for thread in threading.enumerate())
        Engine.update_ema = lambda _: None
        assert ThreadPoolExecutor().submit(train).result() == 0
    """
    done = run(tmp_path, "-c", program, command=(PYTHON,))
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("to resume from that step") == 2


def test_ctrl_c_is_forwarded_before_the_slow_process_scan(monkeypatch):
    """A late duplicate would count as a second Ctrl-C, which ends a rank without saving."""
    ranks = [Mock(returncode=130, **{"poll.return_value": None}) for _ in range(2)]

    def scan(_):
        for rank in ranks:
            rank.send_signal.assert_called_once_with(signal.SIGINT)
            rank.poll.return_value = 130
        return []

    monkeypatch.setattr(supervisor, "list_descendants", scan)
    request = signals.StopRequest(is_deferred=True)
    request(signal.SIGINT, None)
    assert supervisor.supervise(ranks, request) == 130


@needs_launcher
@needs_deepspeed
@pytest.mark.slow
@pytest.mark.parametrize("gpus", ["4,5,6,7", pytest.param("7,8", marks=pytest.mark.extended)])
def test_script_uses_the_visible_gpus(tmp_path, gpus):
    load(tmp_path, AUTOENCODER, "run")
    (tmp_path / "sitecustomize.py").write_text(EIGHT_GPUS)
    variables = {"CUDA_VISIBLE_DEVICES": gpus, "DS_ACCELERATOR": "cuda"}
    variables["PYTHONPATH"] = build_python_path(tmp_path)
    done = subprocess.run(
        [sys.executable, ROOT / "scripts/launch.py", "train", "run.yaml"],
        cwd=tmp_path, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=TIMEOUT,
    )  # fmt: skip
    if "8" in gpus:
        assert_one_line(done, 2, "No slot '8'", "GPUs on this machine: 8")
        return
    assert done.returncode == 0, done.stderr
    assert sorted(path.name[-1] for path in tmp_path.glob("gpu-*")) == gpus.split(",")
