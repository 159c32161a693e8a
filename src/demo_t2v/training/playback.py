"""Choose the frame rate of the videos of a trained model."""

from __future__ import annotations

from typing import Final

from demo_t2v.core.limits import MAX_OUTPUT_FPS
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig

DEFAULT_FPS: Final = 8
_OFFICIAL_SAMPLE_FPS: Final = 3
"""The official recipe samples its clips at this rate, but plays its videos at `DEFAULT_FPS`."""


def choose_playback_fps(config: TrainConfig) -> float:
    """Return the rate at which videos move as fast as the clips, if all datasets share one."""
    if not isinstance(config, DenoiserTrainConfig) or config.num_frames == 1:
        return DEFAULT_FPS
    rate, *others = {getattr(dataset, "sample_fps", DEFAULT_FPS) for dataset in config.datasets}
    if others or rate == _OFFICIAL_SAMPLE_FPS:
        return DEFAULT_FPS
    return float(min(max(rate, 1), MAX_OUTPUT_FPS))


def list_fps_options(config: TrainConfig) -> list[str]:
    """List the options that make `generate` use that rate, which a model does not store."""
    fps = choose_playback_fps(config)
    return [] if fps == DEFAULT_FPS else ["--fps", f"{fps:g}"]
