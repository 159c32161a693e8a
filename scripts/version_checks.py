"""The smoke tests that lowest_versions.py and newest_versions.py run in their environments."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).absolute().parent.parent
EXTRAS = ("train", "lora", "web", "gguf", "excel", "heic")
CLIPS = ROOT / "data/webvid"
GENERATE = ("generate", "a duck falls", "--steps", "1", "--frames", "2")
COMMANDS = {
    "generation": GENERATE,
    "LoRA training": (
        *("train", "--clips", CLIPS, "--name", "check", "num_steps=1", "batch_size=1"),
        *("num_frames=2", "preview_prompts=[]", "train_dataset.split_videos=false"),
    ),
    "LoRA loading": (*GENERATE, "--lora", "runs/check/final", "--out", "lora"),
    "evaluation": (
        "evaluate",
        "videos",
        CLIPS / "videos",
        "--frames=4",
        "--fps=8",
        "--resolution=64",
    ),
}


def create_environment(folder: Path, base_python: str = sys.executable) -> Path:
    """Create or reuse a virtual environment, and return its interpreter."""
    python = folder / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")
    if not python.with_stem("pip").exists():  # without ensurepip, venv leaves only the interpreter
        _run_or_exit([base_python, "-m", "venv", folder], f"create an environment in {folder}")
    return python


def install(python: Path, *args: object) -> None:
    command = [python, "-m", "pip", "install", "--quiet", "--no-compile", *args]
    _run_or_exit(command, "install the packages")


def check_commands(python: Path, commands: dict[str, tuple[object, ...]]) -> list[bool]:
    """Run CLI commands in one temporary folder, then start the web UI. Return which ones work."""
    program = [python, "-m", "demo_t2v"]
    with tempfile.TemporaryDirectory() as temp_dir:
        work = Path(temp_dir)
        results = [check(name, [*program, *args], work) for name, args in commands.items()]
        return [*results, check_web_ui([*program, "web", "--port", "0"], work)]


def check(name: str, command: list[object], work: Path) -> bool:
    """Run a command, and print its failed tests or its last error."""
    done = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
    failed = re.findall(r"^(?:FAILED|ERROR) .*", done.stdout, re.MULTILINE)
    problem = "\n".join(failed or done.stderr.strip().splitlines()[-1:])
    result = f"exit code {done.returncode}. {problem}" if done.returncode else "works"
    print(f"{name}: {result}", flush=True)
    return done.returncode == 0


def check_web_ui(command: list[object], work: Path) -> bool:
    """Run a server until it prints its address, or print its last error."""
    with subprocess.Popen(
        command, cwd=work, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as server:
        assert server.stdout
        line = ""
        for line in server.stdout:
            if line.startswith("http://127.0.0.1"):
                server.terminate()
                print("web UI: starts", flush=True)
                return True
    print(f"web UI: exit code {server.returncode}. {line.strip()}", flush=True)
    return False


def _run_or_exit(command: list[object], action: str) -> None:
    if subprocess.run(command, check=False).returncode:
        sys.exit(f"Could not {action}. See the error above.")
