"""Faults for Ray actors. Each public function is a `worker_process_setup_hook`.

The actors keep their state in files in the working directory, which they share with the test.
"""

import errno
import json
import logging
import os
import time
import warnings
from pathlib import Path

from demo_t2v.config import InferenceConfig
from demo_t2v.inference import model_loading, result_writing
from demo_t2v.inference.backends import ray_data
from demo_t2v.inference.backends.ray_data import GenerationActor
from demo_t2v.inference.runner import Runner

MANY_DEATHS = 6
"""More than the retry limit allows."""


def _before(method):
    """Call the decorated function with the arguments of each call of a step of generation."""
    owner = {"plan_and_load": model_loading, "write_result": result_writing}.get(method, Runner)
    original = getattr(owner, method)

    def install(fault):
        def call(*arguments, **options):
            fault(*arguments)
            return original(*arguments, **options)

        setattr(owner, method, call)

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
    _before("plan_and_load")(
        lambda *_: logging.getLogger("demo_t2v").warning("A warning while loading.")
    )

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

    @_before("write_result")
    def fail(*_):
        if _tally("writes") == 2:
            raise QuotaError(errno.ENOSPC, "The bucket is full")


def hang_in_second_batch():
    @_before("denoise")
    def hang(*_):
        if _tally("batches") == 2:
            _wait_until(Path("released").exists)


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


def die_before_returning_videos():
    """Die after writing the first video, and after finishing the last batch. Retries differ."""
    write, call = result_writing.write_result, GenerationActor.__call__

    def write_and_die(runner, result, *arguments, **options):
        result.frames[...] ^= 16 * _count("deaths")
        outcome = write(runner, result, *arguments, **options)
        if _tally("writes") == 1:
            _die()
        return outcome

    def call_and_die(actor, rows):
        results = call(actor, rows)
        if 2 in rows["batch"] and _count("deaths") == 1:
            _die()
        return results

    result_writing.write_result, GenerationActor.__call__ = write_and_die, call_and_die


def describe_environment():
    @_before("plan_and_load")
    def describe(*_):
        Path("environment.json").write_text(json.dumps(dict(os.environ)), "utf-8")

    hang_in_second_batch()


def give_one_node_its_own_disk():
    """Hide the output folder from the node `unshared`, and hang in the second batch elsewhere."""
    if os.environ.get("NODE_NAME") == "unshared":
        open_folder = ray_data.open_folder
        ray_data.open_folder = lambda path, **options: open_folder(f"{path}-unshared", **options)
    hang_in_second_batch()


def use_cpu_as_gpu():
    """Record the GPUs that Ray assigns to an actor, and generate on the CPU."""
    initialize = GenerationActor.__init__

    def on_cpu(value):
        is_config = isinstance(value, InferenceConfig)
        return value.model_copy(update={"device": "cpu"}) if is_config else value

    def start(actor, *arguments):
        import ray

        resources = ray.get_runtime_context().get_assigned_resources()
        Path("resources.json").write_text(json.dumps(resources), "utf-8")
        initialize(actor, *map(on_cpu, arguments))

    GenerationActor.__init__ = start


def die_while_loading_next_to_a_lost_node():
    """Hang while loading on the node `spot`, whose actor never returns, and die on other nodes."""
    initialize = GenerationActor.__init__

    def start(actor, *arguments):
        import ray

        is_lost = Path(f"{ray.get_runtime_context().get_actor_id()}.spot")
        if os.environ["NODE_NAME"] == "spot":
            is_lost.touch()
        elif is_lost.exists():
            _die("refused restarts")
        initialize(actor, *arguments)

    @_before("plan_and_load")
    def die(*_):
        if os.environ["NODE_NAME"] == "spot":
            _tally("loading")
            _wait_until(lambda: False)
        _wait_until(lambda: _count("loading"))
        _die()

    GenerationActor.__init__ = start
