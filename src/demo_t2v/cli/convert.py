"""`demo-t2v convert`: convert between official checkpoints and model folders."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.cli.progress import progress_bar
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.core.path_checks import check_path_unused
from demo_t2v.core.run_folder import LORA_WEIGHTS, RunFolder
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import is_hub_id, is_official_checkpoint, locate
from demo_t2v.loaders.training_runs import (
    Checkpoint,
    check_run_output_exists,
    find_latest_weights,
    is_training_output,
)
from demo_t2v.weights.minimal_download import MinimalHubModel
from demo_t2v.weights.resolve import ModelFiles, resolve, resolve_training_output


class Precision(StrEnum):
    """The dtype of the converted weights."""

    float32 = "float32"
    float16 = "float16"


def convert(
    source: Annotated[
        Path, typer.Argument(help="Official .pth files, a model folder, a checkpoint or a LoRA.")
    ],
    out: Annotated[Path, typer.Argument(help="Output folder, which must not exist yet.")],
    dtype: Annotated[
        Precision | None, typer.Option(help="Output dtype. Defaults to the dtype of SOURCE.")
    ] = None,
    start_motion: Annotated[
        bool,
        typer.Option("--start-motion", help="Add a motion branch to a base model for training."),
    ] = False,
    official: Annotated[
        bool,
        typer.Option("--official", help="Export .pth files in the official format."),
    ] = False,
    clip: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE"),
            help="Path to open_clip_pytorch_model.bin (with --official).",
        ),
    ] = None,
    base: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FOLDER"),
            help="Model that a checkpoint was trained from, if it cannot be found automatically.",
        ),
    ] = None,
    for_servers: Annotated[
        bool,
        typer.Option("--for-servers", help="Export a folder for SGLang and vLLM-Omni."),
    ] = False,
) -> None:
    """Convert official checkpoints to a model folder, or export a model or LoRA.

    By default, SOURCE is a folder of official .pth files, one of those files, a diffusers
    text-to-video-ms-1.7b folder or repository, or a repository fetched by `demo-t2v download`. A
    training checkpoint or an unfinished run is converted to a self-contained model folder. With
    --official, SOURCE is a model folder, a training run's log_dir or a checkpoint. With
    --for-servers, it is any model that `demo-t2v generate` accepts. A LoRA of an official model is
    exported for diffusers and ComfyUI.
    """
    if (RunFolder(source).final / LORA_WEIGHTS).is_file() and not is_training_output(source):
        source = RunFolder(source).final  # a LoRA run whose checkpoints were deleted
    is_trained = is_training_output(source) and not is_lora(source)
    options: dict[str, object] = {"--clip": clip, "--base": None if is_trained else base}
    if official or for_servers:
        options = {"--dtype": dtype, "--start-motion": start_motion}
    if for_servers:
        options |= {"--clip": clip, "--base": base, "--official": official}
    for option, value in options.items():
        if value and not (official or for_servers):
            raise UserError(f"{option} requires --official. Add --official or remove {option}.")
        if value:
            mode = "--for-servers" if for_servers else "--official"
            raise UserError(f"{option} cannot be combined with {mode}. Remove {option}.")
    check_run_output_exists(source)
    check_path_unused(out)  # before anything is downloaded or read
    with progress_bar("converting", None):
        if for_servers:
            from demo_t2v.weights.server_folder import check_servable, write_server_folder

            check_servable(ModelFiles(locate(source.as_posix())).read_index())
            write_server_folder(resolve(source.as_posix()).folder, out)
        elif official:
            from demo_t2v.weights.convert.exporter import export

            export(_resolve_checkpoint(source, base), out, clip, base)
        elif is_lora(source):
            from demo_t2v.weights.convert.lora_export import export_lora

            if start_motion:
                raise UserError(f"--start-motion requires a base model, but {source} is a LoRA.")
            export_lora(source, out, dtype.value if dtype else None)
        elif is_trained and isinstance(checkpoint := find_latest_weights(source), Checkpoint):
            if start_motion:
                raise UserError(
                    f"--start-motion cannot be used with a training checkpoint such as {source}. "
                    "Remove --start-motion."
                )
            folder = resolve_training_output(checkpoint.files[-1], base=base)
            from demo_t2v.weights.checkpoint_pipeline import save_model_copy

            save_model_copy(folder, out, (dtype or Precision.float32).value)
        else:
            from demo_t2v.weights.convert.importer import check_convertible
            from demo_t2v.weights.convert.importer import convert as convert_files

            name = source.as_posix()  # may be a Hub ID
            if is_hub_id(name) and not is_official_checkpoint(name):
                model = MinimalHubModel(name)
                check_convertible(name, read_json_object(model.fetch_index()))
                model.read_large_download()
                source = model.fetch()
            silence_library_logs()
            convert_files(source, out, dtype.value if dtype else None, start_motion)
    typer.echo(out)


def _resolve_checkpoint(source: Path, base: Path | None) -> Path:
    """Resolve a training checkpoint to a complete model folder, or return `source` unchanged."""
    try:
        found = find_latest_weights(source)
    except ModelError:  # the exporter reports what is missing
        return source
    if isinstance(found, Checkpoint) and found.is_complete_model:
        return resolve_training_output(found.files[-1], base=base)
    return source


def is_lora(source: Path) -> bool:
    """Return True if `source` is a LoRA file or folder rather than a model."""
    from demo_t2v.loaders.lora import files  # imports diffusers

    return files.is_lora(source) and not (source.is_file() and is_training_output(source))
