"""`demo-t2v explain`: visualize a video's motion and the effect of its motion prompt."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from demo_t2v.cli.options import (
    add_config_options,
    check_png_path,
    load_flags,
)
from demo_t2v.cli.progress import progress_bar
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import IMPLIED_SETTINGS, get_inference_options
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import inform
from demo_t2v.core.shell import join_command
from demo_t2v.core.temporary_files import make_unique_suffix, temporary_path
from demo_t2v.inference.jobs import check_prompt, join_motion_options, make_prompt_jobs
from demo_t2v.inference.outputs import move_to_free_name
from demo_t2v.inference.request import check_speed
from demo_t2v.inference.routing import find_video_model
from demo_t2v.inference.synthetic.default_model import (
    choose_base_model,
    describe_job_prompts,
    get_built_in_model_option,
    route_prompt,
)
from demo_t2v.inference.synthetic.limits import convert_speed_to_adverb, warn_about_size
from demo_t2v.loaders.base_model import select_weights_version
from demo_t2v.weights.resolve import resolve

_DEFAULT_OUT: Final = Path("explanation.png")
_UNSUPPORTED: Final = {"format", "cache", *IMPLIED_SETTINGS}


@add_config_options(
    *("model", "lora_strength", "device", "preset", "guidance_interval"),
    *(
        key
        for key, (_, option) in get_inference_options().items()
        if option.shapes_video and key not in _UNSUPPORTED
    ),
)
def explain(
    source: Annotated[
        str,
        typer.Argument(
            metavar="PROMPT|VIDEO", help="A quoted prompt, a video file or a folder of frames."
        ),
    ],
    prompt: Annotated[str | None, typer.Option(help="Prompt that describes VIDEO.")] = None,
    against: Annotated[
        str | None,
        typer.Option(help="Motion prompt to compare against. Default: the negative prompt."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE.png"),
            help="Output image. Default: explanation.png, with a suffix if that name is taken.",
        ),
    ] = None,
    **options: Any,
) -> None:
    """Visualize optical flow, motion attention and the effect of a second motion prompt."""
    from demo_t2v.data.folder import get_media_type

    file = Path(source)
    is_file = os.path.exists(source)  # noqa: PTH110 - a prompt may be too long for Path.exists
    video = file if is_file or get_media_type(file) == "video" else None
    text = _resolve_prompt(source, video, prompt)
    requested = load_flags(options)
    if "model" not in requested.model_fields_set:
        requested, text, against = _choose_model_and_prompts(requested, text, against, video)
    model = resolve(
        select_weights_version(requested.model, requested.adapter_sources), demo_only=True
    ).with_custom_weights(requested)
    if model.checkpoint_defaults:
        model.checkpoint_defaults.report(requested)
    config = model.resolve_config(requested)
    jobs = make_prompt_jobs(text, config)
    job = convert_speed_to_adverb(jobs, model, config)[0]
    describe_job_prompts(job, config).log()
    job = job.with_substitutes_applied
    check_speed([job], model)

    with progress_bar("loading the model", None):
        from demo_t2v.inference.model_loading import plan_and_load
        from demo_t2v.visualization import explanation

        check_png_path("--out", out or _DEFAULT_OUT)
        explanation.check_explainable(model, config, job, against, video is not None)
        warn_about_size(model, config, jobs=[job])
        frames = None if video is None else explanation.read_clip(video, config)
        runner = plan_and_load(model, config)
    if frames is None:
        with runner.activate(), progress_bar("steps", 2 * config.num_inference_steps) as bar:
            result = explanation.explain_prompt(runner, job, against, bar.advance)
    else:
        with runner.activate(), progress_bar("analyzing the video", None):
            result = explanation.explain_video(runner, frames, job, against)
    second = config.negative_prompt if against is None else against
    motion = job.motion  # includes the adverb of --speed
    if config.motion and motion == jobs[0].motion:
        motion = "; ".join(config.motion)
    title = f"{job.prompt}, with the motion prompt: {motion}" if motion else job.prompt
    figure = explanation.draw_explanation(result, title, second or "")
    if out is None:
        with temporary_path(_DEFAULT_OUT, make_unique_suffix()) as partial:
            figure.save(partial, "PNG")
            out = move_to_free_name(partial, _DEFAULT_OUT)
    else:
        with atomic_write(out) as partial:
            figure.save(partial, "PNG")
    typer.echo(out)


def _choose_model_and_prompts(
    config: InferenceConfig, prompt: str, against: str | None, video: Path | None
) -> tuple[InferenceConfig, str, str | None]:
    """Choose a built-in model, and adapt the config and both prompts to that model."""
    motion = join_motion_options(config.motion, config.motion_prompt)
    known = choose_base_model(config) or (find_video_model(video) if video else None)
    motions = [motion or prompt, *filter(None, [against])]
    model, first = route_prompt(prompt, motion, config, known, motions)
    _, second = route_prompt(first.prompt, against, config, model)
    if model.reason:
        inform(model.reason)
    first.log()
    second.log()
    changes: dict[str, Any] = {"model": get_built_in_model_option(model.name)}
    if first.motion != motion:
        changes |= {"motion": None, "motion_prompt": first.motion}
    return config.model_copy(update=changes), first.prompt, second.motion


def _resolve_prompt(source: str, video: Path | None, prompt: str | None) -> str:
    """Return the prompt. Raises UserError if it is missing or was specified twice."""
    if video is None and prompt is not None:
        raise UserError(
            "The prompt was given both as an argument and with --prompt. Pass it only once."
        )
    if video is None:
        return check_prompt(source)
    if prompt is None:
        command = join_command(["demo-t2v", "explain", source, "--prompt", "TEXT"])
        raise UserError(f"{source} is a video, so you must also pass its prompt. Run `{command}`.")
    return check_prompt(prompt, "--prompt")
