"""`demo-t2v generate`: generate videos from prompts."""

from __future__ import annotations

import sys
from typing import Any, Final

import typer

from demo_t2v.cli.options import AsJson, ConfigFile, Overwrite, Quiet, add_config_options
from demo_t2v.cli.videos import (
    PromptArguments,
    PromptOption,
    build_inference_config,
    generate_videos,
)
from demo_t2v.core.launch import is_distributed_launch

_EXAMPLES: Final = """Examples:

demo-t2v generate "a dog runs in the park"

demo-t2v generate "a cat in the snow" --motion "0: walks" --motion "8: jumps"

demo-t2v generate --prompts list.csv --repeat 2 -o videos"""
SETTINGS: Final = {"epilog": _EXAMPLES}


@add_config_options()
def generate(
    context: typer.Context,
    words: PromptArguments = None,
    prompt: PromptOption = None,
    config: ConfigFile = None,
    overwrite: Overwrite = False,
    as_json: AsJson = False,
    quiet: Quiet = False,
    **options: Any,
) -> None:
    """Generate a video from a prompt, or one for each prompt in a file.

    Existing videos are skipped. Without a prompt, the command runs interactively. To see what a
    built-in model can show, run `demo-t2v info`.
    """
    settings = build_inference_config(config, words or [], prompt, options)
    has_prompt = settings.prompt is not None or settings.infer_dataset.csv_path is not None
    if (
        has_prompt
        or as_json
        or is_distributed_launch()
        or not (sys.stdin.isatty() and sys.stdout.isatty())
    ):
        generate_videos(settings, overwrite, as_json, quiet, has_config_file=config is not None)
    else:
        from demo_t2v.cli.prompt_loop import run_interactive

        run_interactive(context, settings, overwrite)
