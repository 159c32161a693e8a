"""The original checkpoint files: where they are, and their tensors.

On the Hugging Face Hub, in ali-vilab/modelscope-damo-text-to-video-synthesis:

    text2video_pytorch_model.pth    the base denoiser
    VQGAN_autoencoder.pth           the autoencoder, in a Lightning checkpoint of all of Stable
                                    Diffusion 2.1, under the key `state_dict`
    open_clip_pytorch_model.bin     OpenCLIP ViT-H-14, both towers

In Ryan-PR/DEMO:

    demo.pth                        DEMO's denoiser, under the key `unet_state_dict`
    motion_encoder.pth              OpenCLIP's text tower

DEMO's own training writes `non_ema_<step>.pth` in the format of `demo.pth`, and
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

from demo_t2v.loaders.model_folder import ModelError, first_line, network_files
from demo_t2v.model_zoo.convert.key_maps import has_motion
from demo_t2v.model_zoo.readers import PUBLISHED, read_tensors

BASE: Final = "text2video_pytorch_model.pth"
AUTOENCODER: Final = "VQGAN_autoencoder.pth"
CLIP: Final = "open_clip_pytorch_model.bin"
DEMO: Final = "demo.pth"
MOTION_ENCODER: Final = "motion_encoder.pth"
BASE_REPOSITORY, DEMO_REPOSITORY = PUBLISHED
NAMES: Final = (BASE, AUTOENCODER, CLIP, DEMO, MOTION_ENCODER)
BASE_FOLDERS: Final = ("modelscopet2v", BASE_REPOSITORY.rpartition("/")[2])
"""Names of the base model's folder: in the published code, and after a `git clone`."""

_STATE_DICT_KEYS: Final = ("unet_state_dict", "state_dict")


class _Unread:
    """Takes the place of an object beside the tensors of a file. It does nothing."""

    def __init__(self, *_: object) -> None: ...

    def __setstate__(self, _: object) -> None: ...


_BESIDE_TENSORS: Final = (
    "pytorch_lightning.callbacks.model_checkpoint.ModelCheckpoint",
    "numpy.core.multiarray.scalar",
    "numpy._core.multiarray.scalar",  # the same, written by numpy 2
    "numpy.dtype",
)
"""All that Lightning's checkpoints name and torch does not know; it does know `_codecs.encode`."""
_REPLACING: Final = Lock()
"""Held while torch has the replacements, which are then there for all threads."""


@dataclass(frozen=True)
class PublishedFiles:
    """The files of one model; `motion_encoder` is None for the base model."""

    denoiser: Path
    autoencoder: Path
    clip: Path
    motion_encoder: Path | None = None

    @classmethod
    def find(cls, path: Path) -> PublishedFiles | None:
        """The files that belong to a path; None if it has no denoiser.

        `path` is a folder, the denoiser's file, or a list of files with commas: denoiser,
        autoencoder, OpenCLIP, motion encoder. Files that are not listed are looked for beside the
        denoiser, then in the base model's folder (`modelscopet2v`) beside the denoiser's folder or
        in `models`. A folder with both denoisers is DEMO's; of several training steps the last one
        is taken. Raises ModelError if one of the files is missing where others are, or if the
        denoiser's tensors are those of the other model.
        """
        first, *others = [str(path)] if path.exists() else str(path).split(",")
        denoiser = _denoiser_in(Path(first)) if Path(first).is_dir() else Path(first)
        if denoiser is None or denoiser.suffix != ".pth":
            return None
        if len(others) > 3:
            raise ModelError(f"{path}: lists {len(others) + 1} files; a model has four at most")
        names = (AUTOENCODER, CLIP, MOTION_ENCODER)
        listed = {name: Path(file) for name, file in zip(names, others, strict=False) if file}
        return cls.of(denoiser, _companion_files(denoiser) | listed)

    @classmethod
    def of(cls, denoiser: Path, companions: Mapping[str, Path]) -> PublishedFiles:
        """The denoiser's file with those of `companions`, by published name, that it needs.

        Raises ModelError as `find` does.
        """
        state = read_torch_file(denoiser)
        motion = has_motion(state)
        is_base = not motion and any(name.startswith("middle_block.") for name in state)
        if motion and denoiser.name == BASE:
            raise ModelError(f"{denoiser}: holds DEMO's denoiser, not the base one; call it {DEMO}")
        if is_base and denoiser.name == DEMO:
            raise ModelError(
                f"{denoiser}: holds the base denoiser, which has no motion transformers; it is "
                f"{BASE} under another name"
            )
        needed = (AUTOENCODER, CLIP, MOTION_ENCODER)[: 3 if motion else 2]
        missing = [name for name in needed if not companions[name].is_file()]
        if missing:
            files = ", ".join(companions[name].name for name in missing)
            base = f", or in {BASE_FOLDERS[0]}" if {AUTOENCODER, CLIP} & {*missing} else ""
            raise ModelError(
                f"{denoiser}: needs {files} beside it{base}{remedy(companions[missing[-1]])}"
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


def _denoiser_in(folder: Path) -> Path | None:
    """The denoiser's file in a folder, or in a subfolder of the published code's layout."""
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
                raise ModelError(f"{missing}: is missing beside {name}{remedy(missing)}")
    return None


def _companion_files(denoiser: Path) -> dict[str, Path]:
    """The paths of the files that a denoiser needs, whether they exist or not."""
    own_folder = denoiser.parent
    of_step = own_folder / f"{denoiser.stem}_{MOTION_ENCODER}"
    is_step = of_step.is_file() or denoiser.stem.startswith("non_ema_")
    base_parents = (own_folder.absolute().parent, Path("models"))
    folders = (own_folder, *(parent / name for parent in base_parents for name in BASE_FOLDERS))

    def first(name: str) -> Path:
        found = (folder / name for folder in folders if (folder / name).is_file())
        cached = try_to_load_from_cache(BASE_REPOSITORY, name)  # after `demo-t2v download`
        return next(found, Path(cached) if isinstance(cached, str) else own_folder / name)

    return {
        AUTOENCODER: first(AUTOENCODER),
        CLIP: first(CLIP),
        MOTION_ENCODER: of_step if is_step else own_folder / MOTION_ENCODER,
    }


def remedy(file: Path) -> str:
    """The end of a message about a file that is missing or wrong: how to get the right one."""
    present = file.is_file()
    if file.name not in NAMES:
        return "; get it again" if present else ""
    in_cache = file.is_symlink()  # the client does not replace a file that its links lead to
    first = f"delete {file.resolve() if in_cache else 'it'} and " if present else ""
    folder = file.absolute().parent
    if folder.parent.name == "models" and folder.name in ("demo", *BASE_FOLDERS):
        return f"; {first}run `bash models/download.sh`"
    command = "demo-t2v download base" if file.name == BASE else "demo-t2v download"
    models = {BASE: BASE_REPOSITORY, DEMO: DEMO_REPOSITORY, MOTION_ENCODER: DEMO_REPOSITORY}
    use = f" for --model {models[file.name]}" if file.name in models and not in_cache else ""
    return f"; {first}run `{command}`{use}"


def read_torch_file(file: Path) -> dict[str, Tensor]:
    """The tensors of a `.pth` or `.bin` file by name, mapped into memory; runs no code of the file.

    Of a Lightning checkpoint these are the network's weights. Raises ModelError for a file that
    does not exist, is damaged, or holds anything but tensors.
    """
    content = _load(file)
    for key in _STATE_DICT_KEYS:
        if isinstance(content, dict) and isinstance(content.get(key), dict):
            content = content[key]
    if not isinstance(content, dict) or not content:
        raise ModelError(f"{file}: holds no tensors by name{remedy(file)}")
    for name, value in content.items():
        if not isinstance(name, str) or not isinstance(value, Tensor):
            raise ModelError(f"{file}: {name} is no tensor{remedy(file)}")
    return content


def check_intact(file: Path, tensors: Mapping[str, Tensor]) -> None:
    """Raise ModelError unless tensors of a file have the checksums that were stored with them.

    Nothing else shows the gaps of a broken download. Files of PyTorch before 1.6 have no checksums.
    """
    if not zipfile.is_zipfile(file):
        return
    with zipfile.ZipFile(file) as archive:
        known = {(record.file_size, record.CRC) for record in archive.infolist()}
    storages = {w.untyped_storage().data_ptr(): (name, w) for name, w in tensors.items()}
    for name, tensor in storages.values():
        data: Any = torch.empty(0, dtype=torch.uint8).set_(tensor.untyped_storage()).numpy()
        # torch.save can be told to leave checksums out, and then writes zeros.
        if not known & {(len(data), zlib.crc32(data)), (len(data), 0)}:
            raise ModelError(f"{file}: is damaged ({name} has changed){remedy(file)}")


def read_weights(folder: Path) -> dict[str, Tensor]:
    """The tensors of a network's folder by name; empty if it has none. Raises ModelError."""
    tensors: dict[str, Tensor] = {}
    for file in network_files(folder):
        tensors |= read_torch_file(file) if file.suffix == ".bin" else read_tensors(file)
    return tensors


def _load(file: Path) -> Any:
    if not file.is_file():
        raise ModelError(f"{file}: there is no such file{remedy(file)}")
    replaced: list[Any] = [(_Unread, name) for name in _BESIDE_TENSORS]
    try:
        # Files of PyTorch before 1.6 are no zip archives and cannot be mapped.
        zipped = zipfile.is_zipfile(file)
        with _REPLACING, torch.serialization.safe_globals(replaced):
            return torch.load(file, map_location="cpu", weights_only=True, mmap=zipped)
    except pickle.UnpicklingError as error:
        if refused := re.search(r"GLOBAL (\S+)", str(error)):
            problem = f"names {refused[1]}, which could run code, and is not read"
        else:
            problem = "is damaged, or no file of weights"
    except PermissionError as error:
        raise ModelError(f"{file}: cannot be read ({error.strerror})") from None
    except (RuntimeError, EOFError, OSError, ValueError, KeyError) as error:
        if "Cannot allocate memory" in str(error):
            size = f"{file.stat().st_size / 1e9:.1f} GB"
            raise ModelError(f"{file}: this process may not map its {size} into memory") from None
        problem = f"is damaged or cut short ({first_line(error)})"
    raise ModelError(f"{file}: {problem}{remedy(file)}")
