"""`demo-t2v explain`: a picture of a video's motion and of what the motion prompt does to it."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from demo_t2v.cli.options import check_picture, given_options, takes_options
from demo_t2v.cli.terminal import progress
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import inference_options
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.inference.jobs import check_prompt, make_jobs
from demo_t2v.inference.workload import check_speed
from demo_t2v.model_zoo.resolve import resolve

_FIXED: Final = {"height", "width", "format", "cache"}


@takes_options(
    *("model", "lora_strength", "device", "preset", "guidance_interval"),
    *(
        key
        for key, (_, option) in inference_options().items()
        if option.shapes_video and key not in _FIXED
    ),
)
def explain(
    source: Annotated[
        str,
        typer.Argument(
            metavar="PROMPT|VIDEO", help="A prompt in quotes, a video file or a folder of frames."
        ),
    ],
    prompt: Annotated[str | None, typer.Option(help="Prompt of the video.")] = None,
    against: Annotated[
        str | None,
        typer.Option(help="Second motion prompt, to compare with (default: the negative prompt)."),
    ] = None,
    out: Annotated[Path, typer.Option(metavar="FILE.png", help="Picture to write.")] = Path(
        "explanation.png"
    ),
    **options: Any,
) -> None:
    """Draw frames, optical flow, motion attention, and what a second motion prompt changes."""
    from demo_t2v.data.folder import kind

    file = Path(source)
    is_file = os.path.exists(source)  # noqa: PTH110 - of a text, which may be too long for a path
    video = file if is_file or kind(file) == "video" else None
    text = _prompt(source, video, prompt)
    given: InferenceConfig = load(InferenceConfig, None, (), given_options(options))
    model = resolve(given.model, demo_only=True)
    config = model.complete(given)
    (job,) = make_jobs([("1", text)], 1, config.seed, config)
    check_speed([job])

    from demo_t2v.inference.runner import Runner
    from demo_t2v.visualization import explanation

    check_picture("--out", out)
    explanation.check_explainable(model, config, job, against, video is not None)
    frames = None if video is None else explanation.read_clip(video, config)
    runner = Runner.load(model, config)
    if frames is None:
        with progress("steps", 2 * config.num_inference_steps) as bar:
            picture = explanation.explain_prompt(runner, job, against, bar.advance)
    else:
        picture = explanation.explain_video(runner, frames, job, against)
    second = config.negative_prompt if against is None else against
    motion = "; ".join(config.motion or ()) or config.motion_prompt
    title = f"{text}, with the motion prompt: {motion}" if motion else text
    with atomic_write(out) as partial:
        explanation.draw_explanation(picture, title, second or "").save(partial, "PNG")
    typer.echo(out)


def _prompt(source: str, video: Path | None, prompt: str | None) -> str:
    """The prompt. Raises UserError where it is missing or given twice."""
    if video is None and prompt is not None:
        raise UserError("a prompt and --prompt are both given: give one of them")
    if video is None:
        return check_prompt(source)
    if prompt is None:
        command = f"demo-t2v explain {shlex.quote(source)} --prompt TEXT"
        raise UserError(f"{source}: the prompt of this video is needed; write `{command}`")
    return check_prompt(prompt, "--prompt")
