"""Format error messages for visitors, and log the details on the server.

An error keeps its text only if it was built from the visitor's own request. Any other text may
quote a path of the server, so the visitor gets a fixed sentence.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import gradio as gr

from demo_t2v.core.devices import as_device_error
from demo_t2v.core.errors import (
    ConfigError,
    MotionPromptError,
    SpeedError,
    UserError,
    WeightsChangedError,
    is_out_of_memory,
    is_out_of_space,
    summarize_error,
)
from demo_t2v.inference.jobs import PrecisionOverflowError
from demo_t2v.web.fields import RequestError, SpeedRequestError

SERVER_ERROR: Final = "Generation failed. The server's log has the details."
_log = logging.getLogger(__name__)


def format_error_message(error: Exception) -> str:
    """Format an error for a visitor, on one line and without its remedy."""
    if isinstance(error, (RequestError, MotionPromptError)):
        return error.problem
    if isinstance(error, gr.Error):  # raised by ZeroGPU, or for a message of this function
        return " ".join(str(error.message).split())
    if isinstance(error, WeightsChangedError):
        return "The model's files have changed since they were loaded. Restart the server."
    if _is_overflow(error):
        return f"{PrecisionOverflowError.problem} Try lower guidance scales and strengths."
    if is_out_of_memory(error):
        return "Out of memory. Reduce the number of videos, the number of frames or the resolution."
    if is_out_of_space(error):
        return "Generation failed, because the server's disk is full."
    return SERVER_ERROR


def log_failure(error: Exception) -> None:
    """Log the full text of an error, with a traceback if the error is unexpected."""
    error = as_device_error(error) or error
    is_own = isinstance(error, UserError | WeightsChangedError)
    is_expected = is_own or _is_overflow(error) or is_out_of_memory(error)
    _log.error(
        "Video generation failed: %s",
        summarize_error(error),
        exc_info=None if is_expected else error,
        extra={"each": True},
    )


@contextmanager
def show_setting_errors() -> Iterator[None]:
    """Let the visitor read a refusal of their settings. The block must not handle any path."""
    try:
        yield
    except (ConfigError, SpeedError) as error:
        kind = SpeedRequestError if isinstance(error, SpeedError) else RequestError
        raise kind(error.problem, remedy=error.remedy) from None


def _is_overflow(error: Exception) -> bool:
    """Return True for the errors with which the runner reports NaN or infinite frames."""
    return type(error) in (ArithmeticError, PrecisionOverflowError)
