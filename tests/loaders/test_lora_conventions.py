"""The LoRA API of diffusers, and LoRAs in offloaded or partly loaded pipelines."""

import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from accelerate import cpu_offload
from diffusers.utils import convert_state_dict_to_diffusers
from peft.utils import get_peft_model_state_dict
from torch import Tensor

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner, plan_and_load
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.memory import MemoryPlan
from demo_t2v.weights.resolve import resolve
from helpers.loras import adapt, cpu_as_accelerator, denoise, make_adapted
from helpers.pipelines import differ, load_saved
from helpers.sensitive_model import make_sensitive_pipeline

CPU = torch.device("cpu")
JOBS = make_jobs([("1", "a car")], 1, 0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a `model`, the `lora` of `adapt` and an `other` LoRA for the UNet."""
    folder = tmp_path_factory.mktemp("loras")
    make_sensitive_pipeline().save_pretrained(folder / "model")
    adapt(make_sensitive_pipeline()).save_lora_weights(folder / "lora")
    other = adapt(
        make_sensitive_pipeline(), 1, r=3, target_modules=["conv_out", "proj_out", "q_proj"]
    )
    DemoPipeline.save_lora_weights(folder / "other", get_peft_model_state_dict(other.unet))
    return folder


@pytest.fixture(scope="module")
def base() -> Tensor:
    return denoise(make_sensitive_pipeline())


@pytest.fixture(scope="module")
def expected(base: Tensor) -> Tensor:
    latents = denoise(adapt(make_sensitive_pipeline()))
    assert differ(latents, base)
    return latents


def load(source: Any) -> DemoPipeline:
    pipeline = make_sensitive_pipeline()
    pipeline.load_lora_weights(source, "style")
    return pipeline


def test_scale_applies_to_all_components_for_one_call(base: Tensor, expected: Tensor) -> None:
    pipeline = adapt(make_sensitive_pipeline())
    pipeline.set_adapters("default", 0.5)
    assert torch.equal(denoise(pipeline, cross_attention_kwargs={"scale": 0}), base)
    assert torch.equal(denoise(pipeline, cross_attention_kwargs={"scale": 2}), expected)
    unscaled, _ = pipeline.encode_prompt("a car", lora_scale=0)
    assert torch.equal(unscaled.motion, make_sensitive_pipeline().encode_prompt("a car")[0].motion)


@pytest.mark.parametrize("motion_prompt", ["rises", "0: rises; 1: falls"])
def test_call_scales_a_text_encoder_lora_once(motion_prompt: str) -> None:
    pipeline = adapt(make_sensitive_pipeline())
    pipeline.unet.delete_adapters("default")
    full = denoise(pipeline, motion_prompt=motion_prompt)
    scaled = denoise(pipeline, motion_prompt=motion_prompt, cross_attention_kwargs={"scale": 0.5})
    assert differ(scaled, full)
    assert torch.equal(denoise(pipeline, motion_prompt=motion_prompt), full)
    pipeline.set_adapters("default", 0.5)
    assert torch.equal(denoise(pipeline, motion_prompt=motion_prompt), scaled)


@pytest.mark.parametrize(("scale", "warns"), [(0, True), (0.5, False)])
def test_vocabulary_applies_again_at_a_scale_of_zero(scale: float, warns: bool) -> None:
    pipeline = make_adapted()
    pipeline.unet.delete_adapters("default")
    pipeline.vocabulary = Mock()
    denoise(pipeline, cross_attention_kwargs={"scale": scale})
    assert pipeline.vocabulary.warn.called == warns


def test_class_saves_layers_as_in_training_scripts(tmp_path: Path, expected: Tensor) -> None:
    adapted = adapt(make_sensitive_pipeline())
    options = {}
    for name in ("unet", "motion_encoder"):
        network = getattr(adapted, name)
        layers = convert_state_dict_to_diffusers(get_peft_model_state_dict(network))
        options[f"{name}_lora_layers"] = layers
        options[f"{name}_lora_adapter_metadata"] = network.peft_config["default"].to_dict()
    DemoPipeline.save_lora_weights(tmp_path, is_main_process=False, **options)
    assert not list(tmp_path.iterdir())
    DemoPipeline.save_lora_weights(tmp_path, **options)
    assert torch.equal(denoise(load(tmp_path)), expected)
    with pytest.raises(TypeError, match="did you mean content_encoder_lora_layers"):
        DemoPipeline.save_lora_weights(tmp_path, text_encoder_lora_layers=layers)
    with pytest.raises(UserError, match="Pass at least one of unet_lora_layers"):
        DemoPipeline.save_lora_weights(tmp_path)


def test_state_dict_keeps_alpha_and_loads_from_a_bin_file(
    folder: Path, tmp_path: Path, expected: Tensor
) -> None:
    _, settings = DemoPipeline.lora_state_dict(folder / "lora", return_lora_metadata=True)
    assert settings["unet.lora_alpha"] == 3
    file = tmp_path / "pytorch_lora_weights.bin"
    torch.save(DemoPipeline.lora_state_dict(folder / "lora"), file)
    assert torch.equal(denoise(load(tmp_path)), expected)
    torch.save({"unet.conv_in.lora_A.weight": Path()}, file)
    with pytest.raises(UserError, match="safetensors format"):
        load(file)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["use_dora", "lora_bias"])
def test_peft_variant_loads_again(tmp_path: Path, variant: str) -> None:
    adapted = adapt(make_sensitive_pipeline(), **{variant: True})
    for name, weight in adapted.unet.named_parameters():
        if "magnitude" in name:
            weight.data *= 2
    DemoPipeline.save_lora_weights(adapted, tmp_path)
    assert torch.equal(denoise(load(tmp_path)), denoise(adapted))


def test_dora_on_temporal_convolutions_is_refused() -> None:
    with pytest.raises(UserError, match="Use a plain LoRA"):
        load({"unet.mid_block.temp_convs.0.conv4.3.lora_magnitude_vector": torch.ones(16)})


def test_weights_per_block_and_layer() -> None:
    pipeline = make_adapted(lora_alpha=2)
    weights = {"down": 0.5, "mid": [0.1], "up": {"block_0": [0.2, 0.3]}}
    pipeline.set_adapters("default", {"unet": weights})
    for name, scale in {
        "conv_in": 1,
        "down_blocks.0.temp_attentions.0.proj_out": 0.5,
        "mid_block.attentions.0.proj_out": 0.1,
        "up_blocks.0.attentions.0.proj_out": 0.2,
        "up_blocks.0.motion_attentions.1.proj_out": 0.3,
    }.items():
        assert pipeline.unet.get_submodule(name).scaling == {"default": scale}
    for wrong, hint in (
        ({"up": {"block_1": 1}}, "Use one of: block_0"),
        ({"up": [1, 2, 3]}, "each of the 2 layers"),
        ({"middle": 1}, "Use `down`, `mid` or `up`"),
    ):
        with pytest.raises(ValueError, match=hint):
            pipeline.set_adapters("default", {"unet": wrong})


def test_hotswap_replaces_only_the_named_lora(folder: Path, expected: Tensor) -> None:
    pipeline = load(folder / "other")
    pipeline.load_lora_weights(folder / "lora", "second")
    pipeline.set_adapters(["style", "second"], [1, 0])
    pipeline.load_lora_weights(folder / "lora", "style", hotswap=True)
    with pytest.raises(UserError, match="not compatible"):
        pipeline.load_lora_weights({"unet.x.lora_A.weight": torch.ones(1)}, "style", hotswap=True)
    assert pipeline.get_active_adapters() == ["style", "second"]
    assert torch.equal(denoise(pipeline), expected)
    with pytest.raises(UserError, match="Choose one of: second, style"):
        pipeline.load_lora_weights(folder / "lora", "third", hotswap=True)


def test_fused_lora_can_be_scaled_and_swapped(folder: Path, base: Tensor, expected: Tensor) -> None:
    pipeline = load(folder / "other")
    pipeline.fuse_lora()
    assert not differ(denoise(pipeline, cross_attention_kwargs={"scale": 0}), base)
    pipeline.load_lora_weights(folder / "lora", hotswap=True)
    assert not differ(denoise(pipeline), expected)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sequential", "disk"])
@cpu_as_accelerator
def test_offloaded_weights_can_be_changed_and_saved(
    folder: Path, tmp_path: Path, base: Tensor, expected: Tensor, mode: str
) -> None:
    pipeline = make_sensitive_pipeline()
    if mode == "disk":
        pipeline.enable_group_offload(CPU, num_blocks_per_group=1, offload_to_disk_path=tmp_path)
    else:
        cpu_offload(pipeline.motion_encoder, CPU)
    pipeline.load_lora_weights(folder / "lora")
    pipeline.save_lora_weights(tmp_path / "lora")
    assert torch.equal(denoise(load(tmp_path / "lora")), expected)
    pipeline.fuse_lora()
    pipeline.disable_lora()
    assert not differ(denoise(pipeline), base)
    pipeline.enable_lora()
    pipeline.fuse_lora()
    pipeline.unload_lora_weights()
    assert not differ(denoise(pipeline), expected)
    pipeline.save_pretrained(tmp_path / "fused")
    assert not differ(denoise(load_saved(tmp_path / "fused")), expected)


@pytest.mark.slow
def test_loras_apply_if_the_text_encoders_are_dropped(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    options = {"lora": [str(folder / "lora"), str(folder / "other")], "lora_strength": [0.5, 2]}
    config = InferenceConfig(device="cpu", guidance_scale=1, negative_prompt="snow", **options)
    model = resolve(str(folder / "model"))
    warn_once.cache_clear()
    lean = load_runner(model, config, MemoryPlan(1, drop_text=True), JOBS).denoise(JOBS)
    assert "negative prompt has no effect" in caplog.text
    assert torch.equal(lean.latents, load_runner(model, config).denoise(JOBS).latents)


def test_cached_model_is_reloaded_if_its_lora_changes(
    folder: Path, tmp_path: Path, expected: Tensor
) -> None:
    config = InferenceConfig(device="cpu", lora=str(tmp_path))
    model = resolve(str(folder / "model"))
    loaded: dict[str, Runner] = {}
    pipelines = []
    for name in ("other", "other", "lora"):
        shutil.copytree(folder / name, tmp_path, dirs_exist_ok=True)
        pipelines.append(plan_and_load(model, config, JOBS, loaded=loaded).pipeline)
    assert pipelines[1] is pipelines[0]
    assert not differ(denoise(pipelines[2]), expected)


@pytest.mark.parametrize("change", ["while disabled", "set_adapters", "fuse_lora", "call"])
def test_fused_lora_can_be_rescaled_after_it_was_disabled(base: Tensor, change: str) -> None:
    pipeline = adapt(make_sensitive_pipeline())
    half = denoise(pipeline, cross_attention_kwargs={"scale": 0.5})
    pipeline.fuse_lora()
    pipeline.disable_lora()
    if change == "while disabled":
        pipeline.set_adapters("default", 0.5)
    pipeline.enable_lora()
    if change == "set_adapters":
        pipeline.set_adapters("default", 0.5)
    if change == "fuse_lora":
        pipeline.fuse_lora(lora_scale=0.5)
    scale = 0.5 if change == "call" else 1
    assert not differ(denoise(pipeline, cross_attention_kwargs={"scale": scale}), half)
    pipeline.disable_lora()
    assert not differ(denoise(pipeline), base)
