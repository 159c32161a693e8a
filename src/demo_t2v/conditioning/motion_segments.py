"""Read and rewrite the individual prompts inside a motion prompt, blend or timeline."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace

from demo_t2v.conditioning.blend import Blend
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline


def get_segment_texts(motion: MotionPrompt) -> list[str]:
    """Return the plain prompts in `motion`, in order."""
    if isinstance(motion, str):
        return [motion]
    return [text for part in motion.prompts for text in get_segment_texts(part)]


def format_motion(motion: MotionPrompt) -> str:
    """Format a motion prompt for a message, with a timeline as `0: walks; 8: jumps`."""
    if not isinstance(motion, Timeline):
        return str(motion)
    entries = zip(motion.starts, motion.prompts, strict=True)
    return "; ".join(f"{start}: {prompt}" for start, prompt in entries)


def rewrite_segments(motion: MotionPrompt, rewrite: Callable[[str], str]) -> str:
    """Apply `rewrite` to each prompt in `motion` and return the result as a string.

    The string can be parsed with `parse_motion_prompt`.
    """
    if isinstance(motion, str):
        return rewrite(motion)
    if isinstance(motion, Blend):
        return str(replace(motion, prompts=tuple(map(rewrite, motion.prompts))))
    assert isinstance(motion, Timeline)
    texts = [rewrite_segments(part, rewrite) for part in motion.prompts]
    entries = list(zip(motion.starts, texts, strict=True))
    # Use JSON if a prompt contains a character that would be parsed as a separator.
    if any(re.search(r"[;|\n\[]", text) for text in texts):
        return json.dumps(entries, ensure_ascii=False)
    return "; ".join(f"{start}: {text}" for start, text in entries)
