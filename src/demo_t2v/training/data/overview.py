"""Summarize the training videos, and check their captions and framing before the first step."""

from __future__ import annotations

import logging
import math
import re
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
from numpy.typing import NDArray
from transformers import CLIPTextConfig

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import format_examples, inform, quote_value
from demo_t2v.data.clips.buckets import VideoMetadata
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import MAX_INSPECTED_VIDEOS, VideoClips
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices, read_frame_size
from demo_t2v.data.file_types import infer_media_type_from_extension
from demo_t2v.data.video.reading import sample_video
from demo_t2v.data.video.sampling import ClipSamplingConfig
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.training.config import DenoiserTrainConfig, FolderDatasetConfig
from demo_t2v.training.data.chunks import Chunks, SourceChunks
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.training.data.sources import is_split_without_cache, open_videos

_MAX_SQUARE_ASPECT: Final = 1.1
"""Maximum aspect ratio at which a video still counts as square."""
_MAX_TOKENIZED_ROWS: Final = 10_000
_FILE_NAME_PATTERN: Final = re.compile(r"[\w()-]*[\d_][\w()-]*")
"""Matches a single word that contains a digit or an underscore, such as `IMG_0042`."""
MAX_LOST_MOTION: Final = 0.35
MAX_BARS: Final = 0.15
_VIDEOS: Final = 12
"""Number of videos to inspect. A problem is reported if a quarter of them have it."""
_VIDEOS_FOR_SIZE: Final = 100
_SIDE: Final = 48
_NOISE_LEVEL: Final = 12
"""Smaller pixel values count as black, and smaller changes as compression noise (of 255)."""

_log = logging.getLogger(__name__)


def log_video_summary(
    source: ClipSource | Chunks,
    base: Path | None,
    clip: Path | None = None,
) -> None:
    """Log a summary of the videos on disk and warn about suspicious videos and captions.

    Args:
        source: The dataset. Nothing is logged unless it reads video files.
        base: Folder of the base model. If the model has a limited vocabulary, the captions are
            checked against that vocabulary.
        clip: Folder with the tokenizer and text encoder, which are used to count how many captions
            will be truncated.

    Raises:
        ClipError: If all videos are missing, or too many are unusable.
    """
    is_cached = isinstance(source, SourceChunks)
    source = source.source if isinstance(source, SourceChunks) else source
    if not isinstance(source, VideoClips):
        return
    missing = source.describe_missing()
    if get_rank() != 0:
        return
    inform(source.pairing)
    if missing:
        _log.warning("%s", missing)
    if usable := source.check_videos():
        captions, files = zip(*usable, strict=True)
        vocabulary = Vocabulary.read(base) if base else None
        is_split = is_cached or is_split_without_cache(source)
        clips = sum(map(source.count_segments_from_metadata, files)) if is_split else len(files)
        inform(f"{source.bad.where}: {_summarize_files(files, clips, source)}")
        if any(any(source.get_prompts(row)) for row in range(len(source))[:_MAX_TOKENIZED_ROWS]):
            inform(
                f"{source.bad.where}: Using the content and motion columns as separate prompts "
                "(p_separate_prompts)."
            )
        problems = list(_check_captions(captions, vocabulary))
        if clip:
            problems += _check_caption_lengths(source, clip)
        for line in problems:
            _log.warning("%s: %s", source.bad.where, line, extra={"each": True})


def _summarize_files(files: Sequence[VideoMetadata], clips: int, source: VideoClips) -> str:
    """Summarize the video, image and clip counts, and the durations and shapes of the videos."""
    videos = [file for file in files if file.rate]
    images = len(files) - len(videos)
    parts = []
    if videos:
        seconds = sorted(float(file.frames / file.rate) for file in videos)
        length = " to ".join(dict.fromkeys(f"{value:.1f}" for value in (seconds[0], seconds[-1])))
        shapes = Counter(map(_classify_aspect_ratio, videos)).most_common()
        named = ", ".join(f"{count:,} {shape}" for shape, count in shapes)
        parts.append(f"{_format_count(len(videos), source.row_noun)} of {length} s ({named})")
    if images:
        parts.append(_format_count(images, "image"))
    among = "A sample has " if len(source) > MAX_INSPECTED_VIDEOS else ""
    summary = among + " and ".join(parts)
    return f"{summary}, in {clips:,} clips" if clips > len(files) else summary


def _format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}s" if count > 1 else f"{count:,} {noun}"


def _classify_aspect_ratio(video: VideoMetadata) -> str:
    if video.aspect > _MAX_SQUARE_ASPECT:
        return "wide"
    return "portrait" if video.aspect < 1 / _MAX_SQUARE_ASPECT else "square"


def _check_captions(captions: Sequence[str], vocabulary: Vocabulary | None) -> Iterator[str]:
    """Yield warnings for captions that look like file names or that contain unknown words."""
    names = [
        text
        for text in captions
        if infer_media_type_from_extension(text) or _FILE_NAME_PATTERN.fullmatch(text)
    ]
    examples = format_examples(list(dict.fromkeys(names)))
    if len(names) == 1:
        yield f"1 caption looks like a file name: {examples}"
    elif names:
        yield f"{len(names):,} captions look like file names: {examples}"
    if not vocabulary:
        return
    unknown = Counter(word for text in captions for word in vocabulary.find_unknown_words(text))
    if unknown:
        count = _format_count(len(unknown), "word")
        words = format_examples([word for word, _ in unknown.most_common()])
        yield f"The captions contain {count} that the model was not trained on: {words}"


def _check_caption_lengths(source: VideoClips, clip: Path) -> Iterator[str]:
    """Yield a warning if any captions exceed the text encoder's context length.

    In a large dataset, only an evenly spaced subset of the captions is checked.
    """
    rows = range(0, len(source), math.ceil(len(source) / _MAX_TOKENIZED_ROWS))
    captions = [(row, text) for row in rows for text in source.get_captions(row)]
    encoder = CLIPTextConfig.from_pretrained(get_component_folder(clip, "content_encoder"))
    limit = encoder.max_position_embeddings
    tokenizer = load_tokenizer(get_component_folder(clip, "tokenizer"))
    tokens = tokenizer([text for _, text in captions], verbose=False).input_ids
    long = [(row, ids) for (row, _), ids in zip(captions, tokens, strict=True) if len(ids) > limit]
    if long:
        row, ids = long[0]
        dropped = textwrap.shorten(
            str(tokenizer.decode(ids[limit - 1 : -1])), 60, placeholder=" ..."
        )
        noun = "sampled captions" if rows.step > 1 else "captions"
        yield (
            f"{len(long):,} of {len(captions):,} {noun} exceed the "
            f"text encoder's limit of {limit} tokens and will be truncated. For example, "
            f"{source.get_display_name(row)} loses {quote_value(dropped)}. Shorten the captions, "
            "or describe the motion first."
        )


def warn_about_cropped_clips(config: DenoiserTrainConfig) -> None:
    """Call `warn_about_framing` for a run that trains on a folder of videos."""
    if isinstance(dataset := config.datasets[0], FolderDatasetConfig):
        remedy = "Crop them around the subject, or set train_dataset.aspect_ratio_buckets=true."
        warn_about_framing(open_videos(config, dataset), remedy)


def warn_about_framing(videos: VideoClips, remedy: str) -> None:
    """Inspect a few videos. `remedy` is the advice to give if the crop cuts off motion."""
    _warn_about_small_videos(videos)
    measured = list(_measure_videos(videos))
    lost = {name: value for name, value, _ in measured if value > MAX_LOST_MOTION}
    bars = {name: value for name, _, value in measured if value > MAX_BARS}
    for found, problem in (
        (lost, "{:.0%} of the motion lies outside the center crop. " + remedy),
        (bars, "{:.0%} of the crop is black bars. Remove them, for example with FFmpeg's `crop`."),
    ):
        if found and 4 * len(found) >= len(measured):
            _log.warning(
                "%s: In %d of %d inspected videos, such as %s, %s",
                videos.bad.where,
                len(found),
                len(measured),
                next(iter(found)),
                problem.format(fmean(found.values())),
                extra={"each": True},
            )


def _select_distinct_videos(videos: VideoClips, count: int) -> list[int]:
    """Return up to `count` evenly spaced rows, no two of which have the same video."""
    rows = get_evenly_spaced_indices(len(videos), min(len(videos), count))
    return [*{videos.get_display_name(row): row for row in rows}.values()]


def _warn_about_small_videos(videos: VideoClips) -> None:
    rows = _select_distinct_videos(videos, _VIDEOS_FOR_SIZE)
    small = []
    for row in rows:
        with suppress(ClipError, VideoError, OSError):  # training reports unreadable videos
            height, width = read_frame_size(videos.get_video(row)[1])
            target_height, target_width = videos.buckets.select_size(width / height)
            if height < target_height or width < target_width:
                name = videos.get_display_name(row)
                small.append(f"{name} ({width}x{height} instead of {target_width}x{target_height})")
    if small:
        _log.warning(
            "%s: %d of %d inspected clips are smaller than the model's resolution, such as %s. "
            "They are upscaled, so the model may learn blur. Use larger clips if you have them.",
            videos.bad.where,
            len(small),
            len(rows),
            small[0],
        )


def _measure_videos(videos: VideoClips) -> Iterator[tuple[str, float, float]]:
    """Yield the name, the fraction of lost motion and the fraction of black bars of some videos."""
    for row in _select_distinct_videos(videos, _VIDEOS):
        with suppress(ClipError, VideoError, OSError):  # training reports unreadable videos
            file = videos.get_video(row)[1]
            metadata = videos.buckets.read_metadata(file, with_aspect=True)
            if file.is_dir() or metadata.frames < 2:
                continue
            aspect, shape = metadata.aspect, videos.buckets.select_shape(metadata)
            height, width = round(_SIDE / min(1, aspect)), round(_SIDE * max(1, aspect))
            sampling = ClipSamplingConfig(16, 4, repeat_frames=True, size=(height, width))
            frames = sample_video(file, sampling, np.random.default_rng(row))
            rows = min(height, round(width * shape.height / shape.width))
            columns = min(width, round(height * shape.width / shape.height))
            top, left = (height - rows) // 2, (width - columns) // 2
            crop = frames[:, top : top + rows, left : left + columns]
            total = _measure_motion(frames)
            lost = 1 - _measure_motion(crop) / total if total else 0.0
            yield videos.get_display_name(row), lost, _measure_bars(crop)


def _measure_motion(frames: NDArray[np.uint8]) -> float:
    changes = np.abs(np.diff(frames.astype(np.int16), axis=0)).max(axis=-1)
    return float(changes[changes > _NOISE_LEVEL].sum())


def _measure_bars(frames: NDArray[np.uint8]) -> float:
    """Return the fraction of the frames (F, H, W, 3) that black bars cover.

    Unlike a black background, bars enclose a mostly lit picture that spans one axis.
    """
    is_lit = frames.max(axis=(0, 3)) > 2 * _NOISE_LEVEL
    rows, columns = np.flatnonzero(is_lit.any(1)), np.flatnonzero(is_lit.any(0))
    if not len(rows):
        return 0.0
    picture = is_lit[rows[0] : rows[-1] + 1, columns[0] : columns[-1] + 1]
    fills_one_axis = any(np.equal(picture.shape, is_lit.shape))
    return 1 - picture.size / is_lit.size if fills_one_axis and picture.mean() > 0.7 else 0.0
