"""Pair videos with a list of captions or prompts that has no path column."""

from __future__ import annotations

import posixpath
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations, product
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.core.messages import warn_once
from demo_t2v.data.file_types import IMAGE_EXTENSIONS, VIDEO_EXTENSIONS, strip_media_extension
from demo_t2v.data.folder import is_system_file
from demo_t2v.data.pairing.columns import format_path
from demo_t2v.data.pairing.finder import VideoFinder, is_image, normalize_name
from demo_t2v.data.pairing.pairs import (
    AmbiguityError,
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
)
from demo_t2v.data.pairing.tables import collect_columns, pair_with_table, read_records
from demo_t2v.data.tables import Record

_EXTENSIONS: Final = "|".join(map(re.escape, sorted({*VIDEO_EXTENSIONS, *IMAGE_EXTENSIONS})))
_FILE_AND_TEXT: Final = re.compile(
    rf"(.+?)\s*\|\|\|\s*(.*)|(.+?(?:{_EXTENSIONS}))(?:\s*[,;:|]\s*|\s+)(.*)", re.IGNORECASE
)
"""Matches a file name followed by a separator and a caption, such as VGen's `file|||text`."""
_ID_COLUMN: Final = re.compile(r"(^|_|video|prompt)(id|idx|index)$|^1$|^unnamed")
_VIDEO_LIST_NAME: Final = re.compile(
    r"(?!.*(prompt|caption|text)).*(video|clips)(list|name|path|file|id)?s?(?![a-z])", re.IGNORECASE
)
_MAX_SIBLINGS: Final = 20
"""Maximum number of text files that are searched for a list of paths."""
_MIN_PREFIX: Final = 20
"""Minimum length in characters for a file name to count as a truncated prompt."""


def split_names_and_captions(lines: Sequence[Record]) -> list[Record] | None:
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
    file: Path, lines: Sequence[Record], finder: VideoFinder
) -> PairingResult | None:
    """Pair the captions in `file` with the video paths listed in another file in the same folder.

    CogVideoX and finetrainers use this layout. Returns None if there is no list of paths. Raises
    ClipError if the two lists differ in length. If videos are named after their prompts, another
    list of prompts also matches them, and is ignored unless it could be a list of names.
    """
    stems = {strip_media_extension(posixpath.basename(clip)) for clip in finder.clips}
    siblings = [
        path
        for path in sort_paths(file.parent.glob("*.txt"))
        if path != file and path.stem not in stems and not is_system_file(path.name)
    ]
    prompts = {normalize_name(line.values[0]) for line in lines}
    lists, likely = {}, {}
    for sibling in siblings[:_MAX_SIBLINGS]:
        try:
            paths = [
                row.values[0]
                for row in read_records(sibling, PairingOptions())
                if len(row.values) == 1
            ]
        except ClipError:
            continue  # an unrelated file
        found = finder.search(paths).files.items() if paths else ()
        # Only videos can be paired by name instead, so a list of images always counts.
        if any(is_image(clip) or normalize_name(paths[row]) not in prompts for row, clip in found):
            lists[sibling] = paths
        if found and _VIDEO_LIST_NAME.match(sibling.stem):
            likely[sibling] = paths
    bare = {path for path in lists if all(strip_media_extension(p) == p for p in lists[path])}
    named = _find_named_clips(lines, finder) if bare else {}
    if 2 * len({*named.values()}) > len(prompts):  # a list without extensions may hold prompts
        lists = {p: lists[p] for p in lists if p not in bare or len(lists[p]) == len(lines)}
    for path in sort_paths(likely.keys() - lists.keys()):
        if len(likely[path]) == len(lines) or not likely.keys() & lists.keys():
            warn_once(
                f"Ignoring {path}, because it could be a list of prompts. If it lists videos, add "
                "their extensions, such as .mp4. Otherwise, move it to another folder."
            )
    videos = [path for path in lists if not is_image(lists[path][0])] or [*lists]
    if not videos:
        return None
    candidates = [path for path in videos if len(lists[path]) == len(lines)]
    if len(candidates) > 1:  # such as train_videos.txt and val_videos.txt for train_prompts.txt
        words = {*re.split(r"[\W_]+", file.stem)}
        candidates = [p for p in candidates if words & {*re.split(r"[\W_]+", p.stem)}] or candidates
    if len(candidates) > 1:
        raise AmbiguityError(
            f"Found two possible video lists for the captions in {file}: {candidates[0]} and "
            f"{candidates[1]}. Move the list that you do not want to use to another folder."
        )
    move = f"move {file.name} to another folder and pass it with --captions or --prompts."
    if not candidates:
        raise ClipError(
            f"{videos[0]} lists {len(lists[videos[0]]):,} videos, but {file} has {len(lines):,} "
            f"captions. Write one caption per line, in the same order. If {videos[0].name} belongs "
            f"to other videos, {move}"
        )
    rows = zip(lists[candidates[0]], lines, strict=True)
    records = [line._replace(values=(path, line.values[0])) for path, line in rows]
    if named and candidates[0] in bare and (lookup := finder.search(lists[candidates[0]]).lookup):
        paired = {(clip, _slugify(r.values[1])) for r in records for clip in lookup(r.values[0])}
        if wrong := named.items() - paired:
            warn_once(
                f"Reading {candidates[0]} as the video names for {file}, so {min(wrong)[0]} does "
                f"not get the prompt in its name. If that file lists prompts, {move} If it lists "
                "videos, add their extensions."
            )
    pairing = pair_with_table(str(candidates[0]), records, finder, PairingOptions())
    assert pairing is not None
    return replace(pairing, method=f"{file}, line by line with {candidates[0].name}")


def _find_named_clips(lines: Sequence[Record], finder: VideoFinder) -> dict[str, str]:
    """Map each clip whose name is a prompt, apart from case and punctuation, to its slug."""
    slugs = {_slugify(line.values[0]) for line in lines}
    clips = [*finder.clips, *finder.frame_folders]
    names = {clip: _slugify(strip_media_extension(posixpath.basename(clip))) for clip in clips}
    return {clip: name for clip, name in names.items() if name in slugs}


def pair_by_file_name(
    name: str,
    texts: Mapping[int, VideoCaptionPair],
    finder: VideoFinder,
    first_number: int | None,
    records: Sequence[Record] = (),
) -> PairingResult:
    """Pair clips with prompts, using file names that contain either the prompt or its index.

    Args:
        name: Name that identifies the list in messages.
        texts: Maps row numbers to prompts, in list order. The `key` of each pair is ignored.
        finder: Provides the clips. Unless the finder is restricted to specific clips, matching by
            number must account for every clip and every prompt.
        first_number: The video file number that corresponds to the first prompt, if known.
        records: The table's rows, to warn if their IDs contradict the matching by number.

    Raises:
        AmbiguityError: If the numbers in the file names can be mapped to the list in several ways.
    """
    clips, pairs = finder.clips, [*texts.values()]
    if not finder.is_restricted:
        clips = [clip for clip in clips if not is_image(clip)] or [*finder.frame_folders]
    stems = {clip: strip_media_extension(posixpath.basename(clip)) for clip in clips}
    method, rows = "the prompt in each file name", _match_prompts(pairs, stems)
    is_by_number = False
    if len(rows) < len(clips) or first_number is not None:
        numberings = [
            (start, found)
            for start, found in _iter_numberings(stems, [*texts], first_number)
            if finder.is_restricted or (len(found) == len(clips) and _uses_every_text(found, pairs))
        ]
        max_matches = max((len(found) for _, found in numberings), default=0)
        if max_matches > len(rows) or (max_matches and first_number is not None):
            best = [numbering for numbering in numberings if len(numbering[1]) == max_matches]
            choices = [{clip: pairs[row].captions for clip, row in b.items()} for _, b in best]
            if check_prompt_folders(name, pairs, choices):
                _check_numberings_agree(name, best, len(texts))
                method, rows = best[0]
                is_by_number = True
                if first_number is None:
                    _warn_about_ids(name, [r for r in records if r.number in texts], stems, rows)
    matched = [pairs[rows[clip]]._replace(key=clip) for clip in rows]
    pairing = PairingResult.from_pairs(f"{name} by {method}", matched)
    return replace(pairing, is_by_number=is_by_number)


def _warn_about_ids(
    name: str, records: Sequence[Record], stems: dict[str, str], rows: Mapping[str, int]
) -> None:
    """Warn if the file numbers that selected `rows` by position are the IDs of other rows."""
    columns = collect_columns(records)
    for column, field in product(filter(_ID_COLUMN.search, columns), _find_number_fields(stems)):
        cells = enumerate(map(format_path, columns[column]))
        ids = {int(cell): row for row, cell in cells if cell.isdecimal()}
        numbers = {*field.values()}
        is_row_field = len({field[clip] - row for clip, row in rows.items()}) == 1  # not a seed
        are_ids = len(ids) == len(records) and (numbers <= ids.keys() or numbers >= ids.keys())
        wrong = [clip for clip, row in rows.items() if ids.get(field[clip], row) != row]
        if is_row_field and are_ids and wrong:
            warn_once(
                f"{name}: The number in {wrong[0]} is read as a row position, but the `{column}` "
                "column has it in another row. If the numbers are IDs, add a `file_name` column."
            )


def _uses_every_text(rows: Mapping[str, int], texts: list[VideoCaptionPair]) -> bool:
    """Return True if there is one clip per text, and numbers repeat only if the list does too."""
    if len({*rows.values()}) == len(rows):
        return len(rows) == len(texts)
    by_folder = sorted((posixpath.dirname(clip), row) for clip, row in rows.items())
    return [texts[row] for _, row in by_folder] == texts


def check_prompt_folders(
    name: str, texts: Sequence[VideoCaptionPair], choices: Sequence[Mapping[str, Sequence[str]]]
) -> bool:
    """Warn and return False if folders that are named after prompts contradict every choice.

    Each choice maps clips to the captions that their file numbers select from `texts`.
    """
    for choice in choices:
        named = _find_folder_prompts(texts, [*choice])
        chosen = {clip: _slugify(" ".join(choice[clip])) for clip in named}
        # A folder's name may be truncated, and then equal a shorter prompt.
        wrong = [clip for clip in named if not chosen[clip].startswith(_slugify(named[clip]))]
        if len({*named.values()}) < 2 or not wrong:
            return True
    warn_once(
        f"{name}: The folders are named after different prompts, so the number in a file name "
        f"such as {wrong[0]} is not used to select a prompt. List each video's relative path in a "
        "`file_name` column."
    )
    return False


def _find_folder_prompts(texts: Sequence[VideoCaptionPair], clips: Sequence[str]) -> dict[str, str]:
    """Map each clip to the prompt in the name of one of its folders, if there is one."""
    parents = [(clip, folder) for clip in clips for folder in clip.split("/")[:-1]]
    if not parents:
        return {}
    folders = {folder: folder for _, folder in parents if not folder.isdecimal()}
    undated = {folder: re.sub(r"^[\d\W_]+", "", folder) or folder for folder in folders}
    rows = _match_prompts(texts, undated) | _match_prompts(texts, folders)
    slugs = {_slugify(text.captions[0]): row for row, text in enumerate(texts) if text.captions}
    for folder in folders.keys() - rows.keys():  # such as `sample_3_a_dog_runs_cfg7`
        words = _slugify(folder).split()
        phrases = (" ".join(words[a:b]) for a, b in combinations(range(len(words) + 1), 2))
        if found := [phrase for phrase in phrases if phrase in slugs and not phrase.isdecimal()]:
            rows[folder] = slugs[max(found, key=len)]
    return {clip: texts[rows[folder]].captions[0] for clip, folder in parents if folder in rows}


def _check_numberings_agree(
    name: str, numberings: Sequence[tuple[str, dict[str, int]]], count: int
) -> None:
    (method, rows), *others = numberings
    for other_method, other in others:
        if other != rows:
            clip = next(clip for clip in rows if rows[clip] != other.get(clip))
            reason = "the names contain more than one number that could be the prompt index"
            hint = "Add a `file_name` column"
            if method != other_method:
                reason = "their numbering could start at 0 or at 1"
                hint += ", or in `demo-t2v evaluate videos`, pass --first-number 0 or 1"
            raise AmbiguityError(
                f"{name}: Cannot match the {count:,} prompts to files such as {clip}, because "
                f"{reason}. {hint}."
            )


def _match_prompts(texts: Sequence[VideoCaptionPair], stems: dict[str, str]) -> dict[str, int]:
    """Match file names that contain a prompt, such as VBench's `{prompt}-0`, to the prompts.

    Punctuation is ignored, as are numbers at the start or end of a name.
    """
    prompts = {text.captions[0]: row for row, text in enumerate(texts) if text.captions}
    by_slug: dict[str, list[int]] = {}
    for prompt, row in prompts.items():
        by_slug.setdefault(_slugify(prompt), []).append(row)
    slugs = sorted(by_slug)

    def find(stem: str) -> int | None:
        for name in (stem.rpartition("-")[0], stem):
            if name in prompts and re.fullmatch(r"(-\d+)?", stem[len(name) :]):
                return prompts[name]
        names = [_slugify(stem)]
        while (shorter := re.sub(r" (seed ?)?\d+$", "", names[-1])) != names[-1]:
            names.append(shorter)
        names += [re.sub(r"^\d+ ", "", name) for name in names]
        found = [by_slug[name] for name in names if name in by_slug and not name.isdecimal()]
        for name in (name for name in names if len(name) >= _MIN_PREFIX):
            start = bisect_left(slugs, name)
            found.append(
                [r for s in slugs[start : start + 2] if s.startswith(name) for r in by_slug[s]]
            )
        rows = next(filter(None, found), [])
        return rows[0] if len(rows) == 1 else None

    return {clip: index for clip, stem in stems.items() if (index := find(stem)) is not None}


def _slugify(text: str) -> str:
    return " ".join(re.findall(r"[^\W_]+", normalize_name(text)))


def _iter_numberings(
    stems: dict[str, str], numbers: Sequence[int], first: int | None
) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield each possible way to map the numbers in the file names to list indices."""
    count = len(numbers)
    starts: dict[str, Iterable[int]] = {
        f"file number, starting at {start}": range(start, start + count)
        for start in ((0, 1) if first is None else (first,))
    }
    if first is None:
        # Row numbers differ from list positions if the list contains comments.
        starts["row number"] = numbers
    fields = _find_number_fields(stems)
    for method, sequence in starts.items():
        positions = {number: row for row, number in enumerate(sequence)}
        for field in fields:
            rows = {clip: positions[n] for clip, n in field.items() if n in positions}
            # If the names contain several varying numbers, a number counts as the prompt index only
            # if its values cover the whole list. The other numbers are sample indices.
            if len(fields) == 1 or len({*rows.values()}) == count:
                yield method, rows


def _find_number_fields(stems: dict[str, str]) -> list[dict[str, int]]:
    """Extract the numbers that vary across similarly named files, such as `video_0007`."""
    if plain := {clip: int(stem) for clip, stem in stems.items() if stem.isdecimal()}:
        return [plain]
    if len({re.sub(r"\d+", "0", stem) for stem in stems.values()}) != 1:
        return []
    columns = [*zip(*(map(int, re.findall(r"\d+", stem)) for stem in stems.values()), strict=True)]
    varying = [column for column in columns if len({*column}) > 1 or len(columns) == 1]
    return [dict(zip(stems, column, strict=True)) for column in varying]
