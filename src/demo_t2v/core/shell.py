"""Quote and split command lines for the user's shell: a POSIX shell, or `cmd.exe` on Windows."""

from __future__ import annotations

import glob
import os
import re
import shlex
from collections.abc import Iterable
from typing import Final

from demo_t2v.core.messages import escape_control_characters

_USES_CMD = os.name == "nt"
_SAFE_IN_CMD: Final = re.compile(r"[\w+=:./\\-]+")
_CMD_WORD: Final = re.compile(r"""'([^']*)'(?!\S)|((?:"[^"]*"|[^\s"])+)|(")""")
_CMD_QUOTED: Final = re.compile(r'"((?:[^"]|"")*)"')


def join_command(words: Iterable[str]) -> str:
    """Format a command that the user can paste into a terminal."""
    return " ".join(map(_quote_for_cmd if _USES_CMD else _quote_for_bash, words))


def _quote_for_bash(word: str) -> str:
    """Quote an argument for bash and zsh, escaping control characters."""
    if escape_control_characters(word) == word:
        return shlex.quote(word)
    escaped = (
        "".join(f"\\{byte:03o}" for byte in char.encode("utf-8", "surrogateescape"))
        if char in "\\'" or escape_control_characters(char) != char
        else char
        for char in word
    )
    return f"$'{''.join(escaped)}'"


def _quote_for_cmd(word: str) -> str:
    """Quote an argument for `cmd.exe`, which cannot pass line breaks or control characters."""
    if _SAFE_IN_CMD.fullmatch(word):
        return word
    word = escape_control_characters(word).replace("\n", " ")
    # Quotes do not prevent the expansion of %NAME%, but a quote inside the name does.
    parts = re.split(r"%(?=[^%\s]+%)", word)
    # Backslashes are literal unless they precede a quote.
    escaped = (re.sub(r'(\\+)(?="|\Z)', r"\1\1", part).replace('"', '""') for part in parts)
    return "%".join(f'"{part}"' for part in escaped)


def split_command(line: str) -> list[str]:
    """Split typed options into arguments. On Windows, backslashes are ordinary characters.

    Raises ValueError if a quote is not closed.
    """
    if not _USES_CMD:
        return shlex.split(line)
    words = []
    for single_quoted, word, unclosed in _CMD_WORD.findall(line):
        if unclosed or word.startswith("'"):
            raise ValueError("No closing quotation")
        words.append(single_quoted or _CMD_QUOTED.sub(lambda m: m[1].replace('""', '"'), word))
    return words


def expand_arguments(arguments: Iterable[str]) -> list[str]:
    """Expand `~` and wildcards on Windows, whose shells leave this to the program.

    Unlike Click's expansion, this function leaves variables and brackets alone, so that a prompt
    such as "a $HOME sign" stays as typed.
    """
    if not _USES_CMD:
        return [*arguments]
    expanded = []
    for argument in arguments:
        if argument[:2] in ("~", "~/", "~\\"):
            argument = os.path.expanduser(argument)  # noqa: PTH111 (keeps the other characters)
        has_wildcard = "*" in argument or "?" in argument
        matches = glob.glob(argument.replace("[", "[[]")) if has_wildcard else []  # noqa: PTH207
        expanded += sorted(matches) or [argument]
    return expanded
