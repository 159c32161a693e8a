"""Repeating or resuming a command keeps the run's exported model and its base model."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.core.checkpoint_state import SourceModel
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.data.video import write_video
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.files import METADATA
from demo_t2v.training.config import DenoiserTrainConfig, resolve_models
from demo_t2v.training.provenance import check_sources, fingerprint_sources, pin_recorded_models
from helpers import in_process

pytestmark = pytest.mark.usefixtures("quick_models")

CONFIG = {
    "task": "denoiser",
    "log_dir": "run",
    "train_dataset": {"type": "sprites", "clips": 2},
    "num_frames": 2,
    "num_steps": 1,
    "batch_size": 1,
    "lr": 0.001,
    "text_motion_weight": 0,
    "regularization_weight": 0,
    "tensorboard": None,
}
UNET = "unet/diffusion_pytorch_model.safetensors"


def train(folder: Path, *words: str) -> str:
    source = () if "--clips" in words else ("--config", "train.yaml")
    done = in_process.run(folder, "train", *source, *words)
    assert done.returncode == 0, done.stderr
    return done.stderr


def list_times(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


def read_files(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*.*")}


@pytest.fixture(scope="module")
def finished(tmp_path_factory, flat_folder) -> Path:
    folder = tmp_path_factory.mktemp("finished")
    (folder / "train.yaml").write_text(json.dumps(CONFIG | {"base": str(flat_folder)}), "utf-8")
    train(folder)
    return folder


@pytest.fixture
def final(finished, tmp_path) -> Path:
    shutil.copytree(finished, tmp_path, dirs_exist_ok=True)
    return tmp_path / "run/final"


def test_model_of_another_version_is_untouched(final, tmp_path):
    for file in (final / "model_index.json", final / "unet/config.json"):
        content = json.loads(file.read_bytes()) | {"_diffusers_version": "0.37.0"}
        content.pop("guidance_interval", None)
        file.write_text(json.dumps(content), "utf-8")
    before = list_times(final)
    train(tmp_path)
    assert list_times(final) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        {UNET: b"truncated"},
        {UNET: None},
        {"model_index.json": b"{", "vae/config.json": b"{}", "pipeline.py": b""},
        {"model_index.json": b'{"guidance_scale": 1}', "tokenizer/tokenizer.json": None},
    ],
)
def test_corrupt_model_is_repaired(final, tmp_path, damage):
    before = read_files(final)
    for name, content in damage.items():
        (final / name).unlink()
        if content is not None:
            (final / name).write_bytes(content)
    train(tmp_path)
    assert read_files(final) == before


def test_other_weights_are_moved_aside(final, finished, tmp_path):
    before = read_files(final)
    tensors = load_file(finished / "run/final" / UNET)
    tensors["conv_out.bias"] = tensors["conv_out.bias"] + 1e-6
    save_file(tensors, final / UNET, {"format": "pt"})
    other = (final / UNET).read_bytes()
    train(tmp_path)
    assert read_files(final) == before
    assert (final.with_name("final-previous-1") / UNET).read_bytes() == other


def test_edited_sampling_defaults_change_no_weights(final, tmp_path):
    before, config = read_files(final), json.loads((tmp_path / "train.yaml").read_bytes())
    edited = config | {"guidance_scale": 2.5, "model": {"sample_frames": 5}}
    (tmp_path / "train.yaml").write_text(json.dumps(edited), "utf-8")
    train(tmp_path)
    assert json.loads((final / "unet/config.json").read_bytes())["sample_frames"] == 5
    assert json.loads((final / "model_index.json").read_bytes())["guidance_scale"] == 2.5
    assert (final / UNET).read_bytes() == before[final / UNET]
    (tmp_path / "train.yaml").write_text(json.dumps(config), "utf-8")
    train(tmp_path)
    assert read_files(final) == before
    assert not [*final.parent.glob("*previous*")]


def test_missing_model_is_written_again(final, tmp_path):
    before = read_files(final)
    shutil.rmtree(final)
    train(tmp_path)
    assert read_files(final) == before


@pytest.mark.usefixtures("final")
def test_lora_of_another_peft_version_is_kept_and_its_scale_cannot_change(tmp_path):
    words = ("log_dir=lora", "lora.rank=1")
    train(tmp_path, *words)
    file = tmp_path / "lora/final" / LORA_WEIGHTS
    original = shutil.copy(file, tmp_path)
    with safe_open(original, "pt") as stored:
        settings = json.loads(stored.metadata()[METADATA]) | {"unet.peft_version": "0.1"}
    save_file(load_file(original), file, {METADATA: json.dumps(settings)})
    before = file.read_bytes()
    train(tmp_path, *words)
    assert file.read_bytes() == before
    for _ in ("with the history", "without it, as in early releases"):
        done = in_process.run(tmp_path, "train", "--config", "train.yaml", *words, "lora.alpha=3")
        assert (done.returncode, "lora.alpha" in done.stderr) == (2, True)
        assert file.read_bytes() == before
        (tmp_path / "lora/config_history.json").unlink(missing_ok=True)


@pytest.mark.slow
def test_lora_run_resumes_next_to_a_run_named_like_its_base(tmp_path):
    (tmp_path / "clips").mkdir()
    write_video(np.full((2, 32, 32, 3), 120, np.uint8), tmp_path / "clips/a.mp4")
    (tmp_path / "clips/a.txt").write_text("a dog runs", "utf-8")
    words = ("--clips", "clips", "num_frames=2", "resolution=32", "lora.target=motion")
    words += ("preview_prompts=[]", "tensorboard=null")
    train(tmp_path, *words, "num_steps=1", "lr=0.003")
    shutil.copytree(tmp_path / "runs/clips", tmp_path / "tiny")
    assert "--model ./tiny" not in train(tmp_path, *words, "num_steps=2")


def record_sources(base: str, recorded=None) -> dict[str, SourceModel]:
    requested = DenoiserTrainConfig(**CONFIG, base=base)
    config = requested if recorded is None else pin_recorded_models(requested, recorded)
    return fingerprint_sources(resolve_models(config), requested)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tiny", "toys", "sprites-fast"])
def test_new_folder_does_not_replace_a_built_in_base(final, tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    recorded = record_sources(name)
    final.parent.rename(name)
    assert record_sources(name, recorded) == recorded
    assert record_sources(name, {}) == recorded  # a checkpoint from before version 0.6
    assert record_sources(f"./{name}") != recorded  # a new run
    with pytest.raises(ConfigError, match="different weights"):
        check_sources(tmp_path, recorded, record_sources("sprites-base", recorded))


def test_built_in_model_does_not_replace_a_local_base(flat_folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(flat_folder, "toys")
    recorded = record_sources("./toys")
    assert not BUILT_IN["toys"].samefile(recorded["base"].folder)
    assert record_sources("./toys", recorded) == recorded
    monkeypatch.chdir("toys/unet")
    assert record_sources("./toys", recorded) == recorded


def test_new_folder_does_not_replace_a_hub_model(flat_folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    snapshot = shutil.copytree(flat_folder, tmp_path / "models--org--name/snapshots/0123")
    monkeypatch.setattr("demo_t2v.loaders.hub_download.download", lambda *_, **__: snapshot)
    recorded = record_sources("org/name")
    Path("org/name").mkdir(parents=True)
    assert record_sources("org/name", recorded) == recorded
