"""Select and read the reference clips of motion similarity, and build that metric for them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property, partial
from itertools import combinations, pairwise
from statistics import mean
from typing import Any, Final, Self

import numpy as np

from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.progress import report_phase
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices
from demo_t2v.data.video.sampling import ClipSamplingConfig, TimeRange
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

MAX_REFERENCES: Final = 32
"""Of more clips, a seeded selection of this size is used."""
_PROBED_VIDEOS: Final = 9
"""Number of a column's videos that are decoded to find its typical length."""
_LIMITS_NOTE: Final = (
    "DEMO-T2V's own measure, which does not see blur or which way a subject faces, counts camera "
    "motion as motion, and means little if the references share no motion"
)


@dataclass(frozen=True)
class Reference:
    """A reference clip: a video, or the part of one that a caption table names."""

    video: VideoSource
    time_range: TimeRange | None = None


@dataclass(frozen=True)
class _DescribedReferences:
    """The motion of the usable references over one time span."""

    motions: Sequence[MotionDescriptor]
    num_short: int
    """How many of them end before the time span does."""


def iter_selection_order(count: int) -> Iterator[int]:
    """Yield the indices of `count` clips in the fixed random order in which they are selected."""
    yield from map(int, np.random.default_rng(0).permutation(count))


class MotionReferences:
    """The clips whose motion the videos are compared with.

    Args:
        clips: At most `MAX_REFERENCES` clips.
        total: The number of clips that they were selected from.
        training_fps: For a run's own clips, the rate at which training sampled them. The model
            has learned the motion between those frames, at whatever rate its videos are played.
    """

    def __init__(
        self, clips: Sequence[Reference], total: int, training_fps: float | None = None
    ) -> None:
        self.clips, self._total, self._training_fps = clips, total, training_fps
        self._described: dict[ClipSamplingConfig, _DescribedReferences] = {}

    @classmethod
    def from_videos(cls, videos: Sequence[VideoSource]) -> Self:
        """Select the references from the videos of `--real`."""
        selected = [*iter_selection_order(len(videos))][:MAX_REFERENCES]
        return cls([Reference(videos[index]) for index in sorted(selected)], len(videos))

    @cached_property
    def depends_on(self) -> dict[str, Any]:
        """The settings that affect the scores. They identify the clips by content, not by path."""
        clips = sorted(f"{clip.video.sha256} {clip.time_range}" for clip in self.clips)
        settings = {
            "version": VERSION,
            FLOW_VERSION_KEY: normalized_flow.VERSION,
            "references": f"{len(clips)} of {self._total}",
            "hash of the references": compute_short_hash(" ".join(clips)),
        }
        return settings | ({"training fps": self._training_fps} if self._training_fps else {})

    def make_metric(
        self, videos: Sequence[VideoSource], sampling: ClipSamplingConfig | None
    ) -> Metric:
        """Build the metric for one column, whose videos are read with `sampling`."""
        window = _choose_window(videos, sampling)
        references = _DescribedReferences([], 0)
        if window:
            references = self._describe(window, playback_fps=videos[0].fps)
        return Metric(
            MOTION_SIMILARITY,
            partial(_score_clip, window=window, references=references.motions),
            "higher",
            partial(self._summarize, window=window, references=references),
            self.depends_on,
            bounds=(-1.0, 1.0),
        )

    def _describe(self, window: ClipSamplingConfig, playback_fps: float) -> _DescribedReferences:
        """Describe the references over the time span of `window`, once for all columns."""
        sampling = replace(window, repeat_frames=True)
        if self._training_fps:
            sampling = replace(sampling, fps=window.fps * self._training_fps / playback_fps)
        if sampling not in self._described:
            motions, num_short = [], 0
            with report_phase("reading the references", len(self.clips)) as advance:
                for reference in self.clips:
                    motion, is_short = self._describe_clip(reference, sampling)
                    if motion and motion.speed > 0:
                        motions.append(motion)
                        num_short += is_short
                    advance(1)
            self._described[sampling] = _DescribedReferences(motions, num_short)
        described = self._described[sampling]
        # Convert the speeds from the time of the training clips to that of the generated videos.
        factor = window.fps / sampling.fps
        motions = [replace(motion, speed=motion.speed * factor) for motion in described.motions]
        return replace(described, motions=motions)

    def _describe_clip(
        self, reference: Reference, sampling: ClipSamplingConfig
    ) -> tuple[MotionDescriptor | None, bool]:
        """Return a reference's motion, or None if it is unusable, and whether it ends early."""
        try:
            clip = reference.video.read(replace(sampling, time_range=reference.time_range))
        except UnreadableVideoError:  # training skips such clips too
            return None, False
        frames = [*clip.frames]
        fps = sampling.fps if self._training_fps else clip.fps  # training ignores the actual rate
        if fps < sampling.fps:  # the frames of a lower rate reach beyond the time span
            frames = frames[: round((len(frames) - 1) * fps / sampling.fps) + 1]
        elif clip.fps > sampling.fps:  # repeats would interrupt the motion of a short clip
            changed = [new for old, new in pairwise(frames) if not np.array_equal(old, new)]
            fps *= len(changed) / (len(frames) - 1)
            frames = [frames[0], *changed]
        if len(frames) < MIN_FRAMES:
            return None, False
        is_short = clip.fps > sampling.fps and not self._training_fps
        return describe_motion(frames, fps), is_short

    def _summarize(
        self,
        metric: str,
        videos: Sequence[MeasuredVideo],
        _real: Sequence[MeasuredVideo],
        window: ClipSamplingConfig | None,
        references: _DescribedReferences,
    ) -> Estimate:
        """Average the scores, and add the references' similarity to each other."""
        if window is None:
            raise TooFewVideosError(f"This metric requires videos of at least {MIN_FRAMES} frames.")
        motions = references.motions
        if not motions:
            raise TooFewVideosError(
                f"No reference shows motion in at least {MIN_FRAMES} frames. Pass a folder of "
                "videos that move with --real."
            )
        scored = [row for row in videos if metric in row.findings]
        notes, extra = [], {}
        if len(motions) > 1:
            target = mean(compare_motion(one, other) for one, other in combinations(motions, 2))
            extra[AMONG_REFERENCES] = target
            notes.append(
                f"the {len(motions)} references score {target:.2f} against each other, which is "
                "the value to aim for"
            )
        else:
            notes.append("there is only one reference, and therefore no value to aim for")
        if self._total > MAX_REFERENCES:
            notes.append(f"uses a seeded selection of {len(self.clips)} of {self._total:,} clips")
        if skipped := len(self.clips) - len(motions):
            notes.append(f"skipped {_count(skipped, 'static, too short or unreadable reference')}")
        if references.num_short:
            short = _count(references.num_short, "reference")
            notes.append(f"the videos last longer than {short}, which can lower the scores")
        if skipped := len(videos) - len(scored):
            notes.append(f"skipped {_count(skipped, 'video')} of fewer than {MIN_FRAMES} frames")
        return replace(summarize_mean(metric, scored), extra=extra, notes=[*notes, _LIMITS_NOTE])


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
            windows.append(ClipSamplingConfig(frames, fps, size=(height, width)))
    windows.sort(key=lambda window: (window.frames - 1) / window.fps)
    return windows[(len(windows) - 1) // 2] if windows else None


def _score_clip(
    clip: VideoClip, window: ClipSamplingConfig | None, references: Sequence[MotionDescriptor]
) -> float | None:
    """Return a video's mean similarity to the references, or None if there is nothing to compare."""
    length = len(clip.stream)
    if window is None or not references or length < MIN_FRAMES:
        return None
    window = replace(window, frames=min(window.frames, length))
    indices, fps = window.select_frames(length, Fraction(clip.fps), None)
    motion = describe_motion(clip.stream[indices], fps)
    return mean(compare_motion(motion, reference) for reference in references)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number > 1)}"
