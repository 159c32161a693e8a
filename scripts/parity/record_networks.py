"""Record the outputs of the official UNet, VAE, DDIM sampler and losses. `compare.py` runs this."""

import json
from functools import partial
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import yaml
from torch import Tensor, nn

from helpers.golden import LATENTS, make_input, toy_denoiser, weight
from parity.official_on_cpu import Function, Tensors, save, start_recorder, stub


def import_official(clone: Path) -> Function:
    """Return a function that builds an official class from its section of the official config."""
    stub("open_clip")
    stub("easydict", EasyDict=SimpleNamespace)
    stub("fairscale.nn.checkpoint", checkpoint_wrapper=lambda module: module)
    # Skip the two `__init__.py` files that import the trainer, DeepSpeed and the video readers.
    stub("tools", __path__=[str(clone / "tools")])
    stub("tools.modules", __path__=[str(clone / "tools/modules")])
    defaults = vars(import_module("tools.modules.config").cfg)
    config = yaml.safe_load((clone / "configs/t2v_inference_deepspeed.yaml").read_text("utf-8"))

    def build(module: str, section: str, **changes: Any) -> Any:
        arguments = defaults[section] | config[section] | changes
        official_class = getattr(import_module(f"tools.modules.{module}"), arguments.pop("type"))
        return official_class(**arguments)

    return build


def generate_weights_on_use(model: nn.Module) -> None:
    """Give each layer its weights only while it runs, so that the full UNet needs little RAM."""

    def fill(prefix: str, empty: Tensors, layer: nn.Module, *_: Any) -> None:
        state = {key: weight(f"{prefix}.{key}", value.shape) for key, value in empty.items()}
        layer.load_state_dict(state, assign=True)

    def release(empty: Tensors, layer: nn.Module, *_: Any) -> None:
        layer.load_state_dict(empty, assign=True)

    for prefix, layer in model.named_modules():
        if empty := dict(layer.named_parameters(recurse=False)):
            layer.register_forward_pre_hook(partial(fill, prefix, empty))
            layer.register_forward_hook(partial(release, empty))


def run_unet(
    unet: nn.Module, prefix: str, shape: tuple[int, ...], timesteps: list[int], eot: Tensor | None
) -> Tensors:
    text_shape = (shape[0], 77, 1024)
    maps: list[Tensor] = []
    eps = unet(
        make_input(f"{prefix}x", shape),
        torch.tensor(timesteps),
        y=make_input(f"{prefix}content", text_shape),
        temporal_y=make_input(f"{prefix}motion", text_shape),
        eot_idx=eot,
        attention_store=maps,
    )
    return {"eps": eps} | {f"eot_attention.{n:02d}": each for n, each in enumerate(maps)}


def run_vae(vae: Any) -> Tensors:
    return {
        "moments": vae.encode(make_input("image", (1, 3, 64, 64))).parameters,
        "decoded": vae.decode(make_input("z", (1, 4, 8, 8))),
    }


def run_ddim(diffusion: Any, *step_counts: int) -> Tensors:
    inputs = make_input("noise", LATENTS), toy_denoiser, [{"gain": 1.0}, {"gain": 0.6}]
    return {
        f"ddim_{steps}": diffusion.ddim_sample_loop(*inputs, guide_scale=9.0, ddim_timesteps=steps)
        for steps in step_counts
    }


def run_losses(diffusion: Any) -> Tensors:
    clean = make_input("x0", LATENTS)
    noise = make_input("eps", LATENTS)
    timesteps = torch.tensor([3, 700])
    loss, motion, _ = diffusion.loss(clean, timesteps, toy_denoiser, {"gain": 0.8}, noise)
    noisy = diffusion.q_sample(clean, timesteps, noise)
    return {"xt": noisy, "diffusion_loss": loss, "video_motion_loss_eps": motion}


@torch.no_grad()
def main() -> None:
    clone, out = start_recorder()
    build = import_official(clone)
    diffusion = build("diffusions", "Diffusion")
    with torch.device("meta"):
        small = build("unet", "UNet", dim=64, num_heads=2, head_dim=32).eval()
        full = build("unet", "UNet").eval()
        vae = build("autoencoder", "auto_encoder", pretrained=None).eval()
    for name, model in (("demo_unet_keys", full), ("vae_keys", vae)):
        shapes = {key: value.shape for key, value in model.state_dict().items()}
        (out / f"{name}.json").write_text(json.dumps(shapes), "utf-8")
    for model in (small, full, vae):
        generate_weights_on_use(model)
    recordings = {
        "unet_small": run_unet(small, "", LATENTS, [10, 500], torch.tensor([5, 9])),
        "unet_full": run_unet(full, "full.", (1, 4, 4, 16, 16), [321], None),
        "vae_full": run_vae(vae),
        "ddim": run_ddim(diffusion, 20, 50) | {"alphas_cumprod": diffusion.alphas_cumprod},
        "ddim_uneven": run_ddim(diffusion, 30, 150, 1000),
        "losses": run_losses(diffusion),
    }
    for name, tensors in recordings.items():
        save(tensors, out / f"{name}.safetensors")


if __name__ == "__main__":
    main()
