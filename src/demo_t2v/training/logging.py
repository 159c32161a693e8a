"""What a training shows on the way: curves and sample videos.

The caller of the training loop passes its log lines to `RunLogger`. Curves are on TensorBoard and
Weights & Biases, which show the sample videos, too.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self

from demo_t2v.config import ConfigError, read_json
from demo_t2v.core.extras import install_command
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.sample_videos import PREVIEW_FPS, Preview, SampleVideos
from demo_t2v.training.task import Task

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

_log = logging.getLogger(__name__)


class RunLogger:
    """Shows the curves and the sample videos of one run; a context manager.

    Only the main process calls its methods. Entering it raises ConfigError for a missing package.
    Later errors are warnings: no training ends for want of a curve or a sample. Leaving it after
    the last step makes the videos of the trained model.
    """

    def __init__(self, task: Task, config: AnyTrainConfig) -> None:
        self._config, self._step = config, 0
        self._boards: list[Board] = []
        self._samples = (
            SampleVideos(task, config) if isinstance(config, DenoiserTrainConfig) else None
        )

    def __enter__(self) -> Self:
        if self._config.tensorboard is not None:
            self._boards.append(TensorBoard(self._config))
        if self._config.wandb is not None:
            self._boards.append(WeightsAndBiases(self._config))
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if self._samples and error is None and self._step == self._config.num_steps:
            self._show(self._samples.finish())
        self._on_boards(lambda board: board.close())

    def begin(self, step: int) -> None:
        """Show the samples of a new training. `step` is the number of steps taken earlier."""
        if self._samples:
            self._show(self._samples.begin(step))

    def log(self, line: Mapping[str, float]) -> None:
        """Add each figure of a line to its curve, and show the samples that are due."""
        self._step = step = int(line["step"])
        figures = {f"train/{name}": value for name, value in line.items() if name != "step"}
        self._on_boards(lambda board: board.add(step, figures))
        if self._samples:
            self._show(self._samples.after(step))

    def seconds_left(self) -> float:
        """The time that further samples will take."""
        return self._samples.seconds_left() if self._samples else 0.0

    def _show(self, samples: Iterable[tuple[int, Preview]]) -> None:
        try:
            for step, video in samples:
                self._show_video(step, video)
        except Exception as error:
            _log.warning("sample videos are left out this time: %s", _first_line(error))

    def _show_video(self, step: int, video: Preview) -> None:
        self._on_boards(lambda board: board.show(step, video))

    def _on_boards(self, action: Callable[[Board], None]) -> None:
        """Do something on each board; one that fails is not used again."""
        for board in [*self._boards]:
            try:
                action(board)
            except Exception as error:
                self._boards.remove(board)
                file = self._config.log_dir / "metrics.jsonl"
                name, reason = type(board).__name__, _first_line(error)
                _log.warning("%s gets no more curves, but %s does: %s", name, file, reason)


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__


class Board(Protocol):
    """Shows the curves of a run elsewhere. It is opened with the first figures."""

    def add(self, step: int, figures: Mapping[str, float]) -> None:
        """Add a point to each curve."""

    def show(self, step: int, video: Preview) -> None:
        """Show a sample video and its measures."""

    def close(self) -> None:
        """Write what is left."""


class TensorBoard:
    """A run on TensorBoard. Raises ConfigError without its package."""

    def __init__(self, config: AnyTrainConfig) -> None:
        remedy = f"{install_command('train')}, or write null"
        self._module = _import("torch.utils.tensorboard", remedy)
        self._config = config
        self._writer: SummaryWriter | None = None

    def _open(self, step: int) -> SummaryWriter:
        if self._writer is None:
            config = self._config
            assert config.tensorboard is not None
            folder = _folder_of_deepspeed(config) or config.tensorboard / config.log_dir.name
            # The curves of steps that a resumed run repeats are dropped.
            self._writer = self._module.SummaryWriter(str(folder), purge_step=step)
        return self._writer

    def add(self, step: int, figures: Mapping[str, float]) -> None:
        for name, value in figures.items():
            self._open(step).add_scalar(name, value, step)

    def show(self, step: int, video: Preview) -> None:
        show_previews(self._open(step), [video], step, PREVIEW_FPS)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()


class WeightsAndBiases:
    """A run on Weights & Biases. Raises ConfigError without its package."""

    def __init__(self, config: AnyTrainConfig) -> None:
        self._module = _import("wandb", "pip install wandb, or leave it out")
        self._config, self._step = config, 0
        self._run: Any = None

    def add(self, step: int, figures: Mapping[str, Any]) -> None:
        if self._run is None:
            config = self._config
            settings = config.model_dump(mode="json")
            self._run = self._module.init(
                project=config.wandb, name=config.log_dir.name, config=settings
            )
        self._step = max(self._step, step)  # earlier steps are refused
        self._run.log(figures, step=self._step)

    def show(self, step: int, video: Preview) -> None:
        from demo_t2v.data.video.writing import gif_bytes

        gif = self._module.Video(io.BytesIO(gif_bytes(video.frames, PREVIEW_FPS)), format="gif")
        name = video.name
        figures = {f"flow/{name}": video.flow, f"flicker/{name}": video.flicker}
        self.add(step, {f"video/{name}": gif, **figures})

    def close(self) -> None:
        if self._run is not None:
            self._run.finish()


def _import(module: str, remedy: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        name = module.rpartition(".")[2]
        raise ConfigError(f"{name}: is not installed; {remedy}") from None


def _folder_of_deepspeed(config: AnyTrainConfig) -> Path | None:
    """The folder in which DeepSpeed's JSON wants the run's curves; it adds some of its own."""
    settings = read_json(config.deepspeed_config) if config.deepspeed_config is not None else {}
    given = settings.get("tensorboard", {})
    if not given.get("enabled"):
        return None
    return Path(given.get("output_path", ""), given.get("job_name", "DeepSpeedJobName"))


def show_previews(writer: SummaryWriter, previews: Sequence[Preview], step: int, fps: int) -> None:
    """Write the videos to TensorBoard, as GIFs, and their figures as curves."""
    # torch's `add_video` silently does nothing without moviepy.
    from tensorboard.compat.proto.summary_pb2 import Summary

    from demo_t2v.data.video.writing import gif_bytes

    for preview in previews:
        height, width = preview.frames.shape[1:3]
        picture = Summary.Image(
            height=height,
            width=width,
            colorspace=3,
            encoded_image_string=gif_bytes(preview.frames, fps),
        )
        video = Summary(value=[Summary.Value(tag=f"video/{preview.name}", image=picture)])
        writer._get_file_writer().add_summary(video, step)  # type: ignore[no-untyped-call]
        writer.add_scalar(f"flow/{preview.name}", preview.flow, step)
        writer.add_scalar(f"flicker/{preview.name}", preview.flicker, step)
    writer.flush()
