"""Starts a command of the program by DeepSpeed's launcher, one process for each GPU.

    launch.py [OPTION]... generate|train CONFIG [OPTION]... [-- [WORD]...]

The options are DeepSpeed's, the words those of the command. Without words, and with KEY=VALUE
alone, the command runs CONFIG. Settings and weights are checked before: errors are one line, and
published weights are converted once rather than in every process.
"""

import logging
import re
import socket
import sys
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

import torch

from demo_t2v.cli.terminal import one_line_errors
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import UserError
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.training.config import AnyTrainConfig, find_models
from demo_t2v.training.requirements import check_requirements

COMMANDS = ("generate", "train")
KEY_AND_VALUE = re.compile(r"[\w.]+=.*", re.DOTALL)


def split(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """The options of the launcher, and the words of the program."""
    inside = list(takewhile(lambda word: word not in COMMANDS, words))
    command, config, *others = words[len(inside) :]
    behind = list(takewhile(lambda word: word != "--", others))
    own = others[len(behind) + 1 :]
    if all(map(KEY_AND_VALUE.fullmatch, own)):
        own = ["--config", config, *own]
    return [*inside, *behind], [command, *own]


def with_free_port(options: Sequence[str]) -> list[str]:
    """The options with a free port: theirs or, where it is taken or none is named, any other."""
    named = "--master_port" in options[:-1]
    place = options.index("--master_port") if named else 0
    with socket.socket() as own:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as torch does
        try:
            own.bind(("", int(options[place + 1]) if named else 0))
        except OSError:
            own.bind(("", 0))
        port = str(own.getsockname()[1])
    return [*options[:place], "--master_port", port, *options[place + 2 * named :]]


def check(command: str, option: str, *words: str) -> None:
    """Raise UserError for what `command --config FILE [KEY=VALUE]...` would refuse."""
    if option not in ("--config", "--cfg") or not all(map(KEY_AND_VALUE.fullmatch, words[1:])):
        return  # the processes themselves check other words
    logging.disable()  # the first process logs the same
    kind = InferenceConfig if command == "generate" else AnyTrainConfig
    config = load(kind, Path(words[0]), words[1:])
    logging.disable(logging.NOTSET)
    if command == "generate":
        if config.infer_dataset.csv_path:
            read_prompts(config.infer_dataset.csv_path)
        resolve(config.model)
    else:
        check_requirements(config)
        find_models(config)


def main() -> None:
    """Check, and start the processes."""
    options, words = split(sys.argv[1:])
    with one_line_errors():
        check(*words)
        from deepspeed.launcher import runner  # prints lines of its own

        try:
            runner.main(
                [*with_free_port(options), "--no_local_rank", "--module", "demo_t2v", *words]
            )
        except (RuntimeError, ValueError) as error:  # as for a GPU that is not here
            here = f"GPUs on this machine: {torch.cuda.device_count()}"
            raise UserError(f"deepspeed {' '.join(options)}: {error} ({here})") from None


if __name__ == "__main__":
    main()
