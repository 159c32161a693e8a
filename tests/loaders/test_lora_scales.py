"""Every way to import or export a LoRA applies the same scale to each layer.

The ranks, alphas and strengths all differ, so that no two formulas give the same weights.
"""

import json
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from demo_t2v.loaders.lora.demo import merge_lora
from demo_t2v.loaders.lora.files import read_lora
from demo_t2v.models.unet import DemoUNet
from demo_t2v.weights.convert.lora_export import export_lora
from helpers.backbone_runs import load_runner
from helpers.sensitive_model import make_sensitive_pipeline

LAYERS = {
    "time_embedding.linear_1": (3, 5, "time_embed_0"),
    "time_embedding.linear_2": (3, 0, "time_embed_2"),
    "conv_in": (2, 7, "input_blocks_0_0"),
    "mid_block.temp_convs.0.conv1.2": (6, 5, "middle_block_0_temopral_conv_conv1_2"),
}
"""The rank, alpha and ComfyUI name of each layer."""


def get_weights(unet: nn.Module) -> dict[str, Tensor]:
    return {name: unet.get_submodule(name).weight.detach().flatten(1).clone() for name in LAYERS}


def write_lora(file: Path, unet: nn.Module, rslora: bool = False) -> dict[str, Tensor]:
    """Write a random LoRA, and return the update (out, in * kernel) of each layer."""
    tensors = {}
    updates = {}
    for name, (rank, alpha, _) in LAYERS.items():
        out, into, *kernel = unet.get_submodule(name).weight.shape
        down = torch.randn(rank, into, *kernel) / 4
        up = torch.randn(out, rank, *[1] * len(kernel)) / 4
        tensors |= {f"unet.{name}.lora_A.weight": down, f"unet.{name}.lora_B.weight": up}
        scale = alpha / (rank**0.5 if rslora else rank)
        updates[name] = scale * up.flatten(1) @ down.flatten(1)
    settings = {
        "unet.r": 3,
        "unet.lora_alpha": 5,
        "unet.rank_pattern": {"conv_in": 2, "conv1.2": 6},
        "unet.alpha_pattern": {"conv_in": 7, "linear_2": 0},
        "unet.use_rslora": rslora,
    }
    save_file(tensors, file, {"lora_adapter_metadata": json.dumps(settings)})
    return updates


@pytest.mark.parametrize("rslora", [False, True])
@pytest.mark.parametrize("route", ["file", "state dict", "merge", "peft export"])
def test_each_layer_keeps_its_scale(tmp_path: Path, route: str, rslora: bool) -> None:
    pipeline = make_sensitive_pipeline()
    unet = pipeline.unet
    file = tmp_path / "lora.safetensors"
    updates = write_lora(file, unet, rslora)
    expected = {name: weight + updates[name] for name, weight in get_weights(unet).items()}
    if route == "merge":
        merge_lora(unet, file, "unet")
    elif route == "peft export":
        export_lora(file, tmp_path / "out", unet=unet)
        PeftModel.from_pretrained(unet, tmp_path / "out").merge_and_unload()
    else:
        pipeline.load_lora_weights(file if route == "file" else pipeline.lora_state_dict(file))
        pipeline.fuse_lora()
    torch.testing.assert_close(get_weights(unet), expected)


@pytest.mark.parametrize("rslora", [False, True])
def test_comfyui_export_keeps_the_scale_of_each_layer(tmp_path: Path, rslora: bool) -> None:
    """ComfyUI always scales by alpha / rank."""
    unet = make_sensitive_pipeline().unet
    updates = write_lora(tmp_path / "lora.safetensors", unet, rslora)
    export_lora(tmp_path / "lora.safetensors", tmp_path / "out", unet=unet)
    tensors = load_file(tmp_path / "out/comfyui.safetensors")
    for name, (rank, _, key) in LAYERS.items():
        up = tensors[f"lora_unet_{key}.lora_up.weight"].flatten(1)
        down = tensors[f"lora_unet_{key}.lora_down.weight"].flatten(1)
        alpha = tensors[f"lora_unet_{key}.alpha"]
        torch.testing.assert_close(alpha / rank * up @ down, updates[name])


def test_each_lora_of_a_demo_model_has_its_own_strength(flat_folder: Path, tmp_path: Path) -> None:
    unet = DemoUNet.from_pretrained(flat_folder / "unet")
    expected = get_weights(unet)
    strengths = [0.25, 0.0, -1.5]
    files = [tmp_path / f"{index}.safetensors" for index in range(3)]
    for file, strength in zip(files, strengths, strict=True):
        for name, update in write_lora(file, unet).items():
            expected[name] += strength * update
    pipeline = load_runner(flat_folder, lora=[*map(str, files)], lora_strength=strengths).pipeline
    pipeline.fuse_lora()
    torch.testing.assert_close(get_weights(pipeline.unet), expected)


def test_alpha_pattern_matches_whole_names_at_the_end(tmp_path: Path) -> None:
    settings = {"lora_alpha": 3, "alpha_pattern": {"proj": 10}}
    expected = {"proj": 10, "net.proj": 10, "time_emb_proj": 3, "proj_out": 3, "proj.0": 3}
    tensors = {f"{layer}.lora_A.weight": torch.ones(4, 2) for layer in expected}
    save_file(tensors, tmp_path / "a.safetensors", {"lora_config": json.dumps(settings)})
    assert read_lora(tmp_path).alphas == expected
