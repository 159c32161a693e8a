"""Texts that people see: messages of this program and of libraries."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from functools import lru_cache
from html import escape
from typing import Final

from demo_t2v.core.launch import rank

_log = logging.getLogger(__name__)
_INVISIBLE: Final = re.compile(
    "[\0-\x08\x0b-\x1f\x7f-\x9f"  # control characters except tabs and line breaks
    "\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"  # separators of lines, direction of the text
    "\ud800-\udfff]"  # halves of characters, and bytes of file names that are no text
)


def printable(text: str) -> str:
    r"""The text with control characters as escape sequences: `\x1b`, `\u202e`.

    These are the characters that move the cursor, colour a terminal or turn the direction of the
    text round them. Tabs, line breaks, letters of any script and emoji stay.
    """
    return _INVISIBLE.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def quoted(value: object) -> str:
    """The `repr` of a value for a message; a text keeps its letters, emoji and backslashes."""
    if not isinstance(value, str):
        return repr(value)
    mark = '"' if "'" in value and '"' not in value else "'"
    return mark + printable(value).replace("\n", r"\n").replace("\t", r"\t") + mark


def suggest(name: str, known: Sequence[str], aliases: Iterable[str] = ()) -> str:
    """What may be meant by an unknown name: a similar one, or any of the known ones."""
    similar = get_close_matches(name, [*known, *aliases], n=1)
    return f"did you mean {similar[0]}?" if similar else f"expected one of: {', '.join(known)}"


def printable_html(text: str) -> str:
    """`printable` text as HTML."""
    return escape(printable(text))


@lru_cache(maxsize=1000)
def log_once(line: str) -> None:
    """Log a warning once, and in the first process only."""
    if rank() == 0:
        _log.warning("%s", line)


def silence_library_logs() -> None:
    """Turn off the libraries' progress bars, and their reports about loaded weights and devices.

    A text tower that is loaded from a CLIP folder leaves the image tower's weights unused, which
    transformers reports at length. Missing weights are an error of `DemoPipeline.from_pretrained`
    and of `load_network`. Saving imports DeepSpeed, which warns of a machine without a GPU.
    diffusers says that half precision fails on a CPU, where `check_dtype` has seen it work. Without
    torchvision, transformers reads pictures by Pillow, and says so.
    """
    from diffusers.utils.logging import disable_progress_bar as quieten_diffusers
    from transformers.utils.logging import disable_progress_bar as quieten_transformers

    quieten_diffusers()
    quieten_transformers()  # type: ignore[no-untyped-call]
    for name in (
        "transformers.modeling_utils",
        "transformers.utils.import_utils",
        "diffusers.models.modeling_utils",
        "diffusers.pipelines.pipeline_utils",
        "DeepSpeed",
    ):
        logging.getLogger(name).addFilter(_is_no_report)


def _is_no_report(record: logging.LogRecord) -> bool:
    reports = (
        "LOAD REPORT",
        "were not initialized from the model checkpoint",
        "Setting accelerator to CPU",
        "cannot run with `cpu` device",
        "requires torchvision (not installed); falling back",
    )
    return not any(words in record.getMessage() for words in reports)
