"""Pair each clip with its sidecar caption file."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import ClipError, UserError
from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.core.text_files import EncodingError, read_json, read_text
from demo_t2v.data.file_types import has_common_extension
from demo_t2v.data.folder import warn_about_unused_files
from demo_t2v.data.pairing.columns import CAPTION_WORD
from demo_t2v.data.pairing.errors import AmbiguityError, CodePageError, MissingCaptionsError
from demo_t2v.data.pairing.finder import VideoFinder, is_image, normalize_name
from demo_t2v.data.pairing.pairs import (
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
    parse_captions,
)
from demo_t2v.data.pairing.tables import SAMPLE_ROWS, RowReader
from demo_t2v.data.tables import TableRow

TEXT_EXTENSIONS: Final = (".caption", ".txt")
"""Extensions of caption files. If a clip has both, `.txt` takes precedence."""
JSON_EXTENSIONS: Final = (".json",)


class SidecarFinder:
    """Finds the caption files with the given extensions that belong to the clips of a folder."""

    def __init__(self, finder: VideoFinder, extensions: tuple[str, ...]) -> None:
        self._finder = finder
        self._files = [file for file in finder.files if file.lower().endswith(extensions)]
        self._exact = {_strip_extension(file): file for file in self._files}
        self._loose = {normalize_name(stem): file for stem, file in self._exact.items()}

    def find_adjacent(self) -> dict[str, str]:
        """Map clips to adjacent caption files, such as `dog.txt`, `dog.mp4.txt` or `dog.txt.txt`.

        Users create the last two names by accident when their file manager hides extensions.
        """
        found = {clip: self._find_adjacent_file(clip) for clip in self._finder.clips}
        return {clip: file for clip, file in found.items() if file}

    def _find_adjacent_file(self, clip: str) -> str | None:
        stem = self._get_stem(clip)
        if stem in self._exact:
            return self._exact[stem]
        names = map(normalize_name, (stem, clip, f"{stem}.txt"))
        return next((self._loose[name] for name in names if name in self._loose), None)

    def find_all(self) -> dict[str, str | None]:
        """Map every clip to its caption file, or to None if it has none.

        The caption file may be in a different folder than the clip. A folder of images counts as
        one clip if the folder has a caption and the individual images do not. Uncaptioned images
        that are named after a video are treated as previews and skipped.
        """
        finder, adjacent = self._finder, self.find_adjacent()
        clips = [*finder.clips, *finder.frame_folders]
        videos = {self._get_name(clip) for clip in finder.clips if not is_image(clip)}
        previews = {
            clip
            for clip in clips
            if clip not in adjacent
            and (is_image(clip) or clip in finder.frame_folders)
            and self._get_name(clip) in videos
        }
        clips = [clip for clip in clips if clip not in previews]
        found = {clip: file for clip in clips if (file := self._find_adjacent_file(clip))}
        found |= self._find_in_other_folders(
            [c for c in clips if c not in found], {*found.values()}
        )
        for folder in found.keys() & finder.frame_folders.keys():
            with suppress(EncodingError):  # reported when the caption is read
                if is_image(read_text(finder.folder / found[folder]).strip()):
                    del found[folder]  # `images.txt` lists the files in `images/`
        whole = {
            folder
            for folder, images in finder.frame_folders.items()
            if (folder in found or folder in previews) and not any(i in found for i in images)
        }
        files: dict[str, str | None] = {}
        for clip in finder.clips:
            clip = folder if (folder := posixpath.dirname(clip)) in whole else clip
            if clip not in previews:
                files[clip] = found.get(clip)
        return files

    def _find_in_other_folders(
        self, clips: Sequence[str], taken: Collection[str]
    ) -> dict[str, str]:
        """Find captions in a parallel folder such as `captions/`, or in a clip's own folder."""
        free = [file for file in self._files if file not in taken]
        by_suffix: dict[str, list[str]] = {}
        for file in free:
            for suffix in _list_suffixes(_strip_extension(file)):
                by_suffix.setdefault(suffix, []).append(file)
        by_folder, clips_by_folder = _group_by_folder(free), _group_by_folder(self._finder.clips)
        found: dict[str, str] = {}
        owners: dict[str, str] = {}
        for clip in clips:
            names = (*_list_suffixes(self._get_stem(clip)), *_list_suffixes(clip))
            files = next((by_suffix[name] for name in names if name in by_suffix), [])
            home = clip if clip in self._finder.frame_folders else posixpath.dirname(clip)
            if not files and home and (home == clip or len(clips_by_folder[home]) == 1):
                files = [file for file in by_folder.get(home, ()) if _is_caption_name(file)]
            if len(files) > 1:
                files = [file for file in files if CAPTION_WORD.search(file.lower())] or files
            if len(files) > 1:
                raise AmbiguityError(
                    f"{self._finder.folder}: Found several possible caption files for {clip} "
                    f"({format_examples(files)}). Move the extra files out of the dataset, or move "
                    "the correct one next to the clip."
                )
            if files and owners.setdefault(files[0], clip) != clip:
                raise AmbiguityError(
                    f"{self._finder.folder}: The caption file {files[0]} matches both "
                    f"{owners[files[0]]} and {clip}. Put a separate caption file next to each clip."
                )
            if files:
                found[clip] = files[0]
        return found

    def _get_stem(self, clip: str) -> str:
        is_folder = clip in self._finder.frame_folders or (
            self._finder.has_selected_clips and self._finder.is_folder(clip)
        )
        return clip if is_folder else _strip_extension(clip)

    def _get_name(self, clip: str) -> str:
        return posixpath.basename(self._get_stem(clip))


def _strip_extension(path: str) -> str:
    return posixpath.splitext(path)[0]


def _is_caption_name(file: str) -> bool:
    name = posixpath.basename(file).lower()
    return name.endswith(JSON_EXTENSIONS) or CAPTION_WORD.search(name) is not None


def _list_suffixes(path: str) -> list[str]:
    """List the trailing parts of a normalized path, longest first."""
    parts = normalize_name(path).split("/")
    return ["/".join(parts[start:]) for start in range(len(parts))]


def _group_by_folder(paths: Iterable[str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for path in paths:
        groups.setdefault(posixpath.dirname(path), []).append(path)
    return groups


def list_uncaptioned_clips(clips: Iterable[str], captioned: Collection[str]) -> list[str]:
    """List the clips that still need a caption.

    If any clip has a common extension, files with uncommon extensions are not required to have a
    caption.
    """
    clips = [*clips]
    missing = [clip for clip in clips if clip not in captioned]
    if missing and any(has_common_extension(Path(clip)) for clip in clips):
        return [clip for clip in missing if has_common_extension(Path(clip))]
    return missing


def pair_with_sidecars(
    finder: VideoFinder,
    files: Mapping[str, str | None],
    options: PairingOptions,
    allows_missing: bool = False,
) -> PairingResult:
    """Read the caption file of each clip.

    Raises CodePageError if a file is not Unicode, and unless `allows_missing` is set,
    MissingCaptionsError if a clip has no caption. Selected clips are skipped in both cases.
    """
    found = {clip: file for clip, file in files.items() if file}
    first = next(iter(found.values()), "")
    method = f"one caption file per clip, such as {finder.folder / first}"
    is_json = first.lower().endswith(JSON_EXTENSIONS)
    contents: dict[str, Any] = {}
    undecodable: dict[str, EncodingError] = {}
    for clip, file in found.items():
        try:
            contents[clip] = (_read_record if is_json else read_text)(finder.folder / file)
        except EncodingError as error:
            undecodable[file] = error
        except UserError as error:
            raise ClipError(str(error)) from None
    if is_json and contents:
        records = [*contents.values()]
        reader = RowReader(records[0].where, records[:SAMPLE_ROWS], (), options)
        texts = {c: pair._replace(key=c) for c in contents for pair in reader.read([contents[c]])}
        method += f" ({reader.describe()})"
    else:
        texts = {clip: VideoCaptionPair(clip, parse_captions(t)) for clip, t in contents.items()}
    if undecodable:
        count = f"{len(undecodable):,} of {len(found):,} caption files"
        names, example = format_examples([*undecodable]), next(iter(undecodable.values()))
        if not finder.has_selected_clips:
            raise CodePageError(f"{finder.folder}: Cannot decode {count} ({names}). {example}")
        warn_once(f"Skipping {count} ({names}). {example}")
    pairs = {clip: pair for clip, pair in texts.items() if pair.captions}
    pairing = PairingResult.from_pairs(method, [*pairs.values()], [*found.values()])
    if finder.has_selected_clips or allows_missing:
        return pairing
    if uncaptioned := list_uncaptioned_clips(files, pairs):
        path = Path(uncaptioned[0])
        hint = f"Add a text file next to each clip, such as {path.stem}.txt for {path.name}."
        if empty := found.get(uncaptioned[0]):
            hint = f"Add a caption to {empty}, which does not contain one."
        elif (folder := path.parent.as_posix()) in finder.frame_folders:
            hint += f" If {folder} holds the frames of one clip, add {folder}.txt instead."
        raise MissingCaptionsError(
            f"{finder.folder}: {len(uncaptioned):,} of {len(files):,} clips have no caption "
            f"({format_examples(uncaptioned)}). {hint}",
            remedy="To give these clips one caption, pass --caption TEXT to `demo-t2v train`, or "
            "set `caption` in a `folder` dataset.",
        )
    used = {*pairs, *found.values()}
    unused = [f for f in finder.files if f not in used and posixpath.dirname(f) not in used]
    warn_about_unused_files(finder.folder, [finder.folder / file for file in unused])
    return pairing


def _read_record(file: Path) -> TableRow:
    """Read a JSON file that holds an object, a caption or a list of captions."""
    content = read_json(file)
    fields = content if isinstance(content, dict) else {"caption": content}
    return TableRow(str(file), [*fields.values()], 0, tuple(fields) or ("caption",))
