"""Tests that checkpoints record the models they were trained from and can be used as models."""

import json
import os
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from safetensors.torch import load_file, save_file

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.errors import ModelError
from demo_t2v.core.run_exports import read_export_step
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.fingerprint import get_cache_root
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import load_pipeline, resolve
from helpers import in_process
from helpers.pipelines import differ, latents_of
from helpers.program import assert_one_line, slashes
from helpers.stages import assert_same_weights, weights

pytestmark = pytest.mark.usefixtures("quick_models")

CONFIG = {
    "task": "denoiser", "base": "base", "log_dir": "run", "train_dataset": {"type": "sprites"},
    "num_frames": 2, "batch_size": 2, "num_steps": 3, "save_ckp_interval": 1, "lr": 0.01,
    "warmup_steps": 0, "lr_schedule": "constant", "text_motion_weight": 0, "tensorboard": None,
    "regularization_weight": 0,
}  # fmt: skip
DISTILL = ("distillation={solver_steps: 1}", "num_inference_steps=1", "guidance_scale=1")
LAST = Path("run/checkpoints/00000003")


def train(*args: str) -> Any:
    done = in_process.run(Path.cwd(), "train", "--config", "train.yaml", *args)
    done.stderr = re.sub(r"\AUsing the overrides .*\n", "", done.stderr)
    return done


def train_ok(*args: str) -> None:
    done = train(*args)
    assert done.returncode == 0, done.stderr


def edit_state(checkpoint: Path, *removed: str) -> None:
    """Remove entries from a checkpoint's state, as in a checkpoint from version 0.5."""
    state = json.loads((checkpoint / "state.json").read_text("utf-8"))
    kept = {key: value for key, value in state.items() if key not in removed}
    (checkpoint / "state.json").write_text(json.dumps(kept | {"version": 3}))


def change_weights(component: Path) -> None:
    (file,) = component.glob("*.safetensors")
    tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
    tensors[max(tensors)].view(-1)[-1] += 1
    save_file(tensors, file, {"format": "pt"})


@pytest.fixture(scope="module")
def finished(flat_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a base model and a finished run that trained the motion branch with EMA."""
    folder = tmp_path_factory.mktemp("finished")
    shutil.copytree(flat_folder, folder / "base")
    Vocabulary(["falls"], ["a car falls"]).write(folder / "base")
    (folder / "train.yaml").write_text(yaml.safe_dump(CONFIG))
    args = ("freeze_unet=true", "stop_grad_index=1", "negative_prompt=blurry", "guidance_scale=2")
    done = in_process.run(folder, "train", "--config", "train.yaml", *args)
    assert done.returncode == 0, done.stderr
    return folder.rename(folder.with_name(f"{folder.name}-moved"))  # invalidates absolute paths


@pytest.fixture(autouse=True)
def _workspace(finished: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(finished, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


RESUME = ("freeze_unet=true", "stop_grad_index=1", "num_steps=4")


@pytest.mark.parametrize(
    ("key", "component"),
    [
        ("base", "unet"),
        ("base", "motion_encoder"),
        ("autoencoder", "vae"),
        ("clip", "content_encoder"),
    ],
)
def test_resuming_from_other_weights_is_rejected(key: str, component: str) -> None:
    shutil.copytree("base", "other")
    change_weights(Path("other", component))
    problem = "is now other, which has different weights"
    fix = "--resume none"
    assert_one_line(
        train(f"{key}=other"), 2, f"{LAST} was trained from base, but {key}", problem, fix
    )
    assert LAST.is_dir()


def test_base_that_changed_in_place_is_rejected() -> None:
    change_weights(Path("base/unet"))
    assert_one_line(
        train("--resume", str(LAST)), 2, "the weights of base (pretrained) have changed"
    )
    with pytest.raises(
        ModelError, match=r"model it was trained from \(base\) has changed since training"
    ):
        resolve(str(LAST))
    train_ok("--resume", "none", "num_steps=1")


def test_moved_base_can_be_resumed_and_converted() -> None:
    Path("base").rename("moved")
    with pytest.raises(
        ModelError, match=r"trained from \(base\) was not found\. .* OUT --base FOLDER"
    ):
        resolve(str(LAST))
    done = in_process.run(Path.cwd(), "convert", LAST, "out", "--base", "moved")
    assert done.returncode == 0, done.stderr
    assert_same_weights(Path("out"), Path("run/final"))
    train_ok(*RESUME, "base=moved")


def test_checkpoint_without_a_record_still_resumes() -> None:
    edit_state(LAST, "sources", "model", "finished", "precision")
    with pytest.raises(ModelError, match=r"earlier version.*num_steps=3"):
        resolve(str(LAST))
    assert resolve("run").folder == Path("run/final")
    train_ok(*RESUME)
    assert resolve("run/checkpoints/00000004").has_motion


def test_checkpoint_is_the_same_model_as_final() -> None:
    (LAST / "optimizer.safetensors").unlink()
    model, final = resolve(str(LAST)), resolve("run/final")
    assert_same_weights(model.folder, final.folder)
    assert model.defaults == final.defaults
    assert model.defaults.negative_prompt == "blurry"
    assert Vocabulary.read(model.folder) == Vocabulary.read(final.folder) is not None
    assert torch.equal(latents_of(model.load("cpu")), latents_of(final.load("cpu")))
    raw = resolve(str(LAST / "weights.safetensors"))
    assert raw.fingerprint != model.fingerprint
    name, tensor = next(iter(load_file(LAST / "weights.safetensors").items()))
    stored = weights(raw.folder)[name.replace("unet.", "unet/diffusion_pytorch_model.safetensors/")]
    assert torch.equal(stored, tensor)


def test_run_folder_stands_for_its_latest_weights(caplog: pytest.LogCaptureFixture) -> None:
    assert read_export_step(Path("run/final")) == 3
    assert resolve("run").folder == Path("run/final")
    fingerprint = resolve("run").fingerprint
    Path("run/final/export.json").unlink()  # as in an earlier release
    assert resolve("run").fingerprint == fingerprint
    train_ok()
    assert not Path("run/final/export.json").exists()
    assert resolve("run").folder == Path("run/final")
    Path("run/config_history.json").unlink()  # the weights still show that it is current
    assert resolve("run").folder == Path("run/final")
    shutil.rmtree("run/final")
    (LAST / "average.safetensors").write_bytes(b"")
    assert resolve("run").fingerprint == resolve("run/checkpoints/00000002").fingerprint
    assert f"{LAST / 'average.safetensors'} is corrupt. Skipping this checkpoint." in caplog.text
    assert "Using the latest checkpoint, run/checkpoints/00000002." in slashes(caplog.text)
    args = ("generate", "a car falls", "--model", "run", "--steps", 1, "--frames", 2)
    done = in_process.run(Path.cwd(), *args)
    assert done.returncode == 0, done.stderr
    with pytest.raises(ModelError, match=r"is corrupt\. Use another checkpoint"):
        resolve(str(LAST))
    with pytest.raises(ModelError, match=r"not found.* run.checkpoints"):
        resolve("run/checkpoints/00000000")


def test_new_run_can_start_from_a_checkpoint() -> None:
    train_ok(f"base={LAST}", "log_dir=next", "num_steps=1", "lr=1e-12", "freeze_unet=true")
    shutil.rmtree("cache")  # the new checkpoint finds its base again by name
    continued = weights(resolve("next/checkpoints/00000001").folder)
    torch.testing.assert_close(continued, weights(Path("run/final")))
    done = train("base=run/checkpoints/00000000", "log_dir=next")
    assert_one_line(done, 2, "00000000", str(LAST))


def test_python_loads_a_checkpoint() -> None:
    loaded, final = (DemoPipeline.from_pretrained(path).unet for path in (LAST, "run/final"))
    torch.testing.assert_close(loaded.state_dict(), final.state_dict())


def test_unused_copies_are_deleted_from_the_cache() -> None:
    unused, base = (resolve(str(LAST), to_train).folder for to_train in (False, True))
    for folder in (unused, base):
        os.utime(folder, (0, 0))
    recent = resolve("run/checkpoints/00000002").folder
    assert set(get_cache_root().glob("*/")) == {base, recent}


def test_lora_checkpoint_is_merged_into_its_base() -> None:
    train_ok("log_dir=lora", "lora={target: all, rank: 2, alpha: 6}", "num_steps=2")
    adapted = load_pipeline("base", "cpu")
    before = latents_of(adapted)
    adapted.load_lora_weights("lora/final")
    merged = latents_of(load_pipeline("lora", "cpu"))
    torch.testing.assert_close(merged, latents_of(adapted), rtol=1e-3, atol=1e-3)
    assert differ(merged, before)


def test_distilled_model_keeps_the_vocabulary() -> None:
    train_ok(*DISTILL, "log_dir=full", "num_steps=1")
    for name in ("full/final", "full/checkpoints/00000001"):
        pipeline = load_pipeline(name, "cpu")
        assert pipeline.vocabulary == Vocabulary(["falls"], ["a car falls"])
        assert (pipeline.config.num_inference_steps, pipeline.config.guidance_scale) == (1, 1)
    assert_same_weights(resolve("full/checkpoints/00000001").folder, Path("full/final"))


@pytest.mark.extended
def test_distillation_starts_from_a_pretrained_lora() -> None:
    shared = (*DISTILL, "lora={target: network, rank: 2}", "num_steps=1")
    train_ok(*shared, "log_dir=first")
    train_ok(*shared, "log_dir=second", "lora.pretrained=first/final/unet", "lr=1e-12", "seed=1")
    first, second = (load_file(f"{run}/final/unet/{LORA_WEIGHTS}") for run in ("first", "second"))
    torch.testing.assert_close(second, first)
    torch.testing.assert_close(
        *(latents_of(load_pipeline(f"first/{name}", "cpu")) for name in ("final", "checkpoints"))
    )
    train_ok(*shared, "log_dir=second")  # the checkpoint no longer needs `lora.pretrained`
    done = train(*shared, "log_dir=first", "lora.pretrained=second/final/unet")
    assert_one_line(done, 2, "was trained without lora.pretrained", "--resume none")
