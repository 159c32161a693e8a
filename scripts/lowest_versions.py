"""Smoke-test the lowest dependency versions that pyproject.toml allows.

    python scripts/lowest_versions.py FOLDER [PACKAGE==VERSION ...]

Creates a virtual environment in FOLDER and installs the lowest versions, or any versions given on
the command line. It then generates a video with and without compilation, trains and loads a LoRA,
evaluates, starts the web UI, and runs the tests of Wan, LTX, LoRAs, colors and optional formats.
Prints the result of each check and the pinned versions.
"""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

from version_checks import (
    COMMANDS,
    EXTRAS,
    GENERATE,
    ROOT,
    check,
    check_commands,
    create_environment,
    install,
)

TESTS = (
    *("backbones", "loaders/test_lora.py", "inference/test_jobs.py"),
    *("data_io/test_images.py", "data_io/test_video.py::test_hdr_is_converted_to_sdr"),
    "data_io/test_video.py::test_colors_survive_rounds_of_reading_and_writing",
    "data_io/test_shard_cuts.py",
)
LTX2_PINS = ("diffusers==0.42", "transformers==5.10.*")
"""LTX-2 has higher minimum versions, which `backbones/specs.py` checks at run time."""
LTX2_TESTS = "ltx2 or ltx-2"


def lowest(requirements: list[str]) -> dict[str, str]:
    """Return the lower bound of each `package>=version` requirement that has no platform marker."""
    found = (re.match(r"([\w.-]+)>=([\d.]+)", item) for item in requirements if ";" not in item)
    return {match[1]: match[2] for match in found if match}


def main(folder: Path, *overrides: str) -> int:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = [item for name in EXTRAS for item in project["optional-dependencies"][name]]
    versions = lowest(project["dependencies"] + extras) | dict(
        item.split("==") for item in overrides
    )
    pins = [f"{name}=={versions[name]}" for name in sorted(versions, key=str.lower)]
    python = create_environment(folder)
    install(python, *pins, "pytest", "hypothesis")
    install(python, "--no-deps", "--editable", ROOT)
    compiled = {"compiled generation": (*GENERATE, "--compile", "--out", "compiled")}
    results = check_commands(python, COMMANDS | compiled)
    pytest = [python, "-m", "pytest", "-q", *(f"tests/{name}" for name in TESTS), "-k"]
    results.append(check("tests", [*pytest, f"not ({LTX2_TESTS})", "--ignore-glob=*ltx2*"], ROOT))
    install(python, *LTX2_PINS)
    results.append(check("LTX-2 tests", [*pytest, LTX2_TESTS], ROOT))
    print("with", *pins)
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), *sys.argv[2:]))
