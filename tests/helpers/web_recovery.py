"""Web UI requests that run out of memory on the simulated GPU."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from demo_t2v.backbones.specs import get_spec_for_pipeline
from demo_t2v.config import InferenceConfig
from demo_t2v.web.server import open_session
from fake_gpu import KIND, gpu

SMALL = {"height": 64, "width": 64, "num_frames": 1, "num_inference_steps": 1, "guidance_scale": 1}


def observe_recovery(model: Any, crowded: bool = False, **options: Any) -> list[Any]:
    """Return the video, placement and hook count of a request before and after a failure.

    If `crowded` is set, the first attempt to move the model back also runs out of memory.
    """
    config = InferenceConfig(model=str(model), dtype="float32", seed=0, **options)
    session = open_session(config, Path.cwd())
    request = session.limits.read_form("generate", "a", "", *session.limits.get_initial_values())
    request = replace(request, options={**request.options, **SMALL})
    pipeline = session.get_model(None).pipeline
    denoiser = getattr(pipeline, get_spec_for_pipeline(pipeline).denoiser)
    networks = [part for part in pipeline.components.values() if isinstance(part, torch.nn.Module)]
    encoder = getattr(pipeline, "text_encoder", None) or pipeline.content_encoder
    layer = [layer for layer in denoiser.modules() if isinstance(layer, torch.nn.Linear)][-1]

    def observe() -> list[Any]:
        on_gpu = []

        def count_weights(*_: Any) -> None:
            on_gpu.append([sum(p.device.type == KIND for p in n.parameters()) for n in networks])

        with encoder.register_forward_pre_hook(count_weights):
            *_, result = session.generate(request)
        count_weights()
        return [hash(result.videos[0].mp4.read_bytes()), on_gpu, len(denoiser._forward_pre_hooks)]

    def fail(*_: Any) -> None:
        raise torch.OutOfMemoryError("out of memory")

    before = observe()
    with layer.register_forward_hook(fail), pytest.raises(torch.OutOfMemoryError):
        list(session.generate(request))
    if crowded:
        calls, allocate = iter([fail]), gpu.allocate
        with mock.patch.object(gpu, "allocate", lambda storage: next(calls, allocate)(storage)):
            assert observe()[0] == before[0]
    return [before, observe()]
