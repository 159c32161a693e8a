"""Run code in other threads and in step callbacks."""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread
from typing import Any


def start(function: Callable[..., Any], *args: Any, **options: Any) -> Future[Any]:
    """Run a function in a daemon thread, so that a deadlock fails the test instead of hanging."""

    def run() -> None:
        try:
            future.set_result(function(*args, **options))
        except Exception as error:
            future.set_exception(error)

    future: Future[Any] = Future()
    Thread(target=run, daemon=True).start()
    return future


def after_first_step(action: Callable[[Any], object]) -> dict[str, Any]:
    """Return the arguments for a call that runs `action(pipeline)` after its first step."""

    def callback(pipeline: Any, step: int, _timestep: Any, tensors: Any) -> Any:
        if step == 0:
            action(pipeline)
        return tensors

    return {"callback_on_step_end": callback}
