"""Interactive mode of `demo-t2v generate`, which keeps the model loaded between prompts."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any, Final

import typer

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.repeated_warnings import limit_repeated_warnings
from demo_t2v.cli.videos import build_inference_config, generate_videos, is_override
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_flag, get_inference_options
from demo_t2v.config.schema import build_key_map, normalize_key, resembles_key
from demo_t2v.core.allocator import release_freed_memory
from demo_t2v.core.errors import UserError
from demo_t2v.core.operating_system import has_typed_ahead
from demo_t2v.core.shell import split_command

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

_NOT_CARRIED_OVER: Final = ("overwrite", "as_json", "quiet")
_OPTIONS_IN_FILE_NAMES: Final = ("seed", "format")
_AUTOMATIC_WHILE_UNSET: Final = frozenset({"model", "fps", "out"})
"""Options that do not accept None, and whose default behavior no explicit value restores."""
_FLAG: Final = re.compile("[-\u2013\u2014]+[a-z]")
_HELP_REQUEST: Final = re.compile(r"help|\?|`?(demo-t2v +)?info( +--.*)?`?")
_HELP: Final = """\
a dog runs in the park        Generate a video
a cat jumps --seed 3          Set options, which carry over to later prompts
--motion-prompt "it dances"   Repeat the last prompt with other options
motion-prompt=null            Clear an option; also model=null, motion=null,
                              lora=null, steps=null
--motion-strength 1           Reset an option that has a fixed default
--help                        List all options and their defaults
quit, or an empty line        Quit
To list the characters, actions and scenes, quit and run `demo-t2v info`."""


def run_interactive(context: Any, settings: InferenceConfig, overwrite: bool) -> None:
    """Generate a video for each line that the user enters, stopping at a final empty line.

    A prompt can be followed by `generate` options, which stay in effect for later prompts. A line
    with only options repeats the last prompt. `context` is the command's Typer context.
    """
    with suppress(ImportError):  # line editing and history; unavailable on Windows
        import_module("readline")
    typer.echo("Enter a prompt, optionally followed by options, such as: a dog runs --seed 3")
    typer.echo("Options carry over to later prompts. Enter `help`, or an empty line to quit.")
    import_thread = Thread(
        target=import_module, args=("demo_t2v.inference.model_loading",), daemon=True
    )
    import_thread.start()  # import torch while the user types
    initial, code = settings, 0
    loaded: dict[str, Runner] = {}
    try:
        while (line := input("> ").strip()) or has_typed_ahead():
            if not line:  # if the loop ended here, the shell would run the waiting lines
                continue
            command = line.lower().removeprefix("/").removesuffix("()")
            if command in ("quit", "exit"):
                break
            if _HELP_REQUEST.fullmatch(command):
                typer.echo(_HELP)
                continue
            with progress_bar("starting", None):
                import_thread.join()
            with suppress(SystemExit, typer.Exit), handle_cli_errors(), limit_repeated_warnings():
                changed = _parse_line(context, line, settings)
                if changed.prompt is not None or changed.infer_dataset.csv_path is not None:
                    replaces = overwrite or "--overwrite" in line.split()
                    _generate(changed, replaces, loaded, initial, bool(context.params["config"]))
                settings = changed  # not reached if the line failed
            release_freed_memory()  # the next line may be hours away
    except (EOFError, KeyboardInterrupt) as end:
        typer.echo()
        code = 130 if isinstance(end, KeyboardInterrupt) else 0
    if import_thread.is_alive():  # interpreter shutdown can crash an import in progress
        sys.stdout.flush()
        os._exit(code)
    raise typer.Exit(code)


def _parse_line(context: Any, line: str, settings: InferenceConfig) -> InferenceConfig:
    """Apply the prompt and options in `line` to the previous settings."""
    text, words = _split_prompt_and_options(line)
    options = context.command.make_context(context.info_name, words, context.parent).params
    words, prompt, config, *_ = map(options.pop, ("words", "prompt", "config", *_NOT_CARRIED_OVER))
    words, cleared = _split_cleared_options([*filter(None, [text]), *(words or [])])
    if options["seed"] is not None:
        context.params["seed"] = options["seed"]
    elif context.params["seed"] == -1:  # sample a new seed for each line
        options["seed"] = -1
    settings = build_inference_config(Path(config) if config else settings, words, prompt, options)
    return InferenceConfig(**settings.model_dump(exclude_unset=True, exclude=cleared))


def _split_cleared_options(words: list[str]) -> tuple[list[str], set[str]]:
    """Remove overrides such as `model=null`, and return the other words and the keys to unset."""
    names = build_key_map(InferenceConfig)
    others = []
    cleared: set[str] = set()
    for word in words:
        name, _, value = word.partition("=")
        keys = _AUTOMATIC_WHILE_UNSET.intersection(names.get(normalize_key(name), ()))
        if keys and value in ("null", "None"):
            cleared |= keys
        else:
            others.append(word)
    return others, cleared


def _generate(
    settings: InferenceConfig,
    overwrite: bool,
    loaded: dict[str, Runner],
    initial: InferenceConfig,
    has_config_file: bool,
) -> None:
    """Generate the videos, naming the files after any options that differ from `initial`."""
    values = dict(settings) | dict.fromkeys(_AUTOMATIC_WHILE_UNSET - settings.model_fields_set)
    label = "-".join(
        f"{get_flag(key).removeprefix('--')}-{values[key]}"
        for key, (_, option) in get_inference_options().items()
        if (option.shapes_video or option.indirect) and key not in _OPTIONS_IN_FILE_NAMES
        if getattr(settings, key) != getattr(initial, key)
    )
    try:
        generate_videos(
            settings, overwrite, loaded=loaded, label=label, has_config_file=has_config_file
        )
    except KeyboardInterrupt:
        loaded.clear()  # the pipeline was interrupted mid-step
        raise


def _split_prompt_and_options(line: str) -> tuple[str, list[str]]:
    """Split an input line into an unquoted prompt and the options that follow it."""
    for word in re.finditer(r"\S+", line):
        is_key_and_value = is_override(word[0]) and resembles_key(
            word[0].partition("=")[0], InferenceConfig
        )
        if _FLAG.match(word[0]) or is_key_and_value:
            text, flags = line[: word.start()].strip(), line[word.start() :]
            break
    else:
        text, flags = line, ""
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        text = text[1:-1]
    try:
        return text, split_command(flags)
    except ValueError:
        raise UserError(
            f"Cannot parse the options `{flags}` because of an unclosed quote."
        ) from None
