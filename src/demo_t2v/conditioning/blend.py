"""Motion prompt blending: a weighted sum of motion embeddings.

DEMO (arXiv 2410.24219) conditions motion on the embeddings of a single prompt. Summing the
embeddings of several prompts mixes their motions, as compel (github.com/damian0815/compel) does for
images. A weight can ramp linearly from the first frame to the last, which interpolates between
motions over the clip. The weights are not normalized, so the scale of the embeddings is preserved
only if the weights sum to 1. A negative weight steers the motion away from a prompt.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from demo_t2v.core.errors import MotionPromptError
from demo_t2v.core.limits import MAX_BLEND_TERMS, MAX_SCALE
from demo_t2v.core.messages import quote_value

if TYPE_CHECKING:
    from torch import Tensor

Weight = float | tuple[float, float]
"""A constant weight, or a (first frame, last frame) pair that is interpolated linearly."""

_PLUS: Final = re.compile(r"(?:^|(?<=[\s\d]))\+(?=\s|\w|$)")
_LETTER: Final = re.compile(r"[^\W\d]|>")
_COLON: Final = re.compile(r"\S:\S")
_EXAMPLE: Final = "Use PROMPT:WEIGHT + PROMPT:WEIGHT, as in `falls:0.7 + spins:0.3`."


@dataclass(frozen=True)
class Blend:
    """A weighted combination of motion prompts, such as `falls:0.7 + rises:0.3`.

    `Blend((text,), (1.0,))` passes `text` through literally, even if it looks like a blend.

    Args:
        prompts: The motion prompts to combine.
        weights: One weight per prompt. A `(first, last)` pair ramps linearly from the first frame
            to the last.

    Raises:
        MotionPromptError: If one of several prompts is empty, if a weight is not finite, if all
            weights are zero, if there is not exactly one weight per prompt, or if a limit is
            exceeded.
    """

    prompts: tuple[str, ...]
    weights: tuple[Weight, ...]

    def __post_init__(self) -> None:
        if not self.prompts or len(self.prompts) != len(self.weights):
            raise MotionPromptError(
                f"Invalid blend: got {len(self.weights)} weights for {len(self.prompts)} prompts. "
                "Provide one weight per prompt."
            )
        if len(self.prompts) > MAX_BLEND_TERMS:
            raise MotionPromptError(
                f"Invalid blend: it has {len(self.prompts):,} prompts, but the limit is "
                f"{MAX_BLEND_TERMS}."
            )
        for prompt, weight in zip(self.prompts, self.weights, strict=True):
            if len(self.prompts) > 1 and not prompt.strip():
                raise MotionPromptError(f"Invalid blend: a prompt is empty. {_EXAMPLE}")
            if len(_expand_weight(weight)) != 2 or not all(map(_is_finite, _expand_weight(weight))):
                raise MotionPromptError(
                    f"Invalid blend: the weight {quote_value(weight)} of {quote_value(prompt)} is "
                    f"not a finite number. {_EXAMPLE}"
                )
            if max(map(abs, _expand_weight(weight))) > MAX_SCALE:
                raise MotionPromptError(
                    f"Invalid blend: the weight of {quote_value(prompt):.60} must be between "
                    f"-{MAX_SCALE} and {MAX_SCALE}."
                )
        if not any(map(any, self.endpoint_weights)):
            raise MotionPromptError(
                "Invalid blend: all weights are 0. At least one must be nonzero."
            )

    @property
    def endpoint_weights(self) -> tuple[tuple[float, float], ...]:
        """Each prompt's weight at the first and last frame."""
        return tuple(map(_expand_weight, self.weights))

    @property
    def is_plain(self) -> bool:
        """True if the blend is a single prompt with weight 1."""
        return self.endpoint_weights == ((1, 1),)

    def __str__(self) -> str:
        """Format the blend in the syntax that `parse_blend` accepts."""
        parts = zip(self.prompts, self.endpoint_weights, strict=True)
        return " + ".join(
            f"{prompt}:{_format_weight(first)}"
            + (f"->{_format_weight(last)}" if last != first else "")
            for prompt, (first, last) in parts
        )

    def compute_weights(self, times: Tensor) -> Tensor:
        """Return the weights of the P prompts at each of the T `times`, with shape (T, P).

        Time runs from 0 at the first frame to 1 at the last frame.
        """
        ends = times.new_tensor(self.endpoint_weights)  # (P, 2)
        return ends[:, 0] + times[:, None] * (ends[:, 1] - ends[:, 0])


def parse_blend(text: str) -> Blend:
    """Parse a blend such as `falls:0.7 + rises:0.3` or `falls:1->0 + rises:0->1`.

    The text is split into parts at plus signs. It is treated as a blend if any part ends in
    `:NUMBER`, or if all parts end in `:WORD`. Text without a plus sign is a blend only if it has a
    colon that is directly preceded by a letter and directly followed by the weight. For example,
    `falls:0.5` is a blend but `it is 10:30` and `a score: 3` are not. Any other text is returned as
    one prompt with weight 1.

    Raises:
        MotionPromptError: If the text is a malformed blend.
    """
    parts = [part.strip() for part in _PLUS.split(text.strip())]
    splits = [_split_weight(part) for part in parts]
    weighted = any(split is not None and _is_number(split[1]) for split in splits)
    if len(parts) == 1:
        prompt, _, weight = parts[0].rpartition(":")
        is_blend = weighted and bool(_LETTER.match(prompt[-1:])) and not weight[0].isspace()
    else:
        is_blend = weighted or all(part and _COLON.search(part.split()[-1]) for part in parts)
    if not is_blend:
        return Blend((text,), (1.0,))
    prompts: list[str] = []
    weights: list[Weight] = []
    for part, split in zip(parts, splits, strict=True):
        if not part:
            raise MotionPromptError(f"Invalid blend: a part is empty. {_EXAMPLE}")
        if split is None:
            raise MotionPromptError(
                f"Invalid blend: {quote_value(part):.60} has no weight. {_EXAMPLE}"
            )
        prompt, first, last = split
        start = _parse_number(first, part)
        prompts.append(prompt)
        weights.append(start if last is None else (start, _parse_number(last, part)))
    return Blend(tuple(prompts), tuple(weights))


def _split_weight(part: str) -> tuple[str, str, str | None] | None:
    """Split a part such as `falls:1->0` into its prompt, start weight and end weight.

    Returns None if the part has no weight.
    """
    prompt, colon, weight = part.rpartition(":")
    first, arrow, last = (text.strip() for text in weight.partition("->"))
    if not colon or len(first.split()) != 1 or len(last.split()) > 1:
        return None
    return prompt.strip(), first, last if arrow else None


def make_fade(first: Blend, last: Blend) -> Blend:
    """Create a cross-fade from the blend `first` to the blend `last`.

    Both blends must have constant weights.
    """
    for blend in (first, last):
        if any(start != end for start, end in blend.endpoint_weights):
            raise MotionPromptError(
                f"Invalid blend: `{blend}` has time-varying weights, so it cannot also fade into "
                "the next motion. Use a constant weight for each prompt."
            )
    if first == last:
        return first
    ends = [(weight, 0.0) for weight, _ in first.endpoint_weights] + [
        (0.0, weight) for weight, _ in last.endpoint_weights
    ]
    return Blend(first.prompts + last.prompts, tuple(ends))


def _expand_weight(weight: Weight) -> tuple[float, float]:
    """Convert a constant or ramped weight to a (first frame, last frame) pair."""
    return weight if isinstance(weight, tuple) else (weight, weight)


def _format_weight(weight: float) -> str:
    return repr(weight).removesuffix(".0")


def _is_finite(number: object) -> bool:
    return isinstance(number, int | float) and math.isfinite(number)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _parse_number(text: str, part: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise MotionPromptError(
            f"Invalid blend: {quote_value(text)} in {quote_value(part)} is not a number. {_EXAMPLE}"
        ) from None
