"""Run `scripts/docs/compare_encoders.py`. Earlier releases documented this path."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    script = Path(__file__).parent / "docs/compare_encoders.py"
    sys.path[0] = str(script.parent)
    runpy.run_path(str(script), run_name="__main__")
