"""The `demo-t2v train` command."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Final

import typer

from demo_t2v.cli.errors import advise_on_device_errors
from demo_t2v.cli.options import TimeColumnsOption
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.recipe import train_from_scratch, train_recipe
from demo_t2v.cli.streams import reserve_stdout
from demo_t2v.config.field_types import check_device
from demo_t2v.config.metavars import OverridesMetavar, PathMetavar
from demo_t2v.core.devices import use_device
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_rank, get_world_size
from demo_t2v.core.limits import MAX_MINUTES
from demo_t2v.core.nodes import join_nodes
from demo_t2v.core.shell import join_command

if TYPE_CHECKING:
    from demo_t2v.training.run_conflicts import RunConflictError
    from demo_t2v.training.settings import RunRequest

_EXAMPLES: Final = """Examples:

demo-t2v train --clips my-clips --dry-run

demo-t2v train --clips my-clips --name my-motion --steps 400

demo-t2v train --clips my-clips --from-scratch --minutes 30

demo-t2v train --config configs/train.yaml num_steps=1000"""
# Do not normalize config keys.
SETTINGS: Final = {"context_settings": {"token_normalize_func": str}, "epilog": _EXAMPLES}


def train(
    overrides: Annotated[
        list[str] | None,
        typer.Argument(metavar=OverridesMetavar("[KEY=VALUE]..."), show_default=False),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            "--cfg",
            metavar=PathMetavar("FILE"),
            help="YAML config of one training stage.",
        ),
    ] = None,
    clips: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FOLDER"),
            help="Train on the captioned videos in this folder. By default, this trains a LoRA.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            help="Name of the run, which is saved to runs/NAME. Default: the --clips folder name."
        ),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar=PathMetavar("NAME|FOLDER|HUB_ID"),
            help="Base model for --clips. Default: tiny, or the model of an existing run.",
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(metavar="N", help="Total number of training steps. Sets `num_steps`."),
    ] = None,
    lr: Annotated[float | None, typer.Option(metavar="RATE", help="Peak learning rate.")] = None,
    batch_size: Annotated[
        int | None, typer.Option(metavar="N", help="Clips per step, across all processes.")
    ] = None,
    rank: Annotated[
        int | None, typer.Option(metavar="N", help="LoRA rank. Sets `lora.rank`.")
    ] = None,
    resume: Annotated[
        str,
        typer.Option(
            metavar=PathMetavar("auto|PATH|none"),
            help="Checkpoint to resume from: auto uses the latest, none starts over.",
        ),
    ] = "auto",
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Train nothing. List each row's frames, caption and status in dry-runs/NAME.csv, "
            "and show some clips in dry-runs/NAME.jpg.",
        ),
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each log record as a line of JSON.")
    ] = False,
    caption: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="Caption for the --clips that have no caption."),
    ] = None,
    captions: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE"), help="Caption table for --clips. Default: detected."
        ),
    ] = None,
    path_column: Annotated[
        str | None,
        typer.Option(help="Column of the table with the video paths. Default: detected."),
    ] = None,
    caption_column: Annotated[
        str | None,
        typer.Option(help="Column of the table with the captions. Default: detected."),
    ] = None,
    time_columns: TimeColumnsOption = None,
    from_scratch: Annotated[
        bool,
        typer.Option(
            "--from-scratch",
            help="With --clips, train a complete small model instead of a LoRA. Needs no download.",
        ),
    ] = False,
    recipe: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE"), help="YAML recipe that lists several training stages."
        ),
    ] = None,
    minutes: Annotated[
        float | None,
        typer.Option(help="Time budget for --from-scratch (default: 30) or --recipe."),
    ] = None,
    device: Annotated[
        str, typer.Option(metavar="NAME", help="cpu, cuda, cuda:1, mps or xpu.")
    ] = "auto",
) -> None:
    """Train a LoRA, fine-tune a model, or train a new model from scratch.

    Run the same command again to resume from the latest checkpoint. A run remembers its options and
    KEY=VALUE overrides.
    """
    try:
        device = check_device(device)
    except ValueError as error:
        raise ConfigError(f"--device: {error}") from None
    if dry_run and get_rank() != 0:  # the data is the same for any number of processes
        return
    layout = {
        "caption": caption,
        "captions": captions,
        "path_column": path_column,
        "caption_column": caption_column,
        "time_columns": time_columns,
    }
    flags = {"num_steps": steps, "lr": lr, "batch_size": batch_size, "lora.rank": rank}
    overrides = [
        *(f"{key}={value}" for key, value in flags.items() if value is not None),
        *(overrides or []),
        *(
            f"train_dataset.{key}={json.dumps(str(value), ensure_ascii=False)}"
            for key, value in layout.items()
            if value
        ),
    ]
    dtype_advice = advise_on_device_errors(
        "Use `mixed_precision=no` or a different --device", dtype_errors_only=True
    )
    # Building the training schemas is slow, so they are imported only for this command.
    if from_scratch or recipe is not None or minutes is not None:
        options = {"--config": config, "--model": model, "--resume": resume != "auto"}
        options["--rank"] = from_scratch and rank is not None
        _check_recipe_options(from_scratch, recipe, minutes, clips, name, options)
        with reserve_stdout() as report, dtype_advice, use_device(device):
            records = report if as_json else None
            if dry_run:
                with progress_bar("starting", None):
                    from demo_t2v.cli.dry_run import show_from_scratch_data, show_recipe_data
            if clips is not None and dry_run:
                show_from_scratch_data(clips, name, minutes, overrides, records)
            elif clips is not None:
                train_from_scratch(clips, name, minutes, overrides, records)
            elif recipe is not None:
                from demo_t2v.training.recipe.config import Recipe

                if dry_run:
                    show_recipe_data(Recipe.read(recipe, overrides), records)
                else:
                    train_recipe(Recipe.read(recipe, overrides), minutes, report=records)
        return
    if not dry_run:
        join_nodes()  # one node may lack the device, the config or the clips
    with reserve_stdout() as report, dtype_advice, use_device(device), ExitStack() as stack:
        with progress_bar("starting", None):
            from demo_t2v.cli.training_display import show_training
            from demo_t2v.training import lora_config
            from demo_t2v.training.checkpointing import parse_resume
            from demo_t2v.training.recipe.config import get_relocation_overrides
            from demo_t2v.training.run_conflicts import RunConflictError
            from demo_t2v.training.settings import format_override, load_run

            source = {"--config": config, "--clips": clips, "--name": name, "--model": model}
            if clips is not None and config is None:
                drafts = Path(stack.enter_context(TemporaryDirectory())) if dry_run else None
                if not dry_run:
                    stack.enter_context(lora_config.discard_rejected_config(clips, name))
                config = lora_config.write_lora_config(
                    clips, name, model, overrides, resume == "none", drafts
                )
                implied = [format_override("train_dataset.folder", str(clips))]
            elif config is None or (clips, name, model) != (None, None, None):
                raise ConfigError(
                    "Pass either --config FILE or --clips FOLDER. The options --name and --model "
                    "require --clips."
                )
            else:
                implied = get_relocation_overrides(config)
            request = load_run(config, [*implied, *overrides], parse_resume(resume))
            if clips and (previews := lora_config.list_preview_overrides(request.config)):
                request = load_run(config, [*implied, *previews, *overrides], parse_resume(resume))
        if dry_run:
            from demo_t2v.cli.dry_run import show_config_data

            show_config_data(request, report if as_json else None)
            return
        try:
            show_training(request, clips, config, report if as_json else None)
        except RunConflictError as error:
            words = [str(word) for pair in source.items() if pair[1] for word in pair]
            shared = ["--device", device] if device != "auto" else []
            words += shared
            if resume != "auto":
                words += ["--resume", resume]
            new_run = ["--config", config.as_posix(), *shared]
            error.remedy = _suggest_next_commands(words, new_run, overrides, request, error)
            raise


def _suggest_next_commands(
    options: Sequence[str],
    new_run_options: Sequence[str],
    overrides: Sequence[str],
    request: RunRequest,
    error: RunConflictError,
) -> str:
    """Give the commands that train a run's model further and that start the run over."""
    from demo_t2v.training.config.redaction import redact
    from demo_t2v.training.distributed.deepspeed_conflicts import find_conflicts
    from demo_t2v.training.recipe.config import get_top_level_key

    total = (error.num_steps or 0) * request.step_unit
    skipped = [*find_conflicts(request.config, request.remembered, get_world_size())]
    if request.config.num_steps < request.config_steps:  # only a trial
        skipped.append("num_steps")
    remembered = [text for key, text in request.remembered.items() if key not in skipped]
    values = request.config.model_dump(mode="json")
    # The launcher's command is unknown, and a secret must not be printed.
    if get_world_size() > 1 or redact(values) != values:
        verb = "append"
        resume = [f"num_steps={total}"]  # unlike --steps, this replaces an earlier override
        successor = [*remembered, *error.successor]
        restart = [*remembered, "--resume", "none"]
    else:
        verb, command = "run", ["demo-t2v", "train"]
        others = [item for item in overrides if get_top_level_key(item) != "num_steps"]
        earlier = [item for item in remembered if get_top_level_key(item) != "num_steps"]
        resume = [*command, *options, *others, "--steps", str(total)]
        successor = [*command, *new_run_options, *earlier, *others, *error.successor]
        restart = [*command, *options, *overrides, *remembered, "--resume", "none"]
    advice = f"To start over and keep this model, {verb} `{join_command(restart)}`."
    if error.successor:
        return f"To train a new run from its model, {verb} `{join_command(successor)}`. {advice}"
    return f"To continue, {verb} `{join_command(resume)}`. {advice}" if total else advice


def _check_recipe_options(
    from_scratch: bool,
    recipe: Path | None,
    minutes: float | None,
    clips: Path | None,
    name: str | None,
    options: Mapping[str, object],
) -> None:
    """Raise ConfigError if `--from-scratch`, `--recipe` or `--minutes` is used incorrectly."""
    if not from_scratch and recipe is None:
        raise ConfigError(
            "--minutes requires --from-scratch or --recipe. For other runs, pass --steps N."
        )
    if minutes is not None and not 0 < minutes < float("inf"):
        raise ConfigError(f"--minutes must be greater than 0, but got {minutes:g}.")
    if minutes is not None and minutes > MAX_MINUTES:
        raise ConfigError(f"--minutes must be at most {MAX_MINUTES:,}, but got {minutes:g}.")
    if from_scratch and options["--model"]:
        raise ConfigError(
            "--from-scratch cannot be combined with --model. Remove --from-scratch to train a LoRA "
            "for that model, or pass autoencoder=MODEL or clip=MODEL to reuse its VAE or CLIP."
        )
    mode = "--from-scratch" if from_scratch else "--recipe"
    others = {"--recipe": recipe} if from_scratch else {"--clips": clips, "--name": name}
    for flag, value in {**options, **others}.items():
        if value:
            restart = "choose another --name" if from_scratch else "rename the run's folder"
            hint = f" To start over, {restart}." if flag == "--resume" else ""
            raise ConfigError(f"{mode} cannot be combined with {flag}. Remove {flag}.{hint}")
    if from_scratch and clips is None:
        raise ConfigError(
            "--from-scratch requires training data. Pass a folder of videos and their captions "
            "with --clips FOLDER."
        )
    if get_world_size() > 1:
        raise ConfigError(
            f"{mode} supports only single-process training. Run it without a distributed launcher."
        )
