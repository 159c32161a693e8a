"""Pair videos with a plain list whose lines, or those of a second list, name the videos."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.data.file_types import IMAGE_EXTENSIONS, VIDEO_EXTENSIONS, strip_media_extension
from demo_t2v.data.folder import is_system_file
from demo_t2v.data.pairing.errors import AmbiguityError, CodePageError
from demo_t2v.data.pairing.file_names import slugify
from demo_t2v.data.pairing.finder import VideoFinder, is_image, normalize_name
from demo_t2v.data.pairing.pairs import PairingOptions, PairingResult
from demo_t2v.data.pairing.tables import pair_with_table, read_records
from demo_t2v.data.tables import TableRow

_EXTENSIONS: Final = "|".join(map(re.escape, sorted({*VIDEO_EXTENSIONS, *IMAGE_EXTENSIONS})))
_FILE_AND_TEXT: Final = re.compile(
    rf"(.+?)\s*\|\|\|\s*(.*)|(.+?(?:{_EXTENSIONS}))(?:\s*[,;:|]\s*|\s+)(.*)", re.IGNORECASE
)
"""Matches a file name followed by a separator and a caption, such as VGen's `file|||text`."""
_VIDEO_LIST_NAME: Final = re.compile(
    r"(?!.*(prompt|caption|text)).*(video|clips)(list|name|path|file|id)?s?(?![a-z])", re.IGNORECASE
)
_MAX_SIBLINGS: Final = 20
"""Maximum number of text files that are searched for a list of paths."""


def split_names_and_captions(lines: Sequence[TableRow]) -> list[TableRow] | None:
    """Split each line into a file name and a caption, or return None if most lines lack a name."""
    matches = [_FILE_AND_TEXT.fullmatch(line.values[0]) for line in lines]
    if 2 * sum(map(bool, matches)) <= len(lines):
        return None
    records = []
    for line, match in zip(lines, matches, strict=True):
        file, text = (
            (match[1] or match[3], match[2] or match[4] or "") if match else (line.values[0], "")
        )
        if len(text) > 1 and text[0] == text[-1] == '"' and '"' not in text[1:-1]:
            text = text[1:-1]
        records.append(line._replace(values=(file, text)))
    return records


def pair_with_path_list(
    file: Path, lines: Sequence[TableRow], finder: VideoFinder
) -> PairingResult | None:
    """Pair the captions in `file` with the video paths listed in another file in the same folder.

    CogVideoX and finetrainers use this layout. Returns None if there is no list of paths. Raises
    ClipError if the lists differ in length or contradict the prompts in the names of the videos.
    """
    captions = [line.values[0] for line in lines]
    slugs = {*map(slugify, captions)}
    stems = {
        clip: strip_media_extension(posixpath.basename(clip))
        for clip in (*finder.clips, *finder.frame_folders)
    }
    lists = _read_path_lists(file, captions, finder, {*stems.values()})
    bare = {path for path in lists if all(strip_media_extension(p) == p for p in lists[path])}
    named = {c: slug for c, stem in stems.items() if bare and (slug := slugify(stem)) in slugs}
    if 2 * len({*named.values()}) > len(slugs):  # a list without extensions may hold more prompts
        lists = {p: lists[p] for p in lists if p not in bare or len(lists[p]) == len(lines)}
    videos = [path for path in lists if not is_image(lists[path][0])] or [*lists]
    if not videos:
        return None
    move = f"move {file.name} to another folder and pass it with --captions or --prompts."
    if not (candidates := [path for path in videos if len(lists[path]) == len(lines)]):
        raise ClipError(
            f"{videos[0]} lists {len(lists[videos[0]]):,} videos, but {file} has {len(lines):,} "
            f"captions. Write one caption per line, in the same order. If {videos[0].name} belongs "
            f"to other videos, {move}"
        )
    words = {*re.split(r"[\W_]+", file.stem)}  # such as train_videos.txt for train_prompts.txt
    chosen, *others = [
        p for p in candidates if words & {*re.split(r"[\W_]+", p.stem)}
    ] or candidates
    if others:
        raise AmbiguityError(
            f"Found two possible video lists for the captions in {file}: {chosen} and {others[0]}. "
            "Move the list that you do not want to use to another folder."
        )
    rows = [*zip(lists[chosen], captions, strict=True)]
    if named and chosen in bare and (lookup := finder.search(lists[chosen]).lookup):
        paired = {(clip, slugify(caption)) for path, caption in rows for clip in lookup(path)}
        if wrong := named.items() - paired:
            raise AmbiguityError(
                f"If {chosen} lists the videos for {file}, then {min(wrong)[0]} does not get the "
                f"prompt in its name. If it lists videos, add their extensions. Otherwise, {move}"
            )
    records = [line._replace(values=row) for row, line in zip(rows, lines, strict=True)]
    pairing = pair_with_table(str(chosen), records, finder, PairingOptions())
    assert pairing is not None
    return replace(pairing, method=f"{file}, line by line with {chosen.name}")


def _read_path_lists(
    file: Path, captions: Sequence[str], finder: VideoFinder, stems: Collection[str]
) -> dict[Path, list[str]]:
    """Read the text files next to `file` that list clips, and not only its prompts again."""
    siblings = [
        path
        for path in sort_paths(file.parent.glob("*.txt"))
        if path != file and path.stem not in stems and not is_system_file(path.name)
    ]
    prompts, lists = {*map(normalize_name, captions)}, {}
    for sibling in siblings[:_MAX_SIBLINGS]:
        is_likely = _VIDEO_LIST_NAME.match(sibling.stem) is not None
        try:
            rows = [row.values for row in read_records(sibling, PairingOptions())]
        except ClipError as error:
            if is_likely and isinstance(error, CodePageError):
                raise
            continue  # an unrelated file
        paths = [values[0] for values in rows if len(values) == 1]
        found = finder.search(paths).files if paths else {}
        # Only videos can be paired by name instead, so a list of images always counts.
        if any(
            is_image(c) or normalize_name(paths[row]) not in prompts for row, c in found.items()
        ) or (found and is_likely and len(paths) == len(captions)):
            lists[sibling] = paths
    return lists
