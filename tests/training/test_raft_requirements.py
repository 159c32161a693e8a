"""Problems with RAFT are reported before any model is resolved or loaded."""

import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import pytest
import torch

# transformers must be imported before the fake torchvision is installed.
import demo_t2v.training.preflight
import demo_t2v.training.tasks.denoiser  # noqa: F401
from helpers import in_process
from helpers.program import assert_one_line
from helpers.raft_server import raft_server

CONFIG = """
task: denoiser
log_dir: run
base: missing-model
train_dataset: {type: sprites}
num_steps: 1
batch_size: 1
lr: 0.001
flow: raft
"""
TRAIN = ("train", "--config", "train.yaml")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the config, and install a torchvision whose RAFT is a linear layer."""
    (tmp_path / "train.yaml").write_text(CONFIG)
    for name in ("torchvision", "torchvision.models", "torchvision.models.optical_flow"):
        module = ModuleType(name)
        module.__spec__ = ModuleSpec(name, None)
        monkeypatch.setitem(sys.modules, name, module)
    module.raft_small = lambda **_: torch.nn.Linear(1, 1)
    return tmp_path


def test_offline_error_names_both_alternatives(folder: Path) -> None:
    with raft_server(folder, None):
        done = in_process.run(folder, *TRAIN)
        assert_one_line(done, 2, "Could not download RAFT", "raft_weights=", "flow=lucas_kanade")
        torch.save(torch.nn.Linear(1, 1).state_dict(), folder / "raft.pth")
        for override in ("raft_weights=raft.pth", "flow=lucas_kanade", "text_motion_weight=0"):
            assert_one_line(in_process.run(folder, *TRAIN, override), 2, "missing-model")


def test_corrupt_default_weights_are_named(folder: Path) -> None:
    with raft_server(folder) as file:  # the served file is not a state dict
        done = in_process.run(folder, *TRAIN)
    assert_one_line(done, 2, f"{file} does not contain weights", "Delete the file")


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("missing", "Cannot read raft.pth (No such file"),
        ("folder", "Cannot read raft.pth (Is a directory"),
        ("truncated", "truncated after 500 bytes"),
        ("other model", "raft.pth does not contain weights"),
    ],
)
def test_invalid_raft_weights_are_rejected(folder: Path, kind: str, message: str) -> None:
    file = folder / "raft.pth"
    if kind == "folder":
        file.mkdir()
    elif kind != "missing":
        torch.save(torch.nn.Linear(2, 2).state_dict(), file)
    if kind == "truncated":
        file.write_bytes(file.read_bytes()[:500])
    done = in_process.run(folder, *TRAIN, "raft_weights=raft.pth")
    assert_one_line(done, 2, "Cannot load `raft_weights`. ", message, "flow: lucas_kanade")


def test_mismatched_torchvision_is_named(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "torchvision").mkdir()
    (folder / "torchvision/__init__.py").touch()
    (folder / "torchvision/version.py").write_text("__version__ = '0.1.0+cu130'")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setitem(sys.modules, "torchvision", None)  # as `import demo_t2v` leaves it
    done = in_process.run(folder, *TRAIN)
    assert_one_line(done, 2, "torchvision 0.1.0+cu130 was not built for", "--force-reinstall")
