"""Run the timeline rows of `motion_control.py`. Earlier releases documented this path."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    if not any(argument.startswith("--model") for argument in sys.argv[1:]):
        sys.argv += ["--model", "toys"]
    sys.argv[1:1] = ["--rows", "timeline", "then"]
    runpy.run_path(str(Path(__file__).with_name("motion_control.py")), run_name="__main__")
