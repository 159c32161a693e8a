"""Tests for metrics and previews, read back from real TensorBoard event files."""

import errno
import gc
import io
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.summary.writer.record_writer import RecordWriter
from torch import nn

from demo_t2v.cli.training_display import format_record
from demo_t2v.core.errors import ConfigError
from demo_t2v.data.video import write_video
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.renderer import Trajectory, render_clip
from demo_t2v.training import metrics, sample_videos
from demo_t2v.training.config import CustomDatasetConfig, DenoiserTrainConfig
from demo_t2v.training.logging import RunLogger, WandbBackend
from demo_t2v.training.playback import DEFAULT_FPS
from demo_t2v.training.sample_videos import (
    Preview,
    PreviewGenerator,
    make_previews,
)
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import TrainingStopped, train
from helpers.pipelines import changed, load_saved
from helpers.program import ENVIRONMENT, TIMEOUT, free_port
from helpers.systems import needs_launcher
from helpers.tiny_adapter import adapter_training
from helpers.tiny_training import TORCHRUN, zero

pytestmark = pytest.mark.usefixtures("cached_loading")


def denoiser(folder: Path, **keys: Any) -> DenoiserTrainConfig:
    return DenoiserTrainConfig(
        task="denoiser", log_dir=folder / "runs" / "demo", tensorboard=folder / "tensorboard_log",
        autoencoder=folder, clip=folder, train_dataset={"type": "sprites", "clips": 1},
        num_steps=9, batch_size=1, lr=1e-3, **keys,
    )  # fmt: skip


def log(config: Any, lines: Iterable[dict[str, float]], task: Any = None) -> EventAccumulator:
    """Log the given records and return the resulting TensorBoard events."""
    with RunLogger(task, config) as logger:
        for line in lines:
            logger.log(line)
    return EventAccumulator(str(config.tensorboard / config.log_dir.name)).Reload()


def test_a_resumed_run_replaces_the_points_of_repeated_steps(tmp_path: Path) -> None:
    """Each metric in a record becomes a point on its curve."""
    config = denoiser(tmp_path)
    log(config, ({"step": step, "loss": 1.0, "lr": 1e-3} for step in (2, 4, 6)))
    (file,) = config.tensorboard.rglob("events.*")
    file.rename(file.with_name("events.out.tfevents.0"))  # the timestamps order the files
    events = log(config, ({"step": step, "loss": 0.5, "lr": 1e-3} for step in (4, 6)))
    assert set(events.Tags()["scalars"]) == {"train/loss", "train/lr"}
    points = events.Scalars("train/loss")
    assert [(p.step, p.value) for p in points] == [(2, 1.0), (4, 0.5), (6, 0.5)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "steps", "shown"),
    [
        ({"fsdp": True}, (2, 4, 5, 6), [4, 6]),  # generated at the next logged step
        ({"log_interval": 1}, (5, 6, 7), [6]),  # a resumed run waits until they are due
        ({"preview_interval": 99}, (2, 9), [9]),  # the last step
    ],
)
def test_previews_are_generated_at_each_interval(
    tiny_pipeline: DemoPipeline,
    tmp_path: Path,
    keys: dict[str, Any],
    steps: tuple[int, ...],
    shown: list[int],
) -> None:
    config = denoiser(tmp_path, preview_prompts=("a car falls",), **{"preview_interval": 3} | keys)
    network = nn.ModuleDict({"unet": tiny_pipeline.unet}).train()
    task = SimpleNamespace(model=network, build_pipeline=lambda: tiny_pipeline)
    state = torch.get_rng_state()
    try:
        events = log(config, ({"step": step, "loss": 1.0} for step in steps), task)
        assert network.training
    finally:
        network.eval()
    assert torch.equal(torch.get_rng_state(), state)
    for name in ("motion", "base"):
        videos = events.Images(f"video/a car falls/{name}")
        assert [video.step for video in videos] == shown
        assert Image.open(io.BytesIO(videos[0].encoded_image_string)).n_frames == 4
        assert [p.step for p in events.Scalars(f"flow/a car falls/{name}")] == shown


def test_no_event_file_is_created_before_the_first_record(tmp_path: Path) -> None:
    with RunLogger(None, denoiser(tmp_path)):  # type: ignore[arg-type]
        pass
    assert not (tmp_path / "tensorboard_log").exists()


def test_missing_logging_package_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigError, match=r"wandb is not installed. Run `pip install wandb`"):
        log(denoiser(tmp_path, wandb="videos"), [])


def test_wandb_receives_metrics_and_previews(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """wandb rejects earlier steps, which the previews of a checkpoint can have."""
    logged: list[tuple[int, dict[str, Any]]] = []
    run = SimpleNamespace(log=lambda figures, step: logged.append((step, figures)))
    module = SimpleNamespace(init=lambda **_: run, Video=lambda file, **_: file.read()[:3])
    monkeypatch.setitem(sys.modules, "wandb", module)
    board = WandbBackend(denoiser(tmp_path, wandb="videos"))
    board.log_scalars(4, {"train/loss": 1.0})
    board.log_video(2, Preview("a/base", np.zeros((2, 16, 16, 3), np.uint8), 1.0, 2.0))
    sample = {"video/a/base": b"GIF", "flow/a/base": 1.0, "flicker/a/base": 2.0}
    assert logged == [(4, {"train/loss": 1.0}), (4, sample)]


@pytest.mark.parametrize("key", ["token", "split"])
def test_wandb_receives_no_credentials(tmp_path, monkeypatch, key) -> None:
    monkeypatch.setitem(sys.modules, "wandb", module := Mock())
    dataset = CustomDatasetConfig(**{"type": "custom", "class": "a:B", "args": {key: "made-up"}})
    config = denoiser(tmp_path, wandb="videos").model_copy(update={"train_dataset": dataset})
    WandbBackend(config).log_scalars(1, {})
    expected = {"project": "videos", "name": config.log_dir.name}
    expected["config"] = config.model_dump(mode="json")
    if key == "token":
        expected["config"]["train_dataset"]["args"] = {"token": "REDACTED"}
        expected["settings"] = {"x_disable_meta": True}  # hides the command line
    module.init.assert_called_once_with(**expected)


def test_wandb_keys_are_distinct_valid_paths(tmp_path, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", module := Mock())
    board = WandbBackend(denoiser(tmp_path, wandb="videos"))
    prompts = ["一只狗.", "a dog?", "a dog:", "a\ndog", "狗" * 99, "狗" * 100, "a dog " * 50]
    for prompt in prompts:
        board.log_video(1, Preview(f"{prompt}/base", np.zeros((2, 8, 8, 3), np.uint8), 1.0, 2.0))
    keys = [next(iter(call.args[0])) for call in module.init().log.call_args_list]
    assert keys[0] == "video/一只狗./base"
    assert len(set(keys)) == len(prompts)
    assert max(len(key.encode()) for key in keys) <= 120
    assert set("?:\n").isdisjoint("".join(keys))


@pytest.mark.parametrize(
    ("error", "code"),
    [(None, 0), (OSError(), 1), (TrainingStopped("diverged"), 1), (TrainingStopped("", 143), 0)],
)
def test_wandb_marks_only_a_crashed_run_as_failed(tmp_path, monkeypatch, error, code) -> None:
    monkeypatch.setitem(sys.modules, "wandb", module := Mock())
    config = denoiser(tmp_path, wandb="videos")
    with suppress(OSError, TrainingStopped), RunLogger(None, config) as logger:
        logger.log({"step": 1, "loss": 1.0})
        if error:
            raise error
    module.init().finish.assert_called_once_with(exit_code=code)


class OneVideo:
    """A fake pipeline without a motion branch that always returns the same video."""

    motion_encoder = None

    def __init__(self, video: np.ndarray) -> None:
        self.video = video

    def __call__(self, _: str, **_options: Any) -> Any:
        return SimpleNamespace(frames=[self.video])


def preview_of(video: np.ndarray) -> Preview:
    """Build the preview of a video (F, H, W, 3) in [0, 1]."""
    (preview,) = make_previews(OneVideo(video.astype(np.float32)), ["a"], 0)  # type: ignore[arg-type]
    return preview


def test_flow_and_flicker_measure_the_motion_of_a_video() -> None:
    steps = np.arange(6)
    flat = np.ones(6)
    moving = Trajectory(0.3 + steps * 2 / 64, 0.5 * flat, 0.5 * flat, 0 * flat)
    standing = Trajectory(0.5 * flat, 0.5 * flat, 0.5 * flat, 0 * flat)
    moved, stood = (
        preview_of(render_clip("pig", "at night", path, 64) / np.float32(255))
        for path in (moving, standing)
    )
    # The pig covers about 15% of the frame and moves 2 pixels per frame. The rest is static.
    assert 0.1 < moved.flow < 1
    assert moved.flicker > 1
    assert stood.flow == pytest.approx(0, abs=1e-6)
    assert stood.flicker == 0
    black_and_white = np.stack([np.zeros((8, 8, 3)), np.ones((8, 8, 3))])
    assert preview_of(black_and_white).flicker == pytest.approx(255)
    assert preview_of(black_and_white[:1]).flow == 0


def test_every_prompt_is_shown_with_and_without_motion(tiny_pipeline: DemoPipeline) -> None:
    pipeline = changed(tiny_pipeline, num_inference_steps=1)
    first = list(make_previews(pipeline, ["a car", "a pig"], seed=3))
    assert [p.name for p in first] == ["a car/motion", "a car/base", "a pig/motion", "a pig/base"]
    again = next(make_previews(pipeline, ["a pig"], seed=4))  # prompt n uses seed + n
    assert np.array_equal(first[2].frames, again.frames)
    assert not np.array_equal(first[0].frames, first[2].frames)


def sampled(model: Path, folder: Path, **keys: Any) -> DenoiserTrainConfig:
    """Configure a run that previews one prompt every four steps."""
    prompts = {"preview_prompts": ("a pig falls",), "preview_interval": 4, "save_ckp_interval": 4}
    return adapter_training(model, folder, **prompts | keys)


def trained(config: DenoiserTrainConfig) -> list[dict[str, float]]:
    """Train with previews and return the log records."""
    task, lines = make_task(config), []
    with RunLogger(task, config) as logger:
        for line in train(
            task, config, "auto", logger.generate_initial_previews, logger.get_remaining_seconds
        ):
            logger.log(line)
            lines.append(line)
    return lines


def samples(config: DenoiserTrainConfig) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in sorted(config.log_dir.glob("samples/*"))}


@pytest.mark.slow
def test_previews_are_saved_with_and_without_sharding(flat_folder: Path, tmp_path: Path) -> None:
    """Previews cover the initial weights, an intermediate checkpoint and the final LoRA."""
    config = sampled(flat_folder, tmp_path, ema_decay=0.9)
    trained(config)
    previews, kinds = samples(config), ("base", "motion")
    names = [f"0000000{step}-a-pig-falls-{kind}.mp4" for step in (0, 4, 8) for kind in kinds]
    assert [*previews] == names
    assert len(set(previews.values())) == 4  # the LoRA only changes the motion branch
    for step, adapter in (("00000004", "checkpoints/00000004"), ("00000008", "final")):
        pipeline = load_saved(flat_folder)
        pipeline.load_lora_weights(config.log_dir / adapter)
        first = next(make_previews(pipeline, config.preview_prompts, config.seed))
        write_video(first.frames, tmp_path / "first.mp4", DEFAULT_FPS, "mp4")
        assert (tmp_path / "first.mp4").read_bytes() == previews[f"{step}-a-pig-falls-motion.mp4"]

    for name in names[4:]:
        (config.log_dir / "samples" / name).unlink()
    sharded = config.model_copy(update={"deepspeed_config": zero(tmp_path)})
    shown = PreviewGenerator(make_task(config), sharded).generate_due_previews(5)
    assert [step for step, _ in shown] == [8, 8]  # the last checkpoint
    assert samples(config) == previews


@needs_launcher
@pytest.mark.slow
def test_fsdp_run_generates_previews(flat_folder: Path, tmp_path: Path) -> None:
    config = sampled(flat_folder, tmp_path, num_steps=2, fsdp=True)
    file = tmp_path / "train.yaml"
    file.write_text(config.model_dump_json(exclude_unset=True))
    words = [*TORCHRUN, str(free_port()), "-m", "demo_t2v", "train", "--config", str(file)]
    done = subprocess.run(words, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    assert {name[:8] for name in samples(config)} == {"00000000", "00000002"}, done.stderr


@pytest.mark.slow
def test_resumed_run_skips_the_initial_previews(flat_folder: Path, tmp_path: Path) -> None:
    trained(sampled(flat_folder, tmp_path, num_steps=4))
    longer = sampled(flat_folder, tmp_path)
    for file in longer.log_dir.glob("samples/*"):
        file.unlink()
    trained(longer)
    assert {name[:8] for name in samples(longer)} == {"00000008"}


@pytest.fixture
def blank_previews(monkeypatch: pytest.MonkeyPatch) -> Mock:
    frames = np.zeros((2, 16, 16, 3), np.uint8)
    generate = Mock(
        return_value=[Preview(f"a/{name}", frames, 0, 0) for name in ("motion", "base")]
    )
    monkeypatch.setattr(PreviewGenerator, "_run_pipeline", generate)
    monkeypatch.setattr(sample_videos, "free_memory", Mock())
    return generate


def test_finished_run_generates_missing_final_previews_once(tmp_path, blank_previews) -> None:
    config = denoiser(tmp_path, preview_prompts=("a",))
    log(config, [{"step": 9, "loss": 1.0}], Mock())
    (file,) = config.tensorboard.rglob("events.*")
    file.rename(file.with_name("events.out.tfevents.0"))
    (config.log_dir / "samples/00000009-a-base.mp4").unlink()
    for _ in range(2):
        with RunLogger(Mock(), config) as logger:
            logger.generate_initial_previews(9)
        assert (len(samples(config)), blank_previews.call_count) == (2, 2)
    assert [point.step for point in log(config, []).Scalars("train/loss")] == [9]


@pytest.mark.usefixtures("blank_previews")
def test_no_model_is_built_without_a_new_checkpoint(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sample_videos, "make_task", build := Mock())
    config = denoiser(tmp_path, preview_prompts=("a",), preview_interval=1)
    sharded = config.model_copy(update={"deepspeed_config": zero(tmp_path)})
    generator = PreviewGenerator(Mock(), sharded)
    assert [*generator.generate_initial_previews(0)]
    assert not [*generator.generate_due_previews(1)]
    build.assert_called_once()


@pytest.mark.parametrize("writes", [0, 5])
def test_full_disk_gives_one_tensorboard_warning(tmp_path, monkeypatch, caplog, writes) -> None:
    """Only the errors of other threads reach the hook that prints a traceback."""
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(RecordWriter, "write", Mock(side_effect=[*[None] * writes, full]))
    monkeypatch.setattr(threading, "excepthook", hook := Mock())
    with RunLogger(None, denoiser(tmp_path)) as logger:
        for step in range(30):
            logger.log({"step": step, "loss": 1.0})
        other = threading.Thread(target=Mock(side_effect=full))
        other.start()
        other.join()
    assert threading.excepthook is hook
    assert [call.args[0].thread for call in hook.call_args_list] == [other]
    assert caplog.messages == [f"TensorBoard logging failed and was disabled ({full})."]


def test_previews_of_repeated_steps_are_moved_aside(tmp_path: Path) -> None:
    config = denoiser(tmp_path)
    folder = config.log_dir / "samples"
    folder.mkdir(parents=True)
    for name in ("00000000-a", "00000004-a", "00000008-a", "my-own"):
        (folder / f"{name}.mp4").touch()
    assert not [*PreviewGenerator(SimpleNamespace(), config).generate_initial_previews(4)]  # type: ignore[arg-type]
    assert {file.stem for file in folder.glob("*.mp4")} == {"00000000-a", "00000004-a", "my-own"}
    assert not [*PreviewGenerator(SimpleNamespace(), config).generate_initial_previews(0)]  # type: ignore[arg-type]
    assert {file.stem for file in folder.glob("*.mp4")} == {"my-own"}
    assert len([*(folder / "old").iterdir()]) == 3


def test_remaining_time_includes_previews(
    flat_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each round of previews takes 100 s here, after step 4 and at the end."""
    now = 0.0

    def make(*_: object) -> Iterator[Preview]:
        nonlocal now
        now += 100
        yield from ()

    monkeypatch.setattr(sample_videos, "make_previews", make)
    monkeypatch.setattr(sample_videos, "time", SimpleNamespace(monotonic=lambda: now))
    lines = trained(sampled(flat_folder, tmp_path))
    assert [line["seconds_left"] // 100 for line in lines] == [2, 2, 1, 0]


def test_logging_failures_do_not_stop_training(
    flat_folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    errors = [
        torch.OutOfMemoryError("CUDA out of memory.\nTry this"),
        OSError(errno.ENOSPC, "No space left on device", "a.mp4"),
        MemoryError(),
    ]

    def fail(*_: object) -> Iterator[Preview]:
        raise errors.pop(0)

    monkeypatch.setattr(sample_videos, "make_previews", fail)
    (tmp_path / "file").touch()
    config = sampled(flat_folder, tmp_path, tensorboard=tmp_path / "file/logs")
    assert [line["step"] for line in trained(config)] == [2, 4, 6, 8]
    assert (config.log_dir / "final").is_dir()
    messages = [
        record.getMessage() for record in caplog.records if record.name.endswith(".logging")
    ]
    assert [line.partition("previews: ")[2] for line in messages if "Skipping" in line] == [
        "CUDA out of memory.",
        "[Errno 28] No space left on device: 'a.mp4'",
        "MemoryError",
    ]
    (board,) = [line for line in messages if "Skipping" not in line]
    assert board.startswith("TensorBoard logging failed and was disabled (")


def test_large_counts_are_printed_in_full():
    record = {"step": 123450, "loss": 0.1234567, "loss_scale": 131072.0, "seconds_left": 61}
    assert format_record(record) == "step 123450  0:01:01 left  loss 0.12346  loss_scale 131072"


def test_failed_write_is_not_reported_at_every_logged_step(tmp_path, caplog) -> None:
    (tmp_path / "metrics.jsonl").mkdir()
    for step in range(3):
        metrics.append_record(tmp_path / "metrics.jsonl", {"step": step})
    (warning,) = caplog.messages
    assert "metrics.jsonl" in warning


def test_thread_that_outlives_the_logger_does_not_own_the_model(tmp_path):
    task = Mock()
    reference = weakref.ref(task)
    with RunLogger(task, denoiser(tmp_path)):
        thread = threading.Thread()
    del task
    gc.collect()
    assert reference() is None, thread
