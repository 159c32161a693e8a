"""Select the real videos that a benchmark compares the generated videos with."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.evaluation.annotations import BenchmarkPrompts, get_video_id
from demo_t2v.evaluation.benchmark_config import Benchmark
from demo_t2v.evaluation.benchmark_folder import NUMBERED_SUFFIX
from demo_t2v.evaluation.measured_video import BenchmarkDesign
from demo_t2v.evaluation.videos import VideoSource, list_videos


def list_real_videos(
    protocol: Benchmark, prompts: BenchmarkPrompts, out: Path
) -> list[VideoSource]:
    """List the videos that the prompt file names, or all videos if it names none.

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
    videos, out = list_videos(protocol.real), out.resolve()
    if out.is_relative_to(protocol.real.resolve()):
        videos = [video for video in videos if not _is_output(video, out)]
    if prompts.selects_videos:
        return _select_named_videos(protocol, videos, prompts.video_ids)
    ids = {get_video_id(name) for name in prompts.video_ids}
    named = [video for video in videos if video.id in ids] or videos
    if len(named) < len(videos):
        warn_once(
            f"Using the {len(named):,} of {len(videos):,} real videos in {protocol.real} that "
            f"{protocol.prompts} names."
        )
    return named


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
    protocol: Benchmark, videos: Sequence[VideoSource], ids: Sequence[str]
) -> list[VideoSource]:
    """Select one video per ID, and warn about duplicate, missing and unused videos."""
    source = f"the subset of {protocol.prompts}" if protocol.subset else protocol.prompts
    wanted = set(ids)
    selected: dict[str, VideoSource] = {}
    duplicates = []
    for video in videos:
        if video.id in selected:
            duplicates.append(video.name)
        elif video.id in wanted:
            selected[video.id] = video
    if not selected:
        found = format_examples([video.name for video in videos])
        raise EvaluationError(
            f"{protocol.real} has none of the real videos that {source} names "
            f"({format_examples(ids)}), but has {found}. Pass the videos of the same split with "
            "real=FOLDER, or real=none to skip the metrics that need real videos."
        )
    if len(selected) < len(videos):
        warn_once(
            f"Using the {len(selected):,} of {len(videos):,} real videos in {protocol.real} that "
            f"{source} names."
        )
    if duplicates:
        warn_once(f"Ignoring real videos with a duplicate ID ({format_examples(duplicates)}).")
    if missing := [name for name in ids if name not in selected]:
        warn_once(
            f"{protocol.real} is missing {len(missing):,} of the {len(ids):,} real videos that "
            f"{source} names ({format_examples(missing)}). FID, KID and FVD use the "
            f"remaining {len(selected):,}."
        )
    return [*selected.values()]
