"""Time new processes from their start to a written video, with the model in the file cache."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from support.gpu.clock import reset_peak_vram
from support.gpu.models import build_diffusers_pipeline, build_pipeline, save_base_model, save_once
from support.gpu.session import Session
from support.gpu.settings import GUIDANCE_SCALE, PROMPT, Settings

_PLAIN: Final = ("--no-fused-kernels", "--no-cuda-graphs")


def _build_our_command(settings: Settings, model: Path, steps: int) -> list[str]:
    command = ["-m", "demo_t2v", "generate", PROMPT, "--model", str(model), "--steps", str(steps)]
    return [*command, "--guidance", str(GUIDANCE_SCALE), "--device", settings.device]


def _build_diffusers_command(settings: Settings, model: Path, steps: int) -> list[str]:
    return ["-m", "support.gpu.diffusers_video", str(model), settings.device, str(steps)]


def _run(name: str, arguments: Sequence[str]) -> float:
    """Run Python in a new folder, with this side's own Triton cache, and return the seconds."""
    folder = Path(name)
    folder.mkdir()
    environment = os.environ | {"TRITON_CACHE_DIR": str(Path("triton").resolve())}
    started = time.perf_counter()
    subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, check=True)
    seconds = time.perf_counter() - started
    if not any(folder.rglob("*.mp4")):
        raise RuntimeError(f"`python {' '.join(arguments)}` wrote no video.")
    return seconds


def _time(session: Session, name: str, arguments: Sequence[str]) -> None:
    with session.turn():
        session.report("first video", name, seconds=_run(name, arguments))


def _check_triton_cache(settings: Settings) -> None:
    if not (settings.is_small or any(Path("triton").rglob("*.cubin"))):
        raise RuntimeError("The default command compiled no kernel, so it measured PyTorch.")


def time_demo(session: Session) -> None:
    settings = session.settings
    model = save_once(settings, "demo", lambda: build_pipeline(settings, motion=True))
    reset_peak_vram()
    # This run writes Python's bytecode and other caches, but leaves Triton's cache empty.
    _run("warm-up", [*_build_our_command(settings, model, 1), *_PLAIN])
    command = _build_our_command(settings, model, settings.workload.steps)
    _time(session, "demo-empty-cache", command)
    _time(session, "demo", command)
    _time(session, "demo-plain", [*command, *_PLAIN])
    _check_triton_cache(settings)


def time_base(session: Session) -> None:
    settings = session.settings
    ours = save_base_model(settings)
    theirs = save_once(settings, "diffusers", lambda: build_diffusers_pipeline(settings))
    reset_peak_vram()
    _run("warm-up", _build_our_command(settings, ours, settings.workload.short_steps))
    command = _build_our_command(settings, ours, settings.workload.steps)
    _time(session, "base", command)
    _time(session, "diffusers", _build_diffusers_command(settings, theirs, settings.workload.steps))
    _check_triton_cache(settings)
