"""Smoke-test the newest dependency versions, which a plain `pip install` selects.

Creates a virtual environment in FOLDER and installs this project's wheel without constraints. It
then generates a video, trains and loads a LoRA, evaluates videos and starts the web UI. Prints the
result of each check and the installed versions.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

from version_checks import COMMANDS, EXTRAS, ROOT, check_commands, create_environment, install


def main(args: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="Folder of the environment.")
    parser.add_argument("--python", default=sys.executable, help="Interpreter to test.")
    options = parser.parse_args(args)
    if shutil.which(options.python) is None:
        parser.error(f"{options.python} was not found. Pass the name or path of an interpreter.")
    python = create_environment(options.folder.absolute(), options.python)
    version = _read_output(python, "--version")
    if version != _read_output(options.python, "--version"):
        parser.error(f"{options.folder} is an environment of {version}. Pass a new folder.")
    install(python, "--upgrade", "--upgrade-strategy=eager", f"{ROOT}[{','.join(EXTRAS)}]")
    results = check_commands(python, COMMANDS)
    print(version, "with", *_read_output(python, "-m", "pip", "list", "--format=freeze").split())
    return 0 if all(results) else 1


def _read_output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


if __name__ == "__main__":
    sys.exit(main())
