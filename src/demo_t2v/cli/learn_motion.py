"""The command `demo-t2v learn-motion`: a motion word from clips."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated, Any

import typer

from demo_t2v.cli.options import given, given_options, takes_options
from demo_t2v.cli.terminal import only_reports_on_stdout, progress
from demo_t2v.conditioning.motion_words import check_name
from demo_t2v.config import InferenceConfig, load
from demo_t2v.model_zoo.fingerprint import cache
from demo_t2v.model_zoo.resolve import resolve


@takes_options("model", "seed")
def learn_motion(
    clips: Annotated[
        list[Path],
        typer.Argument(
            metavar="CLIPS...", help="1 to 8 videos or folders of frames.", show_default=False
        ),
    ],
    name: Annotated[str, typer.Option(help="Motion prompts have the word as `<NAME>`.")],
    content: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT", help="What the clips show, without a motion, as `a frog on the grass`."
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Default: NAME.safetensors.")
    ] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Training steps.")] = None,
    vectors: Annotated[int | None, typer.Option(min=1, max=16, help="Vectors of the word.")] = None,
    lr: Annotated[float | None, typer.Option(min=0, help="Learning rate.")] = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace the file.")] = False,
    **options: Any,
) -> None:
    """Learn a motion from clips as a word for motion prompts.

    Only the word's vectors are trained. An interrupted run resumes with the same command.
    """
    with only_reports_on_stdout() as report:
        from demo_t2v.training.config import MotionWordTrainConfig

        check_name(name)
        base: InferenceConfig = load(InferenceConfig, None, (), given_options(options))
        settings = given(num_steps=steps, num_vectors=vectors, lr=lr)
        settings |= {"name": name, "content": content, "seed": base.seed}
        settings["log_dir"] = cache() / "motion-words"
        config: MotionWordTrainConfig = load(MotionWordTrainConfig, None, (), settings)
        model = resolve(base.model, demo_only=True)
        from demo_t2v.training.motion_words import learn_motion_word

        file, losses = out or Path(f"{name}.safetensors"), list[float]()
        with progress("steps", config.num_steps) as bar:
            for line in learn_motion_word(config, model, clips, file, overwrite):
                losses.append(line.get("loss", math.nan))  # absent if all steps were skipped
                bar.update(int(line["step"]), f"loss {losses[-1]:.3f}")
        for first in losses[:1]:
            typer.echo(f"loss {first:.3f} at first, {losses[-1]:.3f} at the end", err=True)
        print(file, file=report)
