"""Checks a run folder during random `train` commands, interruptions, edits and restarts.

The task is replaced by one weight, to which each step adds `lr` times a number in the captions. A
model therefore reveals the settings and data of all of its steps. The CLI, the config, the trainer
and the files are real. The rules are:

- A run keeps its latest settings, and starting over forgets the overrides.
- After exit code 0, `final/` was trained with the command's settings and data. A finished run that
  differs is refused, and the refusal changes nothing.
- Every model that was once in `final/` stays in the run folder, and so do the checkpoints and
  metrics of a run that started over.
- The checkpoints are those that `keep_last` and `keep_every` protect, even after one of these keys
  is removed from the config.
- A run whose checkpoints were deleted keeps its model and settings until it is told to start over.
- A requeued Slurm job continues the attempt that it started, whatever its `--resume`.
- A run whose saves keep failing stops with exit code 1.
"""

import errno
import itertools
import json
import os
import random
import shutil
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import yaml
from safetensors.torch import load_file, save_file

from demo_t2v.data.video import write_video
from demo_t2v.training.distributed.base import Engine
from helpers import in_process

ACTIONS = 10
CONFIG = {
    "task": "denoiser",
    "log_dir": "run",
    "train_dataset": {"type": "folder", "folder": "clips"},
    "num_frames": 2,
    "batch_size": 1,
    "optimizer": "sgd",
    "lr_schedule": "constant",
    **dict.fromkeys(("warmup_steps", "weight_decay", "grad_clip"), 0),
    **dict.fromkeys(("text_motion_weight", "regularization_weight"), 0),
    **dict.fromkeys(("ema_decay", "tensorboard"), None),
    **dict.fromkeys(("log_interval", "save_ckp_interval"), 1),
}
CHOICES = {
    "lr": (1.0, 0.5, 0.25),
    "num_steps": (2, 3, 5),
    "keep_last": (1, 2, 20),
    "keep_every": (None, 1, 2),
}
KEEP_DEFAULTS = {"keep_last": 3, "keep_every": None}
WEIGHTS = "sum.safetensors"


class SumTask:
    """Adds `lr` times the caption's number to one weight, and can interrupt its own run."""

    samples = None

    def __init__(self, stop_after):
        self.model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        self._number = int(Path("clips/a.txt").read_text().split()[0])
        self._stop_after = stop_after

    def parameter_groups(self):
        return [{"params": [self.model.weight]}]

    def batch(self, numbers):
        return torch.tensor(numbers.start + 1)

    def loss(self, batch):
        if batch.item() == self._stop_after:
            self._stop_after = None
            signal.raise_signal(signal.SIGINT)
        return -self.model.weight.sum() * self._number, {}

    def export(self, folder):
        folder.mkdir()
        save_file({"weight": self.model.weight.detach()}, folder / WEIGHTS)


@dataclass
class RunModel:
    """Runs commands in `folder`, and predicts their results."""

    folder: Path
    base: Path
    config: dict = field(default_factory=lambda: {k: values[0] for k, values in CHOICES.items()})
    number: int = 1
    overrides: dict = field(default_factory=dict)
    """The remembered value of each key, and the config's value at that time."""
    steps: list = field(default_factory=list)
    """The `lr` and the data of each completed step."""
    checkpoints: set = field(default_factory=set)
    models: set = field(default_factory=set)
    final: float | None = None
    """The weight in `final/`."""
    is_finished: bool = False
    keep_defaults: dict = field(default_factory=KEEP_DEFAULTS.copy)
    job: tuple = (1, 0)
    """The ID and the restart count of the Slurm job that runs the commands."""
    first_job: tuple | None = None
    """The job that started the current attempt."""
    log: list = field(default_factory=list)

    def write_inputs(self):
        (self.folder / "clips").mkdir(parents=True, exist_ok=True)
        if not (video := self.folder / "clips/a.mp4").exists():
            write_video(np.zeros((2, 32, 32, 3), np.uint8), video, 8)
        (self.folder / "clips/a.txt").write_text(f"{self.number} dogs run")
        config = CONFIG | self.config | {"base": str(self.base)}
        (self.folder / "train.yaml").write_text(yaml.safe_dump(config))

    def delete_checkpoints(self):
        """Free the disk space of a finished run."""
        if self.is_finished and self.checkpoints:
            self.log.append("delete the checkpoints")
            shutil.rmtree(self.folder / "run/checkpoints")
            self.checkpoints = set()

    def train(self, given, resume="auto", interrupt=False, disk_fails=False):
        """Run one command, and check it. `resume` is "auto", "none" or a step."""
        option = resume if isinstance(resume, str) else f"run/checkpoints/{resume:08d}"
        has_work = bool(self.checkpoints) or self.final is not None
        if has_work and self.first_job[0] == self.job[0] and self.first_job[1] < self.job[1]:
            resume = "auto"
        start = {"auto": len(self.steps), "none": 0}.get(resume, resume)
        written = {key: self.config.get(key, "removed") for key in CHOICES}
        overrides = {k: v for k, v in self.overrides.items() if start and v[1] == written[k]}
        overrides |= {key: (value, written[key]) for key, value in given.items()}
        settings = (self.keep_defaults if start else KEEP_DEFAULTS) | self.config
        settings |= {key: value for key, (value, _) in overrides.items()}
        total, step = settings["num_steps"], (settings["lr"], self.number)
        is_trial = "num_steps" not in given and total < self.config["num_steps"]
        is_refused = start >= total and (start > total or is_trial or self.steps[start - 1] != step)
        is_model_only = start > 0 and not self.checkpoints
        is_refused |= is_model_only and start < total
        end = start + 2 if interrupt and start + 2 < total else total
        disk_fails = disk_fails and start + 2 < total

        words = [f"{key}={json.dumps(value)}" for key, value in given.items()]
        words += ["--resume", option]
        self.log.append(f"{self.config} {self.number} {self.job}: {words} {end=} {disk_fails=}")
        before = self._read_files()
        done = self._run(words, end if end < total and not disk_fails else None, disk_fails)
        code = 2 if is_refused else 1 if disk_fails else 130 if end < total else 0
        assert done.returncode == code, done.stderr
        if is_refused or is_model_only:
            assert self._read_files() == before
            return
        if disk_fails:
            assert len(self._read_metrics()) < total, "The run trained on without saving."
            end = start

        later = {step for step in self.checkpoints if step > start}
        self._check_kept_work(before, later, starts_over=start == 0)
        self.overrides, self.checkpoints = overrides, self.checkpoints - later
        self.keep_defaults = {
            "keep_last": max(settings["keep_last"], KEEP_DEFAULTS["keep_last"]),
            "keep_every": settings["keep_every"],
        }
        self.is_finished = code == 0
        if resume != "auto" or not has_work:
            self.first_job = self.job
        if start == 0 or (later and resume != "auto"):
            self.final = None
        self.steps = self.steps[:start] + [step] * (end - start)
        for saved in range(start + 1, end + 1):
            self._save(saved, settings["keep_last"], settings["keep_every"])
        stored = self.folder.glob("run/checkpoints/" + "[0-9]" * 8)
        assert {int(folder.name) for folder in stored} == self.checkpoints
        if code == 0:
            weight = sum(lr * number for lr, number in self.steps)
            assert read_weight(self.folder / "run/final" / WEIGHTS) == weight
            assert [record["lr"] for record in self._read_metrics()] == [s[0] for s in self.steps]
            self.models.add(weight)
            self.final = weight
        assert {*map(read_weight, self.folder.glob(f"run/**/{WEIGHTS}"))} == self.models

    def _run(self, words, stop_after, disk_fails):
        def save(*_):
            if disk_fails:
                raise OSError(errno.EIO, "Input/output error")

        clock, days = time.monotonic, itertools.count(step=86_400 * disk_fails)
        job = {"SLURM_JOB_ID": str(self.job[0]), "SLURM_RESTART_COUNT": str(self.job[1])}
        with (
            patch.dict(os.environ, job),
            patch("demo_t2v.training.tasks.make_task", lambda *_: SumTask(stop_after)),
            patch.object(Engine, "save_extra_state", save),
            patch.object(time, "monotonic", lambda: clock() + next(days)),
        ):
            return in_process.run(self.folder, "train", "--config", "train.yaml", *words)

    def _save(self, step, keep_last, keep_every):
        steps = sorted({*self.checkpoints, step})
        self.checkpoints = {*steps[-keep_last:]}
        for before, after in itertools.pairwise([0, *steps] if keep_every else []):
            if after // keep_every > before // keep_every:
                self.checkpoints.add(after)

    def _check_kept_work(self, before, later, starts_over):
        """Check that one new folder has the later checkpoints, the metrics and the model."""
        names = [f"checkpoints/{step:08d}/weights.safetensors" for step in later]
        names += ["metrics.jsonl"] * bool(later)
        names += [f"final/{WEIGHTS}"] * (starts_over and f"final/{WEIGHTS}" in before)
        if names:
            after = self._read_files()
            folders = {name.partition("/")[0] for name in after.keys() - before.keys()}
            assert any(all(after.get(f"{f}/{n}") == before[n] for n in names) for f in folders)

    def _read_files(self):
        run = self.folder / "run"
        files = filter(Path.is_file, run.rglob("*"))
        return {file.relative_to(run).as_posix(): file.read_bytes() for file in files}

    def _read_metrics(self):
        return [*map(json.loads, (self.folder / "run/metrics.jsonl").read_text().splitlines())]


def read_weight(file):
    return load_file(file)["weight"].item()


def check_sequence(seed, folder, base):
    """Run a random sequence of commands and edits in `folder`."""
    rng = random.Random(seed)
    model = RunModel(folder, base)
    for _ in range(ACTIONS):
        if rng.random() < 0.25:
            key = rng.choice([*CHOICES])
            model.config[key] = rng.choice(CHOICES[key])
        if rng.random() < 0.15:
            model.number = rng.choice([1, 3, 7])
        if rng.random() < 0.15:
            model.config.pop(rng.choice([*KEEP_DEFAULTS]), None)
        if rng.random() < 0.2:
            model.delete_checkpoints()
        job, restarts = model.job
        model.job = rng.choice([(job, restarts), (job, restarts + 1), (job + 1, rng.randrange(2))])
        model.write_inputs()
        keys = rng.sample([*CHOICES], rng.choice([0, 0, 1, 1, 2]))
        given = {key: rng.choice(CHOICES[key]) for key in keys}
        if rng.random() < 0.3:
            given["num_steps"] = len(model.steps) + rng.choice([1, 3, 4])
        resume = rng.choice(["auto"] * 5 + ["none", rng.choice(sorted(model.checkpoints) or [0])])
        try:
            model.train(given, resume or "auto", rng.random() < 0.4, rng.random() < 0.1)
        except AssertionError as error:
            error.add_note("\n".join(model.log))
            raise
