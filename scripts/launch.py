"""Run a `demo-t2v` command with the DeepSpeed launcher, using one process per GPU.

    launch.py [OPTION]... generate|train CONFIG [OPTION]... [-- [ARG]...]

ARGs go to the command. OPTIONs go to DeepSpeed, except for KEY=VALUE overrides and the flags that
only the command has. CONFIG is used unless the arguments name their own config, prompts or clips.
The config and weights are checked before launching, so errors are reported once and the official
weights are converted once rather than in every process.
"""

import argparse
import re
import socket
import sys
from collections.abc import Sequence
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import typer

from demo_t2v.cli import app
from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.cli.streams import protect_standard_streams
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.schema import build_key_map, normalize_key
from demo_t2v.core.deepspeed_launcher import run_deepspeed
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.signals import stop_on_signals

COMMANDS = ("generate", "train")
KEEPS_CONFIG = re.compile(r"((--json|--overwrite|--device[ =]\S+)( |$))*")
PROMPT_SOURCES = ("config", "prompt", "prompts", "infer_dataset.csv_path")
TRAINING_SOURCES = {"--config", "--cfg", "--clips", "--recipe", "--from-scratch"}
SHARED_FLAGS = ("--quiet", "-q")  # DeepSpeed has these too
LAUNCHERS_WITHOUT_RANKS = ("slurm", "openmpi", "mvapich")
KEY_AND_VALUE = re.compile(r"[\w.]+=.*", re.DOTALL)


def split(args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments into launcher options and command arguments."""
    before = list(takewhile(lambda arg: arg not in COMMANDS, args))
    command, config, *others = args[len(before) :]
    after = list(takewhile(lambda arg: arg != "--", others))
    rest, flags = extract_flags(command, after)
    options, overrides, resume = extract_overrides(rest)
    passed = [*overrides, *resume, *others[len(after) + 1 :]]
    command_args = [*passed, *flags]
    if command == "train":
        keeps_config = TRAINING_SOURCES.isdisjoint(arg.partition("=")[0] for arg in command_args)
    else:
        only_overrides = KEEPS_CONFIG.fullmatch(" ".join(extract_overrides(passed)[0]))
        given = list_given_options(flags if only_overrides else command_args)
        keeps_config = given.isdisjoint(PROMPT_SOURCES)
    if keeps_config:
        command_args = ["--config", config, *command_args]
    elif command == "generate" and list_given_options(command_args).isdisjoint(("config", "model")):
        warn_once(
            "demo-t2v: The official config and its weights are not used, because the arguments "
            f"name their own prompts. To use them, add `--config {config}` after `--`."
        )
    return [*before, *options], [command, *command_args]


def get_command(name: str) -> Any:
    """Return a command of the CLI."""
    group = typer.main.get_group(app)
    return group.get_command(typer.Context(group, **group.context_settings), name)


def extract_flags(command: str, args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Separate arguments into other arguments and the command's own flags with their values."""
    params = get_command(command).params
    known = {flag: param for param in params for flag in (*param.opts, *param.secondary_opts)}
    others, flags = [], []
    remaining = iter(args)
    for arg in remaining:
        name, equals, _ = arg.partition("=")
        param = known.get(f"--{normalize_flag(name[2:])}" if name.startswith("--") else name)
        if name.startswith("--launcher_") and not equals:  # its value may look like a flag
            others += [arg, *islice(remaining, 1)]
        elif param is None or not name.startswith("-") or name in (*SHARED_FLAGS, "--resume"):
            others.append(arg)
        else:
            flags += [arg, *islice(remaining, 0 if equals or param.is_flag else param.nargs)]
    return others, flags


def list_given_options(args: Sequence[str]) -> set[str]:
    """Return the overridden keys of `generate`, and its given prompt, config and model options."""
    from demo_t2v.cli.videos import is_override

    command = get_command("generate")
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


def has_unmanaged_nodes(options: Sequence[str]) -> bool:
    """Return True if other nodes run this script too, and would wait for this node's ranks."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("-H", "--hostfile", type=Path, default="/job/hostfile")  # as in DeepSpeed
    file = parser.parse_known_args(options)[0].hostfile
    return "--no_ssh" in options and file.is_file() and file.read_bytes().count(b"slots=") > 1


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


def check(command: str, *args: str) -> None:
    """Validate `command --config FILE [KEY=VALUE]...`, raising UserError if it would fail."""
    # These imports take seconds, so they run after the signal handlers are installed.
    from demo_t2v.inference.prompt_files import read_prompts
    from demo_t2v.loaders.fingerprint import log_only_conversions
    from demo_t2v.weights.resolve import resolve_for_config

    others, overrides, resume = extract_overrides(args)
    others = [arg for arg in others if arg != "--overwrite"]
    if len(others) != 2 or others[0] not in ("--config", "--cfg"):
        return  # other arguments are validated by the launched processes
    with log_only_conversions():  # rank 0 repeats the warnings, but finds the weights converted
        if command == "train":
            from demo_t2v.training.checkpointing import parse_resume
            from demo_t2v.training.preflight import prepare_config
            from demo_t2v.training.settings import load_run

            source = parse_resume(resume[-1] if resume else "auto")
            request = load_run(Path(others[1]), overrides, source)
            prepare_config(
                request.config, request.resume, before_launch=True, typed_keys=request.typed_keys
            )
            return
        config = load(InferenceConfig, Path(others[1]), overrides)
        if config.infer_dataset.csv_path:
            read_prompts(config.infer_dataset.csv_path)
        resolve_for_config(config)


def main() -> None:
    """Validate the command and launch the processes."""
    with handle_cli_errors(), stop_on_signals():
        options, args = split(sys.argv[1:])
        check_launcher(options)
        try:
            check(*args)
        except Exception as error:
            if args[0] != "train" or not has_unmanaged_nodes(options):
                raise
            # Start the ranks anyway. They fail in the same way, which stops the other nodes.
            warn_once(f"demo-t2v: [{socket.gethostname()}] {error}")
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
