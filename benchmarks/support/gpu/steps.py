"""Time optimizer steps, in the same way for every trainer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from support.gpu.clock import Clock, RamMeter, get_peak_vram
from support.gpu.counters import COUNTS, check_kernels
from support.gpu.session import Session
from support.gpu.settings import Settings


class StepTimer:
    """Counts a trainer's optimizer steps, and finishes the side after the last timed step.

    The first `warm_up` steps run while other sides prepare. The next `settling` steps run in the
    side's turn but are not timed, so that data that was prefetched while waiting gains nothing.
    Without a warm-up, the turn begins in `start`, so no activations take VRAM from other sides.
    """

    def __init__(
        self,
        session: Session,
        name: str,
        warm_up: int,
        settling: int,
        timed: int,
        fused: bool = False,
    ) -> None:
        if session.settings.is_small:
            warm_up, settling, timed = min(1, warm_up), int(not warm_up), 1
        self._session = session
        self._name = name
        self._fused = fused
        self._ram = RamMeter()
        self._turn_start = warm_up
        self._clock_start = warm_up + settling
        self._end = warm_up + settling + timed
        self._step = 0
        self._applied: set[int] = set()  # an overflow skips the optimizer, which saves time
        self._clock: Clock | None = None
        register_optimizer_step_post_hook(lambda *_: self._applied.add(self._step))

    def start(self) -> None:
        """Mark the start of the first step."""
        if self._turn_start == 0:
            torch.cuda.empty_cache()
            self._session.start_turn()

    def count_step(self, batch_size: int, frames: int, parameters: int) -> None:
        """Count a finished step. `parameters` is the number of trained parameters."""
        self._step += 1
        if self._clock is not None:
            self._clock.mark()
        if self._step == self._turn_start:
            self._session.start_turn()
        if self._step == self._clock_start:
            self._applied.clear()
            COUNTS.clear()
            self._clock = Clock(self._session.settings.device)
        if self._step == self._end:
            intervals = self._clock.read_intervals()
            self._session.report(
                "training",
                self._name,
                batch_size=batch_size,
                frames=frames,
                parameters=parameters,
                step=sum(intervals) / len(intervals),
                vram=get_peak_vram(),
                ram=self._ram.peak,
                kernels=COUNTS["kernels"] // len(intervals),
                applied=len(self._applied),
                intervals=intervals,
            )
            if self._fused:
                try:
                    check_kernels(self._session.settings)
                except RuntimeError as error:  # the trainer would first save a checkpoint
                    self._session.finish("failed", str(error))
            self._session.finish()


def make_lora_timer(session: Session, name: str, gigabytes: int, fused: bool = False) -> StepTimer:
    """Time fewer steps of a larger batch, where the GPU is the limit and the steps vary less."""
    warm_up, settling, timed = {8: (3, 1, 6), 24: (0, 2, 5), 80: (0, 2, 3)}[gigabytes]
    return StepTimer(session, name, warm_up, settling, timed, fused)


def require_deepspeed_compiler(session: Session) -> None:
    """Skip the side if DeepSpeed cannot build its CPU Adam."""
    from torch.utils.cpp_extension import CUDA_HOME

    if CUDA_HOME is None and not session.settings.is_small:
        session.finish("skipped", "Install the CUDA toolkit, because DeepSpeed needs `nvcc`.")


def write_deepspeed_config(settings: Settings, project: Path) -> Path:
    """Copy a project's DeepSpeed JSON, so that no timed step is skipped or profiled."""
    config: dict[str, Any] = json.loads(
        (project / "ds_configs/ds_config_train.json").read_text("utf-8")
    )
    config["fp16"]["initial_scale_power"] = 7
    config.pop("flops_profiler", None)
    if settings.is_small:
        config |= {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2}
        config |= {"fp16": {"enabled": False}, "zero_force_ds_cpu_optimizer": False}
        config["optimizer"]["params"]["torch_adam"] = True  # needs no compiler
        del config["zero_optimization"]["offload_optimizer"]
    file = Path("deepspeed.json")
    file.write_text(json.dumps(config), "utf-8")
    return file
