"""`sprites-base` reads its VAE weights from the `sprites` folder."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from diffusers import AutoencoderKL, DiffusionPipeline

from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.components import load_component
from demo_t2v.loaders.fingerprint import compute_fingerprint
from demo_t2v.loaders.model_folder import get_component_folder, has_weights
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.data.features import hash_model_folder
from demo_t2v.weights.memory import read_component_infos
from demo_t2v.weights.resolve import load_pipeline, resolve
from demo_t2v.weights.server_folder import write_server_folder

BASE, SPRITES = BUILT_IN["sprites-base"], BUILT_IN["sprites"]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder as released in version 0.5, with its own copy of the VAE weights."""
    folder = Path(shutil.copytree(BASE, tmp_path_factory.mktemp("released") / "base"))
    shutil.copy(SPRITES / "vae/diffusion_pytorch_model.safetensors", folder / "vae")
    return folder


def test_vae_weights_are_stored_once() -> None:
    assert [file.name for file in (BASE / "vae").iterdir()] == ["config.json"]
    assert (BASE / "vae/config.json").read_bytes() == (SPRITES / "vae/config.json").read_bytes()
    assert has_weights(BASE)


def test_stored_hashes_and_sizes_are_unchanged(released: Path) -> None:
    assert (
        resolve("sprites-base").fingerprint == compute_fingerprint(released) == "d67b9124abb4df91"
    )
    assert hash_model_folder(get_component_folder(BASE, "vae")) == hash_model_folder(
        released / "vae"
    )
    assert read_component_infos(BASE) == read_component_infos(released)


def generate(pipeline: DemoPipeline) -> torch.Tensor:
    options = {"num_frames": 2, "height": 32, "width": 32, "num_inference_steps": 1}
    generator = torch.Generator().manual_seed(0)
    return torch.from_numpy(pipeline("a frog falls", generator=generator, **options).frames)


@pytest.mark.slow
def test_every_loading_route_gives_the_same_frames(released: Path, tmp_path: Path) -> None:
    expected = generate(DemoPipeline.from_pretrained(released))
    DemoPipeline.from_pretrained("sprites-base").save_pretrained(tmp_path / "saved")
    write_server_folder(BASE, tmp_path / "served")
    for pipeline in (
        DemoPipeline.from_pretrained("sprites-base"),
        DemoPipeline.from_pretrained(BASE),
        load_pipeline("sprites-base", "cpu"),
        load_pipeline(str(BASE), "cpu"),
        load_pipeline(str(tmp_path / "served"), "cpu"),
    ):
        assert torch.equal(generate(pipeline), expected)
    saved = DiffusionPipeline.from_pretrained(tmp_path / "saved", trust_remote_code=True)
    torch.testing.assert_close(generate(saved), expected)


def test_loading_options_apply_to_the_shared_vae() -> None:
    assert DemoPipeline.from_pretrained(BASE, dtype=torch.bfloat16).vae.dtype == torch.bfloat16
    dtypes = {"default": torch.bfloat16, "vae": torch.float32}
    assert DemoPipeline.from_pretrained(BASE, dtype=dtypes).vae.dtype == torch.float32
    assert DemoPipeline.from_pretrained(BASE, vae=None).vae is None
    assert load_component(AutoencoderKL, BASE / "vae").config.latent_channels == 8


@pytest.mark.parametrize("fits", [True, False])
def test_balanced_device_map_places_the_shared_vae(
    monkeypatch: pytest.MonkeyPatch, fits: bool
) -> None:
    """The meta device stands in for a GPU. A VAE that does not fit is offloaded from GPU 0."""
    memory = {"meta": 1 << 30 if fits else 1}
    monkeypatch.setattr(
        "diffusers.pipelines.pipeline_loading_utils.get_max_memory", lambda _: memory
    )
    pipeline = DemoPipeline.from_pretrained(
        BASE, device_map="balanced", unet=None, content_encoder=None
    )
    assert pipeline.hf_device_map == {"vae": "meta" if fits else "cpu"}
    layer = pipeline.vae.decoder.conv_in
    assert layer.weight.is_meta  # offloaded layers also hold meta tensors
    assert (layer._hf_hook.execution_device, layer._hf_hook.offload) == (
        ("meta", False) if fits else (0, True)
    )


def test_balanced_device_map_offloads_several_shared_components(monkeypatch):
    """diffusers lists only the last component that fits on no GPU."""
    dispatch = Mock()  # offloading the text encoder's buffers needs a real GPU
    monkeypatch.setattr("demo_t2v.loaders.pipeline_folder.dispatch_model", dispatch)
    monkeypatch.setattr(
        "diffusers.pipelines.pipeline_loading_utils.get_max_memory", lambda _: {0: 1}
    )
    pipeline = DemoPipeline.from_pretrained(
        "tiny-0.6", device_map="balanced", unet=None, motion_encoder=None
    )
    placed = {call.args[0]: call.args[1] for call in dispatch.call_args_list}
    assert placed == {pipeline.vae: {"": "cpu"}, pipeline.content_encoder: {"": "cpu"}}
