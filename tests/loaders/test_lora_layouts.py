"""Loading ModelScopeT2V LoRAs in third-party formats: MCM, T2V-Turbo, diffusers and kohya."""

import json
import shutil
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import UNet3DConditionModel
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.loaders.lora.demo_keys import list_adaptable_layers
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve_for_config
from helpers import in_process
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import changed, differ, in_one_step, latents_of
from helpers.tiny_networks import TINY, tiny_unet
from helpers.variations import extended

GUIDANCE = "time_embedding.cond_proj"


@pytest.fixture(scope="module")
def diffusers_unet() -> UNet3DConditionModel:
    """The equivalent diffusers UNet, with a guidance scale embedding."""
    return UNet3DConditionModel(
        block_out_channels=TINY["block_out_channels"], layers_per_block=1, norm_num_groups=8,
        cross_attention_dim=TINY["cross_attention_dim"], attention_head_dim=8,
        down_block_types=("CrossAttnDownBlock3D", "DownBlock3D"),
        up_block_types=("UpBlock3D", "CrossAttnUpBlock3D"), time_cond_proj_dim=256,
    )  # fmt: skip


@pytest.fixture(scope="module")
def turbo(diffusers_unet: nn.Module, tmp_path_factory: Any) -> tuple[Path, dict[str, Tensor]]:
    """A LoRA in T2V-Turbo's format, and the update B A of each layer.

    A layer's rank is capped by its input and output channel counts.
    """
    generator, tensors, updates = torch.Generator().manual_seed(0), [], {}
    for name in list_adaptable_layers(diffusers_unet):
        weight = diffusers_unet.get_parameter(f"{name}.weight")
        out, into, *kernel = weight.shape
        rank = min(5, out, into)
        up = torch.randn(out, rank, *[1] * len(kernel), generator=generator) / 10
        down = torch.randn(rank, into, *kernel, generator=generator) / 10
        tensors += [nn.Parameter(up), nn.Parameter(down)]
        updates[name] = (up.flatten(1) @ down.flatten(1)).view(weight.shape)
    folder = tmp_path_factory.mktemp("turbo")
    torch.save(tensors, folder / "unet_lora.pt")
    return folder, updates


@pytest.fixture(scope="module")
def mcm(diffusers_unet: nn.Module, tmp_path_factory: Any) -> tuple[Path, dict[str, Tensor]]:
    """A LoRA saved by peft as in MCM, and the update (alpha / r) B A with alpha 8 and r 4.

    MCM adapts all layers except the temporal convolutions.
    """
    ends = ("to_q", "to_k", "to_v", "to_out.0", "proj_in", "proj_out", "ff.net.0.proj", "ff.net.2")
    ends += ("conv1", "conv2", "conv_shortcut", "samplers.0.conv", "time_emb_proj")
    names = [
        n
        for n in list_adaptable_layers(diffusers_unet)
        if n.endswith(ends) and ".temp_convs." not in n
    ]
    settings = LoraConfig(r=4, lora_alpha=8, target_modules=names)
    student = get_peft_model(deepcopy(diffusers_unet), settings)
    generator = torch.Generator().manual_seed(0)
    for name, weight in student.named_parameters():
        if ".lora_B." in name:
            weight.data = torch.randn(weight.shape, generator=generator) / 10
    folder = tmp_path_factory.mktemp("mcm")
    student.save_pretrained(folder)
    tensors, updates = load_file(folder / "adapter_model.safetensors"), {}
    for name in names:
        down, up = (tensors[f"base_model.model.{name}.lora_{which}.weight"] for which in "AB")
        shape = (len(up), *down.shape[1:])
        updates[name] = 2 * (up.flatten(1) @ down.flatten(1)).view(shape)
    return folder, updates


@pytest.fixture
def pipeline(tiny_pipeline: DemoPipeline) -> DemoPipeline:
    """A DEMO pipeline with the same layers as the diffusers UNet."""
    sizes = {"attention": (True, False), "norm_num_groups": 8, "num_input_heads": 8}
    return in_one_step(changed(tiny_pipeline, unet=tiny_unet(**sizes)))


def assert_adds(pipeline: DemoPipeline, adapter: Path, updates: dict[str, Tensor]) -> None:
    """Assert that fusing the LoRA adds exactly `updates` and changes no other weight."""
    before = {name: weight.clone() for name, weight in pipeline.unet.state_dict().items()}
    base = latents_of(pipeline)
    pipeline.load_lora_weights(adapter)
    adapted = latents_of(pipeline)
    assert differ(adapted, base)
    pipeline.fuse_lora()
    pipeline.unload_lora_weights()
    for name, weight in pipeline.unet.named_parameters():
        expected = before[name] + updates.get(name.removesuffix(".weight"), torch.zeros(()))
        torch.testing.assert_close(weight, expected, rtol=1e-3, atol=1e-4)
    torch.testing.assert_close(latents_of(pipeline), adapted, rtol=1e-3, atol=1e-3)


def test_t2v_turbo_matrices_follow_the_diffusers_layer_order(
    pipeline: DemoPipeline, turbo: tuple[Path, dict[str, Tensor]]
) -> None:
    folder, updates = turbo
    assert_adds(pipeline, folder, {n: w for n, w in updates.items() if n != GUIDANCE})


def test_t2v_turbo_defaults_to_no_guidance(
    pipeline: DemoPipeline, turbo: tuple[Path, dict[str, Tensor]], tmp_path: Path, caplog: Any
) -> None:
    folder, updates = turbo
    pipeline.register_to_config(guidance_scale=7.0)
    pipeline.save_pretrained(model := tmp_path / "model")
    done = in_process.run(
        tmp_path, "generate", "a", "--model", model, "--lora", folder, "--steps", 1
    )
    assert done.returncode == 0, done.stderr
    record = json.loads((tmp_path / "outputs/manifest.jsonl").read_bytes())
    assert record["settings"]["guidance_scale"] == 1
    assert caplog.text.count("is a T2V-Turbo LoRA, so it defaults to --guidance 1.") == 1
    assert "WARNING" not in caplog.text

    def get_scale(lora: Path, **options: Any) -> float:
        config = InferenceConfig(model=str(model), lora=str(lora), **options)
        return resolve_for_config(config).resolve_config(config).guidance_scale

    assert get_scale(folder, guidance_scale=3.0) == 3
    assert get_scale(folder, lora_strength=0.0) == 7
    tensors, start = torch.load(folder / "unet_lora.pt"), 2 * [*updates].index(GUIDANCE)
    torch.save(tensors[:start] + tensors[start + 2 :], tmp_path / "style.pt")
    assert get_scale(tmp_path / "style.pt") == 7


@pytest.mark.slow
def test_mcm_repository_loads_from_the_hub(
    pipeline: DemoPipeline, mcm: tuple[Path, dict[str, Tensor]], tmp_path: Path
) -> None:
    folder, updates = mcm
    shutil.copytree(folder, tmp_path / "hub/org/adapter")
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        assert_adds(pipeline, "org/adapter", updates)


@pytest.mark.slow
@pytest.mark.parametrize(
    "form", ["peft subfolder", extended("standalone"), "kohya", extended("diffusers")]
)
def test_mcm_weights_load_in_other_formats(
    pipeline: DemoPipeline, mcm: tuple[Path, dict[str, Tensor]], tmp_path: Path, form: str
) -> None:
    """Alpha is 8 and the rank is 4. Only the standalone file does not record alpha."""
    folder, updates = mcm
    state = load_file(folder / "adapter_model.safetensors")
    if form in ("peft subfolder", "standalone"):  # MCM's `unet_lora`
        state = {f"unet.{name}": tensor for name, tensor in state.items()}
        if form == "standalone":
            updates = {name: update / 2 for name, update in updates.items()}
        else:
            shutil.copy(folder / "adapter_config.json", tmp_path)
    else:
        kohya = form == "kohya"
        first, ends = ("lora_unet.", "lora_%s") if kohya else ("unet.", "lora.%s")
        plain = {name.removeprefix("base_model.model."): w for name, w in state.items()}
        layers = {name: first + name for name in updates}
        if kohya:
            layers = {name: layer.replace(".", "_") for name, layer in layers.items()}
        state = {f"{layer}.alpha": torch.tensor(8.0) for layer in layers.values()}
        for name, layer in layers.items():
            for which, direction in (("A", "down"), ("B", "up")):
                end = f"{ends % direction}.weight"
                state[f"{layer}.{end}"] = plain[f"{name}.lora_{which}.weight"]
    (tmp_path / "unet_lora").mkdir()
    save_file(state, tmp_path / "unet_lora/pytorch_lora_weights.safetensors")
    assert_adds(pipeline, tmp_path / "unet_lora", updates)


def test_invalid_third_party_lora_is_rejected(
    pipeline: DemoPipeline,
    mcm: tuple[Path, dict[str, Tensor]],
    turbo: tuple[Path, dict[str, Tensor]],
    tmp_path: Path,
) -> None:
    folder = Path(shutil.copytree(mcm[0], tmp_path / "mcm"))
    tensors = load_file(folder / "adapter_model.safetensors", backend="pread")
    layer = "base_model.model.mid_block.temp_convs.7.conv1.2"
    tensors |= {f"{layer}.lora_{which}.weight": torch.zeros(4, 4) for which in "AB"}
    save_file(tensors, folder / "adapter_model.safetensors")
    with pytest.raises(UserError, match=r"2 unexpected: unet\.mid_block\.temp_convs\.7\.conv1\.2"):
        pipeline.load_lora_weights(folder)
    (folder / "adapter_config.json").write_text("[]")
    with pytest.raises(UserError, match=r"adapter_config\.json must contain a JSON object"):
        pipeline.load_lora_weights(folder)
    (folder / "adapter_config.json").unlink()
    with pytest.raises(UserError, match=r"adapter_config\.json is missing"):
        pipeline.load_lora_weights(folder)
    matrices = torch.load(turbo[0] / "unet_lora.pt")
    for wrong, message in (
        (matrices[:-4], rf"LoRA tensors for this UNet .* but got {len(matrices) - 4}"),
        ([*matrices[:2][::-1], *matrices[2:]], "matrices of conv_in have shapes"),
        ({"a": matrices[0]}, "has an unsupported layout"),
        ([json.JSONDecoder], r"unet_lora\.pt.* PyTorch file"),
    ):
        torch.save(wrong, tmp_path / "unet_lora.pt")
        with pytest.raises(UserError, match=message):
            pipeline.load_lora_weights(tmp_path / "unet_lora.pt")
    assert pipeline.get_list_adapters() == {}
