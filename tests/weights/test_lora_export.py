"""Exporting LoRAs for the diffusers pipeline and for ComfyUI."""

import json
import shutil
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import TextToVideoSDPipeline
from peft import PeftModel
from safetensors.torch import load_file, save_file

from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.loaders.lora.demo_keys import list_adaptable_layers
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.lora_export import export_lora
from helpers import in_process
from helpers.diffusers_folder import write_text_to_video_folder
from helpers.pipelines import changed
from helpers.program import assert_one_line
from helpers.sensitive_model import make_sensitive_pipeline
from helpers.tiny_networks import shake, tiny_unet

KEYS = Path(__file__).parents[1] / "data/modelscope_unet_keys.json"
UNET_CONFIG = {"attention": (True, False), "norm_num_groups": 8, "block_out_channels": (32, 64)}
UNET_CONFIG |= {"num_input_heads": 8}
"""The config of the UNet that `write_text_to_video_folder` saves."""


def adapter(pipeline: DemoPipeline, target: Any, folder: Path) -> DemoPipeline:
    """Return a pipeline with a LoRA of rank 4 and alpha 6, and save the LoRA to `folder`."""
    encoder = deepcopy(pipeline.motion_encoder)
    adapted = changed(pipeline, unet=tiny_unet(**UNET_CONFIG), motion_encoder=encoder)
    add_lora(adapted.unet, adapted.motion_encoder, target, rank=4, alpha=6)
    shake(adapted.unet, seed=2)
    adapted.save_lora_weights(folder)
    return adapted


def test_diffusers_pipeline_loads_the_shared_layers(
    tiny_pipeline: DemoPipeline, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    adapted = adapter(tiny_pipeline, "network", tmp_path / "own")
    export_lora(tmp_path / "own", tmp_path / "out", unet=tiny_unet(**UNET_CONFIG, motion=False))
    network, _, _ = write_text_to_video_folder(tmp_path / "base")
    pipe = TextToVideoSDPipeline(
        vae=tiny_pipeline.vae, text_encoder=tiny_pipeline.content_encoder, unet=deepcopy(network),
        tokenizer=tiny_pipeline.tokenizer, scheduler=tiny_pipeline.scheduler,
    )  # fmt: skip
    pipe.unet = PeftModel.from_pretrained(pipe.unet, tmp_path / "out")
    video = pipe("a car", height=32, width=32, num_frames=2, num_inference_steps=1)
    assert video.frames.shape == (1, 2, 32, 32, 3)
    merged, trained = pipe.unet.merge_and_unload(), dict(adapted.unet.named_parameters())
    for layer in list_adaptable_layers(network):
        before, after = (each.get_parameter(f"{layer}.weight") for each in (network, merged))
        up, down = (trained[f"{layer}.lora_{which}.default.weight"] for which in "BA")
        update = 1.5 * (up.flatten(1) @ down.flatten(1)).view(before.shape)
        torch.testing.assert_close(after, before + update, rtol=1e-3, atol=1e-5)
    assert "only in DEMO" in caplog.text


def test_comfyui_keys_cover_every_modelscope_layer(tmp_path: Path) -> None:
    """ComfyUI expects `lora_unet_` followed by the weight name, with `.` replaced by `_`."""
    with torch.device("meta"):
        network = DemoUNet(motion=False)
    state = {}
    for layer in list_adaptable_layers(network):
        out, into, *kernel = network.get_parameter(f"{layer}.weight").shape
        state[f"unet.{layer}.lora_A.weight"] = torch.ones(1, into, *kernel)
        state[f"unet.{layer}.lora_B.weight"] = torch.ones(out, 1, *[1] * len(kernel))
    save_file(state, tmp_path / "a.safetensors")
    done = in_process.run(tmp_path, "convert", "a.safetensors", "out", "--dtype", "float16")
    assert done.returncode == 0, done.stderr
    found = load_file(tmp_path / "out/comfyui.safetensors")
    assert {tensor.dtype for name, tensor in found.items() if "alpha" not in name} == {torch.half}
    shapes = json.loads(KEYS.read_text("utf-8"))
    matrices = {name: shape for name, shape in shapes.items() if len(shape) > 1}
    for name, (out, into, *kernel) in matrices.items():
        module = name.removesuffix(".weight").replace(".op", ".0.op")  # ComfyUI's blocks are lists
        key = "lora_unet_" + module.replace(".", "_")
        assert found.pop(f"{key}.alpha") == 1
        assert found.pop(f"{key}.lora_up.weight").numel() == out
        assert found.pop(f"{key}.lora_down.weight").numel() == into * torch.Size(kernel).numel()
    assert not found


def test_incompatible_lora_cannot_be_exported(tmp_path: Path) -> None:
    for target in ("motion", "all"):
        pipeline = make_sensitive_pipeline()
        add_lora(pipeline.unet, pipeline.motion_encoder, target)
        pipeline.save_lora_weights(tmp_path / target)
    for words, message in (
        (["motion"], "motion branch"),
        (["all"], "ModelScopeT2V UNet"),
        (["all", "--start-motion"], "--start-motion"),
    ):
        done = in_process.run(tmp_path, "convert", words[0], "out", *words[1:])
        assert_one_line(done, 2, words[0], message)
        assert "shape" not in done.stderr
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_lora_of_a_built_in_model_is_refused_with_a_way_to_merge_it(tmp_path: Path) -> None:
    config = {"task": "denoiser", "base": "sprites", "log_dir": "run", "lora": {"rank": 1}}
    config |= {"train_dataset": {"type": "sprites", "clips": 1}, "num_frames": 2, "lr": 0.01}
    config |= {"num_steps": 1, "batch_size": 1, "regularization_weight": 0, "tensorboard": None}
    (tmp_path / "train.yaml").write_text(json.dumps(config))
    done = in_process.run(tmp_path, "train", "--config", "train.yaml")
    assert done.returncode == 0, done.stderr
    for source in ("run/final", "run/checkpoints/00000001"):
        done = in_process.run(tmp_path, "convert", source, "out")
        assert_one_line(done, 2, "built-in model `sprites`", "`demo-t2v convert run out`")
    assert in_process.run(tmp_path, "convert", "run", "out").returncode == 0
    assert (tmp_path / "out/model_index.json").is_file()
    shutil.rmtree(tmp_path / "run/checkpoints")
    done = in_process.run(tmp_path, "convert", "run", "other")
    assert_one_line(done, 2, "built-in model `sprites`")
