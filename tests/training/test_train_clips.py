"""Tests for `train --clips`, which trains a LoRA from a folder of clips."""

import contextlib
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image
from safetensors import safe_open

from demo_t2v.config import load
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.data.clips.table_clips import TableClip
from demo_t2v.data.video import write_video
from demo_t2v.loaders.base_model import find_built_in_base
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.training import lora_config
from demo_t2v.training.config import AnyTrainConfig, MotionTokenTrainConfig
from demo_t2v.training.lora_config import write_lora_config
from demo_t2v.training.motion_tokens import has_interrupted_run, learn_motion_token
from demo_t2v.visualization.grids import FRAME_HEIGHT, GAP
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.program import assert_one_line
from helpers.run_files import list_warnings

pytestmark = pytest.mark.usefixtures("quick_models")


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three clips with two distinct captions."""
    folder = tmp_path_factory.mktemp("data") / "clips"
    folder.mkdir()
    for number in range(3):
        frames = np.full((8, 32, 32, 3), 40 * number, np.uint8)
        write_video(frames, folder / f"{number}.mp4", 8, "mp4")
        (folder / f"{number}.txt").write_text(f"colour {number // 2} glows")
    return folder


def train(folder: Path, clips: Path, *words: object) -> str:
    """Train a LoRA named `mine` and return stderr."""
    done = in_process.run(folder, "train", "--clips", clips, "--name", "mine", *words)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.slow
def test_trained_lora_works_with_the_printed_command(
    clips: Path, flat_folder: Path, tmp_path: Path
) -> None:
    words = "--model", flat_folder, "log_interval=1", "save_ckp_interval=1", "tensorboard=off"
    lines = train(tmp_path, clips, *words, "num_steps=2").splitlines()
    assert re.match(r"step 2  0:0\d:\d\d left  loss ", lines[-2])  # time for the final previews
    label, _, command = lines[-1].partition(": ")
    assert label == "To generate a video, run"
    generated = in_process.run(tmp_path, *shlex.split(command)[1:], "--steps", 1)
    assert generated.returncode == 0, generated.stderr
    assert (tmp_path / "runs/mine/final" / LORA_WEIGHTS).is_file()

    file = tmp_path / "runs/mine.yaml"
    config, text = load(AnyTrainConfig, file), file.read_text("utf-8")
    assert (config.num_steps, config.resolution, config.num_frames) == (2, 32, 4)
    assert config.preview_prompts == "captions"
    longer = train(tmp_path, clips, *words, "num_steps=3").splitlines()
    assert "runs/mine: Resuming after step 2 of 3." in longer
    assert file.read_text("utf-8") == text


@pytest.mark.extended
def test_repeating_continuing_and_restarting_a_healthy_run_logs_no_warning(
    clips: Path, flat_folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for words, fact in (
        ("--steps 1", "0.mp4 -> 'colour 0 glows'"),
        ("--steps 1", ""),
        ("--steps 2 --lr 0.125", "-> 0.125"),
        ("--resume none", "previous-1"),
    ):
        caplog.clear()
        train(tmp_path, clips, "--model", flat_folder, "preview_prompts=[]", *words.split())
        assert fact in caplog.text
        assert list_warnings(caplog) == []


@pytest.fixture
def one(clips: Path, tmp_path: Path) -> Path:
    """A folder that contains only the first clip."""
    folder = tmp_path / "one"
    folder.mkdir()
    for extension in ("mp4", "txt"):
        shutil.copy(clips / f"0.{extension}", folder)
    return folder


def test_defaults_adapt_to_the_number_of_clips(
    one: Path, flat_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes having fewer clips than the default batch size."""
    monkeypatch.chdir(tmp_path)
    overrides = "num_steps=1", "preview_prompts=[]", "tensorboard=off"
    train(tmp_path, one, "--model", flat_folder, *overrides)
    config = load(AnyTrainConfig, tmp_path / "runs/mine.yaml")
    assert (config.batch_size, config.warmup_steps) == (1, 0)
    file = write_lora_config(one, "long", "sprites", ["num_steps=1000"])
    assert load(AnyTrainConfig, file).keep_every == 250  # one LoRA per quarter of the run


@pytest.mark.slow
def test_run_is_named_after_the_folder_and_survives_a_move(
    clips: Path, flat_folder: Path, tmp_path: Path
) -> None:
    """A contact sheet next to the config shows the training clips."""
    folder, run = Path(shutil.copytree(clips, tmp_path / "My clips (2)")), tmp_path / "runs"
    (tmp_path / "others").mkdir()
    words = "--model", flat_folder, "tensorboard=off"
    first = in_process.run(tmp_path, "train", "--clips", folder.name, *words, "num_steps=1")
    assert first.returncode == 0, first.stderr
    assert "To generate a video, run: " in first.stderr
    with Image.open(run / "My-clips-2.jpg") as sheet:
        assert sheet.height == 3 * FRAME_HEIGHT + 2 * GAP
        red, green, blue = np.asarray(sheet)[-FRAME_HEIGHT // 2, -FRAME_HEIGHT // 2].tolist()
    assert max(abs(value - 80) for value in (red, green, blue)) < 5  # the last clip's gray
    files = {file: file.stat().st_mtime_ns for file in run.glob("My-clips-2/latents/*")}
    folder.rename(tmp_path / "footage")
    again = ("train", "--clips", tmp_path / "footage", "--name", "My-clips-2", *words)
    second = in_process.run(tmp_path, *again, "num_steps=2")
    assert second.returncode == 0, second.stderr
    assert "runs/My-clips-2: Resuming after step 1 of 2" in second.stderr
    assert {file: file.stat().st_mtime_ns for file in files} == files
    write_video(np.zeros((9, 32, 32, 3), np.uint8), tmp_path / "others/0.mp4", 8, "mp4")
    (tmp_path / "others/0.txt").write_text("of the same name")
    third = in_process.run(tmp_path, "train", "--clips", "others", "--name", "My-clips-2")
    assert_one_line(third, 2, "runs/My-clips-2.yaml", "different clips")


def test_one_clip_is_enough_for_several_processes(
    one: Path, flat_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "3")
    config = load(AnyTrainConfig, lora_config.write_lora_config(one, "mine", str(flat_folder)))
    assert config.batch_size == 3


@pytest.mark.parametrize(
    ("model", "overrides", "expected"),
    [
        (None, "", (200, 20, 7e-3, 4, 0)),
        ("sprites", "", (100, 10, 3e-3, 1, 0.1)),
        ("tiny", "num_steps=100 lr=3e-3 timestep_shift=1 p_zero=0.1", (100, 10, 3e-3, 1, 0.1)),
    ],
)
def test_only_new_runs_of_tiny_get_the_motion_settings(clips, tmp_path, model, overrides, expected):
    with contextlib.chdir(tmp_path):
        lora_config.write_lora_config(clips, "mine", model, overrides.split())
        config = load(AnyTrainConfig, lora_config.write_lora_config(clips, "mine"))
    keys = ("num_steps", "warmup_steps", "lr", "timestep_shift", "p_zero")
    assert tuple(getattr(config, key) for key in keys) == expected


@pytest.mark.parametrize("model", [None, "toys"])
def test_base_override_gets_the_defaults_of_its_model(one, flat_folder, tmp_path, model):
    with contextlib.chdir(tmp_path):
        file = write_lora_config(one, "mine", str(flat_folder))
        expected = file.read_bytes()
        file.unlink()
        for base in (flat_folder, flat_folder, "sprites"):  # an existing run keeps its config
            write_lora_config(one, "mine", model, ["base=tiny", f"base={base}"])
            assert file.read_bytes() == expected


def test_base_override_may_hold_only_a_unet(one, flat_folder, tmp_path, caplog):
    shutil.copytree(flat_folder / "unet", tmp_path / "part/unet")
    overrides = ["base=part", f"autoencoder={flat_folder}", f"clip={flat_folder}"]
    with contextlib.chdir(tmp_path):
        config = load(AnyTrainConfig, write_lora_config(one, "mine", None, overrides))
    assert config.base == Path("part")
    assert "uses the defaults of tiny" in caplog.text


def test_long_videos_get_more_steps(flat_folder: Path, tmp_path: Path) -> None:
    write_video(np.zeros((400, 32, 32, 3), np.uint8), tmp_path / "long.mp4", 8, "mp4")
    (tmp_path / "long.txt").write_text("a dog")
    with contextlib.chdir(tmp_path):
        config = load(
            AnyTrainConfig, lora_config.write_lora_config(tmp_path, "mine", str(flat_folder))
        )
    assert config.num_steps == 5 * 101 // 2  # this model's clips have four frames


@pytest.mark.slow
def test_unusable_videos_are_excluded_from_sheet_and_previews(
    clips: Path, flat_folder: Path, tmp_path: Path
) -> None:
    folder = Path(shutil.copytree(clips, tmp_path / "clips"))
    (folder / "-.mp4").write_bytes(b"a torn download")  # sorts first
    (folder / "-.txt").write_text("of a bad video")
    overrides = ("num_steps=1", "tensorboard=off", "train_dataset.max_bad_share=1")
    train(tmp_path, folder, "--model", flat_folder, *overrides)
    config = load(AnyTrainConfig, tmp_path / "runs/mine.yaml")
    assert config.preview_prompts == "captions"
    with Image.open(tmp_path / "runs/mine.jpg") as sheet:
        assert sheet.height == 3 * FRAME_HEIGHT + 2 * GAP


@pytest.mark.parametrize(("memory", "frames"), [(6, 3), (8, 3), (16, 3), (24, 4), (80, 4)])
def test_gpu_settings_follow_the_vram(
    clips: Path,
    flat_folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    memory: int,
    frames: int,
) -> None:
    """A GPU between two sizes uses the settings of the smaller size."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(lora_config.GPU_SETTINGS[8], "num_frames", 3)  # the test model has 4
    monkeypatch.setattr(lora_config, "is_cpu_training", lambda: False)
    monkeypatch.setattr(lora_config, "get_device_name_and_memory", lambda _: ("GPU", memory << 30))
    config = load(AnyTrainConfig, lora_config.write_lora_config(clips, "mine", str(flat_folder)))
    assert (config.mixed_precision, config.num_frames) == ("bf16", frames)
    assert config.gradient_checkpointing
    # Small GPUs have no room for previews.
    assert config.preview_prompts == ("captions" if memory >= 24 else ())


@pytest.mark.parametrize(("memory", "batch_size"), [(16, 2), (24, 4)])
def test_gpu_batch_size_allows_accumulation(
    clips, flat_folder, tmp_path, monkeypatch, memory, batch_size
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(lora_config.GPU_SETTINGS[24], "batch_size", 3)
    monkeypatch.setattr(lora_config, "is_cpu_training", lambda: False)
    monkeypatch.setattr(lora_config, "get_device_name_and_memory", lambda _: ("GPU", memory << 30))
    overrides = [f"base={flat_folder}", "gradient_accumulation=2"]
    config = load(AnyTrainConfig, write_lora_config(clips, "mine", None, overrides))
    assert config.batch_size == batch_size


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--clips nowhere --name a", "--clips nowhere is not a folder"),
        ("--clips empty --name a", "empty contains no videos (avi, "),
        ("--clips torn --name a", "torn: 1 of 1 videos"),
        ("--clips CLIPS --name a lora.pretrained=runs", "Could not find the LoRA runs."),
        ("--clips CLIPS gradient_accumulation=3", "`batch_size` (2) must be divisible"),
        ("--clips CLIPS resolution=51", "`resolution` (51)"),
        ("--clips CLIPS optimizer=adamw optimizer_args.fuse=1", "`optimizer_args.fuse` is not"),
        ("--clips CLIPS --name ../a", "--name '../a' is invalid"),
        ("--clips CLIPS --name ä", "--name 'ä' is invalid"),
        ("--name a", "either --config"),
        ("--clips 猫", "name from --clips 猫"),
        ("--clips CLIPS --name a --config a.yaml", "either --config"),
        ("--config a.yaml --model sprites", "either --config"),
        ("--clips CLIPS --name old", "runs/old.yaml belongs"),
    ],
)
def test_invalid_arguments_are_rejected_without_writing_files(
    clips: Path, tmp_path: Path, words: str, message: str
) -> None:
    for name in ("empty", "torn", "runs"):
        (tmp_path / name).mkdir()
    for extension in ("mp4", "txt"):
        (tmp_path / f"torn/a.{extension}").write_text("a dog")
    (tmp_path / "runs/old.yaml").write_text(
        "{task: denoiser, log_dir: a, base: sprites, num_steps: 1, batch_size: 1, lr: 1, "
        "train_dataset: {type: folder, folder: others}}"
    )
    before = sorted(tmp_path.rglob("*"))
    done = in_process.run(tmp_path, "train", *words.replace("CLIPS", str(clips)).split())
    assert_one_line(done, 2, message)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.slow
def test_default_base_is_tiny(one: Path, tmp_path: Path) -> None:
    overrides = "num_steps=1", "num_frames=4", "preview_prompts=[]", "tensorboard=off"
    command = train(tmp_path, one, *overrides).splitlines()[-1].partition(": ")[2]
    assert "--model tiny --lora runs/mine/final" in command
    config = load(AnyTrainConfig, tmp_path / "runs/mine.yaml")
    assert (config.base, config.resolution, config.lr) == (Path("tiny"), 128, 7e-3)
    for folder in ("final", "checkpoints/00000001"):
        assert find_built_in_base(tmp_path / "runs/mine" / folder) == "tiny"


@pytest.mark.parametrize("exists", [False, True])
def test_late_rejection_deletes_only_a_new_config(one, flat_folder, tmp_path, exists):
    if exists:
        with contextlib.chdir(tmp_path):
            write_lora_config(one, None, str(flat_folder))
    words = "train", "--clips", one, "--model", flat_folder, "validation_clips=50"
    assert "`validation_clips` is too large" in in_process.run(tmp_path, *words).stderr
    assert (tmp_path / "runs/one.yaml").exists() == exists


def test_duplicate_command_keeps_the_active_config(one, flat_folder, tmp_path, monkeypatch):
    monkeypatch.setattr("demo_t2v.core.folder_lock.try_lock", lambda _: False)
    done = in_process.run(tmp_path, "train", "--clips", one, "--model", flat_folder)
    assert "Another training run is using" in done.stderr
    assert (tmp_path / "runs/one.yaml").exists()


def test_existing_run_keeps_its_model(one: Path, tmp_path: Path) -> None:
    with contextlib.chdir(tmp_path):
        file = write_lora_config(one, "mine", "sprites")
        assert load(AnyTrainConfig, write_lora_config(one, "mine")).base == Path("sprites")
        assert "base: sprites" in file.read_text("utf-8")


def test_local_folder_named_tiny_is_used_only_on_request(
    one: Path, flat_folder: Path, tmp_path: Path
) -> None:
    shutil.copytree(flat_folder, tmp_path / "tiny")
    with contextlib.chdir(tmp_path):
        default = load(AnyTrainConfig, write_lora_config(one, "default"))
        local = load(AnyTrainConfig, write_lora_config(one, "local", "tiny"))
    assert (default.base, default.resolution, default.lr) == (BUILT_IN["tiny"], 128, 7e-3)
    assert (local.base, local.resolution, local.lr) == (Path("tiny"), 32, 1e-4)


def test_motion_token_learned_on_tiny_records_its_base(tmp_path: Path) -> None:
    clip, out, model = tmp_path / "clip.mp4", tmp_path / "hop.safetensors", resolve("tiny")
    write_video(np.zeros((16, 32, 32, 3), np.uint8), clip, 8, "mp4")
    config = MotionTokenTrainConfig(
        name="hop", log_dir=tmp_path / "runs", num_steps=2, batch_size=1
    )
    assert not has_interrupted_run(config, model, [TableClip(clip)])
    for _ in learn_motion_token(config, model, [TableClip(clip)], out):
        assert has_interrupted_run(config, model, [TableClip(clip)])
        assert not has_interrupted_run(config, resolve("sprites"), [TableClip(clip)])
    assert find_built_in_base(out) == "tiny"


def test_columns_can_be_named(clips: Path, flat_folder: Path, tmp_path: Path) -> None:
    """The table is outside the folder and overrides the caption files."""
    (tmp_path / "a #b.csv").write_text("source,target,en,de\n0.mp4,1.mp4,a dog,ein Hund\n")
    words = "train", "--clips", clips, "--model", flat_folder, "--captions", "a #b.csv"
    assert_one_line(in_process.run(tmp_path, *words), 2, "`source`, `target`", "--path-column")
    columns = "--path-column", "target", "--caption-column", "de"
    done = in_process.run(tmp_path, *words, *columns, "num_steps=1", "preview_prompts=[]")
    assert done.returncode == 0, done.stderr
    with safe_open(tmp_path / "runs/clips/latents/00000.tokens.safetensors", "pt") as cached:
        assert "ein Hund" in cached.metadata()["captions"]
        assert "1.mp4" in cached.metadata()["videos_of_clips"]
    config = yaml.safe_load((tmp_path / "runs/clips.yaml").read_text("utf-8"))
    assert config["train_dataset"]["path_column"] == "target"


def test_run_starts_after_an_answer_and_remembers_it(flat_folder: Path, tmp_path: Path) -> None:
    (clips := tmp_path / "clips").mkdir()
    write_video(np.zeros((12, 32, 32, 3), np.uint8), clips / "a.mp4", 2, "mp4")
    (clips / "metadata.csv").write_text("file,a,b,caption\na.mp4,1,4,a dog\n")
    words = "train", "--clips", "clips", "--model", flat_folder, "num_steps=1", "preview_prompts=[]"
    assert_one_line(in_process.run(tmp_path, *words), 2, "--time-columns a,b:s")
    assert not (tmp_path / "runs").exists()
    done = in_process.run(tmp_path, *words, "--time-columns", "a,b:s")
    assert done.returncode == 0, done.stderr
    encode = "data", "encode", "--config", "runs/clips.yaml"
    assert "(0 newly" in in_process.run(tmp_path, *encode).stderr
    assert "(4 newly" in in_process.run(tmp_path, *encode, "--time-columns", "none").stderr
