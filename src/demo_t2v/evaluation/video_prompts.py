"""Attach prompts to the videos being evaluated, reading them from a file or the video folder."""

from __future__ import annotations

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PureWindowsPath
from typing import Final

from demo_t2v.core.errors import ClipError, UserError
from demo_t2v.core.messages import format_examples, inform, quote_value
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing import (
    AmbiguityError,
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
    pair_videos,
)
from demo_t2v.data.pairing.errors import SeveralTablesError
from demo_t2v.data.pairing.file_names import slugify
from demo_t2v.data.pairing.tables import RowReader, collect_columns, read_records
from demo_t2v.data.tables import TableRow
from demo_t2v.evaluation.current_videos import select_current_videos
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import STDIN_PATH, PromptRow
from demo_t2v.inference.outputs import MANIFEST
from demo_t2v.inference.prompt_files import is_webvid_row, read_prompt_records

_Rows = list[tuple[PromptRow, TableRow]]
_REPEAT_FOLDER: Final = re.compile(r"(?<![a-z])(seed|sample|repeat|run)[ _=-]?\d", re.IGNORECASE)
_COUNTER: Final = re.compile(r"[a-z]* ?\d+")
"""A file name such as `0` or `sample_3`, after `slugify`."""
_ROW_FOLDER: Final = re.compile(r"(prompt|id|row|video|clip|p)? ?\d+")
_log = logging.getLogger(__name__)


def attach_prompts(
    videos: Sequence[VideoSource], file: Path | None, options: PairingOptions | None = None
) -> list[VideoSource]:
    """Return the videos with their prompts, and log how the prompts were assigned.

    A video whose prompt is recorded is kept only if `file` still has its row, or names its file.
    The remaining videos are matched with `pair_videos`.

    Args:
        videos: The result of `list_videos`.
        file: A prompt file or caption table. If None, videos without a prompt use any captions
            found in the video folder.
        options: Explicit settings that override auto-detection.

    Raises:
        UserError: If the file is unreadable or cannot be matched to the videos unambiguously.
    """
    options, folder = options or PairingOptions(), videos[0].folder
    assert folder is not None
    if file is None:
        prompts = _find_captions(
            folder, [video.name for video in videos if not video.prompt], options
        )
    else:
        prompts = _read_prompts(folder, videos, file, options)
        videos = _drop_unlisted_videos(folder, videos, file, prompts)
    videos = [replace(video, prompt=prompts.get(video.name, video.prompt)) for video in videos]
    if (file or prompts) and (missing := [video.name for video in videos if not video.prompt]):
        _log.warning(
            "%s has no prompt for %d of %d videos (%s). List them in a table with the columns "
            "`file_name` and `prompt`.",
            *(file or folder, len(missing), len(videos), format_examples(missing)),
        )
    return videos


def _find_captions(folder: Path, names: Sequence[str], options: PairingOptions) -> dict[str, str]:
    """Look for captions in the video folder. Captions are optional, but must not be ambiguous."""
    try:
        if not names:
            return {}
        pairing = pair_videos(folder, None, options, clips=names)
        prompts = _select_first_prompts(pairing)
        if len(pairing.sources) == 1:
            table = folder / pairing.sources[0]
            _check_shared_names(table, prompts, read_records(table, options), options)
        return prompts
    except UserError as error:
        if isinstance(error, SeveralTablesError):
            error.remedy = "Pass the path of one to --prompts."
        if options != PairingOptions() or isinstance(error, AmbiguityError):
            raise
        return {}


def _drop_unlisted_videos(
    folder: Path, videos: Sequence[VideoSource], file: Path, prompts: Mapping[str, str]
) -> list[VideoSource]:
    """Drop the videos whose recorded prompts are in no row. Raises AmbiguityError if all are."""
    names = [video.name for video in videos if video.prompt and video.name not in prompts]
    if len(names) == len(videos):
        raise AmbiguityError(
            f"No row of {file} generated a video in {folder}. For example, {names[0]} has the "
            f"prompt {quote_value(videos[0].prompt)}. To use the recorded prompts, remove "
            "--prompts. To replace them, list the videos in a `file_name` column."
        )
    if names:
        inform(
            f"Skipping the videos that no current row of {file} generated ({len(names)} of "
            f"{len(videos)}: {format_examples(names)})."
        )
    return [video for video in videos if video.name in prompts or not video.prompt]


def _read_prompts(
    folder: Path, videos: Sequence[VideoSource], file: Path, options: PairingOptions
) -> dict[str, str]:
    """Map video names to the prompts in a file."""
    try:
        rows = [] if options.caption_column else read_prompt_records(file, warn_unused=False)
    except UserError as error:  # the file may be a caption table with other column names
        if file == STDIN_PATH:
            raise
        try:
            pairing = pair_videos(folder, file, options, clips=[video.name for video in videos])
        except AmbiguityError:
            raise
        except ClipError:
            raise error from None
        return _select_reliable_prompts(pairing, videos, file, read_records(file, options), options)
    prompts: dict[str, str] = {}
    if options == PairingOptions():
        prompts = _match_recorded_videos([video for video in videos if video.prompt], file, rows)
        if not (videos := [video for video in videos if not video.prompt]):
            return prompts
    if options.caption_column:
        records = list(read_records(file, options))
        captions = _map_prompts_to_captions(videos, file, records, options)
    else:
        records = [_replace_with_cleaned_cells(*row) for row in rows]
        captions = {row[1]: row[1] for row, _ in rows}
        if header := records[0].header:
            options = replace(options, caption_column=header[records[0].indices[0] or 0])
    names = [video.name for video in videos]
    try:
        pairing = pair_videos(folder, file, options, clips=names, records=records)
    except AmbiguityError:  # repeat numbers look like row numbers that start at 0 or at 1
        if any(video.prompt not in captions for video in videos):
            raise
    else:
        prompts |= _select_reliable_prompts(pairing, videos, file, records, options)
    remaining = [video for video in videos if video.name not in prompts]
    recorded = {v.name: captions[v.prompt] for v in remaining if v.prompt in captions}
    _log_matches(f"{file} by the prompts in {MANIFEST}", recorded)
    return prompts | recorded


def _match_recorded_videos(
    videos: Sequence[VideoSource], file: Path, rows: _Rows
) -> dict[str, str]:
    """Map the names of videos with recorded prompts to their prompts in the file's current rows."""
    named = match_named_files(videos, rows)
    _log_matches(f"{file} by file name", named)
    others = [video for video in videos if video.name not in named]
    current = select_current_videos(others, [row for row, _ in rows])
    return named | {video.name: video.prompt for video in current}


def _select_reliable_prompts(
    pairing: PairingResult,
    videos: Sequence[VideoSource],
    file: Path,
    records: Iterable[TableRow],
    options: PairingOptions,
) -> dict[str, str]:
    """Return the paired prompts. A row's position alone never replaces a recorded prompt."""
    prompts = _select_first_prompts(pairing)
    recorded = {video.name: video.prompt for video in videos if video.prompt}
    unconfirmed = {name: text for name, text in prompts.items() if name not in recorded}
    _check_shared_names(file, unconfirmed, records, options)
    if not pairing.is_by_number or options.first_number is not None:
        return prompts
    return {name: text for name, text in prompts.items() if recorded.get(name, text) == text}


def _map_prompts_to_captions(
    videos: Sequence[VideoSource], file: Path, records: Sequence[TableRow], options: PairingOptions
) -> dict[str, str]:
    """Map each recorded prompt to the caption in its row, unless several rows disagree."""
    recorded = {" ".join(video.prompt.split()): video.prompt for video in videos if video.prompt}
    if not recorded:
        return {}
    columns = collect_columns(records)
    try:
        reader = RowReader(str(file), records, (), options)
    except ClipError:  # `pair_videos` decides whether the file needs this column
        return {}
    texts = ([" ".join(str(cell).split()) for cell in cells] for cells in columns.values())
    prompt_column = max(texts, key=lambda cells: len(recorded.keys() & cells))
    captions: dict[str, set[str]] = defaultdict(set)
    for text, record in zip(prompt_column, records, strict=True):
        if text in recorded:
            for pair in reader.read([record]):
                captions[recorded[text]].update(pair.captions[:1])
    return {prompt: found.pop() for prompt, found in captions.items() if len(found) == 1}


def _log_matches(method: str, prompts: Mapping[str, str]) -> None:
    if pairs := [VideoCaptionPair(name, (prompt,)) for name, prompt in prompts.items()]:
        inform(PairingResult.from_pairs(method, pairs).describe())


def _get_folder(name: str) -> str:
    return name.rpartition("/")[0]


def _get_stem(name: str) -> str:
    return strip_media_extension(name.rpartition("/")[2])


def _replace_with_cleaned_cells(row: PromptRow, record: TableRow) -> TableRow:
    """Replace a record's prompt and ID with the cleaned values that `generate` would use."""
    if is_webvid_row(record):  # its IDs name real videos, and can repeat in other folders
        return record
    values = [*record.values]
    for index, text in zip(record.indices, (row[1], row[0]), strict=False):
        if index is not None and index < len(values):
            values[index] = text
    return record._replace(values=values)


def _select_first_prompts(pairing: PairingResult) -> dict[str, str]:
    """Return the first prompt of each video, and log how the prompts were matched."""
    pairs = [pair for pair in pairing.pairs if pair.captions]
    if pairs:
        inform(pairing.describe())
    prompts: dict[str, str] = {}
    for pair in pairs:
        prompts.setdefault(pair.key, pair.captions[0])
    return prompts


def _check_shared_names(
    file: Path, prompts: Mapping[str, str], records: Iterable[TableRow], options: PairingOptions
) -> None:
    """Raise AmbiguityError if the numbers in `a/0.mp4` and `b/0.mp4` may count samples, not rows.

    They count rows if the folders are named like `seed1`, or if they reach every row and the
    folders do not.
    """
    if options.first_number is not None or options.path_column:
        return
    groups = defaultdict(list)
    for name, prompt in prompts.items():
        stem = _get_stem(name)
        is_counter = _COUNTER.fullmatch(slugify(stem)) and slugify(prompt) not in slugify(stem)
        if is_counter and not _REPEAT_FOLDER.search(_get_folder(name)):
            groups[stem, prompt].append(name)
    shared = {key: names for key, names in groups.items() if len({*map(_get_folder, names)}) > 1}
    if not shared:
        return
    rows = [{slugify(str(cell)) for cell in record.values} for record in records]
    cells = Counter(cell for row in rows for cell in row)
    unlisted = [
        names
        for (stem, prompt), names in shared.items()
        if 0 < cells[slugify(prompt)] < len(names)  # a table of paths has a row for each video
        and (stem.isdecimal() or slugify(stem) not in cells)  # `video7010` is an ID
    ]
    folders = {_get_folder(name) for names in unlisted for name in names}
    labels = [[*map(slugify, folder.split("/"))] for folder in folders]
    are_rows = all(any(_ROW_FOLDER.fullmatch(part) or part in cells for part in p) for p in labels)
    reached = len({*map(_get_stem, prompts)})
    if unlisted and (reached < len(rows) or (are_rows and len(folders) == len(rows))):
        raise AmbiguityError(
            f"{file}: Cannot tell whether {format_examples(unlisted[0])} have the same prompt, or "
            "whether each folder holds the samples of one prompt.",
            remedy="List the videos' paths in a `file_name` column. If the file names select the "
            "prompts, pass --first-number 0 or 1 for row positions, or --path-column for IDs.",
        )


def match_named_files(
    videos: Sequence[VideoSource], rows: Sequence[tuple[PromptRow, TableRow]]
) -> dict[str, str]:
    """Map the name of each video whose path is in a row to the row's prompt."""
    by_name = defaultdict(list)
    for row, record in rows:
        for cell in record.values:
            parts = PureWindowsPath(str(cell).strip()).parts  # splits at both kinds of slash
            if parts and not parts[-1].isdecimal():  # a number may be an ID or a seed
                by_name[parts[-1]].append((parts[-2::-1], row[1]))
    prompts = {}
    for video in videos:
        name, *folders = reversed(video.name.split("/"))
        found = [
            (min(len(parents), len(folders)), -len(parents), prompt)
            for key in {name, strip_media_extension(name)}
            for parents, prompt in by_name.get(key, ())
            if all(one == other for one, other in zip(parents, folders, strict=False))
        ]
        if found:
            prompts[video.name] = max(found, key=lambda match: match[:2])[2]
    return prompts
