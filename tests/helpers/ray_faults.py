"""Faults for Ray actors. Each public function is a `worker_process_setup_hook`.

The actors keep their state in files in the working directory, which they share with the test.
"""

import errno
import logging
import os
import time
import warnings
from pathlib import Path

from demo_t2v.inference.runner import Runner

MANY_DEATHS = 6
"""More than the retry limit allows."""


def _before(method):
    """Call the decorated function with the arguments of each call of a `Runner` method."""
    original = getattr(Runner, method)

    def install(fault):
        def call(*arguments, **options):
            fault(*arguments)
            return original(*arguments, **options)

        setattr(Runner, method, staticmethod(call) if method == "plan_and_load" else call)

    return install


def _count(name):
    return len(Path(name).read_bytes()) if Path(name).exists() else 0


def _tally(name):
    with Path(name).open("ab") as file:
        file.write(b"x")
    return _count(name)


def _die(name="deaths"):
    _tally(name)
    os._exit(1)


def _wait_until(condition):
    deadline = time.monotonic() + 600
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.1)


def _is_first_actor():
    """Return whether this actor was the first to ask. A restarted actor keeps its ID."""
    import ray

    actor = ray.get_runtime_context().get_actor_id()
    with Path("actors").open("a", encoding="utf-8") as file:
        print(actor, file=file)
    return Path("actors").read_text("utf-8").startswith(actor)


def warn_in_two_actors():
    @_before("denoise")
    def warn(*_):
        Path(f"{os.getpid()}.pid").touch()
        _wait_until(lambda: len([*Path().glob("*.pid")]) == 2)
        for number in range(5):
            warnings.warn(f"Python warning {number}.", stacklevel=1)
        logging.getLogger("diffusers.models").warning("A warning of %s.", "diffusers")
        logging.getLogger("torch._dynamo.convert_frame").warning("A warning of torch.")


def fail_one_prompt():
    @_before("denoise")
    def fail(_, jobs, *__):
        if any(job.id == "1" for job in jobs):
            raise ValueError("A bad prompt.")


def fail_second_write():
    class QuotaError(OSError):  # a local class cannot be pickled
        pass

    @_before("write")
    def fail(*_):
        if _tally("writes") == 2:
            raise QuotaError(errno.ENOSPC, "The bucket is full")


def hang_in_second_batch():
    @_before("denoise")
    def hang(*_):
        if _tally("batches") == 2:
            _wait_until(lambda: False)


def die_after_first_batch():
    @_before("denoise")
    def die(*_):
        if _tally("batches") > 1:
            _die()


def die_after_every_batch():
    calls = []

    @_before("denoise")
    def die(*_):
        calls.append(None)
        if len(calls) == 2:
            _die()


def die_while_loading():
    _before("plan_and_load")(lambda *_: _die())


def die_while_loading_next_to_a_long_batch():
    @_before("plan_and_load")
    def die(*_):
        if not _is_first_actor():
            _wait_until(lambda: _count("batches"))
            _die()

    @_before("denoise")
    def linger(*_):
        _tally("batches")
        _wait_until(lambda: _count("deaths") >= MANY_DEATHS)


def break_one_node_in_a_batch():
    """Kill one actor in its first batch and in every later load, while the other one works."""

    @_before("plan_and_load")
    def die_again(*_):
        if _is_first_actor() and _count("deaths"):
            _die()

    @_before("denoise")
    def die(*_):
        if _is_first_actor():
            _die()
        _wait_until(lambda: _count("deaths"))


def fail_to_load_next_to_a_broken_node():
    """Let one actor take the batches and keep dying, so that none reaches the failed actor."""

    @_before("plan_and_load")
    def fail(*_):
        if not _is_first_actor():
            _tally("waiting")
            _wait_until(lambda: _count("deaths"))
            raise MemoryError
        _wait_until(lambda: _count("waiting"))
        if _count("deaths"):
            _die()

    _before("denoise")(lambda *_: _die())
