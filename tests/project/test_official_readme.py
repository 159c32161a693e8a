"""Runs each command of the official README in a clone of this project.

A local mock Hub serves small weights in the official format. The configs are edited as a user
would edit them, for smaller videos and fewer steps.
"""

import json
import math
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from demo_t2v.data.video import read_video
from helpers import in_process
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at, hub_environment
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, assert_one_line
from helpers.published_layout import BASE, DEMO, write_published
from helpers.reference_packages import needs_references
from helpers.shallow_layout import REPOSITORIES, use_shallow_unet, write_repositories
from helpers.systems import needs_bash, needs_launcher
from launch import check, main

MODELS = {"modelscopet2v": BASE, "demo": DEMO}
VIDEOS = "configs/t2v_inference_deepspeed.yaml"
TRAINING = "configs/t2v_train_deepspeed.yaml"
SHIPPED = (
    *(f"{folder}/**/*" for folder in ("configs", "ds_configs", "prompts", "scripts", "tools")),
    "data/webvid/train_sample.csv",
    "data/webvid/videos/?.mp4",
    "models/download.sh",
)
"""The project's files, without any weights or datasets that were downloaded next to them."""
SMALL = {"max_frames": 2, "resolution": "[64, 64]"}
SAVE_RAFT = """
import torch
from torchvision.models.optical_flow import Raft_Small_Weights, raft_small
from demo_t2v.losses import raft_weights

assert raft_weights.URL == Raft_Small_Weights.DEFAULT.url
file = raft_weights.get_default_weights_path()
file.parent.mkdir(parents=True)
torch.manual_seed(0)
torch.save(raft_small().state_dict(), file)
"""


@pytest.fixture(scope="module")
def hub(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a mock Hub folder with small weights in the official repositories."""
    folder = tmp_path_factory.mktemp("hub")
    write_repositories(folder)
    return folder


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Copy the files that the official commands use, with the Hub unreachable."""
    for pattern in SHIPPED:
        for file in filter(Path.is_file, ROOT.glob(pattern)):
            target = tmp_path / "clone" / file.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, target)
    monkeypatch.chdir(tmp_path / "clone")
    with refuse() as address, hub_at(address, tmp_path):
        yield tmp_path / "clone"


def place_weights(clone: Path, hub: Path) -> None:
    """Copy the official files into `models`, as a manual download would."""
    for folder, repository in zip(MODELS, REPOSITORIES, strict=True):
        shutil.copytree(hub / repository, clone / "models" / folder, copy_function=os.link)


@pytest.fixture
def converted_base(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Place a shallow base model, and convert it here, because a subprocess would refuse it."""
    use_shallow_unet(monkeypatch)
    folder = clone / "models/modelscopet2v"
    folder.mkdir()
    write_published(folder, *BASE)
    check("train", "--config", TRAINING, "deepspeed_config=null", "flow=lucas_kanade")


def edit(name: str, **values: object) -> None:
    """Set or add keys in a YAML file."""
    file = Path(name)
    text = file.read_text("utf-8")
    for key, value in values.items():
        text, found = re.subn(rf"^( *{key}:).*", rf"\1 {value}", text, flags=re.MULTILINE)
        text += f"\n{key}: {value}" * (not found)
    file.write_text(text)


def use_one_sample_per_batch() -> None:
    """Edit the DeepSpeed config for training."""
    file = Path("ds_configs/ds_config_train.json")
    settings = json.loads(file.read_text("utf-8")) | {"train_micro_batch_size_per_gpu": 1}
    file.write_text(json.dumps(settings))


def run(clone: Path, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a command in a clone, with the same cache of converted models as this process."""
    own = {"XDG_CACHE_HOME": str(clone.parent / "cache")}
    options = {"cwd": clone, "env": ENVIRONMENT | own | variables, "timeout": TIMEOUT}
    return subprocess.run(words, capture_output=True, text=True, check=False, **options)


@pytest.mark.slow
@needs_bash
def test_download_script(clone: Path, hub: Path) -> None:
    """The script works from any working directory."""
    folders = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # bypass the fork server
    script = ("bash", str(clone / "models/download.sh"))
    with serve(type("Hub", (FolderHub,), {"folder": hub, "sent": []})) as address:
        own = hub_environment(address, clone.parent) | {"PATH": folders}
        done = run(clone / "configs", *script, **own)
        assert done.returncode == 0, done.stderr
    for name, files in MODELS.items():
        assert {file.name for file in (clone / "models" / name).glob("*.*")} == {*files}


@needs_bash
@pytest.mark.slow
def test_inference_script(clone: Path, hub: Path) -> None:
    """DEMO's weights are in the folder that `git clone` creates."""
    place_weights(clone, hub)
    Path("models/demo").rename("models/DEMO")
    edit(VIDEOS, **SMALL, ddim_timesteps=2, repeat_times=1)
    done = run(clone, "bash", "scripts/inference_deepspeed.sh", "--include=localhost:0")
    assert done.returncode == 0, done.stderr
    videos = sorted(Path("inference").glob("*.mp4"))
    assert len(videos) == len(Path("prompts/test_prompt.csv").read_text("utf-8").splitlines()) - 1
    assert read_video(videos[0])[0].shape == (2, 64, 64, 3)


@needs_bash
@pytest.mark.parametrize(
    ("script", "change", "line"),
    [
        ("inference", "all", "models/demo/demo.pth does not exist."),
        (
            "train",
            "all",
            "models/modelscopet2v/text2video_pytorch_model.pth does not exist.",
        ),
        ("inference", "some", "demo.pth requires VQGAN_autoencoder.pth"),
        (
            "inference",
            "path",
            f"{VIDEOS}: The `pretrained` path models/dmeo/demo.pth does not exist.",
        ),
        (
            "train",
            "path",
            f"{TRAINING}: The `pretrained` path models/dmeo/demo.pth does not exist.",
        ),
    ],
)
def test_missing_weights_give_a_one_line_error(
    clone: Path,
    hub: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    script: str,
    change: str,
    line: str,
) -> None:
    """The error appears before any worker starts, so the test needs no build tools."""
    monkeypatch.setattr("demo_t2v.training.requirements.check_extension_compiler", lambda _: None)
    if change != "all":
        place_weights(clone, hub)
    if change == "some":
        shutil.rmtree("models/modelscopet2v")
    if change == "path":
        edit(VIDEOS, pretrained="models/dmeo/demo.pth")
        edit(TRAINING, pretrained="models/dmeo/demo.pth")
    edit(TRAINING, flow="lucas_kanade")
    assert launch(monkeypatch, script) == 2
    lines = capsys.readouterr().err.splitlines()
    # A CUDA build of torch warns if it finds the toolkit, but no GPU.
    (message,) = (text for text in lines if "No CUDA runtime" not in text)
    assert message.startswith("demo-t2v: ")
    assert line in message
    assert "`demo-t2v download base demo --to models`" in message


@pytest.mark.extended
def test_launcher_announces_only_the_conversion(
    clone: Path, hub: Path, caplog: pytest.LogCaptureFixture
) -> None:
    place_weights(clone, hub)
    for _ in range(2):
        check("train", "--config", TRAINING, "deepspeed_config=null", "flow=lucas_kanade")
    (message,) = caplog.messages
    assert message.startswith("Converting the weights of models/modelscopet2v")
    assert str(clone.parent / "cache") in message


def launch(monkeypatch: pytest.MonkeyPatch, script: str, *words: str) -> int:
    """Run `scripts/launch.py` as a launcher does, in this process; returns the exit code."""
    command, config = ("generate", VIDEOS) if script == "inference" else ("train", TRAINING)
    monkeypatch.setattr(sys, "argv", ["launch.py", command, config, *words])
    with pytest.raises(SystemExit) as end:
        main()
    return int(end.value.code or 0)


@needs_launcher
@pytest.mark.usefixtures("clone")
@pytest.mark.slow
def test_missing_gpu_gives_a_one_line_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ("--include=localhost:99", "--", "pretrained=sprites")
    assert launch(monkeypatch, "inference", *words) == 2
    line = capsys.readouterr().err.splitlines()[-1]
    assert line.startswith("demo-t2v: deepspeed --include=localhost:99: No slot '99'")


@pytest.mark.slow
@needs_launcher
def test_missing_column_gives_a_one_line_error(
    clone: Path, hub: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("prompts/test_prompt.csv").write_text("id,words\n1,a dog\n")
    assert launch(monkeypatch, "inference") == 2
    assert "prompts/test_prompt.csv" in capsys.readouterr().err
    place_weights(clone, hub)
    Path("data/webvid/train_sample.csv").write_text("videoid,duration\n1,12\n")
    edit(TRAINING, flow="lucas_kanade", deepspeed_config="null", batch_size=1)
    done = in_process.run(clone, "train", "--config", TRAINING, "lr=1", "num_steps=1")
    assert_one_line(done, 2, "data/webvid/train_sample.csv")


@needs_bash
@pytest.mark.slow
@pytest.mark.usefixtures("converted_base")
def test_training_script(clone: Path) -> None:
    """Train with a custom dataset. The examples in docs/official.md run the official config."""
    few = {"num_steps": 8, "save_ckp_interval": 8, "log_interval": 4, "stop_grad_index": 1}
    edit(TRAINING, **SMALL, **few, type="MirroredVideos", flow="lucas_kanade")
    use_one_sample_per_batch()
    done = run(clone, "bash", "scripts/train_deepspeed.sh")
    assert done.returncode == 0, done.stderr
    curves = EventAccumulator("tensorboard_log/demo").Reload()
    assert [point.step for point in curves.Scalars("train/loss")] == [1, 2]
    assert (clone / "workspace/final/model_index.json").is_file()


@needs_bash
@needs_references
@pytest.mark.slow
@pytest.mark.usefixtures("converted_base")
def test_training_script_with_raft(clone: Path) -> None:
    """Run the shipped recipe with torchvision's RAFT, using random weights in the default path."""
    edit(TRAINING, **SMALL, num_steps=4, log_interval=4, stop_grad_index=1)
    use_one_sample_per_batch()
    path = [str(ROOT / "tests/helpers/torchvision_on_cpu"), os.environ.get("PYTHONPATH", "")]
    variables = {"PYTHONPATH": os.pathsep.join(path), "TORCH_HOME": str(clone / "torch")}
    saved = subprocess.run(
        [PYTHON, "-c", SAVE_RAFT], env=ENVIRONMENT | variables, capture_output=True, check=False
    )
    assert saved.returncode == 0, saved.stderr
    done = run(clone, "bash", "scripts/train_deepspeed.sh", **variables)
    assert done.returncode == 0, done.stderr
    (record,) = map(json.loads, Path("workspace/metrics.jsonl").read_text("utf-8").splitlines())
    assert 0 < abs(record["text_motion"]) <= 1
    assert 0 < record["grad_norm"] < math.inf
    assert (clone / "workspace/final/model_index.json").is_file()
