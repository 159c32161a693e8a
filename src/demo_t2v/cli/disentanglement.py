"""The `demo-t2v evaluate disentanglement` command."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.table import Table

from demo_t2v.cli.options import add_config_options, check_png_path, collect_explicit_options
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.tables import print_tables
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import IMPLIED_SETTINGS, get_inference_options, get_video_settings
from demo_t2v.config.metavars import OverridesMetavar, PathMetavar
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.devices import free_memory
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.path_checks import check_writable
from demo_t2v.core.shell import split_command
from demo_t2v.evaluation.errors import prefix_errors
from demo_t2v.inference.synthetic.default_model import select_default_model
from demo_t2v.loaders.base_model import select_weights_version
from demo_t2v.loaders.built_in import DEFAULT_MODEL
from demo_t2v.synthetic import DEFAULT_DATASET
from demo_t2v.weights.resolve import resolve

if TYPE_CHECKING:
    from demo_t2v.evaluation.synthetic.disentanglement import DistanceSummary, VariantResult

_MOTION_KEYS: Final = ("motion", "motion_prompt")
"""Options that the evaluation sets itself for each video in the grid."""
_HIDDEN_KEYS: Final = {"height", "width", "format", *_MOTION_KEYS, *IMPLIED_SETTINGS}
"""Generation options that are not exposed as flags, because this command sets or ignores them."""


@add_config_options(
    *("model", "lora_strength", "device", "seed"),
    *(
        key
        for key, (_, option) in get_inference_options().items()
        if option.shapes_video and key not in _HIDDEN_KEYS
    ),
    default_model=DEFAULT_MODEL,
    batch_size=4,
)
def disentanglement(
    *,
    contents: Annotated[
        int,
        typer.Option(min=2, max=8, help="Number of character and scene combinations (columns)."),
    ] = 4,
    motions: Annotated[int, typer.Option(min=2, max=8, help="Number of motions (rows).")] = 4,
    variant: Annotated[
        list[str] | None,
        typer.Option(
            metavar=OverridesMetavar("KEY=VALUE ..."),
            help="Also measure with these overrides, such as motion_strength=2 or "
            "model=NAME. Repeatable.",
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(metavar=PathMetavar("FILE.json"), help="Save the report to this file."),
    ] = None,
    grid: Annotated[
        Path | None,
        typer.Option(metavar=PathMetavar("FILE.png"), help="Save the video grids as an image."),
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(metavar=PathMetavar("FILE.png"), help="Save a bar chart of the accuracies."),
    ] = None,
    **options: Any,
) -> None:
    """Measure whether content is preserved when the motion changes, and vice versa.

    Generates a grid of contents and motions from the synthetic dataset that the model was trained
    on.
    """
    for flag, image in (("--grid", grid), ("--plot", plot)):
        if image is not None:
            check_png_path(flag, image)
    if out is not None:
        check_writable(out)
    flags = collect_explicit_options(options)
    config = select_default_model(load(InferenceConfig, None, (), flags))
    flags = {**flags, "seed": config.seed}  # -1 would draw another seed for each variant
    configs = {config.model: config} | {text: _load_variant(text, flags) for text in variant or ()}
    models = {
        name: resolve(select_weights_version(cfg.model, cfg.adapter_sources), demo_only=True)
        for name, cfg in configs.items()
    }

    from demo_t2v.evaluation.results import check_output
    from demo_t2v.evaluation.synthetic.disentanglement import (
        PROMPT_MODES,
        VariantResult,
        draw_grids,
        measure_disentanglement,
        plot_accuracy,
        save_variants,
    )
    from demo_t2v.evaluation.synthetic.scoring import resolve_scoring_config
    from demo_t2v.inference.model_loading import plan_and_load
    from demo_t2v.synthetic.dataset import find_model_dataset

    if out is not None:
        check_output(out, [model.folder for model in models.values()])
    resolved = {}
    for name, model in models.items():  # validate all variants before generating
        with prefix_errors(name):
            resolved[name] = resolve_scoring_config(model, configs[name])
    num_grids = sum(len(PROMPT_MODES) if model.has_motion else 1 for model in models.values())
    variants = []
    try:
        with progress_bar("videos", num_grids * contents * motions) as bar:
            for name, model in models.items():
                with prefix_errors(name):
                    runner = plan_and_load(model, resolved[name])
                    dataset = find_model_dataset(model.folder)
                    grids = measure_disentanglement(
                        runner,
                        contents,
                        motions,
                        bar.advance,
                        dataset.name if dataset else DEFAULT_DATASET,
                    )
                settings = get_video_settings(runner.config) | {"seed": runner.config.seed}
                del runner
                free_memory()  # before the next model loads
                variants.append(VariantResult(name, model.name, model.fingerprint, settings, grids))
                if out is not None:  # save now in case a later variant fails
                    save_variants(variants, out)
        for file, draw in ((grid, draw_grids), (plot, plot_accuracy)):
            if file is not None:
                with atomic_write(file) as partial:
                    draw(variants).save(partial, "PNG", optimize=True)
    finally:  # print the finished results even if the disk is full
        print_tables(*map(_make_table, variants))


def _load_variant(variant: str, options: Mapping[str, Any]) -> InferenceConfig:
    """Load a variant's config. The variant's overrides take precedence over the flags."""
    try:
        overrides = split_command(variant)
        config: InferenceConfig = load(InferenceConfig, None, overrides, options)
    except (ConfigError, ValueError) as error:
        raise ConfigError(f"--variant {variant}: {error}") from None
    for key in _MOTION_KEYS:
        if getattr(config, key) is not None:
            raise ConfigError(
                f"--variant {variant}: This command chooses the motion prompts itself. Remove "
                f"`{key}` from the variant."
            )
    return select_default_model(config)


def _make_table(variant: VariantResult) -> Table:
    grids = variant.grids
    table = Table("", *(grid.handle for grid in grids), title=variant.name)
    for name in grids[0].accuracies:
        table.add_row(f"{name} correct", *(str(grid.accuracies[name]) for grid in grids))
    table.add_row(
        "both / (content x motion)", *(_format_number(g.joint_accuracy_ratio) for g in grids)
    )
    table.add_row(
        "color distance: same / other content",
        *(_format_ratio(grid.color_distances) for grid in grids),
    )
    table.add_row(
        "track distance: same / other motion",
        *(_format_ratio(grid.trajectory_distances) for grid in grids),
    )
    return table


def _format_ratio(distances: DistanceSummary) -> str:
    return f"{distances.same:.3f} / {distances.other:.3f} = {_format_number(distances.ratio)}"


def _format_number(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"
