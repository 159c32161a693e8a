"""A small pipeline that is wide enough for the fused kernels, and counts of what it ran."""

import copy
from collections import Counter
from functools import cache

import pytest
import torch
from diffusers import AutoencoderKL
from peft import LoraConfig

from demo_t2v.config import InferenceConfig
from demo_t2v.core import cuda_graphs
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.models import fused_kernels
from demo_t2v.models.kernel_dispatch import Kernels
from demo_t2v.models.unet import DemoUNet
from helpers import kernel_stand_ins
from helpers.pipelines import changed, latents_of
from helpers.tiny_pipeline import make_tiny_pipeline
from helpers.triton_kernels import SMALL_UNET, randomize, relative_error

STEPS = 3
HALF = [torch.float16, torch.bfloat16]
TIMELINE = {"motion_prompt": "0: rises; 2: falls", "num_frames": 5}
only_on_gpu = pytest.mark.parametrize(
    "device", [pytest.param("cuda", marks=pytest.mark.gpu)], indirect=True
)


@cache
def _build_pipeline(levels):
    torch.manual_seed(0)
    sizes = {"block_out_channels": (64, 128)[:levels], "attention": (levels > 1,) * levels}
    sizes |= {"cross_attention_dim": 24, "sample_size": 4 * levels}
    vae = AutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * 2,
        up_block_types=("UpDecoderBlock2D",) * 2,
        block_out_channels=(64, 64),
    )
    unet = DemoUNet(**SMALL_UNET | sizes)
    options = {"num_inference_steps": STEPS, "guidance_scale": 2.0}
    return changed(make_tiny_pipeline(), unet=randomize(unet), vae=randomize(vae), **options)


def make_pipeline(device):
    """Return a new pipeline with the default settings."""
    pipeline = copy.deepcopy(_build_pipeline(1 if device == "cpu" else 2))
    return pipeline.to(device, torch.float32 if device == "cpu" else torch.float16)


def count_calls(device, monkeypatch):
    """Count each kernel that runs, and the graphs' `captures` and `replays`."""
    if device == "cpu":
        kernel_stand_ins.install(monkeypatch)
    elif not fused_kernels.is_supported(torch.device(device), torch.float16):
        pytest.skip("The fused kernels need an NVIDIA GPU from Ampere on.")
    monkeypatch.setattr(fused_kernels, "_tested", {})
    fused_kernels._warn_about_failure.cache_clear()
    counts = Counter()

    def count(owner, method, name=None):
        original = getattr(owner, method)

        def counted(*args):
            result = original(*args)
            counts[name or args[1]] += result is not None
            return result

        monkeypatch.setattr(owner, method, counted)

    count(Kernels, "run")
    count(cuda_graphs, "_capture", "captures")
    count(cuda_graphs._Graph, "replay", "replays")
    return counts


def generate_videos(pipe, videos, on_step=None, **options):
    """Generate one batch as the commands do, and return the frames of each video."""
    config = InferenceConfig(batch_size=videos, **options)
    jobs = make_jobs([(str(number), "a car falls") for number in range(videos)], 1, 0, config)
    return [video.frames for video in Runner(pipe, config).generate_videos(jobs, on_step)]


def add_lora(pipe, name="default"):
    torch.manual_seed(len(name))
    layers = ["to_q", "to_out.0", "proj", "conv1.2", "resnets.0.conv2"]
    config = LoraConfig(r=2, lora_alpha=8, target_modules=layers, init_lora_weights=False)
    pipe.unet.add_adapter(config, name)


def assert_matches_pytorch(pipe, run=latents_of):
    """Check that kernels and graphs change the result of `run` only by rounding, and return it."""
    actual = run(pipe)
    has_graphs, pipe.cuda_graphs = pipe.cuda_graphs, False
    pipe.disable_fused_kernels()
    expected = run(pipe)
    pipe.enable_fused_kernels()
    pipe.cuda_graphs = has_graphs
    assert relative_error(actual, expected) < (1e-4 if actual.is_cpu else 1e-2)
    return actual
