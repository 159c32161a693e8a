"""Read a benchmark's prompts, and select the real videos that belong to them.

The prompt file may be the annotation file of MSR-VTT or WebVid.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PureWindowsPath
from typing import Final

from pydantic import BaseModel, ValidationError

from demo_t2v.core.errors import EvaluationError, UserError
from demo_t2v.core.messages import format_examples, inform, warn_once
from demo_t2v.core.text_files import read_json
from demo_t2v.data.clips.table_clips import ClipTable
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing.cells import format_path
from demo_t2v.data.pairing.tables import collect_columns
from demo_t2v.evaluation.benchmark_config import Benchmark
from demo_t2v.evaluation.measured_video import BenchmarkDesign
from demo_t2v.evaluation.real_videos import RealVideos
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.video_selection import CopyFinder
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import PromptRow, check_prompt
from demo_t2v.inference.prompt_files import is_webvid_row, read_prompt_records

_MSR_VTT: Final = ("msr-vtt", "msr-vtt-2048")
_EXPECTED_FILES: Final = {
    **dict.fromkeys(_MSR_VTT, "The benchmark uses the test split, test_videodatainfo.json."),
    "webvid-10m": "The benchmark uses the validation split, results_10M_val.csv.",
}
NUMBERED_SUFFIX: Final = "-numbered"
"""Ends the name of the folder that has a copy of the videos for EvalCrafter."""


@dataclass(frozen=True)
class BenchmarkPrompts:
    """All prompts of a benchmark, before `max_prompts` is applied."""

    rows: Sequence[PromptRow]
    video_ids: Sequence[str] = ()
    """The IDs in the prompt file, which may be the names of real videos."""
    selects_videos: bool = False
    """True for a dataset's annotation file, whose IDs define the set of real videos."""
    paths: Collection[str] = ()
    """WebVid's `page_dir/videoid`, which tells apart the real videos that have one ID."""


class _MsrVttVideo(BaseModel):
    video_id: str
    split: str = "test"


class _MsrVttSentence(BaseModel):
    video_id: str
    caption: str


class _MsrVttAnnotations(BaseModel):
    videos: list[_MsrVttVideo]
    sentences: list[_MsrVttSentence]


def load_prompts(protocol: Benchmark) -> BenchmarkPrompts:
    """Load all prompts of a benchmark. Raises UserError if they are missing or invalid."""
    file = protocol.prompts
    if protocol.sprite_score:
        if file is not None or protocol.subset:
            key = "prompts" if file else "subset"
            raise EvaluationError(f"`sprite_score` uses built-in prompts. Remove the `{key}` key.")
        built_in = list_prompts(seed=protocol.seed)
        prompts = BenchmarkPrompts([PromptRow((item.id, item.prompt)) for item in built_in])
    elif file is None:
        raise EvaluationError(f"The benchmark {protocol.name} has no prompts. Pass prompts=FILE.")
    elif not file.is_file():
        raise _make_error(protocol, f"The prompt file {file} does not exist. Pass prompts=FILE.")
    else:
        prompts = _read_msr_vtt(file, protocol) or _read_table(file, protocol)
    count = len(prompts.rows)
    if protocol.num_prompts not in (None, count):
        raise _make_error(
            protocol,
            f"{file} has {count} prompts, but the benchmark {protocol.name} expects "
            f"{protocol.num_prompts}. Pass num_prompts={count} to use this file anyway.",
        )
    return _select_subset(prompts, protocol.subset, file) if protocol.subset and file else prompts


def get_video_id(name: str) -> str:
    """Reduce a prompt's ID, which may be a path with either separator, to the video's ID."""
    return strip_media_extension(PureWindowsPath(name).name)


def _select_subset(prompts: BenchmarkPrompts, size: int, file: Path) -> BenchmarkPrompts:
    """Keep the videos whose IDs have the lowest hashes, which the file's order does not affect."""
    count = len(prompts.rows)
    if size > count:
        raise EvaluationError(
            f"`subset` is {size:,}, but {file} has only {count:,} prompts. Pass a smaller "
            "subset, or subset=null to use all prompts."
        )
    ids = {get_video_id(name) for name in prompts.video_ids}
    if len(ids) != count:
        raise EvaluationError(
            f"`subset` requires one prompt per video ID, but {file} has {count:,} prompts for "
            f"{len(ids):,} IDs. Use a file with one `id` per prompt, or pass subset=null to use "
            "all prompts."
        )
    ranked = sorted(ids, key=lambda name: hashlib.sha256(f"subset/{name}".encode()).digest())
    chosen = set(ranked[:size])
    rows = [row for row in prompts.rows if get_video_id(row[0]) in chosen]
    selected = [get_video_id(row[0]) for row in rows]
    return replace(prompts, rows=rows, video_ids=selected, selects_videos=True)


def _make_error(protocol: Benchmark, problem: str) -> EvaluationError:
    """Build an error that also names the dataset's annotation file, if there is one."""
    return EvaluationError(f"{problem} {_EXPECTED_FILES.get(protocol.name, '')}".rstrip())


def _read_table(file: Path, protocol: Benchmark) -> BenchmarkPrompts:
    try:
        records = read_prompt_records(file)
    except UserError as error:  # WebVid's training split exceeds the size limit
        raise _make_error(protocol, str(error)) from None
    # Without an ID column, the IDs are row numbers, which name no videos.
    ids = [row[0] for row, record in records if record.indices[1] is not None]
    if protocol.subset and ids:  # a repeated ID got a suffix, but still names only one video
        ids = [*{str(record.cells[1]).strip(): row[0] for row, record in records}.values()]
    is_webvid = is_webvid_row(records[0][1])
    columns = collect_columns([record for _, record in records])
    cells = zip(columns.get("page_dir", ()), columns.get("videoid", ()), strict=False)
    paths = {f"{format_path(page)}/{format_path(name)}" for page, name in cells}
    return BenchmarkPrompts([row for row, _ in records], ids, is_webvid, paths)


def _read_msr_vtt(file: Path, protocol: Benchmark) -> BenchmarkPrompts | None:
    """Read MSR-VTT's annotations, or return None for an ordinary prompt file."""
    if file.suffix.lower() != ".json":
        return None
    try:
        annotations = _MsrVttAnnotations.model_validate(read_json(file))
    except (UserError, ValidationError):
        return None
    is_msr_vtt = protocol.name in _MSR_VTT
    ids = [
        *dict.fromkeys(
            v.video_id for v in annotations.videos if v.split == "test" or not is_msr_vtt
        )
    ]
    if is_msr_vtt and not ids:
        raise _make_error(protocol, f"{file} has no videos of the test split.")
    excluded = {video.video_id for video in annotations.videos} - {*ids}
    sentences = [item for item in annotations.sentences if item.video_id not in excluded]
    is_unrestricted = protocol.num_prompts is None and protocol.subset is None
    if is_unrestricted or protocol.num_prompts == len(sentences):  # keep every caption
        if not is_msr_vtt:
            return None
        records = read_prompt_records(file)
        kept = [row for row, record in records if record.cells[1] not in excluded]
        return BenchmarkPrompts(kept, ids, selects_videos=True)
    captions = defaultdict(list)
    for sentence in sentences:
        captions[sentence.video_id].append(sentence.caption)
    rows = []
    for video_id in ids:
        if video_id not in captions:
            raise _make_error(protocol, f"{file} has no caption for {video_id}.")
        caption = _pick_caption(video_id, captions[video_id])
        prompt = check_prompt(caption, f"{file}: The caption of {video_id}")
        rows.append(PromptRow((video_id, prompt)))
    return BenchmarkPrompts(rows, ids, selects_videos=True)


def _pick_caption(video_id: str, captions: Sequence[str]) -> str:
    """Pick a pseudorandom caption that depends on neither the machine nor the captions' order."""
    digest = hashlib.sha256(video_id.encode()).digest()
    return sorted(captions)[int.from_bytes(digest) % len(captions)]


def list_real_videos(
    protocol: Benchmark, prompts: BenchmarkPrompts, out: Path
) -> list[VideoSource]:
    """List the clips of the videos that the prompt file names, or of all if it names none.

    If the benchmark's folder `out` lies among the real videos, its own videos are left out.

    Raises EvaluationError if the config is invalid or the folder has none of these videos.
    """
    if protocol.real is None:
        return []
    if protocol.resolution is None:
        raise EvaluationError(
            "Real videos must be resized to a common size. Set `resolution` when using `real`."
        )
    if not protocol.real.is_dir():
        raise EvaluationError(
            f"The path to the real videos, {protocol.real}, is not a folder. Pass real=FOLDER, or "
            "real=none to skip the metrics that need real videos."
        )
    real = RealVideos(ClipTable(protocol.real, protocol.resolve_time_columns()))
    videos, out = real.videos, out.resolve()
    if out.is_relative_to(protocol.real.resolve()):
        videos = [video for video in videos if not _is_output(video, out)]
    source = f"the subset of {protocol.prompts}" if protocol.subset else str(protocol.prompts)
    if prompts.selects_videos:
        named = _select_named_videos(videos, prompts, protocol.real, source)
    else:
        ids = {get_video_id(name) for name in prompts.video_ids}
        named = [video for video in videos if video.id in ids] or videos
    if len(named) < len(videos):
        inform(
            f"Using the {len(named):,} of {len(videos):,} real videos in {protocol.real} that "
            f"{source} names."
        )
    return real.select_clips(named)


def _is_output(video: VideoSource, out: Path) -> bool:
    """Return True for a video that a benchmark wrote into `out`, which is a resolved path."""
    folder = Path(video.label).parent.resolve()
    return folder.parent == out and (video.is_generated or folder.name.endswith(NUMBERED_SUFFIX))


def build_design(
    protocol: Benchmark, prompts: BenchmarkPrompts, real: Sequence[VideoSource]
) -> BenchmarkDesign:
    """Describe the benchmark's design, matching prompts to real videos by ID."""
    rows = prompts.rows[: protocol.max_prompts] if prompts.video_ids else ()
    by_id = {get_video_id(row[0]): row[1] for row in rows}
    captions = {video.name: by_id[video.id] for video in real if video.id in by_id}
    several_captions = prompts.selects_videos and len(prompts.rows) > len(prompts.video_ids)
    return BenchmarkDesign(protocol.fixed_classes, captions, several_captions)


def _select_named_videos(
    videos: Sequence[VideoSource], prompts: BenchmarkPrompts, folder: Path, source: str
) -> list[VideoSource]:
    """Select the videos that `source` names, each once, and warn about missing videos."""
    ids = prompts.video_ids
    by_id: dict[str, list[VideoSource]] = {name: [] for name in ids}
    for video in videos:
        if video.id in by_id:
            by_id[video.id].append(video)
    chosen = {video for same in by_id.values() for video in _resolve_id(same, prompts.paths)}
    selected = [video for video in videos if video in chosen]
    if not selected:
        found = format_examples([video.name for video in videos])
        raise EvaluationError(
            f"{folder} has none of the real videos that {source} names "
            f"({format_examples(ids)}), but has {found}. Pass the videos of the same split with "
            "real=FOLDER, or real=none to skip the metrics that need real videos."
        )
    if missing := [name for name in ids if not by_id[name]]:
        warn_once(
            f"{folder} is missing {len(missing):,} of the {len(ids):,} real videos that "
            f"{source} names ({format_examples(missing)}). FID, KID and FVD use the "
            f"remaining {len(selected):,}."
        )
    return selected


def _resolve_id(videos: Sequence[VideoSource], paths: Collection[str]) -> Sequence[VideoSource]:
    """Return the video that an ID means. Raises EvaluationError if different videos have the ID."""
    if len(videos) > 1:
        videos = [v for v in videos if f"{Path(v.label).parent.name}/{v.id}" in paths] or videos
    if len(videos) > 1:
        videos = CopyFinder().drop_copies(videos)
    if len(videos) > 1:
        raise EvaluationError(
            f"Different real videos have the ID {videos[0].id} "
            f"({format_examples([video.label for video in videos])}). Pass real=FOLDER with a "
            "folder that contains only one of them."
        )
    return videos
