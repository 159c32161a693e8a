"""Parse the prompt and settings of a `generate` command and generate its videos."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from demo_t2v.cli.options import collect_explicit_options
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.reporting import report_progress
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.loader import merge_config
from demo_t2v.config.metavars import OverridesMetavar
from demo_t2v.config.schema import resembles_key
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import quote_value
from demo_t2v.core.progress import report_phase
from demo_t2v.core.shell import join_command
from demo_t2v.inference.jobs import (
    PROMPT_FILE_EXTENSIONS,
    Job,
    PromptRow,
    check_prompt,
    make_prompt_jobs,
    make_row_jobs,
)
from demo_t2v.inference.routing import prepare_workload
from demo_t2v.inference.workload import Workload

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

_KEY: Final = re.compile(r"[+~]*[A-Za-z_][\w-]*(\.[\w-]+)*", re.ASCII)
_LONG_DASH: Final = re.compile("[\u2013\u2014]-*([a-z][a-z-]*(=.*)?)", re.DOTALL)
_CURLY_QUOTES: Final = ("\u201c", "\u201d", "\u201e")
FILE_OPTIONS: Final = dict.fromkeys(PROMPT_FILE_EXTENSIONS, "--prompts") | dict.fromkeys(
    (".yaml", ".yml"), "--config"
)
PromptArguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar=OverridesMetavar("[PROMPT] [KEY=VALUE]..."),
        help="The prompt in quotes, followed by any config overrides.",
        show_default=False,
    ),
]
PromptOption = Annotated[
    str | None, typer.Option(metavar="TEXT", help="The prompt, as an alternative to the argument.")
]


def build_inference_config(
    earlier: Path | InferenceConfig | None,
    words: list[str],
    prompt: str | None,
    options: Mapping[str, Any],
) -> InferenceConfig:
    """Build the config by applying command-line arguments on top of `earlier`.

    `earlier` is a config file or, in interactive mode, the settings used for the previous prompt.
    """
    text, overrides = _split_prompt_and_overrides(words, prompt)
    flags = collect_explicit_options(options) | ({} if text is None else {"prompt": text})
    settings: InferenceConfig = load(InferenceConfig, earlier, overrides, flags)
    return settings


def list_typed_keys(words: list[str], options: Mapping[str, Any]) -> Sequence[str]:
    """Return the config keys that the command line sets, as opposed to a config file."""
    overrides = [word for word in words if is_override(word)]
    flags = collect_explicit_options(options)
    return merge_config(InferenceConfig, {}, None, overrides, flags).explicit_keys


def generate_videos(
    settings: InferenceConfig,
    overwrite: bool = False,
    as_json: bool = False,
    quiet: bool = False,
    loaded: dict[str, Runner] | None = None,
    label: str = "",
    has_config_file: bool = True,
) -> Workload:
    """Generate any missing videos and print a summary.

    `loaded` caches runners as in `Workload.prepare`. `label` is appended to each job's ID, and
    therefore appears in the file names.

    A variant of an existing video gets a new file only if a single prompt goes to the default
    folder without a config file. Otherwise, it is refused, which protects batch runs.
    """
    is_batch = has_config_file or settings.prompt is None or "out" in settings.model_fields_set
    with progress_bar("preparing", None, quiet):
        with report_phase("reading the prompts"):
            jobs = build_jobs(settings)
        if label:
            jobs = [replace(job, id=f"{job.id}-{label}", is_numbered=False) for job in jobs]
        work = prepare_workload(settings, jobs, overwrite, loaded, allow_variants=not is_batch)
    if settings.prompt is not None and not (as_json or quiet) and work.coordinator.is_main:
        _print_existing_videos(work)
    with report_progress(work, as_json, quiet=quiet) as display:
        work.run(display)
    return work


def _print_existing_videos(work: Workload) -> None:
    """Print to stderr, because scripts rely on stdout listing only new files."""
    for video in work.plan.videos.values():
        if video.action == "keep":
            typer.echo(f"Already generated: {work.folder.get_display_path(video.file)}", err=True)
    if not work.missing:
        typer.echo("Pass --seed -1 for a different video.", err=True)


def is_override(word: str) -> bool:
    """Return True for a `key=value` override, and False for a prompt such as `E=mc2 on a board`."""
    key, equals, _ = word.partition("=")
    if not equals or not _KEY.fullmatch(key) or key == "prompt":
        return False
    return len(word.split()) == 1 or resembles_key(key, InferenceConfig)


def _split_prompt_and_overrides(
    words: list[str], prompt: str | None
) -> tuple[str | None, list[str]]:
    """Separate the prompt, if any, from the overrides in the positional arguments.

    `prompt` is the value of the `--prompt` option.
    """
    overrides = [word for word in words if is_override(word)]
    prompts = [word.removeprefix("prompt=") for word in words if word not in overrides]
    prompts += [] if prompt is None else [prompt]
    for word in prompts:  # catch punctuation substituted by word processors
        if option := _LONG_DASH.fullmatch(word):
            raise UserError(
                f"The argument {word} starts with an en dash or em dash. Use two hyphens instead: "
                f"--{option[1]}"
            )
        if len(prompts) > 1 and word[:1] in _CURLY_QUOTES:
            raise UserError(
                f'The argument {word} starts with a curly quote. Use straight quotes, as in "frog".'
            )
    if len(prompts) > 1:
        hint = "Put the whole prompt in quotes."
        if all(" " in word for word in prompts):
            hint = (
                "To use several prompts, write one per line in a file and pass --prompts FILE.txt."
            )
        raise UserError(
            f"Expected one prompt, but got {quote_value(prompts[0])} and "
            f"{quote_value(prompts[1])}. {hint}"
        )
    return (prompts[0] if prompts else None), overrides


def _reject_file_name(text: str) -> None:
    """Raise UserError if the prompt looks like a file name."""
    extension = Path(text).suffix.lower()
    option = FILE_OPTIONS.get(extension)
    is_file = os.path.isfile(text)  # noqa: PTH113 - the text may be too long for a Path
    if extension and is_file:
        command = f"demo-t2v generate {option} {join_command([text])}"
        hint = f"Run `{command}` instead." if option else "Describe the video in words instead."
        raise UserError(f"{text} is a file, not a prompt. {hint}")
    if option and not re.search(r"\s", text):
        raise UserError(
            f"{text} looks like a file name, but no such file exists. To pass a file, use "
            f"{option} FILE."
        )


def read_prompt_file(file: Path, repeats: int) -> list[PromptRow]:
    """Read the rows of `--prompts`."""
    from demo_t2v.inference.prompt_files import read_prompts  # slow import, only needed for files

    return read_prompts(file, repeats)


def build_jobs(
    config: InferenceConfig, read: Callable[[Path, int], Sequence[PromptRow]] = read_prompt_file
) -> list[Job]:
    """Create the jobs of the prompt or prompt file."""
    text, source = config.prompt, config.infer_dataset
    if text is not None:
        if source.csv_path is not None:
            raise UserError(
                f"Both a prompt and the prompt file {source.csv_path} were given. Pass only one."
            )
        _reject_file_name(text)
        return make_prompt_jobs(check_prompt(text), config)
    if source.csv_path is None:
        raise UserError(
            "No prompt given. Pass a quoted prompt, or use --prompts FILE.csv or --config FILE."
        )
    return make_row_jobs(read(source.csv_path, source.repeat_times), config)
