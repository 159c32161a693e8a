"""`demo-t2v learn-motion`: learn a motion token from clips."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from demo_t2v.cli.errors import advise_on_device_errors
from demo_t2v.cli.options import TimeColumnsOption, add_config_options, drop_none, load_flags
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.streams import reserve_stdout
from demo_t2v.conditioning.motion_tokens import check_token_name
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.limits import MAX_TRAINING_STEPS
from demo_t2v.core.messages import inform
from demo_t2v.inference.routing import find_video_model
from demo_t2v.inference.synthetic.default_model import (
    FALLBACK_MODEL,
    ModelChoice,
    get_built_in_model_option,
    route_prompt,
)
from demo_t2v.loaders.built_in import DEFAULT_MODEL, FORMER_DEFAULT_MODEL
from demo_t2v.loaders.fingerprint import get_cache_root
from demo_t2v.weights.resolve import resolve

if TYPE_CHECKING:
    from demo_t2v.data.clips.table_clips import TableClip
    from demo_t2v.training.config import MotionTokenTrainConfig


@add_config_options("model", "seed")
def learn_motion(
    clips: Annotated[
        list[Path],
        typer.Argument(
            metavar="CLIPS...",
            help="1 to 8 videos or folders of frames, or a folder that contains them.",
            show_default=False,
        ),
    ],
    name: Annotated[
        str, typer.Option(help="Name of the token, written as `<NAME>` in motion prompts.")
    ],
    content: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="The subject and scene (no motion), such as `a dog in the park`.",
        ),
    ] = None,
    time_columns: TimeColumnsOption = None,
    out: Annotated[
        Path | None,
        typer.Option(metavar=PathMetavar("FILE"), help="Output file. Default: NAME.safetensors."),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_TRAINING_STEPS, help="Training steps. Default: 100."),
    ] = None,
    vectors: Annotated[
        int | None, typer.Option(min=1, max=16, help="Number of embedding vectors. Default: 8.")
    ] = None,
    lr: Annotated[
        float | None, typer.Option(help="Learning rate, above 0. Default: 0.005.")
    ] = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Overwrite the output file.")
    ] = False,
    **options: Any,
) -> None:
    """Learn a motion token from example clips, for use in motion prompts.

    Only the token's embeddings are trained. Run the same command to resume an interrupted run.
    """
    with reserve_stdout() as report:
        with progress_bar("starting", None):
            from demo_t2v.training.config import MotionTokenTrainConfig
            from demo_t2v.training.motion_clips import resolve_motion_clips

            check_token_name(name)
            sources, content = resolve_motion_clips(clips, content, time_columns)
            base = load_flags(options)
            settings = drop_none(num_steps=steps, num_vectors=vectors, lr=lr)
            settings |= {"name": name, "content": content, "seed": base.seed}
            if steps == 1:  # the first step of a warmup has a learning rate of 0
                settings["warmup_steps"] = 0
            settings["log_dir"] = get_cache_root() / "motion-words"
            config: MotionTokenTrainConfig = load(MotionTokenTrainConfig, None, (), settings)
            if "model" not in base.model_fields_set:
                base, config = _choose_model_and_content(base, config, sources)
            model = resolve(base.model, demo_only=True)
            from demo_t2v.training.motion_tokens import learn_motion_token

        file, losses = out or Path(f"{name}.safetensors"), list[float]()
        with advise_on_device_errors(), progress_bar("steps", config.num_steps) as bar:
            for line in learn_motion_token(config, model, sources, file, overwrite):
                losses.append(line.get("loss", math.nan))  # absent if all steps were skipped
                bar.update(int(line["step"]), f"loss {losses[-1]:.3f}")
        for first in losses[:1]:
            typer.echo(f"Loss went from {first:.3f} to {losses[-1]:.3f}.", err=True)
        print(file, file=report)


def _choose_model_and_content(
    base: InferenceConfig, config: MotionTokenTrainConfig, clips: list[TableClip]
) -> tuple[InferenceConfig, MotionTokenTrainConfig]:
    """Choose a built-in model and adapt the content prompt to that model.

    If there is no content prompt, the function chooses the model that generated the clips, provided
    that this model can be identified.
    """
    from demo_t2v.training.motion_tokens import has_interrupted_run  # imports torch

    # Earlier versions chose these models for runs without --model.
    earlier = (FALLBACK_MODEL, FORMER_DEFAULT_MODEL)
    if name := next((n for n in earlier if has_interrupted_run(config, resolve(n), clips)), None):
        model = ModelChoice(name, f"Resuming an interrupted run with {name}.")
    elif config.content:
        model, content = route_prompt(config.content, f"<{config.name}>", motions=())
        config = config.model_copy(update={"content": content.prompt})
        content.log("Using")
    else:
        model = find_video_model(clips[0].file) or ModelChoice(DEFAULT_MODEL)
    if model.reason:
        inform(model.reason)
    return base.model_copy(update={"model": get_built_in_model_option(model.name)}), config
