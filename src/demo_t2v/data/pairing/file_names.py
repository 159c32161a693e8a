"""Pair videos with rows by the prompt, ID or row position in their file names."""

from __future__ import annotations

import posixpath
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Final

from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing.cells import format_path
from demo_t2v.data.pairing.errors import AmbiguityError
from demo_t2v.data.pairing.finder import VideoFinder, is_image, normalize_name
from demo_t2v.data.pairing.pairs import PairingResult, VideoCaptionPair
from demo_t2v.data.pairing.tables import collect_columns
from demo_t2v.data.tables import TableRow

_ID_COLUMN: Final = re.compile(r"(^|_|video|prompt)(id|idx|index)$|^1$|^unnamed")
_MIN_PREFIX: Final = 20
"""Minimum length in characters for a file name to count as a truncated prompt."""
_REMEDY: Final = (
    "List the videos in a `file_name` column, or in `demo-t2v evaluate videos`, pass "
    "--first-number 0 or 1 to pair them by row position."
)
_Match = tuple[str, dict[str, int]]
"""The description of a rule, and the row index that it gives each clip."""


def pair_by_file_name(
    name: str,
    texts: Mapping[int, VideoCaptionPair],
    finder: VideoFinder,
    first_number: int | None,
    records: Sequence[TableRow] = (),
) -> PairingResult:
    """Pair clips with prompts by the prompts in their names, or else by IDs, or else by position.

    Args:
        name: Name that identifies the list in messages.
        texts: Maps row numbers to prompts, in list order. The `key` of each pair is ignored.
        finder: Provides the clips. Unless the caller has selected them, matching by number must
            account for every clip and every prompt.
        first_number: The file number of the first prompt. If given, only positions are used.
        records: The table's rows, which may have a column of IDs.

    Raises:
        AmbiguityError: If the numbers in the file names fit in several ways, or contradict the IDs
            or the prompts in the names of files and folders.
    """
    clips, pairs = finder.clips, [*texts.values()]
    if not finder.has_selected_clips:
        clips = [clip for clip in clips if not is_image(clip)] or [*finder.frame_folders]
    stems = {clip: strip_media_extension(posixpath.basename(clip)) for clip in clips}
    named = _match_prompts(pairs, stems)

    def select_best(matches: Iterable[_Match]) -> list[_Match]:
        fitting = [
            (method, rows)
            for method, rows in matches
            if len(rows) > (len(named) if first_number is None else 0)
            if finder.has_selected_clips
            or (len(rows) == len(clips) and _uses_every_text(rows, pairs))
        ]
        most = max((len(rows) for _, rows in fitting), default=0)
        return [match for match in fitting if len(match[1]) == most]

    method, rows, is_by_position = "the prompt in each file name", named, False
    if len(named) < len(clips) or first_number is not None:
        fields = _find_number_fields(stems)
        ids = _read_ids([r for r in records if r.number in texts] if first_number is None else [])
        by_id = select_best(_iter_id_matches(fields, ids))
        if best := by_id or select_best(_iter_numberings(fields, [*texts], first_number)):
            (method, rows), is_by_position = best[0], not by_id
            if first_number is None:
                choices = [{c: pairs[row].captions for c, row in b.items()} for _, b in best]
                check_prompt_folders(name, pairs, choices)
                _check_agreement(name, [*best, ("the prompt in the name", rows | named)], pairs)
            else:
                _check_agreement(name, best, pairs)
            if is_by_position:
                _check_positions(name, rows, fields, ids)
    matched = [pairs[row]._replace(key=clip) for clip, row in rows.items()]
    pairing = PairingResult.from_pairs(f"{name} by {method}", matched)
    return replace(pairing, is_by_number=rows is not named)


def match_ids_to_numbers(
    name: str, pairing: PairingResult, finder: VideoFinder, is_certain: bool
) -> PairingResult:
    """Resolve IDs that name no file, such as `1`, to videos such as `video_1.mp4`.

    Raises AmbiguityError if both IDs and numbers are left over, because the numbers may then be row
    positions, unless `is_certain` is set.
    """
    clips = [clip for clip in finder.clips if not is_image(clip)] or [*finder.frame_folders]
    stems = {c: strip_media_extension(posixpath.basename(c)) for c in clips or finder.clips}
    fields = [] if any(map(str.isdecimal, stems.values())) else _find_number_fields(stems)
    if len(fields) != 1:
        return pairing
    videos = {number: clip for clip, number in fields[0].items()}
    pairs = [*pairing.pairs]
    ids = {p.key: int(text) for p in pairs if (text := p.key.removesuffix(".0")).isdecimal()}
    files = {key: videos[number] for key, number in ids.items() if number in videos}
    if len(videos) < len(stems) or not files:
        return replace(pairing, pairs=pairs)

    if len(files) < len(ids) and (others := videos.keys() - {*ids.values()}) and not is_certain:
        raise AmbiguityError(
            f"{name}: The numbers in the file names may be row positions instead of IDs, because "
            f"ID {min(ids.keys() - files.keys())} has no video and {videos[min(others)]} no row.",
            remedy="To match by ID, pass --path-column, or set `path_column` in a config. "
            "Otherwise, list the videos in a `file_name` column.",
        )
    example = next(p._replace(key=files[p.key]) for p in pairs if p.key in files)
    pairs = [pair._replace(key=files.get(pair.key, pair.key)) for pair in pairs]
    return PairingResult(f"{pairing.method} by the number in each file name", pairs, example)


def _read_ids(records: Sequence[TableRow]) -> dict[str, dict[int, int]]:
    """Map the name of each column of distinct integer IDs to the row index of each ID."""
    found = {}
    for column, cells in collect_columns(records).items():
        if _ID_COLUMN.search(column):
            texts = enumerate(map(format_path, cells))
            found[column] = {int(text): row for row, text in texts if text.isdecimal()}
    return {column: ids for column, ids in found.items() if len(ids) == len(records)}


def _iter_id_matches(
    fields: Sequence[dict[str, int]], columns: Mapping[str, Mapping[int, int]]
) -> Iterator[_Match]:
    """Match file numbers that include all IDs, or that are all IDs and the names' only numbers."""
    for column, ids in columns.items():
        for field in fields:
            numbers = {*field.values()}
            if numbers >= ids.keys() or (numbers <= ids.keys() and len(fields) == 1):
                rows = {clip: ids[number] for clip, number in field.items() if number in ids}
                yield f"the IDs in `{column}`", rows


def _check_agreement(
    name: str, matches: Sequence[_Match], texts: Sequence[VideoCaptionPair]
) -> None:
    """Raise AmbiguityError if two matches give a clip different prompts."""
    (method, rows), *others = matches
    for other_method, other in others:
        for clip, row in rows.items():
            if clip not in other or texts[other[clip]].drop_origin() != texts[row].drop_origin():
                reason = f"it can be paired by {method}, or by {other_method}"
                if method == other_method:
                    reason = "the name contains several numbers"
                raise AmbiguityError(
                    f"{name}: Cannot tell which prompt belongs to {clip}, because {reason}.",
                    remedy=_REMEDY,
                )


def _check_positions(
    name: str,
    rows: Mapping[str, int],
    fields: Sequence[dict[str, int]],
    columns: Mapping[str, Mapping[int, int]],
) -> None:
    """Raise AmbiguityError if a file number that was taken as a position is another row's ID."""
    for column, ids in columns.items():
        if len({number - row for number, row in ids.items()}) == 1:
            continue  # the IDs only count the rows
        for field in fields:
            is_position = len({field[clip] - row for clip, row in rows.items()}) == 1  # not a seed
            wrong = [clip for clip, row in rows.items() if ids.get(field[clip], row) != row]
            if is_position and wrong:
                raise AmbiguityError(
                    f"{name}: The number in {wrong[0]} could be a row position or an ID in "
                    f"`{column}`.",
                    remedy=_REMEDY,
                )


def _uses_every_text(rows: Mapping[str, int], texts: list[VideoCaptionPair]) -> bool:
    """Return True if there is one clip per text, and numbers repeat only if the list does too."""
    if len({*rows.values()}) == len(rows):
        return len(rows) == len(texts)
    by_folder = sorted((posixpath.dirname(clip), row) for clip, row in rows.items())
    plain = [text.drop_origin() for text in texts]
    return [plain[row] for _, row in by_folder] == plain


def check_prompt_folders(
    name: str, texts: Sequence[VideoCaptionPair], choices: Sequence[Mapping[str, Sequence[str]]]
) -> None:
    """Raise AmbiguityError if folders that are named after prompts contradict every choice.

    Each choice maps clips to the captions that their file numbers select from `texts`.
    """
    for choice in choices:
        named = _find_folder_prompts(texts, [*choice])
        chosen = {clip: slugify(" ".join(choice[clip])) for clip in named}
        # A folder's name may be truncated, and then equal a shorter prompt.
        wrong = [clip for clip in named if not chosen[clip].startswith(slugify(named[clip]))]
        if len({*named.values()}) < 2 or not wrong:
            return
    raise AmbiguityError(
        f"{name}: The number in {wrong[0]} selects another prompt than the name of its folder.",
        remedy=_REMEDY,
    )


def _find_folder_prompts(texts: Sequence[VideoCaptionPair], clips: Sequence[str]) -> dict[str, str]:
    """Map each clip to the prompt in the name of one of its folders, if there is one."""
    parents = [(clip, folder) for clip in clips for folder in clip.split("/")[:-1]]
    if not parents:
        return {}
    folders = {folder: folder for _, folder in parents if not folder.isdecimal()}
    undated = {folder: re.sub(r"^[\d\W_]+", "", folder) or folder for folder in folders}
    rows = _match_prompts(texts, undated) | _match_prompts(texts, folders)
    slugs = {slugify(text.captions[0]): row for row, text in enumerate(texts) if text.captions}
    for folder in folders.keys() - rows.keys():  # such as `sample_3_a_dog_runs_cfg7`
        words = slugify(folder).split()
        phrases = (" ".join(words[a:b]) for a, b in combinations(range(len(words) + 1), 2))
        if found := [phrase for phrase in phrases if phrase in slugs and not phrase.isdecimal()]:
            rows[folder] = slugs[max(found, key=len)]
    return {clip: texts[rows[folder]].captions[0] for clip, folder in parents if folder in rows}


def _match_prompts(texts: Sequence[VideoCaptionPair], stems: dict[str, str]) -> dict[str, int]:
    """Match file names that contain a prompt, such as VBench's `{prompt}-0`, to the prompts.

    Punctuation is ignored, as are numbers at the start or end of a name.
    """
    prompts = {text.captions[0]: row for row, text in enumerate(texts) if text.captions}
    by_slug: dict[str, list[int]] = {}
    for prompt, row in prompts.items():
        by_slug.setdefault(slugify(prompt), []).append(row)
    slugs = sorted(by_slug)

    def find(stem: str) -> int | None:
        for name in (stem.rpartition("-")[0], stem):
            if name in prompts and re.fullmatch(r"(-\d+)?", stem[len(name) :]):
                return prompts[name]
        names = [slugify(stem)]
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


def slugify(text: str) -> str:
    """Reduce a prompt or name to its lowercase words."""
    return " ".join(re.findall(r"[^\W_]+", normalize_name(text)))


def _iter_numberings(
    fields: Sequence[dict[str, int]], numbers: Sequence[int], first: int | None
) -> Iterator[_Match]:
    """Yield each possible way to map the numbers in the file names to list indices."""
    count = len(numbers)
    starts: dict[str, Iterable[int]] = {
        f"file number, starting at {start}": range(start, start + count)
        for start in ((0, 1) if first is None else (first,))
    }
    if first is None:
        # Row numbers differ from list positions if the list contains comments.
        starts["row number"] = numbers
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
