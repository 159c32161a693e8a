"""Read a plain list, with one prompt or caption per line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final

from demo_t2v.data.tables.columns import Columns
from demo_t2v.data.tables.records import NON_DATA, CheckCount, TableRow, report_comments

_BULLETS: Final = (
    r"[-*+>\xb7\u2013\u2014\u2022\u2023\u25a0-\u25ff\u2610-\u2612\u2713\u2714\uf0b7]|o(?=\t)"
)
"""Bullets used by editors, note apps and word processors (including private-use glyphs)."""
_LIST_MARKER: Final = re.compile(
    rf"(?:{_BULLETS}|(?:[Pp]rompt )?\(?(\d{{1,6}})(?:[.):]|(?=\t)))\s+(?:\[[ xX]\]\s+)?"
)
"""Matches the bullet, number or checkbox in front of a list item."""
_BOLD: Final = re.compile(r"\*\*(\S.*?)\*\*")
"""Matches bold text in Markdown."""
_IN_QUOTES: Final = re.compile(
    r"""(?:"((?:[^"]|"")+)"|'([^']+)'|[\u201c\u201e\xab]([^\u201c-\u201e\xab\xbb]+)[\u201c\u201d\xbb]),?"""
)
"""Matches a quoted item with an optional trailing comma."""


def parse_list(
    lines: Iterable[str], name: str, columns: Columns, check_count: CheckCount
) -> Iterator[TableRow]:
    """Yield one row per line of a plain list, stripping bullets, numbers and quotes.

    Comments, headings and code fences are skipped, as are lines that end in a colon and
    introduce an item or a fence. If the text contains a single list, surrounding prose is also
    skipped, provided that a blank line separates the prose from the list.
    """
    stripped = [*map(str.strip, lines)]
    filled = [line for line, text in enumerate(stripped, start=1) if text]
    texts = [_BOLD.sub(r"\1", text) if "**" in text else text for text in stripped if text]
    starts = [_LIST_MARKER.match(text) for text in texts]
    numbers = [int(start[1]) for start in starts if start and start[1]]
    if any(current not in (1, before + 1) for before, current in pairwise([0, *numbers])):
        starts = [start if start and not start[1] else None for start in starts]
    indices = [0, *[None] * (len(columns.names) - 1)]
    comments = {index for index, text in enumerate(texts) if NON_DATA.match(text)}
    comments |= {
        index
        for index, text in enumerate(texts[:-1])
        if text.endswith(":")
        and (starts[index + 1] or index + 1 in comments or columns.find([text])[0] == 0)
    }
    items = [index for index, start in enumerate(starts) if start]
    prose = {index for index, start in enumerate(starts) if not start} - comments
    edges = [(items[0] - 1, items[0]), (items[-1], items[-1] + 1)] if items else []
    apart = all(
        filled[after] - filled[before] > 1 for before, after in edges if {before, after} & prose
    )
    if len(items) > 1 and apart and not any(items[0] < index < items[-1] for index in prose):
        comments |= prose  # a chatbot's remarks before and after its list
    check_count(len(texts) - len(comments))
    for index, text in enumerate(texts):
        if index in comments:
            continue
        if start := starts[index]:
            text = text[start.end() :]
        if inner := _IN_QUOTES.fullmatch(text):
            text = "".join(filter(None, inner.groups())).replace('""', '"')
        yield TableRow(f"{name}, line {filled[index]}", [text], index + 1, (), indices)
    report_comments(name, [filled[index] for index in sorted(comments)])
