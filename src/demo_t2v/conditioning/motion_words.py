"""Motion words: a motion learned from clips, written as `<name>` in motion prompts.

As in textual inversion (arXiv 2208.01618), a word is a few learned vectors at the input of a frozen
text encoder. Only DEMO's motion encoder (arXiv 2410.24219) reads them, so the word says how a thing
moves, and the content prompt says what it is. `training.motion_words` learns the vectors, and
`loaders.motion_token_files` reads and writes them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import quoted

if TYPE_CHECKING:
    from demo_t2v.conditioning.timeline import MotionPrompt

WEIGHT_NAME: Final = "motion_word.safetensors"
"""The file's name in a folder or a hub repository."""
MAX_NAME: Final = 64
_NAME: Final = re.compile(r"[A-Za-z0-9_-]+", re.ASCII)
_IN_TEXT: Final = re.compile(rf"<({_NAME.pattern})>", re.ASCII)


class MotionWordError(UserError):
    """A motion word that cannot be learned, loaded or used; the message is one line."""


def check_name(name: str) -> None:
    """Raise MotionWordError unless the name has letters, digits, - and _ only."""
    if not _NAME.fullmatch(name) or len(name) > MAX_NAME:
        raise MotionWordError(
            f"motion word {quoted(name[:MAX_NAME])}: write a name of 1 to {MAX_NAME} letters a-z, "
            "digits, - and _"
        )


def check_content_prompt(text: str, names: Collection[str]) -> None:
    """Raise MotionWordError for a prompt of the content encoder with one of the words `names`."""
    for name in _words(text):
        if name in names:
            raise MotionWordError(
                f"prompt {quoted(text[:60])}: the content encoder does not read the motion word "
                f"<{name}>; write it in a motion prompt"
            )


def check_motion_prompt(text: str, names: Collection[str]) -> None:
    """Raise MotionWordError for `<...>` that is none of the loaded words `names`.

    Without a loaded word, `<...>` is ordinary text.
    """
    for name in _words(text) if names else ():
        if name not in names:
            loaded = ", ".join(f"<{each}>" for each in names)
            raise MotionWordError(
                f"motion prompt {quoted(text[:60])}: <{name}> is no loaded motion word; there is "
                f"{loaded}"
            )


def check_words(
    contents: Iterable[str], motions: Iterable[MotionPrompt], names: Collection[str]
) -> None:
    """`check_content_prompt` and `check_motion_prompt` of all texts. Raises MotionWordError."""
    for content in contents:
        check_content_prompt(content, names)
    for motion in motions:
        for text in _texts(motion):
            check_motion_prompt(text, names)


def plain_text(motion: MotionPrompt, names: Collection[str]) -> str:
    """All texts of a motion prompt as one, without the motion words `names`.

    `it`, as in `it rises`, is the thing of the prompt, and left out, too.
    """
    text = " ".join(_texts(motion))
    for name in names:
        text = text.replace(f"<{name}>", "")
    return re.sub(r"\bit\b", "", text, flags=re.IGNORECASE)


def _texts(motion: MotionPrompt) -> Iterator[str]:
    """The texts of a motion prompt, a blend or a timeline."""
    if isinstance(motion, str):
        yield motion
    else:
        for part in motion.prompts:
            yield from _texts(part)


def _words(text: str) -> Iterator[str]:
    """The names in `<name>` of a text."""
    yield from _IN_TEXT.findall(text)
