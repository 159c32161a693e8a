"""Select and read the reference clips of motion similarity, and build that metric for them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property, partial
from itertools import combinations, islice
from statistics import fmean
from typing import Any, Final, Self

import numpy as np

from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import format_count
from demo_t2v.core.progress import report_phase
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices
from demo_t2v.data.video.sampling import ClipSamplingConfig
from demo_t2v.evaluation.errors import TooFewVideosError, UnreadableVideoError
from demo_t2v.evaluation.extractors import FLOW_VERSION_KEY
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.metrics import AMONG_REFERENCES, MOTION_SIMILARITY
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.metrics.motion_similarity import (
    MAX_FRAMES,
    MIN_FRAMES,
    VERSION,
    MotionDescriptor,
    compare_motion,
    describe_motion,
)
from demo_t2v.evaluation.statistics import Estimate, summarize_mean
from demo_t2v.evaluation.videos import VideoClip, VideoSource
from demo_t2v.visualization import normalized_flow

SIMILARITY_BOUNDS: Final = (-1.0, 1.0)
MAX_REFERENCES: Final = 32
"""Of more clips, a seeded selection of this size is used."""
_MAX_READ_SIZE: Final = 128
"""References are decoded with at most this shorter side, because the metric shrinks them anyway."""
_PROBED_VIDEOS: Final = 9
"""Number of a column's videos that are decoded to find its typical length."""
RUN_CLIPS: Final = "the references are the run's own training clips, not held-out clips"
CHANGED_RUN_CLIPS: Final = (
    "the references are the run's own clips, which have changed since training"
)
CHANGED_RUN_ROWS: Final = (
    "the references are the run's own clips, whose time ranges or captions have changed since "
    "training"
)
_ORIGINS: Final = (RUN_CLIPS, CHANGED_RUN_CLIPS, CHANGED_RUN_ROWS)
_LIMITS_NOTE: Final = (
    "this is DEMO-T2V's own measure, which does not see blur or which way a subject faces, can "
    "hide missing limb motion behind whole-body motion, counts camera motion as motion, and means "
    "little if the references share no motion"
)


@dataclass(frozen=True)
class _ReferenceMotions:
    """The motion of the usable references in one time window."""

    motions: Sequence[MotionDescriptor] = ()
    num_short: int = 0
    """The number of them that end before the window does."""


def iter_selection_order(count: int) -> Iterator[int]:
    """Yield the indices of `count` clips in the fixed random order in which they are selected."""
    yield from map(int, np.random.default_rng(0).permutation(count))


def limit_read_size(height: int, width: int) -> tuple[int, int]:
    """Return the (height, width) at which to decode a reference for frames of this size."""
    scale = min(_MAX_READ_SIZE / min(height, width), 1)
    return round(height * scale), round(width * scale)


class MotionReferences:
    """The clips whose motion the videos are compared with.

    Args:
        clips: At most `MAX_REFERENCES` clips.
        total: The number of clips that they were selected from.
        are_training_clips: The clips are arrays of the frames that training sampled. A model learns
            the motion from frame to frame, so they get the frame rate of the generated videos.
        origin: A note for the report on where the clips come from.
    """

    def __init__(
        self,
        clips: Sequence[VideoSource],
        total: int,
        are_training_clips: bool = False,
        origin: str = "",
    ) -> None:
        self.clips = clips
        self._total = total
        self._are_training_clips = are_training_clips
        self._origin = origin
        self._motions: dict[tuple[ClipSamplingConfig, float | None], _ReferenceMotions] = {}

    @classmethod
    def from_videos(cls, videos: Sequence[VideoSource], origin: str = "") -> Self:
        """Select the references from the videos of `--real`."""
        selected = sorted(islice(iter_selection_order(len(videos)), MAX_REFERENCES))
        return cls([videos[index] for index in selected], len(videos), origin=origin)

    @cached_property
    def depends_on(self) -> dict[str, Any]:
        """The settings that affect the scores. They identify the clips by content, not by path."""
        hashes = sorted(clip.sha256 for clip in self.clips)
        return {
            "version": VERSION,
            FLOW_VERSION_KEY: normalized_flow.VERSION,
            "references": f"{len(hashes)} of {self._total}",
            "hash of the references": compute_short_hash(" ".join(hashes)),
        }

    def has_current_notes(self, stored: Estimate) -> bool:
        """Return True if a stored score of these clips states today's origin and limits."""
        origins = [note for note in stored.notes if note in _ORIGINS]
        return origins == ([self._origin] if self._origin else []) and _LIMITS_NOTE in stored.notes

    def make_metric(
        self, videos: Sequence[VideoSource], sampling: ClipSamplingConfig | None
    ) -> Metric:
        """Build the metric for one column, whose videos are read with `sampling`."""
        window = _choose_window(videos, sampling)
        references = _ReferenceMotions()
        if window:
            key = window, videos[0].fps if self._are_training_clips else None
            if key not in self._motions:
                self._motions[key] = self._describe(*key)
            references = self._motions[key]
        return Metric(
            MOTION_SIMILARITY,
            partial(_score_clip, window=window, references=references.motions),
            "higher",
            partial(self._summarize, window=window, references=references),
            self.depends_on,
            bounds=SIMILARITY_BOUNDS,
        )

    def _describe(self, window: ClipSamplingConfig, fps: float | None) -> _ReferenceMotions:
        """Describe the references that move. `fps` replaces their own frame rate."""
        motions, num_short = [], 0
        with report_phase("reading the references", len(self.clips)) as advance:
            for video in self.clips:
                clip = _read_window(replace(video, fps=fps or video.fps), window)
                advance(1)
                if clip is None or (motion := describe_motion(clip.stream, clip.fps)).speed == 0:
                    continue
                motions.append(motion)
                num_short += len(clip.stream) / clip.fps < (window.frames - 1) / window.fps
        return _ReferenceMotions(motions, num_short)

    def _summarize(
        self,
        metric: str,
        videos: Sequence[MeasuredVideo],
        _real: Sequence[MeasuredVideo],
        window: ClipSamplingConfig | None,
        references: _ReferenceMotions,
    ) -> Estimate:
        """Average the scores, and add the references' similarity to each other."""
        if window is None:
            raise TooFewVideosError(f"This metric requires videos of at least {MIN_FRAMES} frames.")
        if not references.motions:
            raise TooFewVideosError(
                "All references are static or too short. Pass videos that move, and that are as "
                "long as the scored videos, with --real."
            )
        scored = [row for row in videos if metric in row.findings]
        pairs = [compare_motion(*pair) for pair in combinations(references.motions, 2)]
        if pairs:
            extra = {AMONG_REFERENCES: fmean(pairs)}
            notes = [
                f"aim for the value {AMONG_REFERENCES}, which is the similarity of the "
                f"{len(references.motions)} reference clips to each other"
            ]
        else:
            extra, notes = {}, ["there is only one reference, and therefore no value to aim for"]
        notes += self._list_reference_notes(references)
        if skipped := len(videos) - len(scored):
            notes.append(f"skipped {format_count(skipped, 'video')} with too few frames")
        if len(scored) == 1:
            notes.append("a single prompt can misorder models, so use several")
        return replace(summarize_mean(metric, scored), extra=extra, notes=[*notes, _LIMITS_NOTE])

    def _list_reference_notes(self, references: _ReferenceMotions) -> list[str]:
        notes = [self._origin] if self._origin else []
        if self._total > len(self.clips):
            notes.append(f"uses a seeded selection of {len(self.clips)} of {self._total:,} clips")
        if skipped := len(self.clips) - len(references.motions):
            notes.append(f"skipped {format_count(skipped, 'static or too short reference')}")
        if references.num_short:
            short = format_count(references.num_short, "reference")
            notes.append(f"the videos last longer than {short}, which can lower the scores")
        return notes


def _choose_window(
    videos: Sequence[VideoSource], sampling: ClipSamplingConfig | None
) -> ClipSamplingConfig | None:
    """Return the sampling that covers a video of median duration, or None if all are too short."""
    windows = []
    for index in get_evenly_spaced_indices(len(videos), min(len(videos), _PROBED_VIDEOS)):
        clip = videos[index].read(sampling)
        length, height, width, _ = clip.stream.shape
        if length >= MIN_FRAMES:
            frames = min(length, MAX_FRAMES)
            fps = clip.fps * (frames - 1) / (length - 1)
            windows.append(ClipSamplingConfig(frames, fps, size=limit_read_size(height, width)))
    windows.sort(key=lambda window: (window.frames - 1) / window.fps)
    return windows[(len(windows) - 1) // 2] if windows else None


def _fit_window(window: ClipSamplingConfig, clip: VideoClip) -> ClipSamplingConfig:
    """Reduce the window's frames for a clip that ends earlier or has a lower frame rate."""
    seconds = min((len(clip.stream) - 1) / clip.fps, (window.frames - 1) / window.fps)
    return replace(window, frames=round(seconds * min(clip.fps, window.fps)) + 1)


def _read_window(video: VideoSource, window: ClipSamplingConfig) -> VideoClip | None:
    """Read a reference's frames in the window, or return None if there are too few."""
    try:
        clip = video.read(window)
    except UnreadableVideoError:  # it has fewer frames than the window, or this raises again
        clip = video.read()
    else:
        if clip.fps == window.fps:
            return clip
    fitted = _fit_window(window, clip)
    return video.read(fitted) if fitted.frames >= MIN_FRAMES else None


def _score_clip(
    clip: VideoClip, window: ClipSamplingConfig | None, references: Sequence[MotionDescriptor]
) -> float | None:
    """Return a video's mean similarity to the references, or None if it is undefined."""
    if window is None or not references:
        return None
    fitted = _fit_window(window, clip)
    if fitted.frames < MIN_FRAMES:
        return None
    indices, fps = fitted.select_frames(len(clip.stream), Fraction(clip.fps), None)
    motion = describe_motion(clip.stream[indices], fps)
    return fmean(compare_motion(motion, reference) for reference in references)
