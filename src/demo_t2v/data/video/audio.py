"""The audio track of a generated video."""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import av
    import numpy as np
    from numpy.typing import NDArray

AUDIO_CODECS: Final = {"mp4": "aac", "webm": "libopus"}
"""The audio encoder of each output format that supports audio."""
_OPUS_SAMPLE_RATE: Final = 48_000
_BITS_PER_SECOND: Final = 96_000
"""The bit rate per channel."""


@dataclass(frozen=True)
class Audio:
    """A mono or stereo waveform.

    Attributes:
        samples: Values in [-1, 1], of shape (channels, samples).
        sample_rate: The number of samples per second.
    """

    samples: NDArray[np.float32]
    sample_rate: int

    @property
    def layout(self) -> str:
        """FFmpeg's name for the channel layout."""
        return "mono" if len(self.samples) == 1 else "stereo"


def add_audio_stream(
    container: av.container.OutputContainer,
    audio: Audio,
    format: str,  # noqa: A002
) -> list[av.Packet[av.AudioStream]]:
    """Add an audio stream to a container, and return the encoded packets for the caller to mux."""
    # Imported lazily, because code that only passes audio along does not need to load FFmpeg.
    import av

    rate = _OPUS_SAMPLE_RATE if format == "webm" else audio.sample_rate
    stream = container.add_stream(AUDIO_CODECS[format], rate=rate, layout=audio.layout)
    assert isinstance(stream, av.AudioStream)
    stream.codec_context.bit_rate = _BITS_PER_SECOND * len(audio.samples)
    samples = audio.samples.clip(-1, 1).astype("float32", order="C")
    frame = av.AudioFrame.from_ndarray(samples, format="fltp", layout=audio.layout)
    frame.sample_rate, frame.pts = audio.sample_rate, 0
    frame.time_base = Fraction(1, audio.sample_rate)
    return [*stream.encode(frame), *stream.encode(None)]
