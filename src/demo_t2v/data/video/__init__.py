"""Video reading and writing. Exports are imported lazily so that PyAV loads only when needed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from demo_t2v.core.lazy_imports import make_lazy_getattr

if TYPE_CHECKING:
    from demo_t2v.data.video.audio import Audio as Audio
    from demo_t2v.data.video.reading import probe_video_length as probe_video_length
    from demo_t2v.data.video.reading import read_video as read_video
    from demo_t2v.data.video.reading import sample_clip as sample_clip
    from demo_t2v.data.video.reading import sample_video as sample_video
    from demo_t2v.data.video.sampling import ClipSamplingConfig as ClipSamplingConfig
    from demo_t2v.data.video.writing import Format as Format
    from demo_t2v.data.video.writing import FrameSequence as FrameSequence
    from demo_t2v.data.video.writing import encode_gif as encode_gif
    from demo_t2v.data.video.writing import write_video as write_video

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "demo_t2v.data.video.audio": ("Audio",),
        "demo_t2v.data.video.reading": (
            "probe_video_length",
            "read_video",
            "sample_clip",
            "sample_video",
        ),
        "demo_t2v.data.video.sampling": ("ClipSamplingConfig",),
        "demo_t2v.data.video.writing": (
            "Format",
            "FrameSequence",
            "encode_gif",
            "write_video",
        ),
    },
)
