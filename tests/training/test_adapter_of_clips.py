"""An adapter from a folder of clips, by one short command."""

import contextlib
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from demo_t2v.config import load
from demo_t2v.data.video import write_video
from demo_t2v.loaders.lora import WEIGHT_NAME
from demo_t2v.training import adapter
from demo_t2v.training.adapter import adapter_config
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.visualization.grids import GAP, SIDE
from helpers import in_process
from helpers.program import assert_one_line


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three clips of two captions."""
    folder = tmp_path_factory.mktemp("data") / "clips"
    folder.mkdir()
    for number in range(3):
        frames = np.full((8, 32, 32, 3), 40 * number, np.uint8)
        write_video(frames, folder / f"{number}.mp4", 8, "mp4")
        (folder / f"{number}.txt").write_text(f"colour {number // 2} glows")
    return folder


def train(folder: Path, clips: Path, *words: object) -> str:
    """What the program prints about a training; the adapter is called mine."""
    done = in_process.run(folder, "train", "--clips", clips, "--name", "mine", *words)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.slow
def test_clips_become_an_adapter_that_is_used(
    clips: Path, tiny_folder: Path, tmp_path: Path
) -> None:
    words = "--model", tiny_folder, "log_interval=1", "save_ckp_interval=1", "tensorboard=off"
    lines = train(tmp_path, clips, *words, "num_steps=2").splitlines()
    assert re.match(r"step 2  0:0\d:\d\d left  loss ", lines[-2])  # for the last samples
    label, _, command = lines[-1].partition(": ")
    assert label == "use it"
    made = in_process.run(tmp_path, *shlex.split(command)[1:], "--steps", 1)
    assert made.returncode == 0, made.stderr
    assert (tmp_path / "runs/mine/final" / WEIGHT_NAME).is_file()

    file = tmp_path / "runs/mine.yaml"
    config, text = load(AnyTrainConfig, file), file.read_text()
    assert (config.num_steps, config.resolution, config.num_frames) == (2, 32, 4)
    assert config.preview_prompts == ("colour 0 glows", "colour 1 glows")
    longer = train(tmp_path, clips, *words, "num_steps=3").splitlines()
    assert longer[0] == "runs/mine: resumes after step 2 of 3"
    assert file.read_text() == text


@pytest.fixture
def one(clips: Path, tmp_path: Path) -> Path:
    """A folder with the first clip alone."""
    folder = tmp_path / "one"
    folder.mkdir()
    for ending in ("mp4", "txt"):
        shutil.copy(clips / f"0.{ending}", folder)
    return folder


def test_the_steps_fit_the_clips(
    one: Path, tiny_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of fewer clips than a batch, too."""
    monkeypatch.chdir(tmp_path)
    train(tmp_path, one, "--model", tiny_folder, "num_steps=1", "tensorboard=off")
    config = load(AnyTrainConfig, tmp_path / "runs/mine.yaml")
    assert (config.batch_size, config.warmup_steps) == (1, 0)
    file = adapter_config(one, "long", "sprites", ["num_steps=1000"])
    assert load(AnyTrainConfig, file).keep_every == 250  # adapters of each quarter to compare


@pytest.mark.slow
def test_a_folder_gives_the_adapter_its_name_and_may_move(
    clips: Path, tiny_folder: Path, tmp_path: Path
) -> None:
    """A picture beside the configuration shows what the training sees."""
    folder, run = Path(shutil.copytree(clips, tmp_path / "My clips (2)")), tmp_path / "runs"
    (tmp_path / "others").mkdir()
    words = "--model", tiny_folder, "tensorboard=off"
    first = in_process.run(tmp_path, "train", "--clips", folder.name, *words, "num_steps=1")
    assert first.returncode == 0, first.stderr
    assert "use it: " in first.stderr
    with Image.open(run / "My-clips-2.jpg") as sheet:
        assert sheet.height == 3 * SIDE + 2 * GAP
        red, green, blue = np.asarray(sheet)[-SIDE // 2, -SIDE // 2].tolist()
    assert max(abs(value - 80) for value in (red, green, blue)) < 5  # the grey of the last clip
    files = {file: file.stat().st_mtime_ns for file in run.glob("My-clips-2/latents/*")}
    folder.rename(tmp_path / "footage")
    again = ("train", "--clips", tmp_path / "footage", "--name", "My-clips-2", *words)
    second = in_process.run(tmp_path, *again, "num_steps=2")
    assert second.returncode == 0, second.stderr
    assert "runs/My-clips-2: resumes after step 1 of 2" in second.stderr
    assert {file: file.stat().st_mtime_ns for file in files} == files
    write_video(np.zeros((9, 32, 32, 3), np.uint8), tmp_path / "others/0.mp4", 8, "mp4")
    (tmp_path / "others/0.txt").write_text("of the same name")
    third = in_process.run(tmp_path, "train", "--clips", "others", "--name", "My-clips-2")
    assert_one_line(third, 2, "runs/My-clips-2.yaml: is a training of other clips")


def test_one_clip_is_enough_for_several_processes(
    one: Path, tiny_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "3")
    config = load(AnyTrainConfig, adapter.adapter_config(one, "mine", str(tiny_folder)))
    assert config.batch_size == 3


def test_long_videos_have_more_steps(tiny_folder: Path, tmp_path: Path) -> None:
    write_video(np.zeros((400, 32, 32, 3), np.uint8), tmp_path / "long.mp4", 8, "mp4")
    (tmp_path / "long.txt").write_text("a dog")
    with contextlib.chdir(tmp_path):
        config = load(AnyTrainConfig, adapter.adapter_config(tmp_path, "mine", str(tiny_folder)))
    assert config.num_steps == 5 * 101 // 2  # its clips have four frames


def test_bad_videos_are_neither_shown_nor_prompts(
    clips: Path, tiny_folder: Path, tmp_path: Path
) -> None:
    folder = Path(shutil.copytree(clips, tmp_path / "clips"))
    (folder / "-.mp4").write_bytes(b"a torn download")  # the first one
    (folder / "-.txt").write_text("of a bad video")
    train(tmp_path, folder, "--model", tiny_folder, "num_steps=1", "tensorboard=off")
    config = load(AnyTrainConfig, tmp_path / "runs/mine.yaml")
    assert config.preview_prompts == ("colour 0 glows", "colour 1 glows")
    with Image.open(tmp_path / "runs/mine.jpg") as sheet:
        assert sheet.height == 3 * SIDE + 2 * GAP


@pytest.mark.parametrize(("memory", "frames"), [(6, 3), (8, 3), (16, 3), (24, 4), (80, 4)])
def test_a_gpu_has_ready_settings(
    clips: Path,
    tiny_folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    memory: int,
    frames: int,
) -> None:
    """Those for the next smaller one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(adapter.GPU_SETTINGS[8], "num_frames", 3)  # the tiny model has 4
    monkeypatch.setattr(adapter, "trains_on_cpu", lambda: False)
    monkeypatch.setattr(adapter, "name_and_memory", lambda _: ("GPU", memory << 30))
    config = load(AnyTrainConfig, adapter.adapter_config(clips, "mine", str(tiny_folder)))
    assert (config.mixed_precision, config.num_frames) == ("bf16", frames)
    assert config.gradient_checkpointing
    assert len(config.preview_prompts) == (2 if memory >= 24 else 0)  # for want of memory


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--clips nowhere --name a", "--clips nowhere: is no folder"),
        ("--clips empty --name a", "empty: holds no videos (avi, "),
        ("--clips torn --name a", "torn: 1 of 1 videos could not be used"),
        ("--clips CLIPS --name a lora.pretrained=runs", "runs/pytorch_lora_weights.safetensors: "),
        ("--clips CLIPS --name ../a", "--name '../a': should have only the letters"),
        ("--clips CLIPS --name ä", "--name 'ä': should have only the letters"),
        ("--name a", "give either --config FILE, or --clips FOLDER"),
        ("--clips 猫", "--clips 猫: its name has no letters a to z; give --name, too"),
        ("--clips CLIPS --name a --config a.yaml", "give either --config FILE, or --clips"),
        ("--config a.yaml --model sprites", "give either --config FILE, or --clips"),
        ("--clips CLIPS --name old", "runs/old.yaml: is a training of other clips"),
    ],
)
def test_what_is_refused(clips: Path, tmp_path: Path, words: str, message: str) -> None:
    for name in ("empty", "torn", "runs"):
        (tmp_path / name).mkdir()
    for ending in ("mp4", "txt"):
        (tmp_path / f"torn/a.{ending}").write_text("a dog")
    (tmp_path / "runs/old.yaml").write_text(
        "{task: denoiser, log_dir: a, base: sprites, num_steps: 1, batch_size: 1, lr: 1, "
        "train_dataset: {type: folder, folder: others}}"
    )
    before = sorted(tmp_path.rglob("*"))
    done = in_process.run(tmp_path, "train", *words.replace("CLIPS", str(clips)).split())
    assert_one_line(done, 2, message)
    assert sorted(tmp_path.rglob("*")) == before
