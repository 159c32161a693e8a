"""Check the folder that `make parity` was given. This runs before anything is installed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

COMMIT = "3f923e9"
FILES = (
    "inference.py",
    "train.py",
    "configs/t2v_inference_deepspeed.yaml",
    "tools/train/train_t2v_deepspeed.py",
)
ADVICE = f"""Run:
  git clone https://github.com/PR-Ryan/DEMO ../DEMO-official
  git -C ../DEMO-official checkout {COMMIT}
  make parity OFFICIAL=../DEMO-official"""


def read_git(clone: Path, *arguments: str) -> str:
    """Return the output of a git command, or an empty string without git or a repository."""
    command = ["git", "--no-optional-locks", "--git-dir=.git", *arguments]
    try:
        done = subprocess.run(command, cwd=clone, capture_output=True, check=False)
    except OSError:
        return ""
    return done.stdout.decode("utf-8", "replace").strip()


def describe_difference(clone: Path) -> str | None:
    """Say how the clone differs from the commit that the stored files came from."""
    commit = read_git(clone, "rev-parse", "--verify", "HEAD")
    if not commit.startswith(COMMIT):
        return f"is at {commit[:7] or 'an unknown commit'}"
    if read_git(clone, "status", "--porcelain", "--untracked-files=no"):
        return "has uncommitted changes"
    return None


def main(folder: str = "") -> int:
    clone = Path(folder).expanduser()
    missing = [name for name in FILES if not (clone / name).is_file()]
    if not folder or missing:
        problem = f"{clone / missing[0]} does not exist" if folder else "it is not set"
        message = f"OFFICIAL must be a clone of the official code, but {problem}. {ADVICE}"
        print(f"Error: {message}", file=sys.stderr)
        return 2
    if difference := describe_difference(clone):
        message = f"{clone} {difference}. The comparison expects commit {COMMIT}, and may fail."
        print(f"Warning: {message}", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
