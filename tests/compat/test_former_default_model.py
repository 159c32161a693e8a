"""Files that version 0.6 made with `tiny` keep using its weights, and new files record a version.

The files are made with a versioned name, which is then replaced by `tiny`, as 0.6 recorded it.
"""

import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from peft import LoraConfig
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v import DemoPipeline
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT
from helpers.stored_data import read_json, read_manifest, run, succeed, unpack, write_json
from helpers.variations import extended

HASHES = {"tiny-0.6": "e07b161f193fccf6", "tiny-0.7": "b940798ddef15224"}
"""The fingerprints in the manifests of 0.6 and 0.7."""
BASES = [("old", "tiny-0.6"), ("new", "tiny-0.7")]
LORA = "unet/pytorch_lora_weights.safetensors"
BASE_KEY = "demo_t2v_base_model"
GENERATE = "generate 'a dog runs' --steps 1 --frames 2"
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


def read_hashes(out: Path) -> list[str]:
    return [record["model_hash"] for record in read_manifest(out)]


def read_metadata(file: Path) -> dict[str, str]:
    with safe_open(file, "pt") as stored:
        return stored.metadata()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A distilled model of `tiny` with the records of 0.7 in `new`, and of 0.6 in `old`."""
    folder = unpack("0.7", tmp_path, "runs/distilled")
    final = folder / "runs/distilled/final"
    for age, name in (("new", "tiny-0.7"), ("old", "tiny")):
        file = shutil.copytree(final, folder / age) / LORA
        save_file(load_file(final / LORA), file, read_metadata(final / LORA) | {BASE_KEY: name})
    index = read_json(final / "model_index.json")
    del index["base_model_version"]
    write_json(folder / "old/model_index.json", index)
    (folder / "run.yaml").write_text(CONFIG)
    return folder


def test_new_lora_records_the_version_of_its_base(tmp_path: Path) -> None:
    pipeline = DemoPipeline.from_pretrained("tiny")
    pipeline.unet.add_adapter(LoraConfig(r=1, target_modules=["to_q"]))
    pipeline.save_lora_weights(tmp_path / "unet")
    assert read_metadata(tmp_path / LORA)[BASE_KEY] == "tiny-0.7"


def test_former_weights_keep_their_fingerprint(folder: Path) -> None:
    succeed(folder, GENERATE, "--model", "tiny-0.6")
    assert read_hashes(folder / "outputs") == [HASHES["tiny-0.6"]]


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", extended("--model tiny")])
def test_a_lora_selects_its_weights(folder: Path, options: str) -> None:
    for age, base in BASES:
        succeed(folder, f"{GENERATE} {options} --lora {age}/unet --out outputs-{age}")
        assert read_hashes(folder / f"outputs-{age}") == [HASHES[base]]


@pytest.mark.slow
def test_python_warns_about_a_former_lora(folder: Path) -> None:
    code = (
        "from demo_t2v import DemoPipeline\n"
        "DemoPipeline.from_pretrained('tiny').load_lora_weights('old/unet')"
    )
    done = subprocess.run(
        [PYTHON, "-c", code],
        cwd=folder,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=True,
    )
    assert "tiny-0.6" in done.stderr


def test_a_distilled_model_selects_its_weights(folder: Path) -> None:
    def load_weights(model: str | Path) -> torch.Tensor:
        encoder = DemoPipeline.from_pretrained(model).motion_encoder
        return torch.nn.utils.parameters_to_vector(encoder.parameters())

    old, new = load_weights(folder / "old"), load_weights(folder / "new")
    assert torch.equal(old, load_weights("tiny-0.6"))
    assert torch.equal(new, load_weights("tiny-0.7"))
    assert not torch.equal(old, new)


@pytest.mark.slow
@pytest.mark.parametrize(("age", "base"), BASES)
def test_training_continues_a_lora_on_its_weights(folder: Path, age: str, base: str) -> None:
    lora = f"lora.pretrained={age}/unet lora.target=network lora.rank=1"
    succeed(folder, f"train --config run.yaml {lora}")
    succeed(folder, GENERATE, "--lora", "run/final")
    assert read_hashes(folder / "outputs") == [HASHES[base]]


@pytest.mark.slow
def test_a_run_resumes_with_its_weights(folder: Path) -> None:
    succeed(folder, "train --config run.yaml base=tiny-0.6")
    state = folder / "run/checkpoints/00000001/state.json"
    text = state.read_text("utf-8").replace("tiny-0.6", "tiny").replace('0.6"', 'model"')
    state.write_text(text, "utf-8")
    succeed(folder, GENERATE, "--model", state.parent)
    done = succeed(folder, "train --config run.yaml num_steps=2", new_process=True)
    assert "tiny-0.6" in done.stderr


@pytest.mark.slow
def test_videos_stay_finished_and_new_ones_use_the_new_weights(folder: Path) -> None:
    out, (former, current) = folder / "outputs", HASHES.values()
    succeed(folder, GENERATE, "--model", "tiny-0.6")
    manifest = out / "manifest.jsonl"
    manifest.write_bytes(manifest.read_bytes().replace(b"tiny-0.6", b"tiny"))
    assert succeed(folder, GENERATE).stdout == ""
    assert run(folder, GENERATE, "--repeat", 2, "--out", "outputs").returncode == 2
    succeed(folder, GENERATE, "--repeat", 2)
    assert read_hashes(out) == [former, current, current]
