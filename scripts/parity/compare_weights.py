"""Generate one video from the user's weight files with both projects, and compare the frames.

    make parity OFFICIAL=path/to/clone WEIGHTS=models [ARGS="--device cuda"]

Each side has its own process, so their memory does not add up. The exit code is 1 above the limit.
"""

import json
import math
import os
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
from filelock import FileLock, Timeout
from PIL import Image, ImageDraw

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.inference.outputs import read_manifest
from parity.check_clone import read_git
from parity.check_inputs import OUT, WeightFiles, find_weights, parse_options
from parity.recorders import PACKAGES, describe_exit, run_recorder

VIDEO = {"prompt": "A horse gallops over a meadow", "frames": 4, "steps": 4, "seed": 0}
LIMIT = 1  # the official code truncates to 8 bits, whereas we round
GENERATE = (sys.executable, "-m", "demo_t2v", "generate")
IGNORED_VARIABLES = (
    *("RANK", "LOCAL_RANK", "WORLD_SIZE"),  # would start a distributed run
    *("ONEDNN_DEFAULT_FPMATH_MODE", "DNNL_DEFAULT_FPMATH_MODE"),  # would compute fp32 in 16 bits
)
ROOT = Path(__file__).parents[2]
RECORDER_FILES = (
    "scripts/parity/official_on_cpu.py",
    "scripts/parity/record_chain.py",
    "scripts/parity/record_video.py",
    "scripts/parity/recorders.py",
    "src/demo_t2v/weights/convert/files.py",
    "tests/helpers/reference_packages.py",
)
"""Our code that runs on the official side."""
LABEL_HEIGHT = 24


@contextmanager
def lock_outputs() -> Iterator[None]:
    OUT.mkdir(parents=True, exist_ok=True)
    try:
        lock = FileLock(OUT / ".lock").acquire(timeout=0)
    except Timeout:
        raise UserError(f"Another comparison is using {OUT}. Wait for it to finish.") from None
    with lock:
        yield


def remove_folder(folder: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)


@contextmanager
def create_workspace() -> Iterator[Path]:
    """Yield an empty folder for several GB. The system's temporary folder may be in RAM."""
    folder = OUT.absolute() / "workspace"
    remove_folder(folder)  # left by a killed run
    folder.mkdir()
    try:
        yield folder
    finally:
        remove_folder(folder)


def run_ours(files: WeightFiles, options: Sequence[str]) -> tuple[np.ndarray, dict[str, Any]]:
    """Convert the weights and generate. Return the frames (F, H, W, 3) and the manifest record."""
    print("Running `demo-t2v generate`, with a temporary cache for the conversion", flush=True)
    out = OUT / "ours"
    remove_folder(out)
    command = [*GENERATE, *(f"--{key}={value}" for key, value in VIDEO.items())]
    command += [f"--model={files['demo/demo.pth']}", f"--out={out}", "--format=png"]
    if not any(option.startswith("--device=") for option in options):
        command += ["--device=cpu"]
    if "--device=cpu" in (*command, *options):  # an explicit --dtype follows, and overrides this
        command += ["--dtype=float32"]
    with create_workspace() as cache:
        environment = os.environ | {"XDG_CACHE_HOME": str(cache)}
        code = subprocess.run([*command, *options], env=environment, check=False).returncode
    if code in (1, 2, 130):  # `generate` has printed the reason
        sys.exit(code)
    if code:
        sys.exit(f"Error: `demo-t2v generate` {describe_exit(code)}.")
    (record,) = read_manifest(out).values()
    images = sorted((out / record["file"]).glob("*.png"))
    return np.stack([np.asarray(Image.open(image)) for image in images]), record


def describe_inputs(clone: Path, files: WeightFiles, video: dict[str, Any]) -> str:
    """Return everything that the official frames depend on, as JSON. No hash is cached."""
    paths = sorted(path for path in clone.rglob("*") if path.suffix in (".py", ".yaml", ".json"))
    code = {path.relative_to(clone).as_posix(): hash_path(path) for path in paths if path.is_file()}
    inputs = {
        "video": video,
        "weights": {name: hash_path(file) for name, file in files.items()},
        "commit": read_git(clone, "rev-parse", "--verify", "HEAD"),
        "changes": read_git(clone, "status", "--porcelain", "--untracked-files=no"),
        "code": code,
        "recorder": [hash_path(ROOT / name) for name in RECORDER_FILES],
        "packages": [version("torch"), *sorted(path.name for path in PACKAGES.glob("*.dist-info"))],
    }
    return json.dumps(inputs)


def run_official(clone: Path, files: WeightFiles, video: dict[str, Any]) -> tuple[np.ndarray, str]:
    """Return the official frames (F, H, W, 3) and the line that the official loader printed."""
    with create_workspace() as workspace:
        for name, file in files.items():  # the official code hardcodes these paths
            link = workspace / "models" / name
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(file)
        run_recorder("video", clone, OUT, str(workspace), json.dumps(video))
        frames = np.load(workspace / "frames.npy")
    log = (OUT / "video.log").read_text("utf-8", "replace")
    return frames, " ".join(re.findall("load unet with missing key.*", log))


def get_official(clone: Path, files: WeightFiles, video: dict[str, Any]) -> tuple[np.ndarray, str]:
    """Return the result of `run_official`, reusing the last one if its inputs are unchanged."""
    print("Hashing the weights and the official code", flush=True)
    inputs = describe_inputs(clone, files, video)
    file = OUT / "official.npz"
    unusable = (OSError, EOFError, ValueError, KeyError, BadZipFile)
    with suppress(*unusable), file.open("rb") as stream, np.load(stream) as stored:
        if stored["inputs"].item() == inputs:
            result = stored["frames"], stored["loader"].item()
            print("Reusing the official frames, because their inputs are unchanged")
            return result
    frames, loader = run_official(clone, files, video)
    with atomic_write(file) as partial, partial.open("wb") as stream:
        np.savez(stream, inputs=inputs, frames=frames, loader=loader)
    return frames, loader


def save_image(videos: dict[str, np.ndarray], file: Path) -> None:
    """Save one labeled row of frames for each video (F, H, W, 3)."""
    rows = {label: Image.fromarray(np.hstack(frames)) for label, frames in videos.items()}
    width = max(row.width for row in rows.values())
    height = LABEL_HEIGHT + max(row.height for row in rows.values())
    image = Image.new("RGB", (width, len(rows) * height), "white")
    for index, (label, row) in enumerate(rows.items()):
        ImageDraw.Draw(image).text((4, index * height + 3), label, fill="black", font_size=15)
        image.paste(row, (0, index * height + LABEL_HEIGHT))
    image.save(file)


def print_errors(ours: np.ndarray, official: np.ndarray, device: str, dtype: str) -> int:
    """Print the errors and, for fp32 on the CPU, a verdict. Return the exit code."""
    if ours.shape != official.shape:
        print(f"FAILED: our frames have shape {ours.shape}, the official ones {official.shape}.")
        return 1
    error = np.abs(ours.astype(int) - official.astype(int))
    mean_square = np.square(error).mean()
    psnr = 10 * math.log10(255**2 / mean_square) if mean_square else math.inf
    print(f"Largest pixel error: {error.max()} of 255. PSNR: {psnr:.1f} dB.")
    if (device, dtype) != ("cpu", "float32"):
        print(f"No verdict: we know no limit for {dtype} on {device}, only for float32 on the CPU.")
        return 0
    if error.max() > LIMIT:
        print(f"FAILED: the error is above the limit of {LIMIT}. Please report this output.")
        return 1
    print(f"Passed: the error is within the limit of {LIMIT}.")
    return 0


def main(clone: str, weights: str, arguments: str = "") -> int:
    for name in IGNORED_VARIABLES:
        os.environ.pop(name, None)
    with handle_cli_errors():
        options = parse_options(arguments)
        files = find_weights(weights)
        with lock_outputs():
            image = OUT / "frames.png"
            image.unlink(missing_ok=True)
            ours, record = run_ours(files, options)
            video = VIDEO | {"seed": record["seed"]}
            official, loader = get_official(Path(clone).expanduser(), files, video)
            device, dtype = record["device"], record["settings"]["dtype"]
            labels = ("Official code (cpu, float32)", f"This project ({device}, {dtype})")
            save_image(dict(zip(labels, (official, ours), strict=True)), image)
    print(f"\nThe official loader printed: {textwrap.shorten(loader, 1000) or 'nothing'}")
    print(f"Both sides' frames are in {image}.")
    return print_errors(ours, official, device, dtype)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
