"""A clone of the project with random weights in `models`, at full size or small."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from filelock import FileLock
from torch import Tensor

from demo_t2v.weights.cached_models import convert_official_weights
from helpers import published_layout
from helpers.program import ROOT
from helpers.published_layout import BASE, DEMO
from helpers.shallow_layout import use_shallow_unet
from helpers.systems import link_or_copy

FOLDERS = {"modelscopet2v": BASE, "demo": DEMO}
_STD = 0.03
"""The standard deviation of the weights of `published_layout`."""


def make_clone(folder: Path, shared: Path, full_size: bool) -> None:
    """Fill `folder` with what the official commands read. `shared` holds the weights for all."""
    for name in ("configs", "ds_configs", "prompts", "scripts", "tools"):
        shutil.copytree(ROOT / name, folder / name)
    (folder / "data/webvid/videos").mkdir(parents=True)
    for file in (ROOT / "data/webvid/train_sample.csv", *ROOT.glob("data/webvid/videos/?.mp4")):
        shutil.copy(file, folder / file.relative_to(ROOT))
    with FileLock(shared / "models.lock"):
        if not (shared / "models.done").exists():
            (_write_full_size if full_size else _write_small)(shared)
            (shared / "models.done").touch()
    link_or_copy(folder / "models", shared / "models")


def _write_full_size(shared: Path) -> None:
    """Write the files only. The commands convert them, as they would a user's download."""
    files = [shared / "models" / folder / name for folder in FOLDERS for name in FOLDERS[folder]]
    # Building a model changes global settings of torch, so only the writing is parallel.
    with ThreadPoolExecutor() as pool:
        writes = [
            pool.submit(_write_file, file, published_layout.published(file.name, full=True))
            for file in files
        ]
    for write in writes:
        write.result()


def _write_file(file: Path, state: dict[str, Tensor]) -> None:
    content: dict[str, object] = {**_normalize_gain(state)}
    if file.name == "VQGAN_autoencoder.pth":
        content = published_layout.lightning_checkpoint(content)
    elif file.name == "demo.pth":
        content = {"unet_state_dict": content, "step": 267_000}
    file.parent.mkdir(parents=True, exist_ok=True)
    published_layout.write_torch_file(content, file)


def _normalize_gain(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Scale the matrices by their fan-in, so that activations stay finite in float16.

    Matrices with the same fan-in still share their storage, which keeps the files small.
    """
    groups: dict[int, list[str]] = {}
    for name, weight in state.items():
        if weight.ndim > 1 and "embedding" not in name:
            groups.setdefault(weight[0].numel(), []).append(name)
    scaled = dict(state)
    for fan_in, names in groups.items():
        end = max(state[name].storage_offset() + state[name].numel() for name in names)
        pool = state[names[0]].as_strided((end,), (1,), 0) * (0.7 * fan_in**-0.5 / _STD)
        for name in names:
            start = state[name].storage_offset()
            scaled[name] = pool[start : start + state[name].numel()].view(state[name].shape)
    return scaled


def _write_small(shared: Path) -> None:
    """Write a shallow model, and convert it here, because a command would refuse it."""
    with pytest.MonkeyPatch.context() as patch:
        use_shallow_unet(patch)
        patch.setenv("XDG_CACHE_HOME", str(shared / "cache"))
        for folder, names in FOLDERS.items():
            for name in names:
                state = published_layout.published(name, full=False)
                _write_file(shared / "models" / folder / name, state)
        demo, base = (str(shared / "models" / folder) for folder in ("demo", "modelscopet2v"))
        convert_official_weights(demo, to_train=False, add_motion=False)
        convert_official_weights(demo, to_train=True, add_motion=False)
        convert_official_weights(base, to_train=True, add_motion=True)
