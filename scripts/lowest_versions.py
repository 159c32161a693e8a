"""Smoke-test the lowest dependency versions that pyproject.toml allows.

    python scripts/lowest_versions.py FOLDER [PACKAGE==VERSION ...]

Creates a virtual environment in FOLDER and installs the lowest versions, or any versions given on
the command line. It then generates a video with and without compilation, runs one training step,
starts the web UI, and runs the tests of Wan, LTX, LoRAs and the optional file formats.
Prints the result of each check and the pinned versions.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
EXTRAS = ("train", "lora", "web", "gguf", "excel", "heic")
TESTS = ("backbones", "loaders/test_lora.py", "data_io/test_images.py", "inference/test_jobs.py")
LTX2_PINS = ("diffusers==0.42", "transformers==5.10.*")
"""LTX-2 has higher minimum versions, which `backbones/specs.py` checks at run time."""
LTX2_TESTS = "ltx2 or ltx-2"
TRAINING = """
task: autoencoder
log_dir: run
num_steps: 1
batch_size: 1
lr: 1.0e-3
resolution: 32
num_frames: 2
tensorboard: null
model: {block_out_channels: [8, 8], down_block_types: [DownEncoderBlock2D, DownEncoderBlock2D],
        up_block_types: [UpDecoderBlock2D, UpDecoderBlock2D], norm_num_groups: 4}
"""


def lowest(requirements: list[str]) -> dict[str, str]:
    """Return the lower bound of each `package>=version` requirement that has no platform marker."""
    found = (re.match(r"([\w.-]+)>=([\d.]+)", item) for item in requirements if ";" not in item)
    return {match[1]: match[2] for match in found if match}


def main(folder: Path, *overrides: str) -> int:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = [item for name in EXTRAS for item in project["optional-dependencies"][name]]
    python = folder / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    install = [python, "-m", "pip", "install", "--quiet", "--no-compile"]
    versions = lowest(project["dependencies"] + extras) | dict(
        item.split("==") for item in overrides
    )
    pins = [f"{name}=={versions[name]}" for name in sorted(versions, key=str.lower)]
    subprocess.run([*install, *pins, "pytest", "hypothesis"], check=True)
    subprocess.run([*install, "--no-deps", "--editable", ROOT], check=True)
    with tempfile.TemporaryDirectory() as temp_dir:
        work = Path(temp_dir)
        (work / "training.yaml").write_text(TRAINING, encoding="utf-8")
        program = [python, "-m", "demo_t2v"]
        pytest = [python, "-m", "pytest", "-q", *(f"tests/{name}" for name in TESTS), "-k"]
        video = ["generate", "a duck falls", "--steps", "1", "--frames", "2"]
        codes = [
            _run("generation", [*program, *video], work),
            _run("compiled generation", [*program, *video, "--compile", "--out", "compiled"], work),
            _run("training step", [*program, "train", "--config", "training.yaml"], work),
            _check_web_ui([*program, "web", "--port", "0"], work),
            _run("tests", [*pytest, f"not ({LTX2_TESTS})", "--ignore-glob=*ltx2*"], ROOT),
        ]
    subprocess.run([*install, *LTX2_PINS], check=True)
    codes.append(_run("LTX-2 tests", [*pytest, LTX2_TESTS], ROOT))
    print("with", *pins)
    return max(codes)


def _run(name: str, command: list[object], work: Path) -> int:
    done = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
    failed = re.findall(r"^(?:FAILED|ERROR) .*", done.stdout, re.MULTILINE)
    problem = "\n".join(failed or done.stderr.strip().splitlines()[-1:])
    print(f"{name}: {'works' if done.returncode == 0 else problem}", flush=True)
    return done.returncode


def _check_web_ui(command: list[object], work: Path) -> int:
    with subprocess.Popen(
        command, cwd=work, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as server:
        assert server.stdout
        assert server.stderr
        serves = server.stdout.readline().startswith("http://127.0.0.1")
        server.terminate()
        last = "" if serves else (server.stderr.read().strip().splitlines() or [""])[-1]
    print(f"web UI: {'starts' if serves else last}", flush=True)
    return 0 if serves else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), *sys.argv[2:]))
