"""Runs many short training runs, with injected faults, in one process group.

`python training_jobs.py JOBS` runs each job and writes the outcome of each rank next to the run.
"""

import gc
import json
import logging
import os
import pickle
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from accelerate.state import AcceleratorState

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.launch import exit_process, get_rank
from demo_t2v.training import checkpointing
from demo_t2v.training.distributed import engines
from demo_t2v.training.tasks import clip
from demo_t2v.training.trainer import TrainingStopped, train
from helpers.program import PYTHON, ROOT, TIMEOUT, free_port
from helpers.stages import prepared_task
from helpers.tiny_task import TinyConfig, TinyTask
from helpers.tiny_training import TORCHRUN, WORKER_ENVIRONMENT


@dataclass
class Job:
    config: Any
    source: Path | None = None
    """A run folder whose checkpoints are copied first."""
    truncated: str = ""
    """A glob pattern for the files in `checkpoints` that lose their second half."""
    deleted: str = ""
    full_disk: tuple[int, int, int] | None = None
    """A step, a rank, and that rank's file size limit while the step's checkpoint is written."""
    failed_rename: int | None = None
    """A step whose checkpoint cannot be moved to its final name."""
    kinds: tuple[str, ...] = ()
    """What each sample of a denoiser becomes: "video", "unprompted" or "still"."""

    def read_outcomes(self) -> list[dict[str, Any]]:
        """Return the records, warnings and error of each rank."""
        files = sorted(self.config.log_dir.parent.glob("rank-*.json"))
        return [json.loads(file.read_text("utf-8")) for file in files]


class StreamTask(TinyTask):
    """Gives every rank a file to save. The loss is small enough not to overflow in fp16."""

    def __init__(self, config: TinyConfig) -> None:
        super().__init__(config)
        self.samples = self

    def state_dict(self) -> dict[str, str]:
        return {"position": "0" * 1000}

    def load_state_dict(self, state: dict[str, str]) -> None:
        assert state == self.state_dict()

    def loss(self, batch: Any) -> Any:
        loss, metrics = super().loss(batch)
        return loss / 64, metrics


def impose_kinds(task: Any, kinds: tuple[str, ...]) -> None:
    """Make a denoiser task change each micro-batch of one sample as `Job.kinds` says."""
    build = task.batch

    def build_changed(numbers: range) -> Any:
        batch, kind = build(numbers), kinds[numbers[0]]
        if kind == "still":
            latents, noise = batch.latents[:, :, :1], batch.noise[:, :, :1]
            batch = replace(batch, latents=latents, noise=noise, flow=batch.flow[:, :0])
        return replace(batch, has_motion_prompt=torch.tensor([kind != "unprompted"]))

    task.batch = build_changed


def launch_jobs(folder: Path, jobs: list[Job], processes: int) -> None:
    """Run the jobs in order, in one or two processes."""
    file = folder / "jobs.pickle"
    file.write_bytes(pickle.dumps(jobs))
    launcher = [*TORCHRUN, str(free_port())] if processes == 2 else [PYTHON]
    done = subprocess.run(
        [*launcher, "-m", "helpers.training_jobs", file],
        cwd=ROOT / "tests", env=WORKER_ENVIRONMENT, capture_output=True, text=True,
        timeout=TIMEOUT, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr.partition("torch/distributed/run.py")[0][-5000:]


def copy_and_damage(job: Job) -> None:
    folder = job.config.log_dir / "checkpoints"
    shutil.copytree(job.source / "checkpoints", folder)
    for file in folder.glob(job.truncated) if job.truncated else ():
        file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    for file in folder.glob(job.deleted) if job.deleted else ():
        file.unlink()


@contextmanager
def inject_write_faults(job: Job) -> Iterator[None]:
    import resource

    save = checkpointing.CheckpointManager.save
    move = checkpointing.move_path
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    def limited_save(manager: Any, engine: Any, state: Any, *args: Any) -> None:
        if job.full_disk and job.full_disk[:2] == (state.step, engine.rank):
            resource.setrlimit(resource.RLIMIT_FSIZE, (job.full_disk[2], limits[1]))
        try:
            save(manager, engine, state, *args)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    def failing_move(partial: Path, folder: Path) -> None:
        move(partial, folder / "missing" if int(folder.name) == job.failed_rename else folder)

    with (
        patch.object(checkpointing.CheckpointManager, "save", limited_save),
        patch.object(checkpointing, "move_path", failing_move),
    ):
        yield


def hash_files(folder: Path) -> dict[Path, str]:
    return {file: hash_path(file) for file in folder.rglob("*") if file.is_file()}


def run_job(job: Job) -> dict[str, Any]:
    config = job.config
    print(config.log_dir, file=sys.stderr, flush=True)
    if job.source and get_rank() == 0:
        copy_and_damage(job)
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
    before = hash_files(config.log_dir / "checkpoints") if get_rank() == 0 else {}
    task = StreamTask(config) if isinstance(config, TinyConfig) else prepared_task(config)
    if job.kinds:
        impose_kinds(task, job.kinds)
    log = BufferingHandler(capacity=1000)
    # Another test may be compiling an operator at the same time.
    log.addFilter(lambda record: "Waiting for another build" not in record.getMessage())
    outcome: dict[str, Any] = {"records": [], "error": None}
    with inject_write_faults(job), patch.object(logging.getLogger("demo_t2v"), "handlers", [log]):
        try:
            outcome["records"].extend(train(task, config))
        except (ConfigError, OSError, TrainingStopped) as error:
            outcome |= {"error": type(error).__name__, "message": str(error)}
            outcome["is_untouched"] = before == hash_files(config.log_dir / "checkpoints")
    AcceleratorState._reset_state(reset_partial_state=True)  # drop the engine's settings
    return outcome | {"warnings": [record.getMessage() for record in log.buffer]}


def main(file: Path) -> None:
    from deepspeed.accelerator import get_accelerator

    # Allow fp16 on the CPU.
    type(get_accelerator()).is_fp16_supported = lambda _: True
    engines.check_engine_options = lambda _: None
    os.fsync = os.fstat  # no job has to survive a power failure
    clip.SYNTHETIC_TOKENIZER_SAMPLES = 200
    for job in pickle.loads(file.read_bytes()):
        gc.freeze()  # DeepSpeed collects garbage many times for each engine
        outcome = json.dumps(run_job(job))
        (job.config.log_dir.parent / f"rank-{get_rank()}.json").write_text(outcome, "utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    exit_process(0)
