"""Find the training run and step that produced the weights of a model or LoRA.

Weights do not name their run, and a run folder keeps the models of several attempts. So the weights
are compared with the run's checkpoints. Only if the checkpoint of an export was deleted does the
folder's name decide which step it holds.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_exports import list_export_steps
from demo_t2v.core.run_folder import (
    EMA_WEIGHTS,
    FINAL_FOLDER,
    LORA_WEIGHTS,
    MODEL_INDEX,
    RAW_WEIGHTS,
    RunFolder,
    parse_step,
)
from demo_t2v.core.run_history import TrainedSettings
from demo_t2v.loaders.lora.info import LoraInfo
from demo_t2v.loaders.training_runs import Checkpoint, read_recorded_step
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.training.config_record import read_history


@dataclass(frozen=True)
class RunOutput:
    """A checkpoint or exported model, and the training that led to it."""

    folder: Path
    run: RunFolder
    """The attempt that trained the weights, which may be a `previous-N` folder."""
    step: int
    history: Sequence[TrainedSettings]
    """The settings up to `step`, oldest first."""


def find_run_output(folder: Path, lora: LoraInfo | None, root: Path) -> RunOutput | None:
    """Return the output with the weights of `lora`, or else of the model in `folder`.

    `root` is a run folder, or a folder of runs such as the stages of a recipe. The result is None
    if no run in `root` has both these weights and a record of their settings.
    """
    own = RunFolder.containing(folder.resolve())
    outputs = sorted(
        _iter_outputs(root, is_lora=lora is not None),
        key=lambda output: own is None or output.run.path.resolve() != own.path.resolve(),
    )
    for output in outputs:
        values = output.history[-1].values if output.history else {}
        if values.get("task") != "denoiser":
            continue
        if lora is None:
            holds = _holds_merged_lora if "lora.rank" in values else _holds_model
            is_match = holds(output.folder, folder)
        else:
            is_match = (
                [values.get("lora.rank")] == lora.ranks
                and (lora.record is None or lora.record.step == output.step)
                and _have_same_tensors([lora.file], [output.folder / LORA_WEIGHTS])
            )
        if is_match:
            return output
    return None


def _iter_outputs(root: Path, is_lora: bool) -> Iterator[RunOutput]:
    """Yield the checkpoints in `root`, and the exports whose checkpoints no longer exist."""
    earlier = _list_numbered(root, "previous")
    attempts = [*earlier.values(), root]
    stages = [path for path in sorted(root.glob("*/")) if path not in attempts]
    replaced: list[tuple[RunFolder, int, list[TrainedSettings]]] = []
    for run in map(RunFolder, (*attempts, *stages)):
        history = _read_history(run)
        if not history:
            continue
        for checkpoint in run.list_step_folders():
            step = parse_step(checkpoint)
            yield RunOutput(checkpoint, run, step, _cut(history, step))
        steps = list_export_steps(run)
        recorded = read_recorded_step(run.final / (LORA_WEIGHTS if is_lora else MODEL_INDEX))
        for step in [recorded] if recorded else steps[-1:]:
            if not _has_weights(run.get_checkpoint(step)):
                yield RunOutput(run.final, run, step, _cut(history, step))
        if run.path not in attempts:
            continue
        for step in steps[:-1]:
            # A run that went back to a checkpoint shares its first steps with an earlier attempt.
            if (step, _cut(history, step)) not in [export[1:] for export in replaced]:
                replaced.append((run, step, _cut(history, step)))
    backups = _list_numbered(root, f"{FINAL_FOLDER}-previous")
    if max(backups, default=0) == len(replaced):  # otherwise, a number was freed and used again
        for number, backup in backups.items():
            run, step, history = replaced[number - 1]
            if not _has_weights(run.get_checkpoint(step)):
                yield RunOutput(backup, run, step, history)


def _list_numbered(root: Path, stem: str) -> dict[int, Path]:
    """Return the folders `STEM-N` by ascending number."""
    matches = (re.fullmatch(rf"{stem}-([1-9]\d*)", path.name) for path in root.glob(f"{stem}-*"))
    return dict(sorted((int(match[1]), root / match[0]) for match in matches if match))


def _read_history(run: RunFolder) -> list[TrainedSettings]:
    try:
        return read_history(run)
    except ConfigError:
        warn_once(f"{run.history} is corrupt. Restore it to put that run's settings in the card.")
    except OSError:  # a neighboring folder may belong to another user
        pass
    return []


def _cut(history: Sequence[TrainedSettings], step: int) -> list[TrainedSettings]:
    return [entry for entry in history if entry.step < step]


def _has_weights(checkpoint: Path) -> bool:
    return any((checkpoint / name).is_file() for name in (RAW_WEIGHTS, LORA_WEIGHTS))


def _holds_model(output: Path, model: Path) -> bool:
    """Return True if a checkpoint or an export has the UNet weights of a model folder."""
    files = list_component_weight_files(model / "unet")
    if not _has_weights(output):
        return _have_same_tensors(files, list_component_weight_files(output / "unet"))
    saved = (output / name for name in (EMA_WEIGHTS, RAW_WEIGHTS))
    return any(_have_same_tensors(files, [file], prefix="unet.") for file in saved)


def _holds_merged_lora(checkpoint: Path, model: Path) -> bool:
    """Return True if a model's UNet is the checkpoint's base plus its LoRA, W + scale * B A."""
    with suppress(OSError, SafetensorError, ModelError, KeyError), ExitStack() as stack:
        saved = Checkpoint.read(checkpoint)
        scale, base = (saved.state.model or {})["lora_scale"], (saved.state.sources or {})["base"]
        merged = _open_tensors(list_component_weight_files(model / "unet"), stack)
        frozen = _open_tensors(list_component_weight_files(Path(base.folder, "unet")), stack)
        lora = _open_tensors(saved.files, stack)

        def is_merged(key: str) -> bool:
            name = f"{key.removeprefix('unet.').partition('.lora_A.')[0]}.weight"
            up, down = lora[key.replace(".lora_A.", ".lora_B.")](), lora[key]()
            update = scale * (up.flatten(1) @ down.flatten(1))
            expected, found = frozen[name]().flatten(1) + update, merged[name]().flatten(1)
            return expected.shape == found.shape and torch.allclose(
                expected.to(found.dtype), found, rtol=1e-6
            )

        keys = [key for key in lora if key.startswith("unet.") and ".lora_A." in key]
        return bool(keys) and all(map(is_merged, keys))
    return False


def _have_same_tensors(files: Sequence[Path], saved: Sequence[Path], prefix: str = "") -> bool:
    """Return True if `files` have all tensors under `prefix` in `saved`, in any dtype."""
    with suppress(OSError, SafetensorError), ExitStack() as stack:
        ours, theirs = _open_tensors(files, stack), _open_tensors(saved, stack)
        if files == saved:
            return bool(ours)
        names = [name.removeprefix(prefix) for name in theirs if name.startswith(prefix)]
        if names and ours.keys() >= {*names}:
            pairs = ((ours[n](), theirs[prefix + n]()) for n in names)
            return all(torch.equal(tensor, other.to(tensor.dtype)) for tensor, other in pairs)
    return False


def _open_tensors(files: Iterable[Path], stack: ExitStack) -> dict[str, Callable[[], torch.Tensor]]:
    """Map each tensor's name to a function that reads it."""
    opened = [stack.enter_context(safe_open(file, "pt")) for file in files]
    return {name: partial(file.get_tensor, name) for file in opened for name in file.keys()}  # noqa: SIM118
