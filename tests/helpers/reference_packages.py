"""Access to third-party reference implementations, which are installed in a separate folder.

They are imported only in subprocesses, because transformers fails when a CUDA build of torchvision
is combined with a CPU build of torch.
"""

import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
import torch

FOLDER = Path(__file__).parent.parent.parent / ".venv/references"

needs_references = pytest.mark.skipif(
    not FOLDER.is_dir(), reason=f"{FOLDER} does not exist. Run `make slow` to create it."
)


@cache
def import_references() -> torch.library.Library:
    """Make the reference packages importable, with lower priority than installed packages.

    The result is cached because the operators stay registered only while it is alive.
    """
    sys.path.append(str(FOLDER))
    operators = torch.library.Library("torchvision", "FRAGMENT")
    try:
        torch.ops.load_library(FOLDER / "torchvision/_C.so")
    except OSError:  # a CUDA build; define the two operators that the import needs
        for name in ("nms", "qnms"):
            operators.define(f"{name}(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
    return operators


def run_with_references(module: str, *arguments: str | Path) -> None:
    """Run `python -m helpers.MODULE ARGUMENTS`, which writes its results to a folder."""
    command = [sys.executable, "-m", f"helpers.{module}", *map(str, arguments)]
    tests_dir = Path(__file__).parent.parent
    done = subprocess.run(command, cwd=tests_dir, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
