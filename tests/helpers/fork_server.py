"""A fork server that speeds up tests that start many Python processes.

Importing diffusers and transformers takes seconds. The server imports them once and runs each
program in a fork, which has separate arguments, working directory, environment and streams,
receives signals and returns an exit code. Use `program.PYTHON` as the interpreter.

Environment variables that libraries read at import time keep the server's values, and the caller's
resource limits do not apply to the fork. Tests that depend on either must start `sys.executable`.
Inside a fork, `sys.executable` points to the fork command, so processes started by a launcher are
forks too.
"""

import atexit
import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

IMPORTS = ("demo_t2v.cli", "demo_t2v.pipeline", "demo_t2v.inference.model_loading")
IMPORTS += ("demo_t2v.training.trainer", "demo_t2v.evaluation.benchmark_run", "gradio")
IMPORTS += ("demo_t2v.motion_pipelines", "peft", "torch.utils.tensorboard", "torch.distributed.run")
PROGRAMS = {
    "demo-t2v": "demo_t2v",
    "torchrun": "torch.distributed.run",
    "deepspeed": "deepspeed.launcher.runner",
}
"""The module behind each command that the docs and scripts call."""
LENGTH = 8  # size of an integer in a message, in bytes


def write_commands(folder: Path) -> None:
    """Write `python` and `PROGRAMS` wrappers to `folder`. The server exits with this process."""
    args = [sys.executable, "-IS", __file__, "run", str(folder), str(os.getpid())]
    commands = {"python": []} | {name: ["-m", module] for name, module in PROGRAMS.items()}
    for name, first in commands.items():
        (folder / name).write_text(f'#!/bin/sh\nexec {shlex.join([*args, *first])} "$@"\n')
        (folder / name).chmod(0o755)


def run(folder: Path, owner: str, args: list[str]) -> NoReturn:
    """Run `python` with the given arguments in a fork, and exit with the fork's status."""
    with socket.socket(socket.AF_UNIX) as server:
        _connect(server, folder, owner)
        message = json.dumps([args, str(Path.cwd()), dict(os.environ)]).encode()
        socket.send_fds(server, [len(message).to_bytes(LENGTH)], [0, 1, 2])
        server.sendall(message)
        program = int.from_bytes(server.recv(LENGTH))
        for kind in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(kind, lambda number, _: os.kill(program, number))
        signal.pthread_sigmask(signal.SIG_SETMASK, ())  # a launcher may have blocked them
        status = int.from_bytes(server.recv(LENGTH))
    if os.WIFSIGNALED(status):
        if os.WTERMSIG(status) != signal.SIGKILL:
            signal.signal(os.WTERMSIG(status), signal.SIG_DFL)
        os.kill(os.getpid(), os.WTERMSIG(status))
    os._exit(os.waitstatus_to_exitcode(status))


def _connect(server: socket.socket, folder: Path, owner: str) -> None:
    """Connect to the server in `folder`, starting it if necessary."""
    address, log = folder / "socket", folder / "log"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with suppress(FileNotFoundError, ConnectionRefusedError):
            server.connect(str(address))
            return
        address.unlink(missing_ok=True)  # stale if the server was killed, for example by Ray
        with log.open("w") as output:
            started = subprocess.Popen(
                [sys.executable, __file__, "serve", folder, owner],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        while not address.exists():
            if started.poll() is not None:
                sys.exit(log.read_text("utf-8"))
            time.sleep(0.05)
        server.connect(str(address))


def _preload(folder: Path) -> None:
    """Do the work that every program would otherwise repeat."""
    sys.path.append(str(Path(__file__).with_name("offline")))
    importlib.import_module("local_only")  # even if the first client has another PYTHONPATH
    gc.disable()  # speeds up the imports
    for module in IMPORTS:
        importlib.import_module(module)
    dict(sys.modules["demo_t2v.cli"].LazyCommands())  # builds and caches each command
    importlib.import_module("shortcuts").install(folder)  # next to this script
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # or each fork would unregister PyTorch's operators on exit
    gc.freeze()  # keeps the garbage collector from dirtying pages shared with forks
    gc.set_threshold(50_000)  # as in the CLI
    gc.enable()


def serve(folder: Path, owner: str, _: list[str]) -> None:
    """Preload the imports, then run one program per connection until `owner` exits."""
    _preload(folder)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap finished forks automatically
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(folder / "new"))
        listener.listen()
        (folder / "new").rename(folder / "socket")
        while Path("/proc", owner).exists():
            if not select.select([listener], [], [], 1)[0]:
                continue
            connection, _ = listener.accept()
            with connection:
                if os.fork() == 0:
                    listener.close()
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    _run_program(connection, folder)


def _run_program(connection: socket.socket, server: Path) -> NoReturn:
    """Run the requested program in another fork and reply with its exit status."""
    length, streams, _, _ = socket.recv_fds(connection, LENGTH, 3)
    with connection.makefile("rb") as message:
        args, folder, environment = json.loads(message.read(int.from_bytes(length)))
    program = os.fork()
    if program:
        connection.sendall(program.to_bytes(LENGTH))
        # conda's Python lacks `os.pidfd_open`, so a thread watches the client.
        threading.Thread(target=_kill_with_client, args=(connection, program)).start()
        _, status = os.waitpid(program, 0)
        with suppress(BrokenPipeError):
            connection.sendall(status.to_bytes(LENGTH))
        os._exit(0)
    connection.close()
    for target, stream in enumerate(streams):
        os.dup2(stream, target)
        os.close(stream)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(folder)
    sys.executable = str(server / "python")
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # the server cached the TMPDIR of the test that started it
    code: object = None
    try:
        run_python(args)
    except SystemExit as end:
        code = end.code
    except BaseException:
        sys.excepthook(*sys.exc_info())
        code = 1
    if not isinstance(code, int | None):
        print(code, file=sys.stderr)
        code = 1
    threading._shutdown()  # join threads, as the interpreter does on exit
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code or 0)  # skip module teardown, which takes half a second


def _kill_with_client(connection: socket.socket, program: int) -> None:
    select.select([connection], [], [])
    with suppress(ProcessLookupError):
        os.kill(program, signal.SIGKILL)


def run_python(args: list[str]) -> None:
    """Emulate the `python` command line: `-m MODULE`, `-c CODE`, `-` or a script."""
    sys.path[1:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.orig_argv = [sys.executable, *args]
    match args[1:] if args[0] == "-u" else args:
        case ["-m", module, *rest]:
            sys.argv, sys.path[0] = [module, *rest], str(Path.cwd())
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", code, *rest]:
            sys.argv, sys.path[0] = ["-c", *rest], ""
            exec(compile(code, "<string>", "exec"), {"__name__": "__main__"})
        case ["-", *rest]:
            sys.argv, sys.path[0] = ["-", *rest], ""
            exec(compile(sys.stdin.read(), "<stdin>", "exec"), {"__name__": "__main__"})
        case [script, *rest]:
            sys.argv, sys.path[0] = [script, *rest], str(Path(script).resolve().parent)
            runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    _, action, directory, process, *others = sys.argv
    {"run": run, "serve": serve}[action](Path(directory), process, others)
