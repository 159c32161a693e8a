"""Writes and parses the captions of the `sprites` dataset."""

from __future__ import annotations

import numpy as np

from demo_t2v.core.messages import quote_value
from demo_t2v.synthetic.sprites.renderer import BACKGROUNDS, MOTIONS, OBJECTS


def write_caption(
    thing: str, motion: str, speed: str, background: str, rng: np.random.Generator | None = None
) -> str:
    """Write a caption with random wording, or with the canonical wording if `rng` is None.

    If `motion` is empty, the caption names no motion.
    """
    wordings = MOTIONS[motion] if motion else ("",)
    wording = wordings[rng.integers(len(wordings))] if rng else wordings[0]
    article = "an" if thing[0] in "aeiou" else "a"
    if rng and rng.random() < 0.3:
        article = "the"
    noun = f"{article} {thing}"
    if motion == "still":
        speed = ""
    if rng and speed and rng.random() < 0.3 and not wording.startswith("is "):
        wording, speed = f"{speed} {wording}", ""
    action = " ".join(part for part in (noun, wording, speed) if part)
    if rng and rng.random() < 0.2:
        return f"{background}, {action}"
    return f"{action} {background}"


def parse_motion_phrase(words: str) -> str:
    """Extract the motion phrase from a caption by removing the object and the background.

    For example, "in the sky, a car slowly goes left" becomes "slowly goes left". The result is
    empty if the caption names no motion. Raises ValueError if no `sprites` object is found.
    """
    for background in BACKGROUNDS:
        words = words.removeprefix(f"{background}, ").removesuffix(f" {background}")
    for object_name in OBJECTS:
        for article in ("a", "an", "the"):
            if f"{words} ".startswith(f"{article} {object_name} "):
                return words.removeprefix(f"{article} {object_name}").strip()
    raise ValueError(f"{quote_value(words)} is not a caption from the sprites dataset.")
