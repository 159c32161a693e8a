"""Files that version 0.6 made with `tiny` keep using its weights, and new files record a version.

The files are made with `tiny-0.6`, and its name is then replaced by `tiny`, as 0.6 recorded it.
"""

import json
import shutil
from pathlib import Path

import pytest
import torch
from peft import LoraConfig
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.config import load
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.manifest import MANIFEST, read_manifest
from demo_t2v.loaders.base_model import METADATA_KEY
from demo_t2v.loaders.model_folder import BASE_VERSION_KEY, BUILT_IN, WEIGHT_NAME
from demo_t2v.model_zoo.adapted import save_adapted_model
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.preflight import prepare_config
from helpers import in_process

FORMER_HASH = "e07b161f193fccf6"  # from the manifests of 0.6
QUICK = ("a dog runs", "--steps", 1, "--frames", 2)
CONFIG = """
task: denoiser
log_dir: run
base: tiny
train_dataset: {type: toys, clips: 2, small_pictures: true}
frame_interval: 8
batch_size: 1
num_steps: 1
lr: 0.01
text_motion_weight: 0
regularization_weight: 0
tensorboard: null
"""


@pytest.fixture(autouse=True)
def _repeat_warnings() -> None:
    warn_once.cache_clear()


def succeed(folder: Path, *words: object):
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return done


def read_hashes(folder: Path) -> list[str]:
    return [record["model_hash"] for record in read_manifest(folder).values()]


@pytest.fixture(scope="module")
def adapted(tmp_path_factory) -> Path:
    """An adapted model of today's `tiny` in `new`, and as 0.6 stored it in `old`."""
    folder = tmp_path_factory.mktemp("adapted")
    pipeline = DemoPipeline.from_pretrained("tiny", dtype=torch.float32)
    pipeline.unet.add_adapter(LoraConfig(r=1, target_modules=["to_q"]))
    save_adapted_model(pipeline, folder / "new", BUILT_IN["tiny"])
    shutil.copytree(folder / "new", folder / "old")
    with safe_open(folder / "new/unet" / WEIGHT_NAME, "pt") as file:
        metadata = file.metadata()
    assert metadata[METADATA_KEY] == "tiny-0.7"
    weights = load_file(folder / "new/unet" / WEIGHT_NAME)
    save_file(weights, folder / "old/unet" / WEIGHT_NAME, metadata | {METADATA_KEY: "tiny"})
    index = json.loads((folder / "new/model_index.json").read_bytes())
    del index[BASE_VERSION_KEY]
    (folder / "old/model_index.json").write_text(json.dumps(index))
    return folder


def test_former_weights_keep_their_fingerprint() -> None:
    assert resolve("tiny-0.6").fingerprint == FORMER_HASH != resolve("tiny").fingerprint


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--model", "tiny")])
def test_a_lora_selects_its_weights(adapted: Path, tmp_path: Path, options) -> None:
    for age in ("old", "new"):
        succeed(tmp_path, "generate", *QUICK, *options, "--lora", adapted / age / "unet", "-o", age)
    assert read_hashes(tmp_path / "old") == [FORMER_HASH]
    assert read_hashes(tmp_path / "new") == [resolve("tiny").fingerprint]


def test_python_warns_about_a_former_lora(adapted: Path, caplog) -> None:
    DemoPipeline.from_pretrained("tiny").load_lora_weights(adapted / "old/unet")
    assert 'from_pretrained("tiny-0.6")' in caplog.text


def test_an_adapted_model_selects_its_weights(adapted: Path) -> None:
    assert resolve(str(adapted / "old")).base == BUILT_IN["tiny-0.6"]
    assert resolve(str(adapted / "new")).base == BUILT_IN["tiny"]


@pytest.mark.parametrize(("age", "base"), [("old", "tiny-0.6"), ("new", "tiny")])
def test_training_continues_a_lora_on_its_weights(
    adapted: Path, tmp_path: Path, monkeypatch, age: str, base: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(CONFIG)
    config = load(AnyTrainConfig, Path("run.yaml"), [f"lora.pretrained={adapted / age / 'unet'}"])
    assert prepare_config(config, "auto").base == BUILT_IN[base]


@pytest.mark.slow
def test_a_run_resumes_with_its_weights(tmp_path: Path, caplog, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))  # a cache hit skips the search
    (tmp_path / "run.yaml").write_text(CONFIG)
    succeed(tmp_path, "train", "--config", "run.yaml", "base=tiny-0.6")
    state = tmp_path / "run/checkpoints/00000001/state.json"
    text = state.read_text("utf-8").replace("tiny-0.6", "tiny").replace('0.6"', 'model"')
    state.write_text(text, "utf-8")
    succeed(tmp_path, "generate", *QUICK, "--model", state.parent)
    succeed(tmp_path, "train", "--config", "run.yaml", "num_steps=2")
    assert "Resuming with tiny-0.6" in caplog.text


@pytest.mark.slow
def test_videos_stay_finished_and_new_ones_use_the_new_weights(tmp_path: Path, caplog) -> None:
    out, new_hash = tmp_path / "outputs", resolve("tiny").fingerprint
    succeed(tmp_path, "generate", *QUICK, "--model", "tiny-0.6")
    (out / MANIFEST).write_bytes((out / MANIFEST).read_bytes().replace(b"tiny-0.6", b"tiny"))
    assert succeed(tmp_path, "generate", *QUICK).stdout == ""
    succeed(tmp_path, "generate", *QUICK, "--repeat", 2)
    assert "videos from an earlier version of tiny" in caplog.text
    assert read_hashes(out) == [FORMER_HASH, new_hash]
    succeed(tmp_path, "generate", *QUICK, "--overwrite")
    assert read_hashes(out) == [new_hash, new_hash]
