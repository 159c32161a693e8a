"""Attach prompts to the videos being evaluated, reading them from a file or the video folder."""

from __future__ import annotations

import logging
import posixpath
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PureWindowsPath

from demo_t2v.core.errors import ClipError, UserError
from demo_t2v.core.messages import format_examples, quote_value
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing import (
    AmbiguityError,
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
    pair_videos,
)
from demo_t2v.data.pairing.pairs import SeveralTablesError
from demo_t2v.data.pairing.tables import RowReader, collect_columns, read_records
from demo_t2v.data.tables import Record
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import STDIN_PATH, PromptRow
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.inference.prompt_files import is_webvid_row, read_prompt_records
from demo_t2v.inference.upgrades import convert_float_id

_Rows = list[tuple[PromptRow, Record]]
_log = logging.getLogger(__name__)


def attach_prompts(
    videos: Sequence[VideoSource], file: Path | None, options: PairingOptions | None = None
) -> list[VideoSource]:
    """Return the videos with their prompts, and log how the prompts were assigned.

    Videos created by `generate` are matched to prompts by their manifest ID. The remaining videos
    are matched with `pair_videos`, and then by their recorded prompts.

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
        if kept := [video.name for video in videos if video.prompt and video.name not in prompts]:
            _log.warning(
                "%s has no unambiguous row for %d of %d videos (%s), so their recorded prompts are "
                "used. List them in a table with a `file_name` column.",
                *(file, len(kept), len(videos), format_examples(kept)),
            )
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
        return (
            _select_first_prompts(pair_videos(folder, None, options, clips=names)) if names else {}
        )
    except UserError as error:
        if isinstance(error, SeveralTablesError):
            error.remedy = "Pass the path of one to --prompts."
        if options != PairingOptions() or isinstance(error, AmbiguityError):
            raise
        return {}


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
            return _select_first_prompts(
                pair_videos(folder, file, options, clips=[video.name for video in videos])
            )
        except AmbiguityError:
            raise
        except ClipError:
            raise error from None
    by_id = {row[0]: row[1] for row, _ in rows}
    prompts = _match_ids(videos, by_id) if options == PairingOptions() else {}
    _log_matches(f"{file} by the IDs in {MANIFEST}", prompts)
    _check_changed_prompts(videos, file, rows, prompts)
    if not (videos := [video for video in videos if video.name not in prompts]):
        return prompts
    if options.caption_column:
        records = list(read_records(file, options))
        captions = _map_prompts_to_captions(videos, file, records, options)
    else:
        records = [_replace_with_cleaned_cells(*row) for row in rows]
        captions = {prompt: prompt for prompt in by_id.values()}
        if header := records[0].header:
            options = replace(options, caption_column=header[records[0].indices[0] or 0])
    are_repeats = all(video.prompt and video.id == videos[0].id for video in videos)
    names = [video.name for video in videos]
    try:
        pairing = pair_videos(folder, file, options, clips=names, records=records)
    except AmbiguityError:  # repeat numbers look like row numbers that start at 0 or at 1
        if not are_repeats or any(video.prompt not in captions for video in videos):
            raise
    else:
        if not (are_repeats and pairing.is_by_number and options.first_number is None):
            prompts |= _select_first_prompts(pairing)
    remaining = [video for video in videos if video.name not in prompts]
    recorded = {v.name: captions[v.prompt] for v in remaining if v.prompt in captions}
    _log_matches(f"{file} by the prompts in {MANIFEST}", recorded)
    return prompts | recorded


def _match_ids(videos: Sequence[VideoSource], by_id: Mapping[str, str]) -> dict[str, str]:
    """Map the names of generated videos to the prompts that their manifest IDs select.

    A numeric ID may be a row number of another file, or the 1 that every single prompt gets. Such
    an ID does not replace a recorded prompt if other prompts in the video's folder have the same
    ID, or if one of that folder's prompts has moved to another ID in `by_id`.
    """
    generated = [video for video in videos if video.prompt or video.id != _get_stem(video.name)]
    selected = {v.name: by_id.get(v.id) or by_id.get(convert_float_id(v.id)) for v in generated}
    ids = defaultdict(list)
    for key, text in by_id.items():
        ids[text].append(key)
    recorded: dict[tuple[str, str], set[str]] = defaultdict(set)
    for video in generated:
        recorded[posixpath.dirname(video.name), video.id].add(video.prompt)
    renumbered = set()
    for video in (video for video in generated if video.prompt != selected[video.name]):
        folder = posixpath.dirname(video.name)
        if any(video.prompt not in recorded[folder, key] for key in ids[video.prompt]):
            renumbered.add(folder)
    prompts = {}
    for video in generated:
        folder = posixpath.dirname(video.name)
        is_reliable = folder not in renumbered and len(recorded[folder, video.id]) == 1
        prompt = selected[video.name]
        if prompt and (is_reliable or prompt == video.prompt or not video.id.isdecimal()):
            prompts[video.name] = prompt
    return prompts


def _check_changed_prompts(
    videos: Sequence[VideoSource], file: Path, rows: _Rows, prompts: Mapping[str, str]
) -> None:
    """Warn if `prompts` replace recorded prompts, unless their rows name the video files.

    Raises AmbiguityError if only the position of a row ties it to such a video.
    """
    matched = [video for video in videos if video.prompt and video.name in prompts]
    changed = [video for video in matched if prompts[video.name].split() != video.prompt.split()]
    cells = [(row[1], str(cell)) for row, record in rows if changed for cell in record.values]
    named = {(prompt, PureWindowsPath(cell.strip()).name) for prompt, cell in cells}
    changed = [v for v in changed if (prompts[v.name], Path(v.name).name) not in named]
    numbered = {row[0] for row, _ in rows if row.is_numbered}
    if not changed:
        return
    video = next((video for video in changed if video.id in numbered), changed[0])
    problem = (
        f"{file} changes the prompts of {len(changed)} of {len(videos)} videos. For example, "
        f"{video.name} was generated with {quote_value(video.prompt)}, but its row has "
        f"{quote_value(prompts[video.name])}. To use the recorded prompts, remove --prompts."
    )
    if video.id in numbered:
        raise AmbiguityError(f"{problem} To replace them, add an `id` or `file_name` column.")
    _log.warning("%s", problem)


def _map_prompts_to_captions(
    videos: Sequence[VideoSource], file: Path, records: Sequence[Record], options: PairingOptions
) -> dict[str, str]:
    """Map each recorded prompt to the caption in its row, unless several rows disagree."""
    recorded = {" ".join(video.prompt.split()): video.prompt for video in videos if video.prompt}
    if not recorded:
        return {}
    columns = collect_columns(records)
    try:
        reader = RowReader(str(file), columns, (), options)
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
        _log.warning("%s", PairingResult.from_pairs(method, pairs).describe())


def _get_stem(name: str) -> str:
    return strip_media_extension(name.rpartition("/")[2])


def _replace_with_cleaned_cells(row: PromptRow, record: Record) -> Record:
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
        _log.warning("%s", pairing.describe())
    prompts: dict[str, str] = {}
    for pair in pairs:
        prompts.setdefault(pair.key, pair.captions[0])
    counts = Counter((_get_stem(name), prompt) for name, prompt in prompts.items())
    if shared := [name for name in prompts if counts[_get_stem(name), prompts[name]] > 1]:
        _log.warning(
            "Videos with the same name share one prompt (%s). If their prompts differ, list their "
            "relative paths in a `file_name` column.",
            format_examples(sorted(shared, key=_get_stem)),
        )
    return prompts
