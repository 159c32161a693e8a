"""Settings and prompts of a command line, and the videos that they ask for."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.cli.options import given_options
from demo_t2v.cli.reporting import reported
from demo_t2v.cli.terminal import progress
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.schema import is_key
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import quoted
from demo_t2v.inference.jobs import (
    FILES,
    Job,
    check_prompt,
    make_jobs,
)
from demo_t2v.inference.routing import prepare_workload
from demo_t2v.inference.workload import Workload

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

_KEY: Final = re.compile(r"[+~]*[A-Za-z_][\w-]*(\.[\w-]+)*", re.ASCII)
_LONG_DASH: Final = re.compile("[\u2013\u2014]-*([a-z][a-z-]*(=.*)?)", re.DOTALL)
_CURLY_QUOTES: Final = ("\u201c", "\u201d", "\u201e")
_FILE_OPTIONS: Final = dict.fromkeys(FILES, "--prompts") | dict.fromkeys(
    (".yaml", ".yml"), "--config"
)


def read_settings(
    earlier: Path | InferenceConfig | None,
    words: list[str],
    prompt: str | None,
    options: Mapping[str, Any],
) -> InferenceConfig:
    """The settings of a file or an earlier prompt, with what the command's arguments change."""
    text, overrides = _split(words, prompt)
    flags = given_options(options) | ({} if text is None else {"prompt": text})
    settings: InferenceConfig = load(InferenceConfig, earlier, overrides, flags)
    return settings


def make_videos(
    settings: InferenceConfig,
    overwrite: bool = False,
    as_json: bool = False,
    quiet: bool = False,
    loaded: dict[str, Runner] | None = None,
    label: str = "",
) -> Workload:
    """Make the missing videos, and print a report.

    `loaded` is as for `Workload.prepare`. `label` is for the names of the files, behind the ids.
    """
    with progress("reading the prompts", None, quiet):  # a file may have a hundred thousand
        jobs = _jobs(settings)
        if label:
            jobs = [replace(job, id=f"{job.id}-{label}") for job in jobs]
        work = prepare_workload(settings, jobs, overwrite, loaded)
    with reported(work, as_json, quiet=quiet) as display:
        work.run(display)
    return work


def is_override(word: str) -> bool:
    """Whether a word is `key=value`, and no prompt as `E=mc2 on a board`."""
    key, equals, _ = word.partition("=")
    if not equals or not _KEY.fullmatch(key) or key == "prompt":
        return False
    return len(word.split()) == 1 or is_key(key, InferenceConfig)


def _split(words: list[str], prompt: str | None) -> tuple[str | None, list[str]]:
    """The prompt, if there is one, and the overrides. `prompt` is that of `--prompt`."""
    overrides = [word for word in words if is_override(word)]
    prompts = [word.removeprefix("prompt=") for word in words if word not in overrides]
    prompts += [] if prompt is None else [prompt]
    for word in prompts:  # as word processors write them
        if option := _LONG_DASH.fullmatch(word):
            raise UserError(f"{word}: begins with a long dash; write --{option[1]}")
        if len(prompts) > 1 and word[:1] in _CURLY_QUOTES:
            raise UserError(f'{word}: begins with a curly quote; write straight ones, as in "frog"')
    if len(prompts) > 1:
        right = "put the prompt in quotes, as one"
        if all(" " in word for word in prompts):
            right = "write several prompts into a file, one a line, for --prompts FILE.txt"
        raise UserError(f"{quoted(prompts[0])} and {quoted(prompts[1])}: {right}")
    return (prompts[0] if prompts else None), overrides


def _check_no_file(text: str) -> None:
    """Raise UserError for a prompt that is the name of a file."""
    ending = Path(text).suffix.lower()
    option = _FILE_OPTIONS.get(ending)
    is_file = os.path.isfile(text)  # noqa: PTH113 - of a text, which may be too long for a path
    if ending and is_file:
        command = f"demo-t2v generate {option} {shlex.quote(text)}"
        right = f"write `{command}`" if option else "write what the video shows"
        raise UserError(f"{text}: is a file, not a prompt; {right}")
    if option and not re.search(r"\s", text):
        raise UserError(f"{text}: is no prompt, and there is no such file; see {option} FILE")


def _jobs(config: InferenceConfig) -> list[Job]:
    text, source = config.prompt, config.infer_dataset
    if text is not None:
        if source.csv_path is not None:
            raise UserError(f"prompt and prompts {source.csv_path} are both given: keep one")
        _check_no_file(text)
        prompts: Sequence[tuple[str, ...]] = [("1", check_prompt(text))]
    elif source.csv_path is not None:
        from demo_t2v.inference.prompt_files import read_prompts  # reads tables of many kinds

        prompts = read_prompts(source.csv_path)
    else:
        raise UserError("no prompt: give one in quotes, or --prompts FILE.csv, or --config FILE")
    return make_jobs(prompts, source.repeat_times, config.seed, config)
