"""Read captions from a table or from a folder of videos."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path, PureWindowsPath
from unicodedata import normalize

from demo_t2v.core.atomic_io import describe_os_error
from demo_t2v.core.errors import UserError
from demo_t2v.core.text_files import read_text
from demo_t2v.data.errors import ClipError
from demo_t2v.data.folder import (
    IMAGE_EXTENSIONS,
    VIDEO_EXTENSIONS,
    find_clips,
    format_examples,
    has_common_extension,
    list_files,
    strip_media_extension,
    warn_about_unused_files,
)
from demo_t2v.data.table import TABLE_EXTENSIONS, Table, TableColumn, normalize_column_name
from demo_t2v.data.video.paths import find_video

_PATH_COLUMNS = (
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
_CAPTION_COLUMNS = ("caption", "text", "sentence", "prompt", "description", "name")
"""Common column names for paths and captions, in order of preference."""
_HF_METADATA_FILES = ("dataset_dict", "dataset_info", "dataset_infos")
"""Metadata files of Hugging Face datasets, which are never caption tables."""


def read_table(file: Path, path_column: str, caption_column: str) -> Iterator[tuple[str, ...]]:
    """Yield the (path, caption, content, motion) rows of a table, or raise ClipError."""
    aliases = {"videoid": _PATH_COLUMNS, "name": _CAPTION_COLUMNS}
    wanted = [*path_column.split("/"), caption_column]
    columns = [TableColumn((normalize_column_name(name),), required=True) for name in wanted]
    fallbacks = [
        TableColumn(aliases.get(name, (normalize_column_name(name),)), required=True)
        for name in wanted
    ]
    optional = [TableColumn(("content",)), TableColumn(("motion",))]
    table = Table(str(file), columns + optional, others=fallbacks + optional)
    try:
        with file.open("rb") as stream:
            for row in table.rows(stream):
                texts = ("" if cell is None else str(cell).strip() for cell in row.cells)
                *parts, caption, content, motion = texts
                yield "/".join(filter(None, parts)), caption, content, motion
    except OSError as error:
        raise ClipError(f"Cannot read {file}: {describe_os_error(error, file)}.") from None
    except UserError as error:
        raise ClipError(str(error)) from None


def read_folder(folder: Path, path_column: str, caption_column: str) -> Iterator[tuple[str, ...]]:
    """Yield the path, relative to `folder`, and the caption of each video and image."""
    try:
        files = list_files(folder)
    except OSError as error:
        raise ClipError(f"Cannot read {folder}: {describe_os_error(error, folder)}.") from None
    clips = find_clips(files)
    if not clips:
        kinds = [
            ", ".join(sorted(suffix[1:] for suffix in suffixes))
            for suffixes in (VIDEO_EXTENSIONS, IMAGE_EXTENSIONS)
        ]
        raise ClipError(f"{folder} contains no videos ({kinds[0]}) or images ({kinds[1]}).")
    captions = _read_sidecars(clips, files)
    common_clips = [*filter(has_common_extension, clips)] or clips
    parents = sorted({clip.parent for clip in common_clips})
    tables = [file for file in files if file.suffix.lower() in TABLE_EXTENSIONS | {".txt"}]
    if not captions and (table := _find_table(folder, tables)):
        inner = Path(os.path.commonpath(parents))
        rows = [*read_table(table, path_column, caption_column)]
        moved = _resolve_keys(folder, inner, common_clips, [key for key, *_ in rows])
        named = set[str]()
        for key, *texts in rows:
            key = moved.get(key, key)
            named |= _get_name_variants(PureWindowsPath(key).name)
            yield key, *texts
        warn_about_unused_files(
            folder, [clip for clip in clips if not _get_name_variants(clip.name) & named]
        )
        return
    if not captions and folder not in parents and all(_find_table(p, tables) for p in parents):
        for parent in parents:  # splits of a Hugging Face dataset
            for key, *texts in read_folder(parent, path_column, caption_column):
                yield (parent.relative_to(folder) / key).as_posix(), *texts
        return
    if uncaptioned := [
        str(clip.relative_to(folder)) for clip in common_clips if clip not in captions
    ]:
        first = Path(uncaptioned[0])
        raise ClipError(
            f"{folder}: {len(uncaptioned):,} of {len(clips):,} clips have no caption "
            f"({format_examples(uncaptioned)}). Add a text file next to each clip, such as "
            f"{first.stem}.txt for {first.name}."
        )
    warn_about_unused_files(folder, [file for file in files if file not in captions])
    for clip, caption in captions.items():
        yield clip.relative_to(folder).as_posix(), caption, "", ""


def _resolve_keys(
    folder: Path, inner: Path, clips: Iterable[Path], keys: Iterable[str]
) -> dict[str, str]:
    """Map table keys that match no file to paths relative to `folder`.

    Keys may be relative to `inner`, the only folder that contains clips. If no key matches at all,
    a shared prefix is stripped, such as a parent folder or a path from another machine.
    """
    clip_paths = [clip.relative_to(folder).as_posix() for clip in clips]
    known, keys = {*clip_paths}, {key for key in keys if key}
    missing = [key for key in keys - known if not find_video(folder, key).is_file()]
    if not missing:
        return {}
    names = _index_by_name(clip_paths)
    near = _index_by_name(clip_paths, len(inner.relative_to(folder).parts)) | names
    paths = {key: _normalize(key.replace("\\", "/")) for key in missing}
    found = {key: near[path] for key, path in paths.items() if path in near}
    if found or len(missing) < len(keys):
        return found
    parts = {key: path.split("/") for key, path in paths.items()}
    for depth in range(min(map(len, parts.values())) - 1):
        if found or len({part[depth] for part in parts.values()}) > 1:
            break
        tails = {key: "/".join(part[depth + 1 :]) for key, part in parts.items()}
        found = {key: names[tail] for key, tail in tails.items() if tail in names}
    return found


def _index_by_name(clip_paths: Iterable[str], start: int = 0) -> dict[str, str]:
    """Index clip paths by every name that a table might use, dropping the first `start` folders.

    Matching ignores case and leading zeros, which spreadsheets remove.
    """
    names: dict[str, str] = {}
    for clip_path in clip_paths:
        name = _normalize(clip_path.split("/", start)[-1])
        stem = strip_media_extension(name)
        for form in (name, stem, re.sub(r"(^|/)0+(?=\d+$)", r"\1", stem)):
            names.setdefault(form, clip_path)
    return names


def _read_sidecars(clips: Iterable[Path], files: Iterable[Path]) -> dict[Path, str]:
    """Read the sidecar caption files of the clips, skipping clips without such a file.

    `dog.mp4.txt` and `dog.txt.txt` are accepted too, since hidden file extensions cause such names.
    """
    # Both extensions are common. .txt sorts last and takes precedence if both files exist.
    texts = [file for file in files if file.suffix.lower() in (".caption", ".txt")]
    exact = {file.with_suffix(""): file for file in texts}
    loose = {(file.parent, _normalize(file.stem)): file for file in texts}
    captions = {}
    for clip in clips:
        names = (clip.stem, clip.name, f"{clip.stem}.txt")
        found = [
            exact.get(clip.with_suffix("")),
            *(loose.get((clip.parent, _normalize(n))) for n in names),
        ]
        text = next(filter(None, found), None)
        if text and (caption := read_text(text).strip()):
            captions[clip] = caption
    return captions


def _normalize(name: str) -> str:
    """Normalize a name for comparison (NFC, case-folded, stripped)."""
    return normalize("NFC", name).casefold().strip()


def _get_name_variants(name: str) -> set[str]:
    """Return the normalized file name with and without its extension."""
    return {_normalize(name), _normalize(strip_media_extension(name))}


def _find_table(folder: Path, files: Iterable[Path]) -> Path | None:
    """Find the folder's caption table, preferring a file named `metadata` or `captions`."""
    top_level = [file for file in files if file.parent == folder]
    tables = [
        file
        for file in top_level
        if file.suffix.lower() in TABLE_EXTENSIONS and file.stem not in _HF_METADATA_FILES
    ]
    named = [file for file in top_level if file.stem.lower() in ("metadata", "captions")]
    texts = [file for file in named if file.suffix.lower() == ".txt"]
    found = [file for file in named if file in tables] or tables or texts
    if len(found) > 1:
        names = format_examples([file.name for file in found])
        raise ClipError(f"{folder} contains several tables ({names}). Keep only the caption table.")
    return found[0] if found else None
