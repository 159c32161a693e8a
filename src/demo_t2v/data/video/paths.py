"""Finds the files that a table of videos names."""

from __future__ import annotations

from pathlib import Path
from unicodedata import normalize


def find_video(folder: Path, key: str) -> Path:
    """The file below `folder` for a path of a caption table, with or without the suffix `.mp4`.

    Backslashes separate folders, as on Windows, unless a name has them.
    Suffixes may be upper case, and names composed or decomposed Unicode, as on macOS. If no such
    file exists, the result is its most likely name.
    """
    if "\\" in key and not (folder / key).exists():
        key = key.replace("\\", "/")
    for name in Path(key).parts[:-1]:
        forms = [folder / form for form in _forms(name)]
        folder = next(filter(Path.is_dir, forms), forms[0])
    name = Path(key).name
    for form in _forms(name):
        suffix = Path(form).suffix
        stem = form.removesuffix(suffix)
        suffixes = (suffix, f"{suffix}.mp4", f"{suffix}.MP4", suffix.lower(), suffix.upper())
        for file in (folder / f"{stem}{other}" for other in suffixes):
            if file.is_file():
                return file
    return folder / f"{name}.mp4"


def _forms(name: str) -> list[str]:
    """A name unchanged, composed and decomposed, without repetitions."""
    return [*dict.fromkeys([name, normalize("NFC", name), normalize("NFD", name)])]
