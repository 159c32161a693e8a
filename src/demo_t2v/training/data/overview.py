"""Summarize the training videos and warn about likely problems before the first step."""

from __future__ import annotations

import logging
import re
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from transformers import CLIPTextConfig

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import format_examples, quote_value
from demo_t2v.data.clips.buckets import VideoMetadata
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import MAX_INSPECTED_VIDEOS, VideoClips
from demo_t2v.data.file_types import infer_media_type_from_extension
from demo_t2v.training.data.chunks import Chunks, SourceChunks
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.training.data.videos import is_split_without_cache
from demo_t2v.weights.model_folder import get_component_folder

_log = logging.getLogger(__name__)
_MAX_SQUARE_ASPECT: Final = 1.1
"""Maximum aspect ratio at which a video still counts as square."""
_MAX_TOKENIZED_ROWS: Final = 10_000
_FILE_NAME_PATTERN: Final = re.compile(r"[\w()-]*[\d_][\w()-]*")
"""Matches a single word that contains a digit or an underscore, such as `IMG_0042`."""


def log_video_summary(
    source: ClipSource | Chunks,
    base: Path | None,
    samples: int | None = None,
    clip: Path | None = None,
) -> None:
    """Log a summary of the videos on disk and warn about suspicious videos and captions.

    Args:
        source: The dataset. Nothing is logged unless it reads video files.
        base: Folder of the base model. If the model has a limited vocabulary, the captions are
            checked against that vocabulary.
        samples: Number of clips that the run will sample. Defaults to one per video.
        clip: Folder with the tokenizer and text encoder, which are used to count how many captions
            will be truncated.

    Raises:
        ClipError: If all videos are missing, or so many are unusable that the run would fail.
    """
    is_cached = isinstance(source, SourceChunks)
    source = source.source if isinstance(source, SourceChunks) else source
    if not isinstance(source, VideoClips):
        return
    missing = source.describe_missing()
    if get_rank() != 0:
        return
    _log.warning("%s", source.pairing)
    if missing:
        _log.warning("%s", missing)
    if usable := source.inspect_videos(len(source) if samples is None else samples):
        captions, files = zip(*usable, strict=True)
        vocabulary = Vocabulary.read(base) if base else None
        is_split = is_cached or is_split_without_cache(source)
        clips = sum(map(source.count_segments_from_metadata, files)) if is_split else len(files)
        for line in (
            _summarize_files(files, clips, len(source)),
            *_describe_separate_captions(source),
            *_check_captions(captions, vocabulary),
            *(_check_caption_lengths(source, clip) if clip else ()),
        ):
            _log.warning("%s: %s", source.bad.where, line, extra={"each": True})


def _describe_separate_captions(source: VideoClips) -> Iterator[str]:
    if any(any(source.get_prompts(row)) for row in range(min(len(source), _MAX_TOKENIZED_ROWS))):
        yield "Using the content and motion columns as separate prompts (p_separate_prompts)."


def _summarize_files(files: Sequence[VideoMetadata], clips: int, rows: int) -> str:
    """Summarize the video, image and clip counts, and the durations and shapes of the videos."""
    videos = [file for file in files if file.rate]
    images, parts = len(files) - len(videos), []
    if videos:
        seconds = sorted(float(file.frames / file.rate) for file in videos)
        length = " to ".join(dict.fromkeys(f"{value:.1f}" for value in (seconds[0], seconds[-1])))
        shapes = Counter(map(_classify_aspect_ratio, videos)).most_common()
        named = ", ".join(f"{count:,} {shape}" for shape, count in shapes)
        parts.append(f"{len(videos):,} video{'s' * (len(videos) > 1)} of {length} s ({named})")
    if images:
        parts.append(f"{images:,} image{'s' * (images > 1)}")
    among = f"{rows:,} rows, including " if rows > MAX_INSPECTED_VIDEOS else ""
    summary = among + " and ".join(parts)
    return f"{summary}, in {clips:,} clips" if clips > len(files) else summary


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
    examples = format_examples([*dict.fromkeys(names)])
    if names:
        looks = "caption looks like a file name"
        looks = looks if len(names) == 1 else "captions look like file names"
        yield f"{len(names):,} {looks}: {examples}"
    unknown = Counter(
        word
        for text in captions
        for word in (vocabulary.find_unknown_words(text) if vocabulary else ())
    )
    if unknown:
        count = f"{len(unknown):,} word{'s' * (len(unknown) > 1)}"
        words = format_examples([word for word, _ in unknown.most_common()])
        yield f"The captions contain {count} that the model was not trained on: {words}"


def _check_caption_lengths(source: VideoClips, clip: Path) -> Iterator[str]:
    """Yield a warning if any captions exceed the text encoder's context length.

    In a large dataset, only an evenly spaced subset of the captions is checked.
    """
    rows = range(0, len(source), -(-len(source) // _MAX_TOKENIZED_ROWS))
    captions = [(row, text) for row in rows for text in source.get_captions(row)]
    encoder = CLIPTextConfig.from_pretrained(get_component_folder(clip, "content_encoder"))
    limit = encoder.max_position_embeddings
    tokenizer = load_tokenizer(get_component_folder(clip, "tokenizer"))
    tokens = tokenizer([text for _, text in captions], verbose=False).input_ids
    if long := [
        (row, ids) for (row, _), ids in zip(captions, tokens, strict=True) if len(ids) > limit
    ]:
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
