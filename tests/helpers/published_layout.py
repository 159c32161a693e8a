"""Files of the published layout with random weights, in small and in full size.

They have the structure, the precision and the pickled names of the published files. The small size
reduces all widths and the depth of the towers, and keeps the denoiser's layers.
"""

import pickle
from collections import OrderedDict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from transformers import CLIPConfig, CLIPModel

from demo_t2v.model_zoo.convert.key_maps import AUTOENCODER_PREFIX, denoiser_to_original
from demo_t2v.model_zoo.convert.openclip import to_openclip
from demo_t2v.models.unet import DemoUNet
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
"""The tensors of files, by their names."""


def denoiser(motion: bool, full: bool = False) -> DemoUNet:
    """The published network, or one with a single head of attention, on the meta device."""
    small = {"block_out_channels": (64, 128, 256, 256), "num_input_heads": 1}
    small |= {"cross_attention_dim": SMALL["hidden_size"]}
    with torch.device("meta"):
        return DemoUNet(motion=motion, **({} if full else small))


def autoencoder_shapes(width: int) -> dict[str, tuple[int, ...]]:
    """Published names and shapes of an autoencoder whose first level has `width` channels, not 128.

    Colours, latents, their moments and 1x1 kernels are not scaled.
    """

    def scaled(shape: tuple[int, ...]) -> tuple[int, ...]:
        channels = tuple(c if c in (3, 4, 8, 1) else c * width // 128 for c in shape[:2])
        return (*channels, *shape[2:])

    shapes = manifest("vae_keys.json").items()
    return {AUTOENCODER_PREFIX + key: scaled(shape) for key, shape in shapes}


def values(
    state: dict[str, Tensor], seed: int, dtype: torch.dtype = torch.float32
) -> dict[str, Tensor]:
    """Numbers for tensors of these names and shapes, all of them different; float16 holds them.

    The tensors share memory, and in a file that is made of them.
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
    """OpenCLIP ViT-H-14, or a small one, on the meta device."""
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
    """The tensors of one of the published files: float32 in the base model's, float16 in DEMO's."""
    if file == "VQGAN_autoencoder.pth":
        shapes = autoencoder_shapes(128 if full else 32).items()
        return values({name: torch.empty(shape, device="meta") for name, shape in shapes}, 2)
    if file in ("demo.pth", "text2video_pytorch_model.pth"):
        unet = denoiser(file == "demo.pth", full)
        precision = torch.float16 if file == "demo.pth" else torch.float32
        return values(denoiser_to_original(unet.state_dict(), unet), 1, precision)
    towers = to_openclip(clip(full).state_dict())
    if file == "motion_encoder.pth":
        text = {name: w for name, w in towers.items() if not name.startswith("visual.")}
        return values(text, 4, torch.float16)
    return values(towers, 3)


def write_published(folder: Path, *names: str, full: bool = False) -> Files:
    """Write some of the published files; returns their tensors."""
    files = {name: published(name, full) for name in names}
    for name, state in files.items():
        write_torch_file(_content(name, state, full), folder / name)
    return files


def _content(name: str, state: dict[str, Tensor], full: bool) -> Any:
    """What a file holds. In full size each tensor has its own memory, as in the published one."""
    tensors = OrderedDict((key, w.clone() if full else w) for key, w in state.items())
    if name == "VQGAN_autoencoder.pth":
        return lightning_checkpoint(tensors, full)
    return {"unet_state_dict": tensors, "step": 267_000} if name == "demo.pth" else tensors


def write_torch_file(content: object, file: Path) -> None:
    """Save as `torch.save`, also a `lightning_checkpoint`."""
    torch.save(content, file, pickle_module=SimpleNamespace(__name__="pickle", Pickler=_Pickler))


def lightning_checkpoint(autoencoder: dict[str, Tensor], full: bool = False) -> dict[str, Any]:
    """The content of `VQGAN_autoencoder.pth`: Stable Diffusion 2.1 as Lightning has saved it.

    The denoiser and the text encoder, which nobody reads here, are a tensor each.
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
    """A class or function that is pickled by its name, whether it can be imported or not."""


class _Reduced:
    """An object that is pickled as a call of a `_Name`."""

    def __init__(self, name: str, *arguments: object, state: object = None) -> None:
        self.reduced = (_Name(name), arguments, state)


class _Pickler(pickle._Pickler):  # type: ignore[name-defined]  # the one in Python can be changed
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
