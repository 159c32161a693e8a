"""Log metrics and preview videos to TensorBoard and Weights & Biases.

The caller of the training loop passes each log record to `RunLogger`.
"""

from __future__ import annotations

import io
import logging
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib import import_module
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from demo_t2v.core.errors import CommandStopped, ConfigError, summarize_error
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.launch import get_world_size
from demo_t2v.data.video.writing import encode_gif
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.config.redaction import redact
from demo_t2v.training.sample_videos import Preview, PreviewGenerator
from demo_t2v.training.task import Task
from demo_t2v.training.tensorboard_folder import get_tensorboard_folder

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

CLOSE_SECONDS: Final = 20.0
"""Time for uploads after a distributed run has failed. The error is printed afterward, and must
appear before the launcher kills this rank after 30 seconds."""
_log = logging.getLogger(__name__)
_MAX_KEY_BYTES: Final = 100
"""Limit for the prompt in a wandb key. A whole path on Windows has at most 260 characters."""
_INVALID_IN_PATHS: Final = re.compile(r'[\\:*?"<>|\x00-\x1f]|( |\.\.)(?=/|$)')


class RunLogger:
    """Context manager that logs the metrics and preview videos of one run.

    Only rank 0 calls the logger's methods. Entering the context raises ConfigError if a logging
    package is missing. Any later error is reported as a warning, so a logging failure never stops
    training. If training has finished when the context exits, the logger also generates previews of
    the final model.
    """

    def __init__(self, task: Task, config: AnyTrainConfig) -> None:
        self._config, self._step = config, 0
        self._backends: list[LoggingBackend] = []
        self._samples = (
            PreviewGenerator(task, config) if isinstance(config, DenoiserTrainConfig) else None
        )

    def __enter__(self) -> Self:
        if self._config.tensorboard is not None:
            self._backends.append(TensorBoardBackend(self._config))
        if self._config.wandb is not None:
            self._backends.append(WandbBackend(self._config))
        self._excepthook = threading.excepthook
        # New threads keep this hook, so it must not refer to the model. PyTorch aborts the process
        # if a daemon thread frees tensors while Python exits.
        threading.excepthook = partial(_report_thread_error, self._excepthook)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, *_: object) -> None:
        was_stopped = isinstance(error, CommandStopped) and error.code not in (1, 2)  # by a signal
        failed = isinstance(error, Exception) and not was_stopped
        try:
            if self._samples and error is None and self._step == self._config.num_steps:
                self._log_previews(self._samples.finish())
            close = partial(self._call_backends, lambda backend: backend.close(failed))
            if failed and get_world_size() > 1:
                closing = threading.Thread(target=close, daemon=True)
                closing.start()
                closing.join(CLOSE_SECONDS)
                if closing.is_alive():
                    _log.warning("Stopped waiting for the loggers, which may lack the last steps.")
            else:
                close()
        finally:
            for thread in filter(_is_failed_writer, threading.enumerate()):
                thread.join()  # it has yet to call the hook
            threading.excepthook = self._excepthook

    def generate_initial_previews(self, step: int) -> None:
        """Generate the initial previews of a new run. `step` is the number of completed steps."""
        self._step = step
        if self._samples:
            self._log_previews(self._samples.generate_initial_previews(step))

    def log(self, line: Mapping[str, float]) -> None:
        """Log the metrics in a record and generate any previews that are due."""
        self._step = step = int(line["step"])
        figures = {f"train/{name}": value for name, value in line.items() if name != "step"}
        self._call_backends(lambda backend: backend.log_scalars(step, figures))
        if self._samples:
            self._log_previews(self._samples.generate_due_previews(step))

    def get_remaining_seconds(self) -> float:
        """Estimate how many seconds it will take to generate the remaining previews."""
        return self._samples.get_remaining_seconds() if self._samples else 0.0

    def _log_previews(self, samples: Iterable[tuple[int, Preview]]) -> None:
        try:
            for step, video in samples:
                self._call_backends(methodcaller("log_video", step, video))
        except Exception as error:
            _log.warning("Skipping this round of previews: %s", summarize_error(error))

    def _call_backends(self, action: Callable[[LoggingBackend], None]) -> None:
        """Apply `action` to each logging backend, and disable any backend that fails."""
        for backend in [*self._backends]:
            try:
                action(backend)
            except Exception as error:
                self._backends.remove(backend)
                reason = summarize_error(error)
                _log.warning("%s logging failed and was disabled (%s).", backend.name, reason)


def _report_thread_error(hook: Callable[..., object], failure: threading.ExceptHookArgs) -> None:
    if not _is_failed_writer(failure.thread):
        hook(failure)


def _is_failed_writer(thread: threading.Thread | None) -> bool:
    """Return True for a TensorBoard thread whose error the next logging call raises again."""
    is_writer = type(thread).__module__.startswith("tensorboard.")
    return is_writer and getattr(thread, "exception", None) is not None


class LoggingBackend(Protocol):
    """Interface of a logging backend. Backends connect lazily, when the first metrics arrive."""

    name: str

    def log_scalars(self, step: int, figures: Mapping[str, float]) -> None:
        """Log scalar metrics for a step."""

    def log_video(self, step: int, video: Preview) -> None:
        """Log a preview video and its metrics."""

    def close(self, failed: bool = False) -> None:
        """Flush pending data and close the backend. `failed` is True if the run crashed."""


class TensorBoardBackend:
    """Logs to TensorBoard. Raises ConfigError if the package is not installed."""

    name = "TensorBoard"

    def __init__(self, config: AnyTrainConfig) -> None:
        hint = f"Run `{get_install_command('train')}` or set `tensorboard: null`."
        self._module = _import_backend("torch.utils.tensorboard", hint)
        self._config = config
        self._writer: SummaryWriter | None = None

    def _open(self, step: int) -> SummaryWriter:
        if self._writer is None:
            folder = get_tensorboard_folder(self._config)
            # `purge_step` discards the logged steps that a resumed run repeats.
            self._writer = self._module.SummaryWriter(str(folder), purge_step=step)
        return self._writer

    def log_scalars(self, step: int, figures: Mapping[str, float]) -> None:
        for name, value in figures.items():
            self._open(step).add_scalar(name, value, step)

    def log_video(self, step: int, video: Preview) -> None:
        # PyTorch's `add_video` silently does nothing if moviepy is not installed.
        from tensorboard.compat.proto.summary_pb2 import Summary

        writer = self._open(step + 1 if step else 0)  # a resumed run keeps the metrics of `step`
        height, width = video.frames.shape[1:3]
        gif = encode_gif(video.frames, video.fps)
        image = Summary.Image(height=height, width=width, colorspace=3, encoded_image_string=gif)
        summary = Summary(value=[Summary.Value(tag=f"video/{video.name}", image=image)])
        writer._get_file_writer().add_summary(summary, step)  # type: ignore[no-untyped-call]
        writer.add_scalar(f"flow/{video.name}", video.flow, step)
        writer.add_scalar(f"flicker/{video.name}", video.flicker, step)
        writer.flush()

    def close(self, failed: bool = False) -> None:  # noqa: ARG002
        if self._writer is not None:
            self._writer.close()


class WandbBackend:
    """Logs to Weights & Biases. Raises ConfigError if the package is not installed."""

    name = "Weights & Biases"

    def __init__(self, config: AnyTrainConfig) -> None:
        self._module = _import_backend(
            "wandb", "Run `pip install wandb` or remove the `wandb` option."
        )
        self._config, self._step = config, 0
        self._run: Any = None

    def log_scalars(self, step: int, figures: Mapping[str, Any]) -> None:
        if self._run is None:
            config = self._config
            values = config.model_dump(mode="json")
            redacted = {key: redact(value) for key, value in values.items()}
            # wandb's metadata includes the command line, whose overrides may hold the credentials.
            options = {} if redacted == values else {"settings": {"x_disable_meta": True}}
            self._run = self._module.init(
                project=config.wandb, name=config.log_dir.name, config=redacted, **options
            )
        self._step = max(self._step, step)  # wandb rejects steps that go backwards
        self._run.log(figures, step=self._step)

    def log_video(self, step: int, video: Preview) -> None:
        gif = self._module.Video(io.BytesIO(encode_gif(video.frames, video.fps)), format="gif")
        name = _make_wandb_key(video.name)
        figures = {f"flow/{name}": video.flow, f"flicker/{name}": video.flicker}
        self.log_scalars(step, {f"video/{name}": gif, **figures})

    def close(self, failed: bool = False) -> None:
        if self._run is not None:
            self._run.finish(exit_code=int(failed))


def _make_wandb_key(name: str) -> str:
    """Make a preview's name a valid path on any system, as wandb stores a video under its key."""
    prompt, _, variant = name.rpartition("/")
    encoded = _INVALID_IN_PATHS.sub("_", prompt).encode(errors="replace")
    valid = encoded[:_MAX_KEY_BYTES].decode(errors="ignore")
    return name if valid == prompt else f"{valid}-{compute_short_hash(prompt)[:8]}/{variant}"


def _import_backend(module: str, hint: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        name = module.rpartition(".")[2]
        raise ConfigError(f"{name} is not installed. {hint}") from None
