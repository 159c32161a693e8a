"""Text files as people save them: UTF-8, UTF-16 or an older code page."""

from __future__ import annotations

import codecs
import io
import json
import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final, TextIO

from demo_t2v.core.atomic_io import reason
from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import rank

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_OTHERS: Final = {
    b"{\\rtf": "This is a rich text (RTF) file. Save it as plain text.",
    b"%pdf-": "This is a PDF file. Save its contents as plain text.",
    b"<!doctype html": "This is an HTML page. Download the raw file instead.",
    b"<html": "This is an HTML page. Download the raw file instead.",
    b"version https://git-lfs": "This is a Git LFS pointer. Run `git lfs pull` first.",
}
"""What files with these starts are, in lower case, and what would be right."""
_CODE_PAGES: Final = (
    *("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1255", "cp1256"),
    *("cp932", "gb18030", "big5", "cp949"),
)
"""Code pages of Windows, the most common first. The first of equally good ones is taken."""
_SAMPLE: Final = 20_000
"""Bytes that are read to find the code page."""
_FENCED: Final = re.compile(r"^(```|~~~)[^\n]*\n(.*?)(?:^\1|\Z)", re.DOTALL | re.MULTILINE)
_LAST_COMMA: Final = re.compile(r",\s*(?=[\]}])")
_VALUE: Final = re.compile(r"[^\s,]")
"""The start of a JSON value among several."""
_NO_JSON: Final = re.compile(
    r'("(?:[^"\\]|\\.)*")|//.*|^[ \t]*#.*|/\*[\s\S]*?\*/|,(?=\s*[\]}])', re.MULTILINE
)
"""A text of JSON, or else a comment or the last comma of a list."""
_JSON_CAUSES: Final = {
    "Invalid \\": "Backslashes in strings must be doubled.",
    "Unterminated": "The string has no closing quote.",
}
"""Explanations by the beginning of a message of Python's."""
_log = logging.getLogger(__name__)


def read_text(file: Path) -> str:
    """The text of a file, whose line ends become newlines. Raises UserError."""
    try:
        with file.open("rb") as stream:
            return open_text(stream, str(file), newline=None).read()
    except OSError as error:
        raise UserError(f"{file}: cannot be read ({reason(error, file)})") from None


def read_json(file: Path) -> Any:
    """The value in a JSON file. Raises UserError."""
    text = read_text(file)
    with _json_errors(text, str(file)):
        return json.loads(text)


def unfenced(text: str) -> str:
    """What stands between code fences, on the same lines; a text without fences as it is.

    Chat programs write files so.
    """
    match = _FENCED.search(text)
    return "\n" * text.count("\n", 0, match.start(2)) + match[2] if match else text


def open_text(stream: BinaryIO, name: str, newline: str | None = "") -> TextIO:
    """The text of a seekable stream; `name` stands in messages.

    A warning names the code page of a text without a mark that is not UTF-8. Raises UserError for
    data that is no text.
    """
    encoding = _encoding(stream, name)
    stream.seek(0)
    return io.TextIOWrapper(stream, encoding, newline=newline)


def describe_other(start: bytes) -> str:
    """Message about a file of another kind than its name says, by its start; "" for none."""
    start = start.removeprefix(codecs.BOM_UTF8).lstrip().lower()
    return next((what for mark, what in _OTHERS.items() if start.startswith(mark)), "")


def _encoding(stream: BinaryIO, name: str) -> str:
    start = stream.read(100)
    if problem := describe_other(start):
        raise UserError(f"{name}: {problem}")
    encoding = next((encoding for mark, encoding in _MARKS if start.startswith(mark)), "utf-8")
    start = start[:4]
    if len(start) == 4 and start.count(0) == 2 and 0 in start[:2]:  # letters without a mark
        encoding = "utf-16-be" if start[0] == 0 else "utf-16-le"
    stream.seek(0)
    decoder, before = codecs.getincrementaldecoder(encoding)(), b""
    for block in chain(iter(partial(stream.read, 1 << 20), b""), [b""]):
        try:
            decoder.decode(block, final=not block)
        except UnicodeDecodeError as error:
            if encoding != "utf-8":
                problem = f"The file contains invalid {encoding} bytes. Save it again as UTF-8."
                raise UserError(f"{name}: {problem}") from None
            text, place = before + block, len(before) + error.start
            first = text.rfind(b"\n", 0, max(0, place - _SAMPLE)) + 1
            last = text.find(b"\n", place + _SAMPLE)
            return _code_page(text[first:] if last < 0 else text[first:last], name)
        before = block
    return encoding


def _code_page(sample: bytes, name: str) -> str:
    replaced = sample.decode("utf-8", "replace")
    letters = sum(letter > "\x7f" for letter in replaced)
    if b"\0" in sample:
        raise UserError(f"{name} is not a text file.")
    if letters > 5 * replaced.count("\ufffd"):
        raise UserError(f"{name}: The file contains invalid UTF-8 bytes. Save it again as UTF-8.")
    from charset_normalizer import from_bytes  # slow to import, and seldom needed

    matches = from_bytes(sample, cp_isolation=[*_CODE_PAGES], threshold=0.6)
    if not matches:
        raise UserError(f"{name}: Could not detect the text encoding. Save the file as UTF-8.")
    best = min(
        matches,
        key=lambda match: (
            round(match.chaos, 2),
            -match.coherence,
            _CODE_PAGES.index(match.encoding),
        ),
    )
    if rank() == 0:
        _log.warning(
            "%s is not UTF-8 and was read as %s. If any characters look wrong, save it as UTF-8.",
            name,
            best.encoding,
        )
    return best.encoding


def parse_json_values(text: str, name: str) -> Iterator[Any]:
    """The values of a JSON text one after another, with or without commas between them.

    Comments and a comma behind the last one are good, too. `name` stands in messages. Raises
    UserError.
    """
    # The text keeps its lines, for messages.
    text = _NO_JSON.sub(lambda match: match[1] or "\n" * match[0].count("\n"), text)
    end = 0
    with _json_errors(text, name):
        while start := _VALUE.search(text, end):
            value, end = json.JSONDecoder().raw_decode(text, start.start())
            yield value


@contextmanager
def _json_errors(text: str, name: str) -> Iterator[None]:
    """Raise a UserError that says what is wrong with a JSON text, and where."""
    try:
        yield
    except RecursionError:
        raise UserError(f"{name}: The JSON is nested too deeply.") from None
    except json.JSONDecodeError as error:
        comma = _LAST_COMMA.match(text, error.pos)  # Python 3.13 names it, not the bracket
        start = comma.end() if comma else error.pos
        place = text[start:].partition("\n")[0].strip()[:40] or "end of file"
        cause = next((_JSON_CAUSES[key] for key in _JSON_CAUSES if error.msg.startswith(key)), "")
        if error.msg.startswith("Invalid control"):
            place = text[:start].rpartition("\n")[2][-40:]
            is_tab = text[start] == "\t"
            cause = rf"Escape {'tabs' if is_tab else 'line breaks'} in strings as \{'nt'[is_tab]}."
        elif place[0] in "/#]}":
            cause = "JSON does not allow comments or trailing commas."
        elif place[0] in "'\u2018\u201c\u201d\u201e":
            cause = 'Strings must use straight double quotes (").'
        line = text.count("\n", 0, start) + 1
        problem = f"Invalid JSON at `{place}`. {cause}".rstrip()
        raise UserError(f"{name}, line {line}: {problem}") from None
