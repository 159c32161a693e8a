"""Word the refusal of a speed so that it offers only values that work for the request."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from demo_t2v.web.fields import RequestError, SpeedField, SpeedRequestError


def explain_speed_refusal(
    field: SpeedField, label: str, typed: str, submit: Callable[[str], object]
) -> RequestError:
    """Return the error for a refused speed.

    The accepted values depend on the action and on the model that it selects, so they are tried.

    Args:
        field: The field, with the factors of any model that the request could use.
        label: The name of the field in the message.
        typed: The refused text.
        submit: Validates the request with another speed. Its other errors are passed on.
    """

    def find_problem(speed: str) -> str:
        try:
            submit(speed)
        except SpeedRequestError as error:
            return error.problem
        return ""

    if field.factors and find_problem(str(field.factors.low)):
        field = replace(field, factors=None)
    reset = f"Clear {label}" if field.start is None else f"Set {label} to normal"
    if problem := find_problem("slow"):
        numbers = f", or enter {field.factors.expected}" if field.factors else ""
        return RequestError(f"{problem} {reset}{numbers}.")
    refusal = field.refuse(f"For this prompt, {label}", typed)
    return RequestError(f"{refusal} {reset} for the usual speed.")
