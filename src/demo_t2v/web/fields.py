"""Form fields of the web UI, with their validation and defaults.

Numbers are typed into text boxes, because Gradio's sliders and number boxes clamp, round or drop
what the user types, and cannot be empty. An empty box follows the default.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from demo_t2v.config import InferenceConfig
from demo_t2v.config.field_types import Interval
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import quote_value, truncate_text

NO_IMAGE_INPUT: Final = "This model does not accept an input image."
_NUMBER: Final = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)", re.ASCII)
_NAMED_SPEEDS: Final = ("slow", "fast")


class RequestError(UserError):
    """Raised when a form value is invalid."""


class SpeedRequestError(RequestError):
    """Raised when the speed is invalid, or does not apply to the requested action."""


class Field:
    """A form field. `start` is the option's value while the user has not set the field."""

    start: Any
    unset: str = "the model's own"
    """What a `start` of None means, in the words of the placeholder."""
    error_class: type[RequestError] = RequestError

    @property
    def initial(self) -> Any:
        """What the field holds when the page opens, and after a reset."""
        return ""

    @property
    def expected(self) -> str:
        """The accepted values, worded to follow "must be", or "" if the label explains them."""
        return ""

    def check(self, name: str, value: Any) -> Any:
        """Convert a form value to an option value, or raise a RequestError that mentions `name`."""
        text = "" if value is None else str(value).strip()
        is_default = text.lower() in ("", self.format_default(self.start).lower())
        return self.start if is_default else self._parse(name, text)

    def format_default(self, value: Any) -> str:
        """Format a default for the placeholder. The user may also type this text."""
        return self.unset if value is None else str(self.to_form_value(value))

    def to_form_value(self, value: Any) -> Any:
        """Convert an option value to the value displayed in the form."""
        return "" if value is None else str(value).removesuffix(".0")

    def refuse(self, name: str, text: str) -> RequestError:
        """Return the error for a text that is not one of the `expected` values."""
        typed = quote_value(truncate_text(text, 30))
        return self.error_class(f"{name} must be {self.expected}, but got {typed}.")

    def _parse(self, name: str, text: str) -> Any:
        raise NotImplementedError


@dataclass(frozen=True)
class NumberField(Field):
    """A number in an inclusive range. With a `step`, it is an integer `low + k * step`."""

    low: float
    high: float
    start: float | None
    step: int | None = 1
    unset: str = Field.unset

    @property
    def expected(self) -> str:
        """The kind of number and its range."""
        kind = "a number" if self.step is None else "an integer"
        if self.step and self.step > 1:
            offset = self.low % self.step
            kind = f"a multiple of {self.step}" + (f" plus {offset:g}" if offset else "")
        return f"{kind} from {self.low:g} to {self.high:.16g}"

    def _parse(self, name: str, text: str) -> float:
        low, high = Decimal(str(self.low)), Decimal(str(self.high))
        if not _NUMBER.fullmatch(text) or not low <= (number := Decimal(text)) <= high:
            raise self.refuse(name, text)
        if self.step is None:
            return float(number)
        if number != int(number) or (number - low) % self.step:
            raise self.refuse(name, text)
        return int(number)


@dataclass(frozen=True)
class SeedField(NumberField):
    """A seed, which is random if there is no default or the user types -1 or `random`."""

    def check(self, name: str, value: Any) -> Any:
        """Validate the seed, or sample a new one."""
        is_random = str(value).strip().lower() in ("-1", "random")
        seed = None if is_random else super().check(name, value)
        # Avoid `random`, because the host program may have seeded it.
        return secrets.randbelow(2**32) if seed is None else seed


@dataclass(frozen=True)
class SpeedField(Field):
    """`slow`, `normal`, `fast` or, for a calibrated model, one of the `factors` of `normal`."""

    start: str | None
    factors: NumberField | None
    unset = "normal"
    error_class = SpeedRequestError

    @property
    def expected(self) -> str:
        """The names, and the range of the factors."""
        if self.factors is None:
            return "slow, normal or fast"
        return f"slow, normal, fast or {self.factors.expected}"

    def _parse(self, name: str, text: str) -> str | None:
        word = text.lower()
        if word in _NAMED_SPEEDS:
            return word
        number = word.removesuffix("x").strip()
        is_one = _NUMBER.fullmatch(number) and Decimal(number) == 1
        # With a calibration, 1 stays a factor, so that Auto uses one model for all factors.
        if word == self.unset or (is_one and self.factors is None):
            return None
        if self.factors is None or not _NUMBER.fullmatch(number):
            raise self.refuse(name, text)
        try:
            return f"{self.factors.check(name, number):.15g}x"
        except RequestError:
            raise self.refuse(name, text) from None


@dataclass(frozen=True)
class ChoiceField(Field):
    """A choice of one of `names` or None.

    The `none` attribute holds the label of the entry that stands for None.
    """

    names: tuple[str, ...]
    start: str | None
    none: str

    @property
    def choices(self) -> tuple[str, ...]:
        """The entries to choose from."""
        return self.names if self.none in self.names else (self.none, *self.names)

    @property
    def initial(self) -> str:
        """The entry of the default."""
        return self.to_form_value(self.start)

    def to_form_value(self, value: str | None) -> str:
        """Return the entry for an option value."""
        return self.none if value is None else value

    def _parse(self, name: str, text: str) -> str | None:
        if text not in self.choices:
            raise RequestError(f"{name} must be one of: {', '.join(self.choices)}.")
        return None if text == self.none else text


@dataclass(frozen=True)
class ImageField(Field):
    """A field for the path of an uploaded image. The image is required if `needed` is True."""

    needed: bool
    start: None = None

    @property
    def initial(self) -> None:
        """No image."""
        return None

    def check(self, name: str, value: Any) -> str | None:
        """Return the image path, or raise RequestError if a required image is missing."""
        if value is None and self.needed:
            raise RequestError(f"{name} is required for this model. Upload the first frame.")
        return None if value is None else str(value)

    def to_form_value(self, value: str | None) -> str | None:
        """Return the path, or None if the file has been deleted."""
        return value if value is not None and Path(value).is_file() else None


@dataclass(frozen=True)
class IntervalField(Field):
    """A guidance interval, such as `0.3-1`."""

    start: Interval

    @property
    def expected(self) -> str:
        """The form of a range."""
        return "a range between 0 and 1 with the lower value first, such as 0.3-1"

    def to_form_value(self, value: Interval) -> str:
        """Format an interval as text."""
        return "{:.15g}-{:.15g}".format(*value)

    def _parse(self, name: str, text: str) -> Interval | None:
        try:
            return InferenceConfig.model_validate({"guidance_interval": text}).guidance_interval
        except ValidationError:
            raise self.refuse(name, text) from None
