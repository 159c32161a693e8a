"""Reads captions from tables, and from folders of videos."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path, PureWindowsPath
from unicodedata import normalize

from demo_t2v.core.atomic_io import reason
from demo_t2v.core.errors import UserError
from demo_t2v.core.text_files import read_text
from demo_t2v.data.errors import ClipError
from demo_t2v.data.folder import (
    PICTURES,
    VIDEOS,
    find_clips,
    first_few,
    has_usual_ending,
    list_files,
    log_unused,
    without_ending,
)
from demo_t2v.data.table import TABLES, Table, TableColumn, normal
from demo_t2v.data.video.paths import find_video

_PATHS = (
    "videoid",
    "video_id",
    "video",
    "video_path",
    "path",
    "file_name",
    "filename",
    "file",
    "id",
    "image_path",
)
_CAPTIONS = ("caption", "text", "sentence", "prompt", "description", "name")
"""Names that data sets give their columns, the likeliest first."""
_FACTS = ("dataset_dict", "dataset_info", "dataset_infos")
"""Files with facts about a data set of Hugging Face."""


def read_table(file: Path, path_column: str, caption_column: str) -> Iterator[tuple[str, str]]:
    """The (path, caption) pairs of a table. Raises ClipError."""
    usual = {"videoid": _PATHS, "name": _CAPTIONS}
    wanted = [*path_column.split("/"), caption_column]
    columns = [TableColumn((normal(name),), required=True) for name in wanted]
    others = [TableColumn(usual.get(name, (normal(name),)), required=True) for name in wanted]
    try:
        with file.open("rb") as stream:
            for row in Table(str(file), columns, others=others).rows(stream):
                *parts, caption = ("" if cell is None else str(cell).strip() for cell in row.cells)
                yield "/".join(filter(None, parts)), caption
    except OSError as error:
        raise ClipError(f"{file}: cannot be read ({reason(error, file)})") from None
    except UserError as error:
        raise ClipError(str(error)) from None


def read_folder(folder: Path, path_column: str, caption_column: str) -> Iterator[tuple[str, str]]:
    """The path below `folder` and the caption of each video and picture."""
    try:
        files = list_files(folder)
    except OSError as error:
        raise ClipError(f"{folder}: cannot be read ({reason(error, folder)})") from None
    clips = find_clips(files)
    if not clips:
        kinds = [", ".join(sorted(each[1:] for each in ends)) for ends in (VIDEOS, PICTURES)]
        raise ClipError(f"{folder}: holds no videos ({kinds[0]}) or pictures ({kinds[1]})")
    captions = _read_texts(clips, files)
    usual = [*filter(has_usual_ending, clips)] or clips
    parents = sorted({clip.parent for clip in usual})
    tables = [file for file in files if file.suffix.lower() in TABLES | {".txt"}]
    if not captions and (table := _find_table(folder, tables)):
        inner = Path(os.path.commonpath(parents))
        rows = [*read_table(table, path_column, caption_column)]
        moved = _find_moved(folder, inner, usual, [key for key, _ in rows])
        named = set[str]()
        for key, caption in rows:
            key = moved.get(key, key)
            named |= _loose_names(PureWindowsPath(key).name)
            yield key, caption
        log_unused(folder, [clip for clip in clips if not _loose_names(clip.name) & named])
        return
    if not captions and folder not in parents and all(_find_table(p, tables) for p in parents):
        for parent in parents:  # the splits of a data set of Hugging Face
            for key, caption in read_folder(parent, path_column, caption_column):
                yield (parent.relative_to(folder) / key).as_posix(), caption
        return
    if silent := [str(clip.relative_to(folder)) for clip in usual if clip not in captions]:
        first = Path(silent[0])
        raise ClipError(
            f"{folder}: {len(silent):,} of {len(clips):,} clips have no caption: "
            f"{first_few(silent)}; write that of {first.name} into {first.stem}.txt beside it"
        )
    log_unused(folder, [file for file in files if file not in captions])
    for clip, caption in captions.items():
        yield clip.relative_to(folder).as_posix(), caption


def _find_moved(
    folder: Path, inner: Path, clips: Iterable[Path], keys: Iterable[str]
) -> dict[str, str]:
    """Paths below `folder` for keys of a table that name no file there.

    Keys may also begin at `inner`, the only folder with clips. Where none names a file, they may
    all begin in a folder of another machine, or in the one above.
    """
    places = [clip.relative_to(folder).as_posix() for clip in clips]
    known, keys = {*places}, {key for key in keys if key}
    missing = [key for key in keys - known if not find_video(folder, key).is_file()]
    if not missing:
        return {}
    names = _names(places)
    near = _names(places, len(inner.relative_to(folder).parts)) | names
    paths = {key: _loose(key.replace("\\", "/")) for key in missing}
    found = {key: near[path] for key, path in paths.items() if path in near}
    if found or len(missing) < len(keys):
        return found
    parts = {key: path.split("/") for key, path in paths.items()}
    for above in range(min(map(len, parts.values())) - 1):
        if found or len({part[above] for part in parts.values()}) > 1:
            break
        tails = {key: "/".join(part[above + 1 :]) for key, part in parts.items()}
        found = {key: names[tail] for key, tail in tails.items() if tail in names}
    return found


def _names(places: Iterable[str], start: int = 0) -> dict[str, str]:
    """Paths of clips by the names that a table may have for them, without `start` outer folders.

    Letter case does not matter, nor do zeros before a number, which spreadsheets drop.
    """
    names: dict[str, str] = {}
    for place in places:
        name = _loose(place.split("/", start)[-1])
        stem = without_ending(name)
        for form in (name, stem, re.sub(r"(^|/)0+(?=\d+$)", r"\1", stem)):
            names.setdefault(form, place)
    return names


def _read_texts(clips: Iterable[Path], files: Iterable[Path]) -> dict[Path, str]:
    """The captions of the clips that have a text of the same name beside them.

    Where endings are hidden, people write `dog.mp4.txt` and `dog.txt.txt`.
    """
    # Both are usual endings; .txt comes last, and counts where both are there.
    texts = [file for file in files if file.suffix.lower() in (".caption", ".txt")]
    exact = {file.with_suffix(""): file for file in texts}
    loose = {(file.parent, _loose(file.stem)): file for file in texts}
    captions = {}
    for clip in clips:
        names = (clip.stem, clip.name, f"{clip.stem}.txt")
        found = [
            exact.get(clip.with_suffix("")),
            *(loose.get((clip.parent, _loose(n))) for n in names),
        ]
        text = next(filter(None, found), None)
        if text and (caption := read_text(text).strip()):
            captions[clip] = caption
    return captions


def _loose(name: str) -> str:
    """A name in small letters, which are composed ones, without outer space."""
    return normalize("NFC", name).casefold().strip()


def _loose_names(name: str) -> set[str]:
    """A file's name with and without its ending."""
    return {_loose(name), _loose(without_ending(name))}


def _find_table(folder: Path, files: Iterable[Path]) -> Path | None:
    """The caption table in a folder: the only one, or `metadata` or `captions` among several."""
    above = [file for file in files if file.parent == folder]
    tables = [file for file in above if file.suffix.lower() in TABLES and file.stem not in _FACTS]
    named = [file for file in above if file.stem.lower() in ("metadata", "captions")]
    texts = [file for file in named if file.suffix.lower() == ".txt"]
    found = [file for file in named if file in tables] or tables or texts
    if len(found) > 1:
        names = first_few([file.name for file in found])
        raise ClipError(f"{folder}: has several tables, {names}; keep that of the captions")
    return found[0] if found else None
