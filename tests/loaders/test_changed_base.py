"""A distilled model holds its custom base, and is refused if the base's weights have changed."""

import json
import shutil

import pytest
from safetensors.torch import load_file, save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.inference.synthetic.default_model import select_default_model
from demo_t2v.loaders.adapted import write_adapted_index
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.loras import make_pipeline


@pytest.fixture
def fast(tmp_path):
    pipeline, folder = make_pipeline(), tmp_path / "fast"
    pipeline.save_pretrained(tmp_path / "base")
    add_lora(pipeline.unet, pipeline.motion_encoder, "network", 1)
    pipeline.save_lora_weights(folder / "unet")
    pipeline.scheduler.save_pretrained(folder / "scheduler")
    write_adapted_index(folder, tmp_path / "base", pipeline.config)
    return folder


def edit_index(folder, **changes):
    file = folder / "model_index.json"
    file.write_text(json.dumps(json.loads(file.read_bytes()) | changes), encoding="utf-8")


def retrain(component):
    (file,) = component.glob("*.safetensors")
    tensors = {name: tensor + 0.01 for name, tensor in load_file(file).items()}
    save_file(tensors, file, {"format": "pt"})


def test_distilled_model_outlives_its_base_and_names_no_path(fast, tmp_path):
    fingerprint = resolve(str(fast)).fingerprint
    retrain(tmp_path / "base/unet")
    assert resolve(str(fast)).fingerprint == fingerprint
    shutil.rmtree(tmp_path / "base")
    moved = fast.rename(tmp_path / "moved")
    assert not any(tmp_path.name in file.read_text("utf-8") for file in moved.rglob("*.json"))
    assert DemoPipeline.from_pretrained(moved).unet is not None
    assert select_default_model(InferenceConfig(lora=str(moved))).model == str(moved / "base")


def test_distilled_model_downloads_with_its_base(fast, tmp_path):
    handler = type("Hub", (FolderHub,), {"folder": fast, "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        assert resolve("org/name").fingerprint == resolve(str(fast)).fingerprint


@pytest.mark.parametrize("component", ["unet", "motion_encoder", "content_encoder", "vae"])
def test_changed_base_of_an_earlier_export_is_refused(fast, tmp_path, component):
    edit_index(fast, base_model=str(tmp_path / "base"))
    (tmp_path / "base/README.md").write_text("A model card", encoding="utf-8")
    resolve(str(fast))
    retrain(tmp_path / "base" / component)
    for load in (resolve, DemoPipeline.from_pretrained):
        with pytest.raises(ModelError, match="have changed since"):
            load(str(fast))
    edit_index(fast, base_model_hash=None)
    assert resolve(str(fast)).base == tmp_path / "base"


def test_built_in_base_is_only_named(tmp_path):
    write_adapted_index(tmp_path, BUILT_IN["toys"], make_pipeline().config)
    assert [file.name for file in tmp_path.iterdir()] == ["model_index.json"]
    index = json.loads((tmp_path / "model_index.json").read_bytes())
    assert index["base_model"] == "demo_t2v/assets/toys/model"
