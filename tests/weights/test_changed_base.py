"""A distilled LoRA warns if the weights of its custom base have changed."""

import json
import shutil

import pytest
from safetensors.torch import load_file, save_file

from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.adapted import save_adapted_model
from demo_t2v.weights.fingerprint import FINGERPRINT, get_cache_root
from demo_t2v.weights.lora.demo import add_lora
from demo_t2v.weights.model_folder import BUILT_IN
from demo_t2v.weights.resolve import resolve
from helpers.in_process import run
from helpers.loras import make_adapted, make_pipeline

WARNING = "have changed since"


def distill(folder, base):
    pipeline = make_pipeline()
    pipeline.save_pretrained(base)
    add_lora(pipeline.unet, pipeline.motion_encoder, "network", 1)
    save_adapted_model(pipeline, folder, base)


def edit_index(folder, change):
    file = folder / "model_index.json"
    file.write_text(json.dumps(change(json.loads(file.read_bytes()))), encoding="utf-8")


def retrain(component):
    (file,) = component.glob("*.safetensors")
    tensors = {name: tensor + 0.01 for name, tensor in load_file(file).items()}
    save_file(tensors, file, {"format": "pt"})


@pytest.mark.parametrize("component", ["unet", "motion_encoder", "content_encoder", "vae"])
def test_changed_weights_give_one_warning(tmp_path, caplog, component):
    distill(tmp_path / "fast", tmp_path / "base")
    command = ("generate", "a car", "--model", "fast", "--steps", 1, "--frames", 2)
    (tmp_path / "base/README.md").write_text("A model card", encoding="utf-8")
    resolve(str(tmp_path / "fast"))
    assert WARNING not in caplog.text
    retrain(tmp_path / "base" / component)
    assert run(tmp_path, *command, "--height", 16, "--width", 16).returncode == 0
    (warning,) = (message for message in caplog.messages if WARNING in message)
    assert str(tmp_path / "base") in warning


def test_a_base_that_was_copied_out_of_the_cache_is_silent(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cached = get_cache_root() / "0123456789abcdef"
    cached.mkdir(parents=True)
    (cached / FINGERPRINT).write_text(cached.name, encoding="utf-8")
    distill(tmp_path / "fast", cached)
    resolve(str(tmp_path / "fast"))
    copy = shutil.copytree(cached, tmp_path / "copy")
    edit_index(tmp_path / "fast", lambda index: index | {"base_model": str(copy)})
    assert resolve(str(tmp_path / "fast")).base == copy
    assert WARNING not in caplog.text


@pytest.mark.parametrize("record", [{}, {"base_model_hash": None}, {"base_model_hash": [1]}])
def test_an_export_without_a_hash_loads_silently(tmp_path, caplog, record):
    distill(tmp_path / "fast", tmp_path / "base")
    edit_index(
        tmp_path / "fast",
        lambda index: {key: index[key] for key in index.keys() - {"base_model_hash"}} | record,
    )
    retrain(tmp_path / "base/unet")
    resolve(str(tmp_path / "fast"))
    assert DemoPipeline.from_pretrained(tmp_path / "fast").unet is not None
    assert WARNING not in caplog.text


def test_a_built_in_base_has_no_hash(tmp_path):
    save_adapted_model(make_adapted(0), tmp_path, BUILT_IN["toys"])
    assert "base_model_hash" not in json.loads((tmp_path / "model_index.json").read_bytes())
