"""Applies the project's `.gitignore` to a folder."""

import shutil
import subprocess
from pathlib import Path

from helpers.program import ROOT


def list_unignored_files(folder: Path) -> list[str]:
    """Make `folder` a repository, and return the paths that `git add --all` would add."""
    shutil.copy(ROOT / ".gitignore", folder)
    subprocess.run(["git", "init", "--quiet"], cwd=folder, check=True)
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    return subprocess.check_output(command, cwd=folder, encoding="utf-8").splitlines()
