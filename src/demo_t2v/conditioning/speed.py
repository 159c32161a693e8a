"""Control the speed of a motion with a calibrated scalar.

The scalar, called the speed knob, interpolates linearly between motion embeddings: -1 corresponds
to the prompt with "slowly" added, 0 to the plain prompt, and 1 to the prompt with "quickly" added.
Moving from one prompt's embeddings toward another's changes an attribute continuously, much as
Concept Sliders (arXiv 2311.12092) do in weight space. A calibration stores the measured speed of a
model's videos at several knob values, and the knob value for a requested speed is interpolated from
these measurements.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final, Self

from demo_t2v.conditioning.blend import Blend
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline, as_blend
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import SpeedError
from demo_t2v.core.messages import quote_value

FILE: Final = "speed.json"
"""Name of the calibration file in a model folder."""
NAMED_SPEEDS: Final = {"slow": -1.0, "slowly": -1.0, "fast": 1.0, "quickly": 1.0}
"""Maps the speed names that users can pass, such as `slow`, to knob values."""
_SPEED: Final = re.compile(r"(\d+\.?\d*|\.\d+)\s*(px|sides/s|x)", re.ASCII)

_RANGE_TOLERANCE: Final = 0.005
"""Relative tolerance of the speed range check.

Error messages show rounded limits, and those rounded values must pass the check.
"""


def parse_speed(speed: str) -> tuple[float, str]:
    """Split a speed such as `2.5px` into its number and unit.

    Raises:
        SpeedError: If `speed` is not a number followed by a supported unit.
    """
    found = _SPEED.fullmatch(speed.strip())
    if found is None:
        raise SpeedError(
            f"Invalid speed {quote_value(speed)}. Use slow, fast, pixels per frame (2.5px), frame "
            "widths per second (0.25sides/s) or a multiple of the normal speed (1.4x)."
        )
    return float(found[1]), found[2]


@dataclass(frozen=True)
class SpeedAdverbs:
    """The speed adverbs in a model's captions, and their position in a caption."""

    slow: str
    """The adverb that corresponds to a knob value of -1."""
    fast: str
    """The adverb that corresponds to a knob value of 1."""
    before: tuple[str, ...] = ()
    """Phrases that the adverb should precede. If none occurs, the adverb ends the prompt."""

    def apply_speed(self, prompt: MotionPrompt, knob: float) -> Blend | Timeline:
        """Set the speed of a motion prompt.

        Args:
            prompt: A motion prompt, blend or timeline. Existing speed adverbs are replaced.
            knob: The speed control value, from -1 (slow adverb) through 0 (no adverb) to 1 (fast
                adverb).

        Returns:
            A blend, or a timeline of blends.
        """
        if isinstance(prompt, Timeline):
            blends = tuple(
                self._apply_speed_to_blend(as_blend(part), knob) for part in prompt.prompts
            )
            return replace(prompt, prompts=blends)
        return self._apply_speed_to_blend(as_blend(prompt), knob)

    def _apply_speed_to_blend(self, blend: Blend, knob: float) -> Blend:
        amount, word = abs(knob), self.slow if knob < 0 else self.fast
        prompts: list[str] = []
        weights: list[tuple[float, float]] = []
        for prompt, (first, last) in zip(blend.prompts, blend.endpoint_weights, strict=True):
            prompts += [self._replace_adverb(prompt, ""), self._replace_adverb(prompt, word)]
            weights += [(part * first, part * last) for part in (1 - amount, amount)]
        return Blend(tuple(prompts), tuple(weights))

    def _replace_adverb(self, prompt: str, word: str) -> str:
        """Return the prompt with `word` as its only speed adverb."""
        words = "|".join(map(re.escape, (self.slow, self.fast)))
        plain = re.sub(rf"\s*\b({words})\b", "", prompt).strip()
        if not word:
            return plain
        found = [plain.find(f" {phrase}") for phrase in self.before]
        position = min((start for start in found if start > 0), default=len(plain.rstrip(" .")))
        return f"{plain[:position]} {word}{plain[position:]}"


@dataclass(frozen=True)
class SpeedCalibration:
    """A table that maps speed knob values to the speeds measured in a model's videos.

    The speeds are measured with the model's default settings.

    A calibrated model, such as `sprites`, has `pipe.speed_calibration`. For other models, including
    `tiny`, it is None.

        speeds = pipe.speed_calibration
        knob = speeds.speed_to_knob("3px", side=128, fps=8)
        pipe(prompt, motion_prompt=speeds.words.apply_speed(prompt, knob))

    `apply_speed` does not parse a timeline's string or dict, so call it on each of the motions.

    Raises:
        SpeedError: If there is not exactly one speed per knob value, or if either sequence is not
            finite and strictly increasing.
    """

    words: SpeedAdverbs
    knobs: tuple[float, ...]
    sides_per_frame: tuple[float, ...]
    """The speed of an object crossing the frame at each knob value, in frame widths per frame."""
    factors: tuple[float, ...]
    """The speed of an in-place motion at each knob value, relative to its speed at knob 0."""

    def __post_init__(self) -> None:
        curves = (self.knobs, self.sides_per_frame, self.factors)
        if len(self.knobs) < 2 or len(set(map(len, curves))) > 1:
            raise SpeedError(
                "`knobs`, `sides_per_frame` and `factors` must have the same length, with at least "
                "2 values each."
            )
        import numpy as np  # imported lazily to keep `--help` fast

        if not np.isfinite(curves).all() or not (np.diff(curves) > 0).all():
            raise SpeedError(
                "The values in `knobs`, `sides_per_frame` and `factors` must be finite and "
                "strictly increasing."
            )

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """Read the calibration of a model.

        Args:
            folder: The model folder.

        Returns:
            The calibration, or None if the folder has no calibration file.

        Raises:
            SpeedError: If the file is invalid.
        """
        file = folder / FILE
        if not file.is_file():
            return None
        try:
            entries: dict[str, Any] = json.loads(file.read_text(encoding="utf-8"))
            words = entries.pop("words")
            words = SpeedAdverbs(**(words | {"before": tuple(words["before"])}))
            return cls(words, **{key: tuple(curve) for key, curve in entries.items()})
        except (OSError, ValueError, TypeError, AttributeError, KeyError) as error:
            raise SpeedError(f"{file} is not a valid speed calibration file: {error}") from None

    def write(self, folder: Path) -> None:
        """Write the calibration to `speed.json` in the given model folder."""
        text = json.dumps(asdict(self), indent=1) + "\n"
        with atomic_write(folder / FILE) as partial:
            partial.write_text(text, encoding="utf-8")

    def speed_to_knob(self, speed: str, side: int, fps: float) -> float:
        """Convert a speed to a knob value.

        Args:
            speed: `slow`, `fast`, pixels per frame (`2.5px`), frame widths per second
                (`0.25sides/s`) or a multiple of the normal speed (`1.4x`).
            side: The frame size in pixels.
            fps: The frame rate of the video.

        Returns:
            The knob value for `SpeedAdverbs.apply_speed`.

        Raises:
            SpeedError: If the speed is malformed or outside the calibrated range.
        """
        if speed in NAMED_SPEEDS:
            return NAMED_SPEEDS[speed]
        number, unit = parse_speed(speed)
        import numpy as np

        curve, scale = {
            "px": (self.sides_per_frame, side),
            "sides/s": (self.sides_per_frame, fps),
            "x": (self.factors, 1.0),
        }[unit]
        low, high = curve[0] * scale, curve[-1] * scale
        if not low * (1 - _RANGE_TOLERANCE) <= number <= high * (1 + _RANGE_TOLERANCE):
            raise SpeedError(
                f"Speed {speed.strip()} is outside the calibrated range. "
                f"Choose a value from {low:.3g}{unit} to {high:.3g}{unit}."
            )
        return float(np.interp(number / scale, curve, self.knobs))
