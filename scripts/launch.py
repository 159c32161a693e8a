"""Run a `demo-t2v` command with the DeepSpeed launcher, using one process per GPU.

    launch.py [OPTION]... generate|train CONFIG [OPTION]... [-- [ARG]...]

OPTIONs go to DeepSpeed and ARGs go to the command. KEY=VALUE overrides and --resume always go to
the command, and CONFIG is used unless the ARGs name their own config, prompts or clips. The config
and weights are checked before launching, so errors are reported once and the official weights are
converted once rather than in every process.
"""

import argparse
import logging
import re
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

import typer

from demo_t2v.cli import app
from demo_t2v.cli.terminal import handle_cli_errors, protect_standard_streams
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.schema import build_key_map, normalize_key
from demo_t2v.core.deepspeed_launcher import run_deepspeed
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.signals import stop_on_signals

COMMANDS = ("generate", "train")
KEEPS_CONFIG = re.compile(r"((--json|--overwrite|--device[ =]\S+)( |$))*")
PROMPT_SOURCES = ("config", "prompt", "prompts", "infer_dataset.csv_path")
LAUNCHERS_WITHOUT_RANKS = ("slurm", "openmpi", "mvapich")
KEY_AND_VALUE = re.compile(r"[\w.]+=.*", re.DOTALL)


def split(args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments into launcher options and command arguments."""
    before = list(takewhile(lambda arg: arg not in COMMANDS, args))
    command, config, *others = args[len(before) :]
    after = list(takewhile(lambda arg: arg != "--", others))
    options, overrides, resume = extract_overrides(after)
    command_args = [*overrides, *resume, *others[len(after) + 1 :]]
    only_overrides = KEEPS_CONFIG.fullmatch(" ".join(extract_overrides(command_args)[0]))
    is_parsed = command == "generate" and not only_overrides
    given = list_given_options(command_args) if is_parsed else set()
    if only_overrides or (command == "generate" and given.isdisjoint(PROMPT_SOURCES)):
        command_args = ["--config", config, *command_args]
    elif command == "generate" and given.isdisjoint(("config", "model")):
        warn_once(
            "demo-t2v: The official config and its weights are not used, because the arguments "
            f"name their own prompts. To use them, add `--config {config}` after `--`."
        )
    return [*before, *options], [command, *command_args]


def list_given_options(args: Sequence[str]) -> set[str]:
    """Return the overridden keys of `generate`, and its given prompt, config and model options."""
    from demo_t2v.cli.videos import is_override

    group = typer.main.get_group(app)
    command = group.get_command(typer.Context(group), "generate")
    params = command.make_context("generate", [*args], resilient_parsing=True).params
    given = {name for name in (*PROMPT_SOURCES, "model") if params.get(name) is not None}
    names = build_key_map(InferenceConfig)
    for word in params["words"] or ():
        key = normalize_key(word.partition("=")[0])
        is_prompt = "csv_path:" in word or not is_override(word)
        given.add("prompt" if is_prompt else names.get(key, (key,))[0])
    return given


def extract_overrides(args: Sequence[str]) -> tuple[list[str], list[str], list[str]]:
    """Separate arguments into other arguments, KEY=VALUE overrides and `--resume VALUE`."""
    others, overrides, resume = [], [], []
    for previous, arg in zip(["", *args], args, strict=False):
        if "--resume" in (previous, arg):
            resume.append(arg)
        elif arg.startswith("--resume="):
            resume += arg.split("=", 1)
        elif KEY_AND_VALUE.fullmatch(arg) and previous != "--launcher_args":
            overrides.append(arg)
        else:
            others.append(arg)
    return others, overrides, resume


def check_launcher(options: Sequence[str]) -> None:
    """Raise UserError for DeepSpeed options with which the processes could not find each other."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for name in ("--launcher", "--node_rank"):
        parser.add_argument(name, default="")
    given, _ = parser.parse_known_args(options)
    if given.launcher.lower() in LAUNCHERS_WITHOUT_RANKS:
        raise UserError(
            f"--launcher {given.launcher} is not supported, because it does not set RANK and "
            "WORLD_SIZE. Run this script once per node with `--hostfile FILE --no_ssh --node_rank "
            "N --master_addr HOST`, or use torchrun."
        )
    if "--no_ssh" in options and not given.node_rank:
        raise UserError("--no_ssh requires --node_rank. Pass the node's index in the hostfile.")


def with_free_port(options: Sequence[str]) -> list[str]:
    """Set `--master_port` to the requested port if it is free, and to any free port otherwise."""
    if "--no_ssh" in options:  # this script runs on every node, and all must use the same port
        return [*options]
    has_port = "--master_port" in options[:-1]
    index = options.index("--master_port") if has_port else 0
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as torch does
        try:
            sock.bind(("", int(options[index + 1]) if has_port else 0))
        except OSError:
            sock.bind(("", 0))
        port = str(sock.getsockname()[1])
    return [*options[:index], "--master_port", port, *options[index + 2 * has_port :]]


@contextmanager
def log_only_conversions() -> Iterator[None]:
    """Hide the warnings that rank 0 will repeat. It finds the weights already converted."""
    from demo_t2v.model_zoo.fingerprint import CONVERSION_LOG

    package = logging.getLogger("demo_t2v")
    package.setLevel(logging.CRITICAL)
    CONVERSION_LOG.setLevel(logging.WARNING)
    try:
        yield
    finally:
        package.setLevel(logging.NOTSET)
        CONVERSION_LOG.setLevel(logging.NOTSET)


def check(command: str, *args: str) -> None:
    """Validate `command --config FILE [KEY=VALUE]...`, raising UserError if it would fail."""
    # These imports take seconds, so they run after the signal handlers are installed.
    from demo_t2v.inference.prompt_files import read_prompts
    from demo_t2v.model_zoo.resolve import resolve_for_config
    from demo_t2v.training.config import AnyTrainConfig

    others, overrides, resume = extract_overrides(args)
    others = [arg for arg in others if arg != "--overwrite"]
    if len(others) != 2 or others[0] not in ("--config", "--cfg"):
        return  # other arguments are validated by the launched processes
    kind = InferenceConfig if command == "generate" else AnyTrainConfig
    with log_only_conversions():
        config = load(kind, Path(others[1]), overrides)
        if command == "train":
            from demo_t2v.training.checkpointing import parse_resume
            from demo_t2v.training.preflight import prepare_config

            source = parse_resume(resume[-1] if resume else "auto")
            prepare_config(config, source, before_launch=True)
            return
        if config.infer_dataset.csv_path:
            read_prompts(config.infer_dataset.csv_path)
        resolve_for_config(config)


def main() -> None:
    """Validate the command and launch the processes."""
    options, args = split(sys.argv[1:])
    with handle_cli_errors(), stop_on_signals():
        check_launcher(options)
        check(*args)
        program = ["--no_local_rank", "--module", "demo_t2v", *args]
        try:
            code = run_deepspeed([*with_free_port(options), *program])
        except UserError as error:  # such as a nonexistent GPU
            raise UserError(f"{' '.join(['deepspeed', *options])}: {error}") from None
    if code:
        sys.exit(code)


if __name__ == "__main__":
    protect_standard_streams()  # the terminal may close before the run has stopped
    main()
