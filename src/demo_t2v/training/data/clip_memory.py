"""Check that the frames of one training clip fit in memory."""

from __future__ import annotations

from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.host_memory import check_frames_fit, count_frame_bytes, get_allocatable_memory
from demo_t2v.training.config import DenoiserTrainConfig, FolderDatasetConfig, WebvidDatasetConfig
from demo_t2v.training.data.videos import open_videos


def check_clip_fits(frames: int, resolution: int, min_fraction: float = 1.0) -> None:
    """Apply `check_frames_fit` to a clip. With a GPU, only the uint8 frames have to be in RAM."""
    if not is_cpu_training():
        min_fraction /= 4
    check_frames_fit(frames, resolution, "`resolution` or `num_frames`", min_fraction=min_fraction)


def check_datasets_fit(config: DenoiserTrainConfig) -> None:
    """Raise UserError if the longest clip of a dataset cannot fit, and warn if it may not fit."""
    if count_frame_bytes(config.num_frames, config.resolution) <= get_allocatable_memory():
        return  # avoid opening the datasets
    if config.latents is not None and any(config.latents.rglob("*.safetensors")):
        check_clip_fits(config.num_frames, config.resolution, min_fraction=0)
        return
    for dataset in config.datasets:
        if isinstance(dataset, FolderDatasetConfig | WebvidDatasetConfig):
            # The buckets depend on the model, but each has at least half of the square's pixels.
            square = dataset.model_copy(update={"aspect_ratio_buckets": False})
            shapes = open_videos(config, square).get_clip_shapes()
            frames = max((shape.frames for shape in shapes if shape), default=1)
            min_fraction = 0.5 if dataset.aspect_ratio_buckets else 1
        else:
            frames = config.num_frames
            min_fraction = 0 if dataset.type == "toys" and dataset.small_pictures else 1
        check_clip_fits(frames, config.resolution, min_fraction)
