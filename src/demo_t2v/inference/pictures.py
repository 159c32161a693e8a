"""Pictures that videos start from."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from math import sqrt
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.atomic_io import digest, reason
from demo_t2v.core.launch import rank
from demo_t2v.core.messages import log_once, quoted
from demo_t2v.inference.jobs import Job
from demo_t2v.model_zoo.model import ModelInfo

if TYPE_CHECKING:
    from PIL.Image import Image

_log = logging.getLogger(__name__)
_NOTICEABLE: Final = 0.005
"""Share of a side from which a message says what is cut off."""


def with_pictures(
    jobs: Sequence[Job], model: ModelInfo, config: InferenceConfig, complete: ResolvedConfig
) -> Sequence[Job]:
    """The jobs with the hashes of their pictures, and the sizes of their videos.

    A video has the aspect ratio of its picture and about the pixels of `complete`, except for a
    height and a width that `config` states. What is cut off is logged. Raises ConfigError for a
    file that is no picture, and where a model needs one.
    """
    if not model.takes_image:
        if any(job.image for job in jobs):
            log_once("column `image`: has no effect with this model")
        return [replace(job, image=None) if job.image else job for job in jobs]
    for job in jobs if model.needs_image else ():
        if job.image is None:
            raise ConfigError(
                f"id {quoted(job.id)}: {model.name} starts from a picture; give --image FILE, or a "
                "column `image`"
            )
    cut: dict[str, str] = {}

    @cache
    def describe(image: str) -> dict[str, Any]:
        width, height = _open(image).size
        size = _video_size(width / height, model.side_step, config, complete)
        ratio = width * size[0] / (height * size[1])  # above 1 for a picture that is too wide
        if (lost := 1 - min(ratio, 1 / ratio)) >= _NOTICEABLE:
            side = "width" if ratio > 1 else "height"
            cut[image] = f"{lost:.0%} of its {side} is cut off in a video of {size[1]}x{size[0]}"
        return {"image_hash": digest(Path(image))[:16], "size": size}

    found = [replace(job, **describe(job.image)) if job.image else job for job in jobs]
    if cut and rank() == 0:
        (image, line), more = next(iter(cut.items())), len(cut) - 1
        _log.warning("%s: %s%s", image, line, f"; {more} more pictures are cut" if more else "")
    return found


def read_pictures(jobs: Sequence[Job], height: int, width: int) -> list[Image]:
    """The picture of each job, scaled to a video's size, with its centre kept.

    Raises ConfigError.
    """
    from PIL import Image, ImageOps

    return [
        ImageOps.fit(_open(str(job.image)), (width, height), Image.Resampling.LANCZOS)
        for job in jobs
    ]


def _open(file: str) -> Image:
    """A picture as it is shown. Raises ConfigError."""
    from demo_t2v.data.errors import VideoError
    from demo_t2v.data.video.images import read_picture  # FFmpeg loads slowly

    try:
        return read_picture(Path(file))
    except OSError as error:
        problem = f"cannot be read ({reason(error, Path(file))})"
    except VideoError as error:
        problem = str(error)
    raise ConfigError(f"image {file}: {problem}; name a picture, such as cat.png")


def _video_size(
    aspect: float, step: int, config: InferenceConfig, complete: ResolvedConfig
) -> tuple[int, int]:
    """Height and width of the video of a picture whose width / height is `aspect`."""
    height, width = config.height, config.width
    if height is None and width is None:
        return fitted_size(aspect, complete.height * complete.width, step)
    if height is None:
        height = _multiple(complete.width / aspect, step)
    elif width is None:
        width = _multiple(complete.height * aspect, step)
    return height, width or step


def fitted_size(aspect: float, pixels: int, step: int) -> tuple[int, int]:
    """Height and width, multiples of `step`, with about these `pixels` and width / height."""
    height = sqrt(pixels / aspect)
    return _multiple(height, step), _multiple(height * aspect, step)


def _multiple(value: float, step: int) -> int:
    return max(1, round(value / step)) * step
