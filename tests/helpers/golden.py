"""Deterministic weights and inputs, seeded by name, for the golden values in tests/data."""

import json
import math
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path

import numpy as np
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor

DATA = Path(__file__).parent.parent / "data"
LATENTS = (2, 4, 8, 16, 16)
DEMO_FILES = ("demo.pth", "motion_encoder.pth")
WRAPPERS = {"demo.pth": "unet_state_dict", "VQGAN_autoencoder.pth": "state_dict"}


def _normal(name: str, shape: Iterable[int]) -> np.ndarray:
    rng = np.random.default_rng(zlib.crc32(name.encode()))
    return rng.standard_normal(size=tuple(shape), dtype=np.float32)


def weight(key: str, shape: Iterable[int]) -> Tensor:
    """Generate the parameter with the given official key and shape."""
    shape = tuple(shape)
    values = _normal(key, shape)
    if len(shape) >= 2:
        values *= 1 / math.sqrt(math.prod(shape[1:]))
    elif key.endswith("weight"):
        values = 1 + np.float32(0.1) * values
    else:
        values *= 0.02
    return torch.from_numpy(values)


def write_weights(folder: Path, files: Mapping[str, Mapping[str, Iterable[int]]]) -> None:
    """Write weight files in the official format, given the tensor shapes of each file."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, shapes in files.items():
        prefix = "motion." if name == "motion_encoder.pth" else ""
        dtype = torch.float16 if name in DEMO_FILES else torch.float32
        state = {key: weight(prefix + key, shape).to(dtype) for key, shape in shapes.items()}
        torch.save({WRAPPERS[name]: state} if name in WRAPPERS else state, folder / name)


def toy_denoiser(x: Tensor, t: Tensor, gain: float, **_: object) -> Tensor:
    """Stand in for the UNet in the golden values of the sampler and the losses."""
    return gain * torch.sin(0.7 * x + 0.001 * t.view(-1, 1, 1, 1, 1))


def manifest(keys_json: str) -> dict[str, tuple[int, ...]]:
    """Load the official parameter names and shapes from a manifest in tests/data."""
    text = (DATA / keys_json).read_text(encoding="utf-8")
    return {key: tuple(shape) for key, shape in json.loads(text).items()}


def make_input(name: str, shape: Iterable[int]) -> Tensor:
    """Generate the input tensor with the given name."""
    return torch.from_numpy(_normal(name, shape))


def recorded(file: str) -> dict[str, Tensor]:
    """Load golden tensors from a file in tests/data."""
    return load_file(DATA / file)


def read_setup(file: str) -> dict:
    """Load the prompts, shapes and other inputs from the metadata of a file in tests/data."""
    with safe_open(DATA / file, "pt") as opened:
        return {key: json.loads(text) for key, text in opened.metadata().items()}


def relative_error(actual: Tensor, expected: Tensor) -> float:
    """Return the norm of the difference divided by the norm of `expected`."""
    return ((actual - expected).norm() / expected.norm()).item()
