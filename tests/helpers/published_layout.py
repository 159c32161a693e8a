"""Random-weight checkpoints in the official file layout, in small and full size.

The files have the same structure, dtypes and pickled class names as the official ones. The small
variant narrows all layers and makes the CLIP encoders shallower, but keeps every UNet layer.
"""

import pickle
from collections import OrderedDict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from transformers import CLIPConfig, CLIPModel

from demo_t2v.models.unet import DemoUNet
from demo_t2v.weights.convert.key_maps import AUTOENCODER_PREFIX, convert_unet_to_official
from demo_t2v.weights.convert.openclip import convert_to_openclip
from helpers.golden import manifest

FULL_TEXT = {"hidden_size": 1024, "intermediate_size": 4096, "num_attention_heads": 16}
FULL_PICTURE = {"hidden_size": 1280, "intermediate_size": 5120, "num_attention_heads": 16}
SMALL = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 1}

NEGATIVE_PROMPT = (
    "Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured, "
    "disconnected limbs, Ugly faces, incomplete arms"
)


BASE = ("text2video_pytorch_model.pth", "VQGAN_autoencoder.pth", "open_clip_pytorch_model.bin")
DEMO = ("demo.pth", "motion_encoder.pth")
Files = dict[str, dict[str, Tensor]]
"""State dicts by file name."""


def denoiser(motion: bool, full: bool = False) -> DemoUNet:
    """Create the official UNet, or a narrow version of it, on the meta device."""
    small = {"block_out_channels": (64, 128, 256, 256), "num_input_heads": 1}
    small |= {"cross_attention_dim": SMALL["hidden_size"]}
    with torch.device("meta"):
        return DemoUNet(motion=motion, **({} if full else small))


def autoencoder_shapes(width: int) -> dict[str, tuple[int, ...]]:
    """Return the official VAE keys and shapes, scaled to a base width of `width` instead of 128.

    The dimensions for colors, latents, latent moments and 1x1 kernels are not scaled.
    """

    def scaled(shape: tuple[int, ...]) -> tuple[int, ...]:
        channels = tuple(c if c in (3, 4, 8, 1) else c * width // 128 for c in shape[:2])
        return (*channels, *shape[2:])

    shapes = manifest("vae_keys.json").items()
    return {AUTOENCODER_PREFIX + key: scaled(shape) for key, shape in shapes}


def values(
    state: dict[str, Tensor], seed: int, dtype: torch.dtype = torch.float32
) -> dict[str, Tensor]:
    """Generate distinct random tensors with the given keys and shapes, exact in float16.

    The tensors share storage, both in memory and when saved to a file.
    """
    largest = max(w.numel() for w in state.values())
    rng = torch.Generator().manual_seed(seed)
    around_zero = (torch.randn(largest + len(state), generator=rng) * 0.03).half().to(dtype)
    around_one = (around_zero + 1).half().to(dtype)
    numbers = {}
    for offset, (name, w) in enumerate(state.items()):
        pool = around_one if w.ndim == 1 and name.endswith("weight") else around_zero
        numbers[name] = pool[offset : offset + w.numel()].reshape(w.shape)
    return numbers


def clip(full: bool) -> CLIPModel:
    """Create OpenCLIP ViT-H-14, or a small version of it, on the meta device."""
    text, picture = (FULL_TEXT, FULL_PICTURE) if full else (SMALL, SMALL)
    depth = {"num_hidden_layers": 24 if full else 2, "hidden_act": "gelu"}
    deeper = {"num_hidden_layers": 32 if full else 2, "hidden_act": "gelu"}
    sizes = {"patch_size": 14, "image_size": 224 if full else 28}
    with torch.device("meta"):
        return CLIPModel(
            CLIPConfig(
                text_config={**text, **depth, "vocab_size": 49_408},
                vision_config={**picture, **deeper, **sizes},
                projection_dim=text["hidden_size"],
            )
        )


def published(file: str, full: bool) -> dict[str, Tensor]:
    """Generate the tensors of an official file: float32 for the base model, float16 for DEMO."""
    if file == "VQGAN_autoencoder.pth":
        shapes = autoencoder_shapes(128 if full else 32).items()
        return values({name: torch.empty(shape, device="meta") for name, shape in shapes}, 2)
    if file in ("demo.pth", "text2video_pytorch_model.pth"):
        unet = denoiser(file == "demo.pth", full)
        precision = torch.float16 if file == "demo.pth" else torch.float32
        return values(convert_unet_to_official(unet.state_dict(), unet), 1, precision)
    towers = convert_to_openclip(clip(full).state_dict())
    if file == "motion_encoder.pth":
        text = {name: w for name, w in towers.items() if not name.startswith("visual.")}
        return values(text, 4, torch.float16)
    return values(towers, 3)


def write_published(folder: Path, *names: str, full: bool = False) -> Files:
    """Write the named official files and return their tensors."""
    files = {name: published(name, full) for name in names}
    for name, state in files.items():
        write_torch_file(_content(name, state, full), folder / name)
    return files


def _content(name: str, state: dict[str, Tensor], full: bool) -> Any:
    """Build a file's contents. At full size, tensors do not share storage, as in the originals."""
    tensors = OrderedDict((key, w.clone() if full else w) for key, w in state.items())
    if name == "VQGAN_autoencoder.pth":
        return lightning_checkpoint(tensors, full)
    return {"unet_state_dict": tensors, "step": 267_000} if name == "demo.pth" else tensors


def write_torch_file(content: object, file: Path) -> None:
    """Save like `torch.save`, with support for the output of `lightning_checkpoint`."""
    torch.save(content, file, pickle_module=SimpleNamespace(__name__="pickle", Pickler=_Pickler))


def lightning_checkpoint(autoencoder: dict[str, Tensor], full: bool = False) -> dict[str, Any]:
    """Mimic `VQGAN_autoencoder.pth`, which is a Lightning checkpoint of Stable Diffusion 2.1.

    The UNet and the text encoder are never read, so each is replaced by a single tensor.
    """
    sizes = (865_910_724, 354_032_640) if full else (4, 8)
    others = ("model.diffusion_model.out.2.weight", "cond_stage_model.model.token_embedding.weight")
    state = {name: torch.zeros(size) for name, size in zip(others, sizes, strict=True)}
    state |= {"betas": torch.zeros(1000), "model_ema.num_updates": torch.ones(1, dtype=torch.int32)}
    score = _Reduced(
        "numpy.core.multiarray.scalar",
        _Reduced("numpy.dtype", "f8", False, True, state=(3, "<", None, None, None, -1, -1, 0)),
        b"\0\0\0\0\0\0\xf0?",
    )
    callback = _Name("pytorch_lightning.callbacks.model_checkpoint.ModelCheckpoint")
    return {
        "epoch": 0,
        "global_step": 875_000,
        "pytorch-lightning_version": "1.4.2",
        "state_dict": OrderedDict(state | autoencoder),
        "callbacks": {callback: {"best_model_score": score}},
    }


class _Name(str):
    """A class or function that is pickled by name, even if it cannot be imported."""


class _Reduced:
    """An object that is pickled as a call to a `_Name`."""

    def __init__(self, name: str, *arguments: object, state: object = None) -> None:
        self.reduced = (_Name(name), arguments, state)


class _Pickler(pickle._Pickler):  # type: ignore[name-defined]  # pure Python, so it can be patched
    def save(self, obj: object, save_persistent_id: bool = True) -> None:
        if isinstance(obj, _Name):
            module, _, name = obj.rpartition(".")
            self.write(pickle.GLOBAL + f"{module}\n{name}\n".encode())
        elif isinstance(obj, _Reduced):
            function, arguments, state = obj.reduced
            self.save(function)
            self.save(arguments)
            self.write(pickle.REDUCE)
            if state is not None:
                self.save(state)
                self.write(pickle.BUILD)
        else:
            super().save(obj, save_persistent_id)
