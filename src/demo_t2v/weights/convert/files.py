"""Locate and read the official checkpoint files.

In the Hub repository ali-vilab/modelscope-damo-text-to-video-synthesis:

- `text2video_pytorch_model.pth`: the base UNet.
- `VQGAN_autoencoder.pth`: a Lightning checkpoint of all of Stable Diffusion 2.1, with the VAE under
  the key `state_dict`.
- `open_clip_pytorch_model.bin`: both towers of OpenCLIP ViT-H-14.

In Ryan-PR/DEMO:

- `demo.pth`: DEMO's UNet, under the key `unet_state_dict`.
- `motion_encoder.pth`: the motion encoder, an OpenCLIP text tower.

The official training code writes `non_ema_<step>.pth` in the format of `demo.pth`, and
`non_ema_<step>_motion_encoder.pth`.
"""

from __future__ import annotations

import pickle
import re
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Any, Final

import torch
from huggingface_hub import try_to_load_from_cache
from torch import Tensor

from demo_t2v.core.errors import ModelError, summarize_error
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.core.shell import join_command
from demo_t2v.core.weight_files import check_legacy_format, diagnose_download, is_hub_cache_link
from demo_t2v.loaders.readers import read_tensors
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.weights.convert.key_maps import has_motion_keys

BASE: Final = "text2video_pytorch_model.pth"
AUTOENCODER: Final = "VQGAN_autoencoder.pth"
CLIP: Final = "open_clip_pytorch_model.bin"
DEMO: Final = "demo.pth"
MOTION_ENCODER: Final = "motion_encoder.pth"
BASE_REPOSITORY, DEMO_REPOSITORY = OFFICIAL_REPOSITORIES
NAMES: Final = (BASE, AUTOENCODER, CLIP, DEMO, MOTION_ENCODER)
BASE_FOLDERS: Final = ("modelscopet2v", BASE_REPOSITORY.rpartition("/")[2])
"""The two names that the base model's local folder may have: the name that the official code uses,
and the name that `git clone` creates.
"""

_STATE_DICT_KEYS: Final = ("unet_state_dict", "state_dict")


class _Placeholder:
    """An inert placeholder for the non-tensor objects in a checkpoint."""

    def __init__(self, *_: object) -> None: ...

    def __setstate__(self, _: object) -> None: ...


_PLACEHOLDER_GLOBALS: Final = (
    "pytorch_lightning.callbacks.model_checkpoint.ModelCheckpoint",
    "numpy.core.multiarray.scalar",
    "numpy._core.multiarray.scalar",  # the NumPy 2 name of the same function
    "numpy.dtype",
)
"""Globals in Lightning checkpoints that torch's weights-only loader rejects and that are therefore
replaced with placeholders. `_codecs.encode` is not listed because torch already allows it.
"""
_SAFE_GLOBALS_LOCK: Final = Lock()
"""A lock that guards the registration of placeholders, because torch's list of allowed globals is
shared by all threads.
"""


@dataclass(frozen=True)
class OfficialFiles:
    """The official files of one model. `motion_encoder` is None for the base model."""

    denoiser: Path
    autoencoder: Path
    clip: Path
    motion_encoder: Path | None = None

    @classmethod
    def find(cls, path: Path) -> OfficialFiles | None:
        """Find the files of the model at `path`, or return None if there is no UNet checkpoint.

        `path` is a folder, a UNet file, or a comma-separated list of files in the order UNet, VAE,
        OpenCLIP, motion encoder. If the VAE or OpenCLIP file is not listed, it is searched for
        first in the UNet's folder, then in a sibling folder named `modelscopet2v`, then in
        `models/modelscopet2v`, and finally in the Hub cache. An unlisted motion encoder must be
        next to the UNet file.

        If a folder contains both the base UNet and DEMO's UNet, DEMO's is used. If a folder
        contains several training checkpoints, the latest one is used.

        Raises:
            ModelError: If only some of the files exist, or the UNet's contents do not match its
                file name.
        """
        first, *others = [str(path)] if path.exists() else str(path).split(",")
        denoiser = _find_unet_file(Path(first)) if Path(first).is_dir() else Path(first)
        if denoiser is None or denoiser.suffix != ".pth":
            return None
        if len(others) > 3:
            raise ModelError(
                "Expected at most four comma-separated files (UNet, VAE, OpenCLIP and motion "
                f"encoder), but got {len(others) + 1}: {path}"
            )
        names = (AUTOENCODER, CLIP, MOTION_ENCODER)
        listed = {name: Path(file) for name, file in zip(names, others, strict=False) if file}
        return cls.from_unet_file(denoiser, _locate_companion_files(denoiser) | listed)

    @classmethod
    def from_unet_file(cls, denoiser: Path, companions: Mapping[str, Path]) -> OfficialFiles:
        """Create an instance from a UNet file and the other files that the model needs.

        `companions` maps official file names to paths. This method raises the same errors as
        `find`.
        """
        state = read_torch_file(denoiser)
        motion = has_motion_keys(state)
        is_base = not motion and any(name.startswith("middle_block.") for name in state)
        if motion and denoiser.name == BASE:
            raise ModelError(
                f"{denoiser} contains DEMO's UNet, not the base UNet. Rename it to {DEMO}."
            )
        if is_base and denoiser.name == DEMO:
            raise ModelError(
                f"{denoiser} contains the base UNet, which has no motion transformers. Rename it "
                f"to {BASE}."
            )
        needed = (AUTOENCODER, CLIP, MOTION_ENCODER) if motion else (AUTOENCODER, CLIP)
        missing = [name for name in needed if not companions[name].is_file()]
        if missing:
            missing_files = ", ".join(companions[name].name for name in missing)
            locations = "the same folder"
            if {AUTOENCODER, CLIP} & {*missing}:
                locations += f" or in {BASE_FOLDERS[0]}"
            raise ModelError(
                f"{denoiser} requires {missing_files} in "
                f"{locations}.{get_download_hint(companions[missing[-1]])}"
            )
        return cls(
            denoiser,
            companions[AUTOENCODER],
            companions[CLIP],
            companions[MOTION_ENCODER] if motion else None,
        )

    def __iter__(self) -> Iterator[Path]:
        files = (self.denoiser, self.autoencoder, self.clip, self.motion_encoder)
        return (file for file in files if file is not None)


def _find_unet_file(folder: Path) -> Path | None:
    """Find the UNet file in `folder` or in one of the subfolders that the official code uses."""
    parents = [folder / name for name in ("", "demo", "checkpoints", *BASE_FOLDERS)]
    for parent in parents:
        named = [parent / name for name in (DEMO, BASE) if (parent / name).is_file()]
        steps = [file for file in parent.glob("non_ema_*.pth") if file.stem[-1].isdigit()]
        if named or steps:
            return named[0] if named else max(steps, key=lambda file: file.stem)
    for parent in parents:
        for name, denoiser in ((MOTION_ENCODER, DEMO), (AUTOENCODER, BASE), (CLIP, BASE)):
            if (parent / name).is_file():
                missing = parent / denoiser
                raise ModelError(
                    f"Found {name}, but the UNet checkpoint {missing} is "
                    f"missing.{get_download_hint(missing)}"
                )
    return None


def _locate_companion_files(denoiser: Path) -> dict[str, Path]:
    """Return the expected paths of the files that a UNet needs, whether or not they exist."""
    unet_folder = denoiser.parent
    step_encoder = unet_folder / f"{denoiser.stem}_{MOTION_ENCODER}"
    is_step = step_encoder.is_file() or denoiser.stem.startswith("non_ema_")
    return {
        AUTOENCODER: locate_shared_file(AUTOENCODER, unet_folder),
        CLIP: locate_shared_file(CLIP, unet_folder),
        MOTION_ENCODER: step_encoder if is_step else unet_folder / MOTION_ENCODER,
    }


def locate_shared_file(name: str, unet_folder: Path) -> Path:
    """Return the VAE or OpenCLIP file that a UNet is loaded with, whether or not it exists."""
    base_parents = (unet_folder.absolute().parent, Path("models"))
    folders = (unet_folder, *(parent / base for parent in base_parents for base in BASE_FOLDERS))
    found = (folder / name for folder in folders if (folder / name).is_file())
    cached = try_to_load_from_cache(BASE_REPOSITORY, name)  # after `demo-t2v download`
    return next(found, Path(cached) if isinstance(cached, str) else unet_folder / name)


def get_download_hint(file: Path) -> str:
    """Return a hint for error messages that explains how to replace a missing or invalid file."""
    exists = file.is_file()
    if file.name not in NAMES:
        return " Download it again." if exists else ""
    in_cache = is_hub_cache_link(file)  # the Hub client does not replace an existing blob
    removal = f"Delete {file.resolve()}" if in_cache else "For the official file, rename this one"
    action = f"{removal} and run" if exists else "Run"
    folder = file.absolute().parent
    if folder.parent.name == "models" and folder.name in ("demo", *BASE_FOLDERS):
        target = "models" if folder.parent == Path("models").absolute() else str(folder.parent)
        return f" {action} `demo-t2v download base demo --to {join_command([target])}`."
    command = "demo-t2v download base" if file.name == BASE else "demo-t2v download"
    models = {BASE: BASE_REPOSITORY, DEMO: DEMO_REPOSITORY, MOTION_ENCODER: DEMO_REPOSITORY}
    if file.name in models and not in_cache:
        return f" {action} `{command}`, then use {models[file.name]} as the model."
    return f" {action} `{command}`."


def read_torch_file(file: Path) -> dict[str, Tensor]:
    """Memory-map the tensors of a `.pth` or `.bin` file without running any code from it.

    For a Lightning checkpoint, the model's state dict is returned. Raises ModelError if the file is
    missing, corrupt or contains anything other than tensors.
    """
    content = _load_checkpoint(file)
    for key in _STATE_DICT_KEYS:
        if isinstance(content, dict) and isinstance(content.get(key), dict):
            content = content[key]
    if not isinstance(content, dict) or not content:
        raise ModelError(f"{file} does not contain a state dict.{get_download_hint(file)}")
    for name, value in content.items():
        if not isinstance(name, str) or not isinstance(value, Tensor):
            raise ModelError(
                f"{file} is not a valid state dict because the entry {name} is not a "
                f"tensor.{get_download_hint(file)}"
            )
    return content


def verify_checksums(file: Path, tensors: Mapping[str, Tensor]) -> None:
    """Raise ModelError unless the tensors match the CRC checksums stored in the file.

    A failed download can leave gaps in a file, which only the checksums can reveal. Files written
    before PyTorch 1.6 have no checksums.
    """
    if not zipfile.is_zipfile(file):
        return
    with zipfile.ZipFile(file) as archive:
        known = {(record.file_size, record.CRC) for record in archive.infolist()}
    storages = {w.untyped_storage().data_ptr(): (name, w) for name, w in tensors.items()}
    for name, tensor in storages.values():
        data: Any = torch.empty(0, dtype=torch.uint8).set_(tensor.untyped_storage()).numpy()
        # torch.save writes zeros when checksums are disabled.
        if not known & {(len(data), zlib.crc32(data)), (len(data), 0)}:
            raise ModelError(
                f"{file} is corrupt (checksum mismatch in {name}).{get_download_hint(file)}"
            )


def read_weights(folder: Path) -> dict[str, Tensor]:
    """Return the tensors in a component folder, or an empty dict if it has no weights."""
    tensors: dict[str, Tensor] = {}
    for file in list_component_weight_files(folder):
        tensors |= read_torch_file(file) if file.suffix == ".bin" else read_tensors(file)
    return tensors


def _load_checkpoint(file: Path) -> Any:
    if not file.is_file():
        raise ModelError(f"{file} does not exist.{get_download_hint(file)}")
    if problem := diagnose_download(file):
        raise ModelError(f"{file} {problem}.{get_download_hint(file)}")
    replaced: list[Any] = [(_Placeholder, name) for name in _PLACEHOLDER_GLOBALS]
    try:
        # Files written before PyTorch 1.6 are not zip archives and cannot be memory-mapped.
        zipped = zipfile.is_zipfile(file)
        with _SAFE_GLOBALS_LOCK, torch.serialization.safe_globals(replaced):
            return torch.load(file, map_location="cpu", weights_only=True, mmap=zipped)
    except pickle.UnpicklingError as error:
        check_legacy_format(file, error, ModelError)
        if refused := re.search(r"GLOBAL (\S+)", str(error)):
            problem = (
                f"was not loaded because it references {refused[1]}, which could execute arbitrary "
                "code"
            )
        else:
            problem = "is corrupt or is not a checkpoint"
    except PermissionError as error:
        raise ModelError(f"{file} cannot be read ({describe_os_error(error, file)}).") from None
    except (RuntimeError, EOFError, OSError, ValueError, KeyError) as error:
        if "Cannot allocate memory" in str(error):
            size = f"{file.stat().st_size / 1e9:.1f} GB"
            raise ModelError(
                f"Not enough virtual memory to map {file} ({size}). Free some memory or raise the "
                "limit (`ulimit -v`)."
            ) from None
        problem = f"is corrupt or truncated ({summarize_error(error)})"
    raise ModelError(f"{file} {problem}.{get_download_hint(file)}")
