"""Keep the videos of the validation clips out of training.

Excluding a clip by its index is not enough, because an unusable row is replaced with another row's
video, and because a table can list a video more than once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import warn_once
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipShape


@dataclass
class VideoHoldout:
    """The validation videos of one dataset of video files.

    Attributes:
        iter_keys: Yields the video that is listed for each clip, or "" if it is unknown.
        read_key: Returns the video that a validation clip is actually read from.
        videos: The dataset, if it replaces unusable videos during training.
    """

    iter_keys: Callable[[], Iterable[str]]
    read_key: Callable[[int], str]
    videos: VideoClips | None = None
    _keys: set[str] = field(default_factory=set)
    _has_excluded_clips: bool = False

    def exclude_clips(self, held_out: Iterable[int], shapes: list[ClipShape | None]) -> None:
        """Set the shape of every clip to None that shares a video with a `held_out` clip."""
        self._keys = set(map(self.read_key, held_out)) - {""}
        for clip, key in enumerate(self.iter_keys()):
            if key in self._keys and shapes[clip] is not None:
                shapes[clip] = None
                self._has_excluded_clips = True

    def exclude_replacements(self) -> None:
        """Stop using the validation videos as replacements. Load the validation clips first."""
        if self.videos is not None:
            self.videos.hold_out(self._keys)

    def warn_if_samples_change(self) -> None:
        """Warn a resumed run from before 0.12, which held out clips only by their index."""
        if not self._keys or get_rank() != 0:
            return
        if self._has_excluded_clips or (self.videos and self.videos.describe_missing()):
            _warn_about_changed_samples()
        elif self.videos and (log := self.videos.bad.on_bad):

            def on_bad(line: str) -> None:
                log(line)
                _warn_about_changed_samples()

            self.videos.bad.on_bad = on_bad  # some videos fail only when they are decoded
            self.videos.inspect_videos(0)


def _warn_about_changed_samples() -> None:
    warn_once(
        "This run started before version 0.12 and may have trained on its validation videos. They "
        "are now excluded, so the training samples change. Start a new run for a reliable "
        "`validation_loss`."
    )
