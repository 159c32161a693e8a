"""LTX-Video 0.9.5, whose VAE and noise schedule differ from those of earlier versions."""

import runpy
import shutil
from contextlib import nullcontext
from unittest import mock

import pytest
from diffusers import AutoencoderKLLTXVideo, LTXConditionPipeline, LTXPipeline
from diffusers import FlowMatchEulerDiscreteScheduler as Euler
from safetensors.torch import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.weights.resolve import resolve, resolve_for_config
from demo_t2v.weights.server_folder import write_server_folder
from helpers.backbone_runs import load_runner, run
from helpers.community_files import original_weights
from helpers.tiny_video_models import ltx_components


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Models and single files with the old VAE and with that of 0.9.5."""
    folder = tmp_path_factory.mktemp("ltx")
    old = ltx_components()
    vae = AutoencoderKLLTXVideo(
        latent_channels=8,
        block_out_channels=(8, 8, 8, 8, 16),
        down_block_types=("LTXVideo095DownBlock3D",) * 4,
        downsample_type=("spatial", "temporal", "spatiotemporal", "spatiotemporal"),
        spatio_temporal_scaling=(True,) * 4,
        layers_per_block=(1,) * 5,
        decoder_block_out_channels=(8,) * 4,
        decoder_layers_per_block=(1,) * 5,
        spatial_compression_ratio=32,
        temporal_compression_ratio=8,
    )
    new = old | {"vae": vae}
    weights = original_weights(old["transformer"], "model.diffusion_model.")
    save_file(weights, folder / "bare.safetensors")
    for name, parts in (("old", old), ("new", new)):
        LTXPipeline(**parts).save_pretrained(folder / name)
        included = parts["vae"].state_dict(prefix="vae.")
        save_file(weights | included, folder / f"{name}.safetensors")
    LTXConditionPipeline(**new).save_pretrained(folder / "condition")
    return folder


@pytest.mark.parametrize("model", ["new", pytest.param("condition", marks=pytest.mark.slow)])
def test_both_class_names_use_the_linear_quadratic_schedule(root, model):
    with mock.patch.object(Euler, "step", autospec=True, side_effect=Euler.step) as step:
        run(load_runner(root / model, height=32, width=32, num_frames=9))
    timesteps = [float(call.args[2]) for call in step.call_args_list]
    assert timesteps == pytest.approx([1000, 987.5, 975, 725])


@pytest.mark.parametrize(
    ("model", "scheduler"),
    [
        ("old", {}),
        ("new", {"stochastic_sampling": True}),
        ("new", {"use_dynamic_shifting": True}),
        ("new", {"shift": 3.0}),
    ],
)
def test_other_models_keep_their_schedule(root, tmp_path, model, scheduler):
    folder = shutil.copytree(root / model, tmp_path / model)
    Euler(**scheduler).save_pretrained(folder / "scheduler")
    assert resolve(str(folder)).pipeline_class_name == "LTXPipeline"


@pytest.mark.parametrize("model", ["old", "new", "condition"])
@pytest.mark.parametrize("file", ["old", "new", "bare"])
def test_file_with_another_vae_is_refused(root, model, file):
    transformer = str(root / f"{file}.safetensors")
    is_refused = file == ("new" if model == "old" else "old")
    with pytest.raises(ModelError, match="different VAE") if is_refused else nullcontext():
        resolve_for_config(InferenceConfig(model=str(root / model), transformer=transformer))


@pytest.mark.parametrize(("model", "kind"), [("old", LTXPipeline), ("new", LTXConditionPipeline)])
def test_servers_get_the_pipeline_that_generate_uses(root, tmp_path, model, kind):
    served = tmp_path / "served"
    write_server_folder(root / model, served)
    name = kind.load_config(served)["_class_name"]
    assert issubclass(runpy.run_path(str(served / "pipeline.py"))[name], kind)
    assert resolve(str(served)).pipeline_class_name == kind.__name__
