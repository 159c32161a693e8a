"""Runs the sampling loop on the simulated GPU, and prints what it saw as JSON."""

import json
import traceback
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import torch
from diffusers import KDPM2AncestralDiscreteScheduler

import fake_gpu
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.models.device_layers import scaled_dot_product_attention
from helpers.pipelines import latents_of
from helpers.tiny_networks import FLAT
from helpers.tiny_pipeline import make_tiny_pipeline
from helpers.training_waits import must_wait

TIMELINE = {"motion_prompt": "0: rises; 2: falls", "num_frames": 3, "window_frames": 2}


def count_waits(pipeline):
    """Count the waits of the second step of a timeline in windows, by function."""
    waits, finished, compute = Counter(), [], fake_gpu.compute

    def counted(op, *args, **kwargs):
        if len(finished) == 1 and must_wait(op, args, kwargs):
            frames = traceback.extract_stack()
            waits[[f.name for f in frames if "demo_t2v" in Path(f.filename).parts][-1]] += 1
        return compute(op, *args, **kwargs)

    def end_step(_pipeline, step, _timestep, tensors):
        finished.append(step)
        return tensors

    with patch.object(fake_gpu, "compute", counted):
        latents_of(pipeline, num_inference_steps=2, callback_on_step_end=end_step, **TIMELINE)
    return waits


def list_cudnn_settings():
    """Return whether attention may use cuDNN with gradients, without them, and afterward."""
    seen, attend = [], torch.nn.functional.scaled_dot_product_attention

    def record(*args, **kwargs):
        seen.append(torch.backends.cuda.cudnn_sdp_enabled())
        return attend(*args, **kwargs)

    x = torch.randn(1, 1, 64, 8).to(fake_gpu.KIND)
    with patch.object(torch.nn.functional, "scaled_dot_product_attention", record):
        for has_gradients in (True, False):
            with torch.set_grad_enabled(has_gradients):
                scaled_dot_product_attention(x, x, x)
    return [*seen, torch.backends.cuda.cudnn_sdp_enabled()]


def observe():
    pipeline = make_tiny_pipeline(**FLAT)
    config, errors, waits = pipeline.scheduler.config, {}, {}
    for name in ("ddim", "dpm++", "unipc", "euler", "euler_a", "heun", "lcm", "ddpm"):
        pipeline.scheduler = make_scheduler(name, config)
        options = {"num_frames": 1, "callback_on_step_end": lambda *args: args[-1]}
        options["callback_on_step_end_tensor_inputs"] = ["clean"]
        expected = latents_of(pipeline.to("cpu"), **options)
        actual = latents_of(pipeline.to(fake_gpu.KIND), **options).cpu()
        errors[name] = float((actual - expected).norm() / expected.norm())
        if name in ("ddim", "dpm++"):
            waits[name] = count_waits(pipeline)
    fake_gpu.gpu.has_float64 = False  # as on MPS, while this scheduler's timesteps are float64
    pipeline.scheduler = KDPM2AncestralDiscreteScheduler.from_config(config, use_karras_sigmas=True)
    actual = latents_of(pipeline, num_frames=1).cpu()
    expected = latents_of(pipeline.to("cpu"), num_frames=1)
    errors["float64"] = float((actual - expected).norm() / expected.norm())
    return {"errors": errors, "waits": waits, "cudnn": list_cudnn_settings()}


if __name__ == "__main__":
    fake_gpu.install()
    print(json.dumps(observe()))
