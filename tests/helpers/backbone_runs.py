"""Generates one tiny video with the CLI's runner, or the same video with plain diffusers."""

from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from diffusers import UniPCMultistepScheduler, WanPipeline
from numpy.typing import NDArray
from safetensors.torch import load_file, save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.inference import model_loading
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.loaders.offloading import enable_group_offload
from demo_t2v.weights.resolve import resolve_for_config
from helpers.tiny_video_models import wan_components, wan_transformer

RECIPE = {"num_inference_steps": 4, "guidance_scale": 1.0}
SIZE = {"height": 16, "width": 16, "num_frames": 5}
FLAGS = ("--height", 16, "--width", 16, "--frames", 5, "--steps", 4, "--guidance", 1)
PROMPT = "a car"


def wide_transformer(**options: Any) -> Any:
    """Create a Wan transformer that is wide enough for Q8_0 blocks, with non-trivial norms."""
    transformer = wan_transformer(**{"attention_head_dim": 16, "ffn_dim": 32} | options)
    for block in transformer.blocks:
        torch.nn.init.normal_(block.norm2.weight, 1.0, 0.3)
    return transformer


def save_wan(folder: Path, experts: int = 2) -> Path:
    """Save a tiny Wan 2.2 A14B, or a Wan 2.1 if it has one expert."""
    scheduler = UniPCMultistepScheduler(
        prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=5.0
    )
    parts = wan_components() | {"scheduler": scheduler, "transformer": wide_transformer()}
    if experts == 2:
        parts |= {"transformer_2": wide_transformer(), "boundary_ratio": 0.875}
        # The high-noise steps are short, so this expert would otherwise not change 8-bit pixels.
        parts["transformer"].proj_out.weight.detach().mul_(10)
    WanPipeline(**parts).save_pretrained(folder)
    return folder


def amplify_text_attention(folder: Path) -> Path:
    """Make the 8-bit frames of a saved random model depend on its prompts.

    Otherwise, the biases and hundreds of padding tokens outweigh the few tokens of a prompt.
    """
    for file in list(folder.glob("*/diffusion_pytorch_model.safetensors")):
        if file.parent.name == "text_encoder":  # LTX-2's second copy must equal the first
            continue
        weights = load_file(file, backend="pread")
        for name, weight in weights.items():
            if name.endswith(("bias", "learnable_registers")):
                weight.zero_()
            elif name.endswith("attn2.to_v.weight"):
                weight.mul_(100)
        save_file(weights, file, {"format": "pt"})
    return folder


def load_runner(model: Path, **options: Any) -> Runner:
    config = InferenceConfig(model=str(model), device="cpu", **RECIPE | SIZE | options)
    return model_loading.load_runner(resolve_for_config(config), config)


def run(runner: Runner) -> NDArray[np.float32]:
    """Return the frames (1, F, H, W, 3) before they are rounded to 8 bits."""
    return np.asarray(runner.denoise(make_jobs([("1", PROMPT)], 1, 0, runner.config)).latents)


def run_diffusers(pipeline: Any, **options: Any) -> NDArray[np.float32]:
    """Call a plain Wan pipeline with the seed and settings of `run`."""
    (job,) = make_jobs([("1", PROMPT)], 1, 0)
    pipeline.set_progress_bar_config(disable=True)
    generator = torch.Generator().manual_seed(job.seed)
    return np.asarray(pipeline(PROMPT, generator=generator, **RECIPE | SIZE | options).frames)


def offload_groups_on_cpu(pipeline: Any) -> None:
    """Enable group offloading without a GPU, which diffusers 0.37 expects."""
    cpu = torch.device("cpu")
    with mock.patch("torch.accelerator.current_accelerator", return_value=cpu):
        enable_group_offload(pipeline, cpu)
