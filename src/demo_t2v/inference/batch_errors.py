"""Classify the errors of a batch: whether to retry it, skip it or end the run."""

from __future__ import annotations

import traceback
from typing import Final

import torch

from demo_t2v.core.compiler import CompileError
from demo_t2v.core.cuda_graphs import CaptureError
from demo_t2v.core.devices import (
    as_device_error,
)
from demo_t2v.core.errors import is_out_of_memory


class CancelledError(Exception):
    """Raised by a callback to stop the run immediately, without decoding."""


# These errors end the run, unless `can_retry_with_smaller_batch` returns True.
_FATAL: Final = (OSError, CancelledError, CompileError, CaptureError, torch.AcceleratorError)
_KERNEL_LAUNCH_ERRORS: Final = ("invalid configuration argument", "CUDA error: invalid argument")
"""The messages for a kernel launch with too many blocks, which depend on the CUDA version."""


def mark_as_decoding_error(error: Exception) -> None:
    """Record on a pipeline's exception that it was raised after the last denoising step."""
    vars(error)["is_decoding_error"] = True
    error.add_note("The error occurred while decoding, after the last denoising step.")


def failed_while_decoding(error: Exception) -> bool:
    """Return True if a pipeline raised `error` after its last denoising step."""
    return getattr(error, "is_decoding_error", False)


def can_retry_with_smaller_batch(error: Exception, device: torch.device) -> bool:
    """Return True if `device` is still usable after `error` and a smaller batch may succeed."""
    is_launch_error = any(words in str(error) for words in _KERNEL_LAUNCH_ERRORS)
    if not (is_out_of_memory(error) or is_launch_error):
        return False
    try:  # some errors leave the device unusable
        if device.type != "cpu":
            torch.accelerator.synchronize(device)
    except RuntimeError:
        return False
    return True


def is_fatal(error: Exception, device: torch.device) -> bool:
    """Return True if `error` should end the run, because later batches would also fail."""
    return as_device_error(error) is not None or (
        isinstance(error, _FATAL) and not can_retry_with_smaller_batch(error, device)
    )


def detach_traceback(error: Exception) -> Exception:
    """Replace an error's traceback with a text note so that the batch's tensors can be freed."""
    error.add_note("".join(traceback.format_tb(error.__traceback__)).rstrip())
    return error.with_traceback(None)
