"""Every tensor of a model or LoRA is applied, or loading fails."""

import logging
import shutil
from contextlib import nullcontext
from copy import deepcopy

import pytest
import torch
from diffusers import DiffusionPipeline, WanPipeline, WanTransformer3DModel
from safetensors.torch import load_file, save_file
from transformers import PreTrainedModel

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.loaders.model_folder import EXTRA_FILES
from demo_t2v.loaders.weight_checks import check_component_files
from demo_t2v.motion_pipelines import WanMotionPipeline
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve, resolve_for_config
from demo_t2v.weights.single_file import inspect_single_file
from helpers.backbone_runs import save_wan, wide_transformer
from helpers.community_files import (
    lora_tensors,
    original_name,
    original_weights,
    random_lora,
    save_lora,
)
from helpers.loras import make_adapted
from helpers.tiny_video_models import wan_components

IMAGE_KEYS = (
    "blocks.0.cross_attn.k_img.diff_b",
    "blocks.0.cross_attn.norm_k_img.diff",
    "blocks.0.cross_attn.v_img.lora_down.weight",
    "blocks.0.cross_attn.v_img.lora_up.weight",
    "img_emb.proj.0.diff",
    "img_emb.proj.1.lora_up.weight",
)


def extract_lora(transformer, modulation):
    """Return a LoRA for every parameter, as lightx2v extracts them, and the merged weights."""
    lora, merged = random_lora(transformer, pattern="."), deepcopy(transformer).state_dict()
    tensors = lora_tensors(transformer, lora, "lightx2v")
    for key, weight in merged.items():
        if pair := lora.get(key.removesuffix(".weight")):
            weight += pair[1] @ pair[0]
            continue
        layer, _, kind = original_name(transformer, key).rpartition(".")
        part = {"weight": "diff", "bias": "diff_b", "modulation": modulation}[kind]
        tensors[f"diffusion_model.{layer}.{part}"] = difference = torch.randn_like(weight) / 4
        weight += difference
    return tensors, merged


@pytest.mark.parametrize("modulation", ["diff_m", "modulation.diff"])
def test_extracted_wan_lora_changes_every_parameter(modulation, caplog):
    pipe = WanMotionPipeline(**wan_components())
    base = deepcopy(pipe.transformer.state_dict())
    tensors, merged = extract_lora(pipe.transformer, modulation)
    tensors |= {f"diffusion_model.{key}": torch.ones(2, 2) for key in IMAGE_KEYS}
    pipe.load_lora_weights(tensors)
    assert "image embeddings" in caplog.text or modulation != "diff_m"
    pipe.unload_lora_weights()
    torch.testing.assert_close(pipe.transformer.state_dict(), base, atol=0, rtol=0)
    pipe.load_lora_weights(tensors)
    pipe.fuse_lora()
    pipe.unload_lora_weights()
    torch.testing.assert_close(pipe.transformer.state_dict(), merged)


@pytest.mark.parametrize(
    "layer", ["blocks.0.ffn.net.0.proj", "condition_embedder.time_proj", "proj_out"]
)
def test_full_difference_of_a_linear_layer_is_applied_at_its_smaller_rank(layer):
    pipe = WanMotionPipeline(**wan_components())
    weight = pipe.transformer.get_parameter(f"{layer}.weight")
    expected = weight.detach() + (difference := torch.randn_like(weight))
    tensors = lora_tensors(pipe.transformer, random_lora(pipe.transformer, pattern="attn"))
    name = original_name(pipe.transformer, layer)
    pipe.load_lora_weights(tensors | {f"diffusion_model.{name}.diff": difference}, "a")
    assert pipe.transformer.get_submodule(layer).r["a"] == min(weight.shape)
    pipe.fuse_lora()
    torch.testing.assert_close(weight.detach(), expected)


@pytest.mark.parametrize(("trained", "used"), [(4, 12), (12, 4)])
def test_patch_embedding_carries_over_between_text_and_image_models(trained, used):
    parts = wan_components()
    config = {**parts["transformer"].config, "in_channels": used, "_use_default_values": []}
    transformer = WanTransformer3DModel.from_config(config)
    before = transformer.patch_embedding.weight.detach().clone()
    difference = torch.randn(len(before), trained, *before.shape[2:])
    tensors = lora_tensors(transformer, random_lora(transformer))
    pipe = WanMotionPipeline(**parts | {"transformer": transformer})
    pipe.load_lora_weights(tensors | {"diffusion_model.patch_embedding.diff": difference})
    before[:, :4] += difference[:, :4]
    torch.testing.assert_close(transformer.patch_embedding.weight.data, before)


@pytest.mark.parametrize(
    "key",
    [
        "diffusion_model.blocks.0.self_attn.q.dora_scale",
        "diffusion_model.blocks.0.self_attn.q.lora_magnitude_vector",
        "diffusion_model.blocks.0.self_attn.q.lokr_w1",
        "diffusion_model.blocks.0.self_attn.norm_q.diff",
        "diffusion_model.ref_conv.diff",
        "text_encoder.encoder.block.0.q.lora_B.weight",
    ],
)
def test_wan_lora_with_a_tensor_that_cannot_be_applied_is_refused(key):
    pipe = WanMotionPipeline(**wan_components())
    tensors = lora_tensors(pipe.transformer, random_lora(pipe.transformer))
    with pytest.raises(ModelError, match="state dict"):
        pipe.load_lora_weights(tensors | {key: torch.ones(3, 3)})
    assert not pipe.get_list_adapters()


def test_fp8_markers_of_a_lora_are_ignored_but_text_encoder_layers_are_not():
    pipe = WanMotionPipeline(**wan_components())
    tensors = lora_tensors(pipe.transformer, random_lora(pipe.transformer))
    with pytest.raises(ModelError, match="text encoder"):
        pipe.load_lora_weights(tensors | {"lora_te_encoder_q.lora_up.weight": torch.ones(3, 3)})
    pipe.load_lora_weights(tensors | {"scaled_fp8": torch.zeros(2)}, "a")
    assert pipe.get_active_adapters() == ["a"]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float8_e4m3fn])
def test_rounded_copy_is_not_another_set_of_weights(tmp_path, dtype):
    weight, copy = torch.randn(64, 64) / 50, tmp_path / "copy.safetensors"
    save_file({"weight": weight}, tmp_path / "model.safetensors")
    save_file({"weight": weight.to(dtype)}, copy)
    check_component_files(tmp_path, None)
    save_file({"weight": (weight + 0.005).to(dtype)}, copy)
    with pytest.raises(ModelError, match="two different sets"):
        check_component_files(tmp_path, None)


def test_missing_text_encoder_tensor_is_found_while_logging_is_disabled(tmp_path):
    model, original = save_wan(tmp_path, experts=1), vars(PreTrainedModel)["from_pretrained"]
    tensors = load_file(file := model / "text_encoder/model.safetensors", backend="pread")
    del tensors[key := "encoder.block.0.layer.0.SelfAttention.v.weight"]
    save_file(tensors, file, {"format": "pt"})
    logging.disable(logging.WARNING)
    try:
        with pytest.raises(ModelError, match=f"text_encoder: 1 tensors are missing .{key}"):
            WanMotionPipeline.from_pretrained(model)
    finally:
        logging.disable(logging.NOTSET)
    assert vars(PreTrainedModel)["from_pretrained"] is original


def test_loading_wan_does_not_warn_about_sharding(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("transformers"), "handlers", [caplog.handler])
    WanMotionPipeline.from_pretrained(save_wan(tmp_path, experts=1))
    assert "not sharded" not in caplog.text


def test_peft_lora_without_its_config_needs_a_strength(tmp_path):
    model = str(save_wan(tmp_path / "wan", experts=1))
    file = save_lora(tmp_path / "adapter_model.safetensors", wide_transformer(), layout="peft")
    with pytest.raises(ModelError, match=r"adapter_config\.json.*--lora-strength"):
        resolve_for_config(InferenceConfig(model=model, lora=file))
    assert resolve_for_config(InferenceConfig(model=model, lora=file, lora_strength=1.0)).loras


@pytest.mark.parametrize("name", ["diffusion_pytorch_model.safetensors", "tuned.safetensors"])
def test_two_different_sets_of_weights_are_refused(tmp_path, name):
    pipe = WanPipeline(**wan_components())
    pipe.save_pretrained(tmp_path, max_shard_size="30KB")
    weights, file = pipe.transformer.state_dict(), tmp_path / "transformer" / name
    save_file({key: weight.bfloat16() for key, weight in weights.items()}, file)
    WanMotionPipeline.from_pretrained(tmp_path)  # a rounded copy is the same model
    weights["blocks.0.attn1.to_q.weight"] += 1e-4
    file.unlink()
    save_file(weights, file)
    with pytest.raises(ModelError, match=name):
        WanMotionPipeline.from_pretrained(tmp_path)


def test_fine_tune_next_to_a_single_file_is_refused_but_a_lora_is_not(flat_folder, tmp_path):
    folder = shutil.copytree(flat_folder, tmp_path / "model")
    (file,) = folder.glob("unet/*.safetensors")
    make_adapted().save_lora_weights(folder / "unet")
    DemoPipeline.from_pretrained(folder)
    save_file({k: w + 1 for k, w in load_file(file).items()}, file.with_stem("tuned"))
    with pytest.raises(ModelError, match="tuned"):
        DemoPipeline.from_pretrained(folder)


@pytest.mark.parametrize("key", ["up_blocks.7.resnets.0.conv1.bias", "fps_embedding.weight"])
def test_layers_that_the_config_lacks_are_refused(flat_folder, tmp_path, key):
    folder = shutil.copytree(flat_folder, tmp_path / "model")
    (file,) = folder.glob("unet/*.safetensors")
    save_file(load_file(flat_folder / "unet" / file.name) | {key: torch.ones(2)}, file)
    with pytest.raises(ModelError, match=key):
        DemoPipeline.from_pretrained(folder)


@pytest.mark.parametrize(
    ("key", "is_refused"),
    [
        ("model_type.Wan2_1-FLF2V-14B-720P", False),
        ("vae.decoder.conv1.weight", False),
        ("img_emb.proj.1.weight", False),
        ("img_emb.emb_pos", True),
        ("fps_embedding.weight", True),
    ],
)
def test_transformer_file_may_have_only_extra_tensors_without_effect(tmp_path, key, is_refused):
    transformer, file = wide_transformer(), tmp_path / "wan.safetensors"
    save_file(original_weights(transformer) | {key: torch.ones(2)}, file)
    with pytest.raises(ModelError, match="has no") if is_refused else nullcontext():
        assert inspect_single_file(file, transformer, "wan").sizes


def test_cached_copy_for_training_gets_the_properties_that_it_lacks(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (resolve("sprites-fast", to_train=True).folder / "properties.json").unlink()
    assert resolve("sprites-fast", to_train=True).properties == resolve("sprites").properties


@pytest.mark.parametrize("name", ["tiny", pytest.param("sprites", marks=pytest.mark.slow)])
def test_properties_survive_a_round_trip_through_diffusers(tmp_path, name):
    original = resolve(name)
    DemoPipeline.from_pretrained(name).save_pretrained(tmp_path / "first")
    loaded = DiffusionPipeline.from_pretrained(tmp_path / "first", trust_remote_code=True)
    loaded.save_pretrained(tmp_path / "second")
    for file in EXTRA_FILES:
        assert (tmp_path / "second" / file).exists() == (original.folder / file).exists()
    assert resolve(str(tmp_path / "second")).properties == original.properties
    assert original.properties.grammar == name


@pytest.mark.parametrize("text", ["{", '{"version": 2}', '{"lora": {"lr": -1}}'])
def test_invalid_properties_are_refused(flat_folder, tmp_path, text):
    folder = shutil.copytree(flat_folder, tmp_path / "model")
    fingerprint = resolve(str(folder)).fingerprint
    (folder / "properties.json").write_text(text)
    assert resolve(str(folder)).fingerprint == fingerprint
    with pytest.raises(ModelError, match=r"properties\.json"):
        DemoPipeline.from_pretrained(folder)


def test_saving_keeps_the_users_code(flat_folder, tmp_path):
    code = "from demo_t2v import DemoPipeline\n\n\nclass Mine(DemoPipeline):\n    pass\n"
    (tmp_path / "pipeline.py").write_text(code)
    for _ in range(2):
        DemoPipeline.from_pretrained(flat_folder).save_pretrained(tmp_path)
    assert (tmp_path / "pipeline.py").read_text() == code
    assert len([*tmp_path.glob("*.py")]) == 2
    loaded = DiffusionPipeline.from_pretrained(tmp_path, trust_remote_code=True)
    assert isinstance(loaded, DemoPipeline)
