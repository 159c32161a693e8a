"""Run the official code from a clone, whose files stay unchanged."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import torch
import yaml
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional as F

from support.gpu.calls import Mark, time_both_batches
from support.gpu.session import Session
from support.gpu.settings import DECODE_CHUNK, GUIDANCE_SCALE, PROMPT, Settings

_ENCODERS: Final = ("embedder", "motion_encoder", "clip_visual")
_SMALL_CLIP: Final = {  # the official UNet hardcodes a text width of 1,024
    "text_cfg": {"width": 1024, "heads": 16, "layers": 2},
    "vision_cfg": {"width": 80, "head_width": 80, "layers": 1, "patch_size": 56},
}


def _attend(query: Tensor, key: Tensor, value: Tensor, **_: None) -> Tensor:
    """Replace xformers. The inputs are 3D, for which PyTorch would use its slow, unfused kernel."""
    return F.scaled_dot_product_attention(query[:, None], key[:, None], value[:, None])[:, 0]


def import_official_code(session: Session) -> None:
    """Import the clone's `tools` package, and make it build random models on the device."""
    settings = session.settings
    if settings.clone is None:
        session.finish("skipped", "Pass a clone of the official code with --official.")
    session.require("torchvision", "deepspeed", "open_clip", "easydict", "fairscale")
    # transformers must be imported after torchvision is on the path.
    from parity.official_on_cpu import Function, around, stub
    from support.gpu.models import randomize

    open_clip = import_module("open_clip")
    import_module("deepspeed")
    import_module("requests")  # would use the stub of simplejson
    for name in ("cv2", "imageio", "pynvml", "simplejson"):
        if find_spec(name) is None:  # the official code imports these, but does not need them here
            stub(name)
    stub("decord", VideoReader=None)
    stub("rotary_embedding_torch", RotaryEmbedding=None)
    stub("xformers", ops=stub("xformers.ops", memory_efficient_attention=_attend))
    sys.path.insert(0, settings.clone)
    sys.dont_write_bytecode = True  # keeps `__pycache__` out of the clone
    import_module("tools")
    registries = import_module("utils.registry_class")
    registries.PRETRAIN.build = lambda _, unet: unet

    @around(open_clip, "create_model_and_transforms")
    def create_untrained(create: Function, architecture: str, **_: Any) -> Any:
        sizes = _SMALL_CLIP if settings.is_small else {}
        return create(architecture, device=settings.device, **sizes)

    for registry in (registries.EMBEDDER, registries.AUTO_ENCODER, registries.MODEL):

        @around(registry, "build")
        def build_on_device(build: Function, config: Any) -> nn.Module:
            with torch.device(settings.device):
                model = build(config)
            randomize(model)
            return model


def read_official_config(settings: Settings, task: str) -> Any:
    """Return the official code's global config for `inference` or `train`, without any weights."""
    config = import_module("tools.modules.config").cfg
    file = Path(settings.clone, f"configs/t2v_{task}_deepspeed.yaml")
    for key, value in yaml.safe_load(file.read_text("utf-8")).items():
        config[key] = {**config.get(key, {}), **value} if isinstance(value, dict) else value
    config.auto_encoder.pretrained = None
    config.motion_encoder.from_incomplete = False
    for key in config.keys() & _ENCODERS:
        config[key].device = settings.device
    if settings.is_small:
        config.UNet.update(dim=64, num_heads=2, num_res_blocks=1)
        config.auto_encoder.ddconfig.ch = 32
    return config


@torch.no_grad()
def time_generation(session: Session) -> None:
    """Time the models and the sampler of the official `inference.py`, with its precision."""
    import_official_code(session)
    settings = session.settings
    workload = settings.workload
    inference = import_module("tools.inferences.inference_t2v_deepspeed")
    config = read_official_config(settings, "inference")
    inference.seed_all(config.inference_seed)  # also selects deterministic cuDNN algorithms
    models = inference.ModelWrapper(config).to(settings.device).eval()
    if not settings.is_small:
        models.half()  # all that `deepspeed.init_inference` does without kernel injection
    torch.cuda.empty_cache()
    negative_content = models.clip_encoder(config.negative_prompt)
    sample_step = models.diffusion.ddim_sample

    def generate(batch_size: int, steps: int, mark: Mark) -> NDArray[Any]:
        def sample_and_mark(*arguments: Any) -> Any:
            result = sample_step(*arguments)
            mark()
            return result

        models.diffusion.ddim_sample = sample_and_mark
        prompts = [PROMPT] * batch_size
        size = workload.resolution // config.scale
        noise = torch.randn(batch_size, 4, workload.frames, size, size).to(settings.device)
        with torch.autocast("cuda", enabled=not settings.is_small):
            positive = (models.clip_encoder(prompts), models.motion_encoder(prompts)[1])
            negative = (negative_content, models.motion_encoder(config.negative_prompt)[1])
            negative = tuple(embeddings.repeat(batch_size, 1, 1) for embeddings in negative)
            conditions = [{"y": pair[0], "temporal_y": pair[1]} for pair in (positive, negative)]
            latents = models.diffusion.ddim_sample_loop(
                noise, models.model, conditions, guide_scale=GUIDANCE_SCALE, ddim_timesteps=steps
            )
            flat = latents.transpose(1, 2).flatten(0, 1) / config.scale_factor
            frames = torch.cat([*map(models.autoencoder.decode, flat.split(DECODE_CHUNK))])
        return frames.unflatten(0, (batch_size, -1)).float().cpu().numpy()

    time_both_batches(session, "official", "demo", generate)
