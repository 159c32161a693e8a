"""Form fields of the web UI, with their validation and initial values."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from pydantic import ValidationError

from demo_t2v.config import InferenceConfig
from demo_t2v.config.validation_errors import format_validation_error
from demo_t2v.config.values import Interval
from demo_t2v.core.errors import UserError

RANDOM_SEED: Final = -1
"""A sentinel that requests a random seed, just as an empty seed field does."""
NO_IMAGE_INPUT: Final = "This model does not accept an input image."


class RequestError(UserError):
    """Raised when a form value is invalid."""


class Field(Protocol):
    """The interface of a form field."""

    @property
    def start(self) -> Any:
        """The initial value."""

    def check(self, name: str, value: Any) -> Any:
        """Convert a form value to an option value, or raise a RequestError that mentions `name`."""

    def to_form_value(self, value: Any) -> Any:
        """Convert an option value to the value displayed in the form."""


@dataclass(frozen=True)
class NumberField:
    """A numeric field with an inclusive range, an initial value `start` and a step size."""

    low: float
    high: float
    start: float
    step: float = 1

    def check(self, name: str, value: Any) -> Any:
        """Validate the number and return it, as an int if the step is an integer."""
        number = value if isinstance(value, int | float) else self.low - 1
        if not self.low <= number <= self.high:  # also rejects NaN
            raise RequestError(f"{name} must be between {self.low:g} and {self.high:.16g}.")
        if self.step != int(self.step):
            return float(number)
        if (number - self.low) % self.step:
            offset = f" plus {self.low % self.step:g}" if self.low % self.step else ""
            expected = "an integer" if self.step == 1 else f"a multiple of {self.step:g}{offset}"
            raise RequestError(f"{name} must be {expected}.")
        return int(number)

    def to_form_value(self, value: Any) -> Any:
        """Return the number unchanged."""
        return value


@dataclass(frozen=True)
class SeedField(NumberField):
    """A seed field limited to JavaScript's safe integers. An empty field requests a random seed."""

    def check(self, name: str, value: Any) -> Any:
        """Validate the seed, or sample a new one if the field is empty."""
        if value in (None, RANDOM_SEED):
            # Avoid `random`, because the host program may have seeded it.
            return secrets.randbelow(2**32)
        return super().check(name, value)

    def to_form_value(self, value: Any) -> Any:
        """Return the seed, or None (an empty field) for a random seed."""
        return None if value == RANDOM_SEED else value


@dataclass(frozen=True)
class ChoiceField:
    """A dropdown whose value is one of `names` or None.

    The `none` attribute holds the label of the entry that stands for None.
    """

    names: tuple[str, ...]
    start: str | None
    none: str

    @property
    def choices(self) -> tuple[str, ...]:
        """The entries of the dropdown."""
        return (self.none, *self.names)

    def check(self, name: str, value: Any) -> str | None:
        """Validate the selected entry and return its option value."""
        if value not in self.choices:
            raise RequestError(f"{name} must be one of: {', '.join(self.choices)}.")
        return None if value == self.none else str(value)

    def to_form_value(self, value: str | None) -> str:
        """Return the dropdown entry for an option value."""
        return self.none if value is None else value


@dataclass(frozen=True)
class ImageField:
    """A field for the path of an uploaded image. The image is required if `needed` is True."""

    needed: bool
    start: None = None

    def check(self, name: str, value: Any) -> str | None:
        """Return the image path, or raise RequestError if a required image is missing."""
        if value is None and self.needed:
            raise RequestError(f"{name} is required for this model. Upload the first frame.")
        return None if value is None else str(value)

    def to_form_value(self, value: str | None) -> str | None:
        """Return the path, or None if the file has been deleted."""
        return value if value is not None and Path(value).is_file() else None


@dataclass(frozen=True)
class IntervalField:
    """A text field for a guidance interval, such as `0.3-1`."""

    start: Interval

    def check(self, name: str, value: Any) -> Interval:
        """Parse the text into a (low, high) pair of noise levels."""
        try:
            config = InferenceConfig.model_validate({"guidance_interval": value or ""})
        except ValidationError as error:
            message = format_validation_error(error.errors()[0], name, InferenceConfig)
            raise RequestError(message) from None
        assert config.guidance_interval is not None
        return config.guidance_interval

    def to_form_value(self, value: Interval) -> str:
        """Format an interval as text."""
        return "{:g}-{:g}".format(*value)
