"""Find the missing and truncated files of a checkpoint without reading its tensors.

Every rank checks the files of all ranks, so that all ranks resume from the same checkpoint.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final
from zipfile import BadZipFile, ZipFile

from safetensors import SafetensorError, safe_open

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import NewerFormatError
from demo_t2v.core.run_folder import DEEPSPEED_STATE, STATE_FILE
from demo_t2v.training.distributed.base import Engine

_FILE_DESCRIPTIONS: Final = {
    "state": "training state",
    "weights": "model weights",
    "optimizer": "optimizer state",
    "deepspeed": "DeepSpeed optimizer state",
    "average": "EMA weights",
    "data": "data stream position",
}
_MAX_LISTED_FILES: Final = 20
_LEGACY_TORCH_HEADER: Final = b"\x80\x02\x8a\x0a"
"""The first bytes of a file that `torch.save` wrote in its format without a ZIP index."""


def validate_checkpoint(folder: Path) -> str | None:
    """Describe a checkpoint's missing or corrupt files, or return None if all are intact.

    Raises:
        NewerFormatError: If the checkpoint uses a newer format.
    """
    return join_problems(list_problems(folder)) or None


def join_problems(problems: list[str]) -> str:
    """Join the results of `list_problems` into sentences."""
    listed = problems[:_MAX_LISTED_FILES]
    if others := len(problems) - len(listed):
        listed.append(f"Other missing or corrupt files: {others}")
    return ". ".join(listed)


def list_problems(folder: Path) -> list[str]:
    """Describe each missing or corrupt file of a checkpoint."""
    try:
        files = _list_required_files(folder, CheckpointState.read(folder))
        return list(filter(None, map(find_damage, files)))
    except NewerFormatError:
        raise
    except FileNotFoundError:
        return [f"{_describe_file(folder / STATE_FILE)} is missing"]
    except (OSError, KeyError, ValueError):
        return [f"{_describe_file(folder / STATE_FILE)} is corrupt"]


def _list_required_files(folder: Path, state: CheckpointState) -> list[Path]:
    """List the files that are needed to resume."""
    files = [folder / name for name in state.files]
    if state.kind != Engine.kind and any((folder / DEEPSPEED_STATE).glob("*")):
        stage = int(state.kind.removeprefix("ZeRO stage "))
        files += _list_zero_files(folder / DEEPSPEED_STATE, stage, state)
    return files


def _list_zero_files(folder: Path, stage: int, state: CheckpointState) -> list[Path]:
    """List the files that DeepSpeed writes for all ranks."""
    is_bf16 = state.precision == "bf16" or any(folder.glob("bf16_*"))  # it may be unrecorded
    prefix = "bf16_" if is_bf16 else ""
    shards = [f"zero_pp_rank_{rank}_mp_rank_00" for rank in range(state.processes)]
    models = shards if stage == 3 else ["mp_rank_00"]
    return [
        *(folder / f"{name}_model_states.pt" for name in models),
        *(folder / f"{prefix}{name}_optim_states.pt" for name in shards),
    ]


def find_damage(file: Path) -> str | None:
    """Describe what is wrong with a checkpoint file, or return None if it is intact."""
    try:
        if file.suffix == ".safetensors":
            with safe_open(file, framework="pt"):
                pass
        elif file.suffix == ".json":
            json.loads(file.read_text(encoding="utf-8"))
        elif file.suffix == ".pt":
            _read_zip_index(file)
        else:
            next(file.iterdir())
    except (FileNotFoundError, StopIteration):
        return f"{_describe_file(file)} is missing"
    except (BadZipFile, SafetensorError, OSError, ValueError):
        return f"{_describe_file(file)} is corrupt"
    return None


def _read_zip_index(file: Path) -> None:
    """Read the index at the end of a `torch.save` file, and the header of each tensor."""
    with file.open("rb") as stream:
        if stream.read(len(_LEGACY_TORCH_HEADER)) == _LEGACY_TORCH_HEADER:
            return
        with ZipFile(stream) as archive:
            for member in archive.infolist():
                archive.open(member).close()


def _describe_file(file: Path) -> str:
    """Return the path of a checkpoint file, followed by what the file stores."""
    kind = DEEPSPEED_STATE if file.suffix == ".pt" else file.stem.partition("-")[0]
    return f"{file} ({_FILE_DESCRIPTIONS[kind]})"
