"""Helpers for file names and paths that mean the same on every operating system."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
from collections.abc import Iterable
from pathlib import Path, PureWindowsPath
from typing import Final

_GENERIC_NAME: Final = re.compile(
    r"final(-previous-\d+)?|checkpoints|\d{8}|unet"
    r"|(pytorch_lora_weights|adapter_model|weights|average)\.safetensors"
)
_CREDENTIALS: Final = re.compile(r"(?<=://)([^/@]*:(?!\d+/).*|[^/?]*)@")
"""Matches the login of a URL. A password may contain `/` and `?`, as secret keys do."""


def slugify(text: str, length: int) -> str:
    """Convert `text` to a non-empty slug of at most `length` characters (a-z, 0-9 and dashes).

    If the conversion drops any letters or truncates the text, an 8-digit hash is appended so that
    different inputs do not produce the same slug.
    """
    letters = unicodedata.normalize("NFKD", text)  # separates accents from letters
    plain = letters.encode("ascii", "ignore").decode().lower()
    words = "-".join(re.findall(r"[a-z0-9]+", plain))
    alphanumerics = "" if letters.isascii() else filter(str.isalnum, letters)
    dropped_letters = any(not letter.isascii() for letter in alphanumerics)
    if words and not dropped_letters and len(words) <= length:
        return words
    return f"{words[: length - 9]}-{compute_short_hash(text)[:8]}".replace("--", "-").lstrip("-")


def compute_short_hash(text: str) -> str:
    """Return the first 16 hex digits of the SHA-256 of `text`."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:16]


def sort_paths(paths: Iterable[Path]) -> list[Path]:
    """Sort paths in the same order on every system. On Windows, `sorted` ignores case."""
    return sorted(paths, key=lambda path: path.parts)


def format_relative_path(path: str | Path, start: str | Path = ".") -> str:
    """Return `path` relative to `start` with forward slashes, or absolute if on another drive."""
    try:
        return Path(os.path.relpath(path, start)).as_posix()
    except ValueError:
        return Path(path).absolute().as_posix()


def get_public_name(name: str) -> str:
    """Return the name of a model, LoRA, image or URL without local folders or credentials.

    Use it for all text that users share or show. A relative path below the working directory stays
    as it is. Any other path is reduced to its last part, together with the folders that tell a
    run's outputs apart.
    """
    if "://" in name:  # a query may hold a token
        return _CREDENTIALS.sub("", name).partition("?")[0]
    if re.search(r"\.(pth|bin),", name):  # a list of official files
        return ",".join(map(get_public_name, name.split(",")))
    path = PureWindowsPath(name)  # splits at both kinds of slash
    if not (path.anchor or name.startswith("~") or ".." in path.parts):
        return name
    below_anchor = path.parts[1:] if path.anchor else path.parts
    parts = [part for part in below_anchor if part != ".."]
    start = len(parts) - 1
    while start > 2 and _GENERIC_NAME.fullmatch(parts[start]):  # never reach a home folder's name
        start -= 1
    return "/".join(parts[start:]) or "."
