"""Attach prompts to the videos being evaluated, reading them from a file or the video folder."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from demo_t2v.core.errors import UserError
from demo_t2v.data.errors import ClipError
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.folder import format_examples
from demo_t2v.data.pairing import (
    AmbiguityError,
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
    pair_videos,
)
from demo_t2v.data.table import Record
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import STDIN_PATH, PromptRow
from demo_t2v.inference.legacy_ids import convert_float_id
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.inference.prompt_files import read_prompt_records

_log = logging.getLogger(__name__)


def attach_prompts(
    videos: Sequence[VideoSource], file: Path | None, options: PairingOptions | None = None
) -> list[VideoSource]:
    """Return the videos with their prompts, and log how the prompts were assigned.

    Videos created by `generate` are matched to prompts by their manifest ID. All other videos are
    matched with `pair_videos`.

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
    videos = [replace(video, prompt=prompts.get(video.name, video.prompt)) for video in videos]
    if (file or prompts) and (missing := [video.name for video in videos if not video.prompt]):
        _log.warning(
            "%s has no prompt for %d of %d videos (%s). List them in a table with the columns "
            "`file_name` and `prompt`.",
            *(file or folder, len(missing), len(videos), format_examples(missing)),
        )
    return videos


def _find_captions(folder: Path, names: Sequence[str], options: PairingOptions) -> dict[str, str]:
    """Look for captions in the video folder. Captions are optional, so errors are not fatal."""
    try:
        return (
            _select_first_prompts(pair_videos(folder, None, options, clips=names)) if names else {}
        )
    except UserError as error:
        if options != PairingOptions():
            raise
        if isinstance(error, AmbiguityError):
            _log.warning("Evaluating without prompts. Pass --prompts to provide them. %s", error)
        return {}


def _read_prompts(
    folder: Path, videos: Sequence[VideoSource], file: Path, options: PairingOptions
) -> dict[str, str]:
    """Map video names to the prompts in a file."""
    try:
        rows = [] if options.caption_column else read_prompt_records(file, warn_unused=False)
    except UserError as error:  # the file may be a caption table that `generate` does not accept
        if file == STDIN_PATH:
            raise
        try:
            return _select_first_prompts(
                pair_videos(folder, file, options, clips=[v.name for v in videos])
            )
        except AmbiguityError:
            raise
        except ClipError:
            raise error from None
    prompts = {}
    if options == PairingOptions():
        by_id = {row[0]: row[1] for row, _ in rows}
        generated = [video for video in videos if video.prompt or video.id != _get_stem(video.name)]
        for video in generated:
            if prompt := by_id.get(video.id) or by_id.get(convert_float_id(video.id)):
                prompts[video.name] = prompt
        if prompts:
            name, prompt = next(iter(prompts.items()))
            pairing = PairingResult.from_pairs(
                f"{file} by the IDs in {MANIFEST}", [VideoCaptionPair(name, (prompt,))]
            )
            _log.warning("%s", pairing.describe())
    if not (names := [video.name for video in videos if video.name not in prompts]):
        return prompts
    records = [_replace_with_cleaned_cells(*row) for row in rows] or None
    if records and records[0].header:
        options = replace(options, caption_column=records[0].header[records[0].indices[0] or 0])
    return prompts | _select_first_prompts(
        pair_videos(folder, file, options, clips=names, records=records)
    )


def _get_stem(name: str) -> str:
    return strip_media_extension(name.rpartition("/")[2])


def _replace_with_cleaned_cells(row: PromptRow, record: Record) -> Record:
    """Replace a record's prompt and ID with the cleaned values that `generate` would use."""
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
