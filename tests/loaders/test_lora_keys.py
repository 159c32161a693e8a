"""LoRAs that also adapt the text encoder, and LoRAs in unsupported layouts."""

import json
from pathlib import Path

import pytest
import torch
from accelerate import cpu_offload
from safetensors.torch import save_file
from torch import Tensor

from demo_t2v.core.errors import UserError
from demo_t2v.loaders.lora.demo import load_lora
from demo_t2v.loaders.lora.demo_keys import count_lora_parameters
from demo_t2v.loaders.lora.files import METADATA
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import LoraTrainingOptions
from demo_t2v.training.tasks.pretrained import add_trainable_lora
from demo_t2v.weights.convert.lora_export import export_lora
from helpers.loras import adapt, denoise
from helpers.pipelines import differ
from helpers.sensitive_model import make_sensitive_pipeline

UNET = "time_embedding.linear_1"
TEXT = "encoder.layers.0.self_attn.out_proj"
KOHYA_UNET = "lora_unet_time_embedding_linear_1.lora_"
KOHYA_TEXT = "text_model_encoder_layers_0_self_attn_out_proj.lora_"
LAYOUTS = {
    "diffusers": (f"unet.{UNET}.lora_", f"text_encoder.text_model.{TEXT}.lora_"),
    "transformers 5": (f"unet.{UNET}.lora_", f"text_encoder.{TEXT}.lora_"),
    "peft": (
        f"unet.base_model.model.{UNET}.lora_",
        f"text_encoder.base_model.model.text_model.{TEXT}.lora_",
    ),
    "linear layer": (f"unet.{UNET}.lora.", f"text_encoder.text_model.{TEXT}.lora_linear_layer."),
    "early": (
        f"unet.{UNET}.lora.",
        "text_encoder.text_model.encoder.layers.0.self_attn.to_out_lora.",
    ),
    "kohya": (KOHYA_UNET, f"lora_te_{KOHYA_TEXT}"),
    "kohya from diffusers": (KOHYA_UNET, f"lora_te1_{KOHYA_TEXT}"),
}
SETTINGS = {
    "text_encoder.r": 2,
    "text_encoder.lora_alpha": 2,
    "text_encoder.alpha_pattern": {f"text_model.{TEXT}": 6},
}


def write_lora(pipeline: DemoPipeline, file: Path, layout: str) -> list[Tensor]:
    """Write a rank-2 LoRA with alpha 6 in the text encoder, and return the two fused weights."""
    layers = pipeline.unet.get_submodule(UNET), pipeline.content_encoder.get_submodule(TEXT)
    is_kohya = "kohya" in layout
    tensors = {}
    fused = []
    for layer, key, scale in zip(layers, LAYOUTS[layout], (1, 3), strict=True):
        down = torch.randn(2, layer.in_features)
        up = torch.randn(layer.out_features, 2)
        ends = ("down", "up") if is_kohya or key.endswith(".") else "AB"
        tensors |= {f"{key}{ends[0]}.weight": down, f"{key}{ends[1]}.weight": up}
        if is_kohya:
            tensors[key.replace(".lora_", ".alpha")] = torch.tensor(2.0 * scale)
        fused.append(layer.weight + scale * up @ down)
    settings = json.dumps(SETTINGS)
    if layout == "transformers 5":
        settings = settings.replace("text_model.", "")
    if layout == "early":  # predates alpha patterns
        settings = json.dumps({"text_encoder.r": 2, "text_encoder.lora_alpha": 6})
    save_file(tensors, file, None if is_kohya else {METADATA: settings})
    return fused


@pytest.mark.parametrize(
    ("layout", "prefix"), [("diffusers", "text_encoder."), ("kohya", "lora_te")]
)
def test_program_can_drop_the_text_encoder_layers_by_name(tmp_path, layout, prefix):
    pipeline = make_sensitive_pipeline()
    write_lora(pipeline, tmp_path / "style.safetensors", layout)
    tensors = pipeline.lora_state_dict(tmp_path)
    pipeline.load_lora_weights({k: w for k, w in tensors.items() if not k.startswith(prefix)})
    assert pipeline.get_list_adapters().keys() == {"unet"}


@pytest.mark.parametrize(
    ("layout", "as_state_dict"),
    [
        *((layout, False) for layout in LAYOUTS),
        *(
            pytest.param(layout, True, marks=() if layout == "kohya" else pytest.mark.slow)
            for layout in LAYOUTS
        ),
    ],
)
def test_text_encoder_layers_adapt_the_content_encoder(
    tmp_path: Path, layout: str, as_state_dict: bool
) -> None:
    file = tmp_path / "style.safetensors"
    pipeline = make_sensitive_pipeline()
    expected = write_lora(pipeline, file, layout)
    assert count_lora_parameters([file]).keys() == {"unet", "content_encoder"}
    pipeline.load_lora_weights(pipeline.lora_state_dict(file) if as_state_dict else file)
    assert pipeline.get_list_adapters().keys() == {"unet", "content_encoder"}
    pipeline.fuse_lora()
    layers = pipeline.unet.get_submodule(UNET), pipeline.content_encoder.get_submodule(TEXT)
    torch.testing.assert_close([layer.weight for layer in layers], expected)


@pytest.mark.parametrize("component", ["unet", "content_encoder"])
def test_kohya_lora_loads_into_a_partly_loaded_model(tmp_path: Path, component: str) -> None:
    pipeline = make_sensitive_pipeline()
    write_lora(pipeline, tmp_path / "style.safetensors", "kohya")
    networks = dict.fromkeys(("unet", "content_encoder", "motion_encoder"))
    networks[component] = getattr(pipeline, component)
    load_lora(networks, tmp_path, "style")
    assert "style" in networks[component].peft_config


@pytest.mark.slow
def test_offloaded_text_encoder_lora_can_be_scaled_fused_and_deleted(tmp_path: Path) -> None:
    pipeline = make_sensitive_pipeline()
    write_lora(pipeline, tmp_path / "style.safetensors", "kohya")
    base = denoise(pipeline)
    cpu_offload(pipeline.content_encoder, torch.device("cpu"))
    cpu_offload(pipeline.unet, torch.device("cpu"))
    tensors = pipeline.lora_state_dict(tmp_path)
    pipeline.load_lora_weights({k: w for k, w in tensors.items() if "lora_te" in k}, "style")
    half = denoise(pipeline, cross_attention_kwargs={"scale": 0.5})
    assert differ(half, base)
    pipeline.fuse_lora(lora_scale=0.5)
    assert not differ(denoise(pipeline), half)
    pipeline.disable_lora()
    pipeline.delete_adapters("style")
    assert not differ(denoise(pipeline), base)


def test_text_encoder_layers_cannot_be_trained_or_exported(tmp_path: Path) -> None:
    pipeline = make_sensitive_pipeline()
    write_lora(pipeline, tmp_path / "style.safetensors", "diffusers")
    unet = pipeline.unet
    with pytest.raises(UserError, match="adapts the text encoder"):
        export_lora(tmp_path, tmp_path / "out", unet=unet)
    with pytest.raises(UserError, match="adapts the text encoder"):
        add_trainable_lora(unet, None, LoraTrainingOptions(target="all", pretrained=tmp_path))


@pytest.mark.parametrize(
    "key",
    [
        "unet:0:up",
        "conv_in.lora_A",
        "lora_unet_conv_in.hada_w1_a",
        "lora_unet_input_blocks_0_0.lora_up.weight",
        "mid_block.motion_modules.0.processor.to_q_lora.up.weight",
    ],
)
def test_unknown_layout_lists_the_supported_ones(key: str) -> None:
    with pytest.raises(UserError, match=r"unsupported layout.* diffusers, peft .* T2V-Turbo"):
        make_sensitive_pipeline().load_lora_weights({key: torch.zeros(2, 2)})


@pytest.mark.parametrize("name", ["", "300_unet.pt"])
def test_motion_director_lora_lists_the_supported_layouts(tmp_path: Path, name: str) -> None:
    torch.save([torch.zeros(16, 2), torch.zeros(2, 16)], tmp_path / "300_unet.pt")
    with pytest.raises(UserError, match=r"MotionDirector.* diffusers, peft .* T2V-Turbo"):
        make_sensitive_pipeline().load_lora_weights(tmp_path / name)


def test_motion_layers_need_a_motion_branch(tmp_path: Path) -> None:
    adapt(make_sensitive_pipeline()).save_lora_weights(tmp_path)
    unet = make_sensitive_pipeline().unet
    networks = {
        "unet": unet.from_config({**unet.config, "_use_default_values": [], "motion": False}),
        "motion_encoder": None,
    }
    with pytest.raises(UserError, match=r"adapts a motion branch.* --start-motion"):
        load_lora(networks, tmp_path, "style")
