"""Datasets of captioned clips. Exports are imported lazily so that PyAV loads only when needed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from demo_t2v.core.lazy_imports import make_lazy_getattr

if TYPE_CHECKING:
    from demo_t2v.data.clips.source import CaptionedClip as CaptionedClip
    from demo_t2v.data.clips.source import ClipSource as ClipSource
    from demo_t2v.data.clips.video_clips import VideoClips as VideoClips

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "demo_t2v.data.clips.source": ("CaptionedClip", "ClipSource"),
        "demo_t2v.data.clips.video_clips": ("VideoClips",),
    },
)
