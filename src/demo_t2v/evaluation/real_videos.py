"""Select the real videos that a benchmark compares the generated videos with."""

from __future__ import annotations

from collections.abc import Sequence

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.evaluation.annotations import BenchmarkPrompts, get_video_id
from demo_t2v.evaluation.benchmark_config import Benchmark
from demo_t2v.evaluation.measured_video import BenchmarkDesign
from demo_t2v.evaluation.videos import VideoSource, list_videos


def list_real_videos(protocol: Benchmark, prompts: BenchmarkPrompts) -> list[VideoSource]:
    """List the videos that an annotation file names, or all videos for any other prompt file.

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
    videos = list_videos(protocol.real)
    if prompts.selects_videos:
        return _select_named_videos(protocol, videos, prompts.video_ids)
    ids = {get_video_id(name) for name in prompts.video_ids}
    others = [video.name for video in videos if video.id not in ids]
    if 0 < len(others) < len(videos):
        warn_once(
            f"{protocol.prompts} does not name {len(others):,} of the {len(videos):,} real videos "
            f"in {protocol.real} ({format_examples(others)}). They count toward FID, KID and FVD, "
            "so move them out of the folder if they belong to another split."
        )
    return videos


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
