"""Helpers for turning text into safe file names."""

from __future__ import annotations

import hashlib
import re
import unicodedata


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
