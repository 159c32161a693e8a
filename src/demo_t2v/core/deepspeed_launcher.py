"""Start processes with the DeepSpeed launcher, but handle their signals here.

DeepSpeed's `runner` module selects the GPUs and builds a command that runs its `launch` module on
each node, which starts the ranks. On a signal, these modules either die and leave the ranks
running, or kill the ranks after 30 seconds, even during a checkpoint. They have no option to change
that, so `_print_command` and `_start_ranks` interrupt them before they install their handlers.

This module also runs as a program, for the steps that need another process or another node.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import sysconfig
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, Final, NoReturn
from unittest.mock import patch

import psutil

from demo_t2v.core.errors import CommandStopped, UserError
from demo_t2v.core.launch import SLURM_JOB_VARIABLES
from demo_t2v.core.operating_system import block_shutdown_signals, is_stdout_disconnected
from demo_t2v.core.signals import StopSignal, stop_on_signals, watch_signals
from demo_t2v.core.supervisor import POLL_SECONDS, get_stop_code, kill_trees, supervise

_THIS_MODULE: Final = "demo_t2v.core.deepspeed_launcher"
_NODE_MODULE: Final = "deepspeed.launcher.launch"
_SEPARATOR: Final = "\0"
"""Separates the result of `_print_command` from DeepSpeed's log."""
_RETRY_SECONDS: Final = 5.0
_FORWARDED_VARIABLES: Final = (
    *("XDG_CACHE_HOME", "TORCH_HOME", "TORCH_EXTENSIONS_DIR", "TORCHINDUCTOR_CACHE_DIR"),
    *("TRITON_CACHE_DIR", "HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"),
    *("HF_DATASETS_CACHE", "HF_MODULES_CACHE", "HF_HUB_OFFLINE"),
    *SLURM_JOB_VARIABLES,
)
"""Passed to the nodes on a command line that other users can see, so never list a token here."""


class _Intercepted(BaseException):
    """Raised to leave one of DeepSpeed's `main` functions early."""


def run_deepspeed(args: Sequence[str]) -> int:
    """Run the equivalent of `deepspeed ARGS` and return its exit code.

    Raises UserError if DeepSpeed refuses the options, for example because a GPU does not exist.
    """
    command, environment = _resolve_command(args)
    if "--save_pid" in command:  # DeepSpeed names the file after the process that the user started
        command[command.index("--save_pid") + 1] = str(os.getpid())
    if command[0] == "pdsh":
        return _run_with_pdsh(_add_exports(command), environment)
    if _NODE_MODULE in command:
        with patch.dict(os.environ, environment, clear=True):
            return _run_node(command[command.index(_NODE_MODULE) + 1 :])
    with watch_signals() as request:  # mpirun starts the ranks itself
        request.is_deferred = True
        return supervise([subprocess.Popen(command, env=environment)], request)


def _resolve_command(args: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the command that DeepSpeed would start, and its environment.

    This needs a new process. Once CUDA is initialized, torch counts only the GPUs in
    CUDA_VISIBLE_DEVICES, and DeepSpeed would refuse the higher indices in that variable.
    """
    command = [sys.executable, "-m", _THIS_MODULE, "resolve", *args]
    with block_shutdown_signals():
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace")
    try:
        output, _ = process.communicate()
    finally:
        kill_trees([process])
    log, *results = output.split(_SEPARATOR)
    print(log, end="", flush=True)
    if not results:  # DeepSpeed has printed its help or a usage error
        raise CommandStopped("", process.returncode)
    result = json.loads(results[0])
    if "error" in result:
        raise UserError(result["error"])
    return result["command"], result["environment"]


def _print_command(args: Sequence[str]) -> None:
    """Run DeepSpeed's `runner`, but print its command as JSON instead of starting the command."""
    import torch

    result: dict[str, Any] = {}

    def record(command: list[str], env: Mapping[str, str]) -> NoReturn:
        result.update(command=command, environment=env)
        raise _Intercepted

    try:
        runner = import_module("deepspeed.launcher.runner")
        with suppress(_Intercepted), _override(runner, subprocess, Popen=record):
            runner.main(args)
    except Exception as error:
        result["error"] = f"{error} (GPUs on this machine: {torch.cuda.device_count()})"
    if result:
        print(_SEPARATOR, json.dumps(result), _SEPARATOR)


def _run_node(args: Sequence[str], is_abandoned: Callable[[], bool] = lambda: False) -> int:
    """Start the ranks of this node and wait for them."""
    launch = import_module(_NODE_MODULE)
    ranks: list[subprocess.Popen[Any]] = []
    with watch_signals() as request:
        request.is_deferred = True
        try:
            first_rank = _start_ranks(launch, args, ranks)
            return supervise(ranks, request, is_abandoned, first_rank)
        finally:
            kill_trees(ranks)


def _start_ranks(
    launch: ModuleType, args: Sequence[str], ranks: list[subprocess.Popen[Any]]
) -> int | None:
    """Run DeepSpeed's `launch` until it has started all ranks, which are appended to `ranks`.

    Returns the first global rank of this node, or None if there is only one node.
    """
    numbers: list[int] = []

    def start(command: list[str], **options: Any) -> subprocess.Popen[Any]:
        with block_shutdown_signals():  # until the rank has installed its handlers
            ranks.append(subprocess.Popen(command, **options))
        if options["env"]["WORLD_SIZE"] != options["env"]["LOCAL_SIZE"]:
            numbers.append(int(options["env"]["RANK"]))
        return ranks[-1]

    def leave(*_: object) -> NoReturn:
        raise _Intercepted

    with (
        suppress(_Intercepted),
        patch.object(sys, "argv", [_NODE_MODULE, *args]),
        _override(launch, subprocess, Popen=start),
        _override(launch, signal, signal=leave),
    ):
        launch.main()
    return min(numbers, default=None)


def _override(
    module: ModuleType, library: ModuleType, **functions: Any
) -> AbstractContextManager[Any]:
    """Replace functions of `library` only for the code in `module`."""
    return patch.object(module, library.__name__, SimpleNamespace(**vars(library) | functions))


def _add_exports(command: Sequence[str]) -> list[str]:
    """Make a pdsh command set PATH, the cache locations and the job, which SSH does not pass on."""
    values = {
        name: shlex.quote(os.environ[name]) for name in _FORWARDED_VARIABLES if os.getenv(name)
    }
    values["PATH"] = shlex.quote(sysconfig.get_path("scripts")) + ':"$PATH"'  # ZeRO needs ninja
    exports = " ".join(f"export {name}={value};" for name, value in values.items())
    # These exports come first, so that `--venv_script` and `.deepspeed_env` override them.
    index = next(n for n, word in enumerate(command) if word.startswith(("source ", "export ")))
    return [*command[:index], exports.replace("%", "%%"), *command[index:]]  # pdsh expands %h


def _run_with_pdsh(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run all nodes over SSH, which does not forward signals, so a second command stops them."""
    index = command.index(_NODE_MODULE)
    job = uuid.uuid4().hex
    processes: list[subprocess.Popen[bytes]] = []

    def start(*args: str) -> subprocess.Popen[bytes]:
        words = [*command[:index], _THIS_MODULE, *args]
        with block_shutdown_signals():  # pdsh must outlive the ranks
            processes.append(subprocess.Popen(words, env=environment))
        return processes[-1]

    with watch_signals() as request:
        request.is_deferred = True
        nodes = start("node", f"{job}-%n", *command[index + 1 :])  # %n becomes the node's rank
        next_attempt = 0.0
        while nodes.poll() is None:
            if request.signum and time.monotonic() > next_attempt:  # a node may start late
                start("stop", job, "%n")
                next_attempt = time.monotonic() + _RETRY_SECONDS * len(processes)
            time.sleep(POLL_SECONDS)
        kill_trees(processes)
    return get_stop_code([nodes], request.signum) if request.signum else nodes.returncode


def _stop_node(name: str) -> None:
    """Send SIGTERM, which is safe to repeat, to the process that runs the named node."""
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if name in process.cmdline():
                process.terminate()


def _main() -> None:
    match sys.argv[1:]:
        case ["resolve", *args]:
            _print_command(args)
        case ["stop", job, node_rank]:
            _stop_node(f"{job}-{node_rank}")
        case ["node", _, *args]:
            try:
                with stop_on_signals():
                    sys.exit(_run_node(args, is_abandoned=is_stdout_disconnected))
            except StopSignal as stop:
                sys.exit(128 + stop.signum)


if __name__ == "__main__":
    _main()
