"""Find the checkpoints of a training run and the models they depend on, without importing torch.

A checkpoint stores only the trained weights. `sources` and `model` in its `CheckpointState`
describe the rest of the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open

from demo_t2v.core.checkpoint_state import CheckpointState, SourceModel
from demo_t2v.core.errors import ModelError, NewerFormatError
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.core.path_checks import path_exists
from demo_t2v.core.run_exports import read_export_step
from demo_t2v.core.run_folder import (
    EMA_WEIGHTS,
    FINAL_FOLDER,
    LORA_WEIGHTS,
    MODEL_INDEX,
    RAW_WEIGHTS,
    STATE_FILE,
    RunFolder,
    is_checkpoint,
    parse_step,
)
from demo_t2v.core.shell import join_command
from demo_t2v.loaders.export_upgrades import infer_export_step
from demo_t2v.loaders.fingerprint import fingerprint_weights
from demo_t2v.loaders.lora_record import read_lora_record


@dataclass(frozen=True)
class Checkpoint:
    """A training checkpoint that is loaded as a model."""

    folder: Path
    files: Sequence[Path]
    """The weight files. Tensors in later files replace those in earlier files."""
    state: CheckpointState

    @classmethod
    def read(cls, path: Path) -> Checkpoint:
        """Read a checkpoint, using its EMA weights unless `path` names the non-EMA weight file.

        Raises ModelError if a file is missing or corrupt. The optimizer state is not needed.
        """
        folder = path if path.is_dir() else path.parent
        file = folder / STATE_FILE
        try:
            state = CheckpointState.read(folder)
            has_ema = EMA_WEIGHTS in state.files or (folder / EMA_WEIGHTS).exists()
            files = [folder / RAW_WEIGHTS]
            if has_ema and path.name != RAW_WEIGHTS:
                files.append(folder / EMA_WEIGHTS)
            for file in files:
                with safe_open(file, framework="numpy"):
                    pass
        except NewerFormatError:
            raise
        except (SafetensorError, OSError, ValueError):
            problem = "corrupt" if file.exists() else "missing"
            raise ModelError(f"{file} is {problem}.", remedy="Use another checkpoint.") from None
        return cls(folder, files, state)

    @property
    def is_complete_model(self) -> bool:
        """True if the checkpoint describes a complete pipeline."""
        return self.state.model is not None

    def check_model_is_complete(self) -> None:
        """Raise ModelError if the checkpoint does not describe a complete pipeline."""
        if self.is_complete_model:
            return
        if (self.folder / LORA_WEIGHTS).is_file():
            raise ModelError(
                f"{self.folder} is a LoRA, not a model. {suggest_lora_usage(self.folder)}"
            )
        reason = (
            "was saved by a task that trains only one component, such as a VAE"
            if self.state.sources is not None
            else "was saved by an earlier version and does not record its base model"
        )
        step = self.state.progress.step
        raise ModelError(
            f"{self.folder} cannot be loaded as a model because it {reason}. Use the run's final/ "
            "folder instead. If the run is unfinished, rerun the training command with "
            f"num_steps={step} to export its latest weights."
        )


def suggest_lora_usage(path: Path) -> str:
    """Explain how to use a LoRA that was passed as a model. Not every command has `--lora`."""
    command = f"`demo-t2v generate PROMPT --model BASE --lora {join_command([str(path)])}`"
    run = RunFolder.containing(path)
    if run and path.is_relative_to(run.final) and list_checkpoint_models(run.path):
        return f"Use the run folder {run.path} as the model, or apply the LoRA with {command}."
    return f"Apply the LoRA to its base model with {command}."


def has_source_weights(folder: Path, source: SourceModel) -> bool:
    """Return True if `folder` contains the same weights as a source model."""
    return fingerprint_weights(folder, source.components) == source.fingerprint


def is_lora_without_motion(state: CheckpointState) -> bool:
    """Return True if the state describes a LoRA for a UNet that has no motion branch."""
    model = state.model or {}
    return bool(model.get("lora_scale")) and not model["unet"].get("motion", True)


def has_teacher_without_motion(state: CheckpointState) -> bool:
    """Return True if the state describes the distillation of a model without a motion branch."""
    components = (state.model or {}).get("components", {})
    is_distilled = {key for key, _ in components.values()} == {"base"}  # no `clip`, `autoencoder`
    return is_distilled and "motion_encoder" not in components


def list_checkpoint_models(path: Path) -> list[Path]:
    """List the checkpoints with weights in a run or its `checkpoints` folder, latest first."""
    return [*filter(is_checkpoint, RunFolder.at(path).list_checkpoints())]


def check_run_output_exists(path: Path, is_component: bool = False) -> None:
    """If `path` is a run's missing output, raise ModelError and name the latest weights."""
    owner = RunFolder.containing(path)
    if owner and not path_exists(path) and (saved := list_checkpoint_models(owner.path)):
        raise ModelError(f"{path} was not found. The latest checkpoint of this run is {saved[0]}.")
    run = path.parent if path.name == FINAL_FOLDER else path
    # An unfinished from-scratch run has no model, but can provide a component such as its VAE.
    marks = (run / "configs/source.json", run / "clips/frames.bin")
    has_model = path_exists(RunFolder(run).final) or path_exists(run / MODEL_INDEX)
    if not is_component and any(map(path_exists, marks)) and not has_model:
        stage = next(filter(is_training_output, (run / "demo", run / "base", run / "stills")), None)
        wait = "No stage is usable yet. Train until the `stills` stage has saved a checkpoint."
        hint = f"Use {stage} for its latest weights." if stage else wait
        raise ModelError(f"The from-scratch run {run} is unfinished. {hint}")


def is_training_output(path: Path) -> bool:
    """Return True if `path` is a checkpoint, or a run folder with a checkpoint or a final model."""
    if (path / MODEL_INDEX).is_file():
        return False
    is_finished = (RunFolder(path).final / MODEL_INDEX).is_file()
    return is_finished or is_checkpoint(path) or bool(list_checkpoint_models(path))


def read_recorded_step(exported: Path) -> int | None:
    """Return the step that `exported`, a file in an export's folder, records, or None."""
    if exported.suffix == ".safetensors" and (record := read_lora_record(exported)):
        return record.step
    return read_export_step(exported.parent)


def find_export_step(run: RunFolder, exported: Path) -> int | None:
    """Return the training step of `exported`, a file in `final/`, or None if it is unknown."""
    step = read_recorded_step(exported)
    return infer_export_step(run, exported) if step is None else step


def is_ahead_of_export(checkpoint: Path, run: RunFolder, exported: Path) -> bool:
    """Return True if a run's checkpoint has more steps than `exported`, a file in `final/`.

    An export of an unknown step counts as earlier, unless no checkpoint has kept its state.
    """
    step = find_export_step(run, exported)
    if step is None:
        return any((folder / STATE_FILE).is_file() for folder in run.list_step_folders())
    return parse_step(checkpoint) > step


def find_latest_file(run: RunFolder, names: Sequence[str]) -> Path | None:
    """Return the file of one of `names`, such as a LoRA, that has the most steps in a run.

    On a tie, the file in `final/` is returned. The result is None if the run has no such file.
    """
    exported = _find_first_file([run.final], names)
    saved = _find_first_file(run.list_step_folders(), names)
    if exported and saved:
        return saved if is_ahead_of_export(saved.parent, run, exported) else exported
    return exported or saved


def _find_first_file(folders: Sequence[Path], names: Sequence[str]) -> Path | None:
    files = (folder / name for folder in folders for name in names)
    return next(filter(Path.is_file, files), None)


def _holds_lora_base(run: RunFolder, checkpoint: Checkpoint) -> bool:
    """Return True if the model in `final/` is only the base of the LoRA that the run trains."""
    is_lora = bool((checkpoint.state.model or {}).get("lora_scale"))
    return is_lora and (run.final / "unet/config.json").is_file()  # a distilled model has none


def find_latest_weights(path: Path, prefer_checkpoint: bool = False) -> Checkpoint | Path:
    """Return the checkpoint at `path`, or the weights with the most steps if `path` is a run.

    On a tie, the result is the `final` model folder, or the checkpoint if `prefer_checkpoint` is
    True. Corrupt checkpoints are skipped with a warning.

    Raises:
        ModelError: If there is no readable checkpoint and no final model.
    """
    if is_checkpoint(path):
        return Checkpoint.read(path)
    latest, errors = None, []
    for folder in list_checkpoint_models(path):
        try:
            latest = Checkpoint.read(folder)
            break
        except ModelError as error:
            errors.append(error)
    run = RunFolder(path)
    if (exported := run.final / MODEL_INDEX).is_file():
        if latest is None or not latest.is_complete_model:
            return run.final
        is_tie = find_export_step(run, exported) == parse_step(latest.folder)
        is_ahead = is_ahead_of_export(latest.folder, run, exported)
        if not (is_ahead or (is_tie and prefer_checkpoint) or _holds_lora_base(run, latest)):
            return run.final
    if latest is None:
        raise errors[0] if errors else ModelError(f"{path} contains no checkpoints.")
    for error_ in errors:
        warn_once(f"{error_.problem} Skipping this checkpoint.")
    inform(f"Using the latest checkpoint, {latest.folder}.")
    return latest
