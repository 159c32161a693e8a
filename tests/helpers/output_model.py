"""Checks an output folder during random `generate` commands, interruptions and deletions.

The pipeline call is replaced by a stub, and each "video" is the JSON of the stub's inputs. The CLI,
routing, naming, batching, file moves and the manifest are real. The rules are:

- Every video of a successful command has the same inputs as in an empty folder, and one model. Only
  a row without an ID or seed may keep a video that it had in another position.
- A finished video moves only if `--overwrite` requests it again, and is never deleted. In the
  default folder, the new video must have the same settings.
- No two commands store the same video twice.
- A successful command succeeds again and generates nothing. So does the rerun of an interrupted
  `--overwrite`, apart from the remaining videos.
- A command that works in an empty folder fails only to protect a batch from other settings.
"""

import copy
import json
import os
import random
import shlex
import shutil
import tempfile
from collections import Counter
from dataclasses import dataclass, replace
from functools import cache
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import torch
from safetensors.torch import save_file

from demo_t2v.conditioning.blend import Blend
from demo_t2v.data.video import writing
from demo_t2v.inference import model_loading, runner
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.loaders.base_model import build_base_model_metadata
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights import memory, model
from helpers import in_process

STEPS = 10
PROMPTS = ("a dog walks", "A dog walks!", "a deer walks in the snow", "a frog bounces", "a cat")
MOTIONS = ("it walks", "it spins", "it strolls | it leaps", "0s: it strolls; 1s: it jumps")
OPTIONS = {
    "--model": ("tiny", "sprites", "toys", "../mine"),
    "--out": ("batch", "batch", "outputs"),
    "--format": ("gif", "png"),
    "--seed": ("1", "2"),
    "--repeat": ("2",),
    "--frames": ("12", "32"),
    "--fps": ("4",),
    "--steps": ("2",),
    "--scheduler": ("euler",),
    "--guidance": ("2",),
    "--negative": ("", "a cat"),
    "--speed": ("slow", "fast"),
    "--motion-prompt": MOTIONS,
    "--motion-strength": ("0.5",),
    "--lora": ("../a.safetensors", "../b.safetensors"),
    "--batch-size": ("1",),
}


@dataclass(frozen=True)
class Command:
    prompt: str | None
    rows: tuple  # (id, prompt, motion, seed), used if there is no prompt
    options: tuple
    overwrite: bool = False
    stop: tuple | None = None  # ("denoise" or "record", the call that is interrupted)

    @property
    def words(self):
        source = [self.prompt] if self.prompt else ["--prompts", "rows.csv"]
        return ["generate", *source, *sum(self.options, ()), *["--overwrite"] * self.overwrite]

    @property
    def is_batch(self):
        return self.prompt is None or "--out" in dict(self.options)

    def __str__(self):
        rows = "" if self.prompt else f"  # rows: {self.rows}"
        return shlex.join(self.words) + rows + (f"  # stops at {self.stop}" if self.stop else "")


def make_steps(seed):
    """Make a sequence in which each command is a small edit of an earlier one."""
    rng = random.Random(seed)
    prompts = rng.sample(PROMPTS, 2)
    flags = [
        *rng.sample([*OPTIONS], 4),
        *rng.sample(["--model", "--speed", "--format", "--seed"], 2),
    ]

    def make_row():
        cells = (("", "", "x", "y"), prompts, ("",) * 4 + MOTIONS, ("", "", "", "1"))
        return tuple(map(rng.choice, cells))

    out = rng.choice([(), (("--out", "batch"),)])
    history, steps = [Command(rng.choice([*prompts, None]), (make_row(), make_row()), out)], []
    while len(steps) < STEPS:
        if steps and rng.random() < 0.2:
            steps.append((rng.choice(["delete", "delete all", "corrupt"]), rng.randrange(60)))
        last = rng.choice([history[-1], rng.choice(history)])
        prompt, rows, options = last.prompt, [*last.rows], dict(last.options)
        for flag in rng.sample(flags, rng.choice([0, 1, 1, 2])):
            if options.pop(flag, None) is None:
                options[flag] = rng.choice(OPTIONS[flag])
        if rng.random() < 0.2:
            prompt = rng.choice([*prompts, None])
        if prompt is None and rng.random() < 0.3:
            start = rng.randrange(len(rows) + 1)
            rows[start : start + rng.randrange(3)] = [make_row()]
        history.append(Command(prompt, tuple(rows), tuple(sorted(options.items()))))
        stop = (rng.choice(["denoise", "record"]), rng.choice([1, 2]))
        stop = stop if rng.random() < 0.2 else None
        steps.append(replace(history[-1], overwrite=rng.random() < 0.15, stop=stop))
    return steps


def write_inputs(inputs, path, fps, kind, _audio):
    files = [path]
    if kind == "png":
        path.mkdir()
        files = [path / f"{number:05}.png" for number in range(int(inputs["num_frames"]) // 8)]
    for file in files:
        file.write_text(json.dumps(inputs | {"fps": fps, "format": kind}))


def list_videos(folder):
    return sorted(path for path in folder.glob("*/[!.]*") if path.suffix != ".jsonl")


def read_video(path):
    """Return a video's inputs, or None if it is missing, corrupt or has mixed frames."""
    try:
        files = [*path.iterdir()] if path.is_dir() else [path]
        (text,) = {file.read_text() for file in files}
        return json.loads(text) | {"files": len(files)}
    except (OSError, ValueError):
        return None


def describe_inputs(pipeline, prompt, motion_prompt, negative_prompt, generator, **options):
    """Return everything that would affect each video of a pipeline call."""
    shared = {key: repr(value) for key, value in options.items() if "callback" not in key}
    shared |= {"scheduler": type(pipeline.scheduler).__name__, **pipeline.weights}
    motions = motion_prompt or [Blend((text,), (1.0,)) for text in prompt]
    rows = zip(prompt, map(repr, motions), negative_prompt, generator, strict=True)
    return [
        shared
        | {"prompt": text, "motion": motion, "negative": negative, "seed": rng.initial_seed()}
        for text, motion, negative, rng in rows
    ]


class StubbedCli:
    """Runs `generate` without a denoiser, in subfolders of `root`."""

    def __init__(self, root, monkeypatch):
        self.root = root
        self.work = None
        self.stop = None
        self.calls = Counter()
        self.unrecorded = None  # the video whose record the last command did not write
        self.generate_fresh = cache(self._generate_fresh)
        monkeypatch.setenv("XDG_CACHE_HOME", str(root / "cache"))
        self._write_weights()
        self._stub_models(monkeypatch.setattr)
        self._observe_outputs(monkeypatch.setattr)

    def run(self, folder, command):
        """Run a command, and return its result and the paths of all videos that it reports."""
        lines = ["id,prompt,motion,seed", *map(",".join, command.rows)]
        (folder / "rows.csv").write_text("\n".join(lines) + "\n")
        self.stop = command.stop
        self.calls.clear()
        self.unrecorded = None
        done = in_process.run(folder, *command.words)
        files = {} if done.returncode else self.work.list_files()
        return done, [folder / file for file in files.values()]

    def _generate_fresh(self, command):
        """Return a command's videos in an empty folder, or [] if the command fails there."""
        with tempfile.TemporaryDirectory(dir=self.root) as name:
            return [read_video(path) for path in self.run(Path(name), command)[1]]

    def _interrupt_at(self, stage):
        self.calls[stage] += 1
        if self.stop == (stage, self.calls[stage]):
            raise KeyboardInterrupt

    def _write_weights(self):
        shutil.copytree(BUILT_IN["sprites"], self.root / "mine")
        with (self.root / "mine/model_index.json").open("a") as index:
            index.write("\n")  # gives the copy its own fingerprint
        for size, stem in enumerate("ab", start=1):
            weights = {"unet.conv_in.lora_A.weight": torch.ones(size)}
            save_file(weights, self.root / f"{stem}.safetensors", build_base_model_metadata("tiny"))

    def _stub_models(self, stub):
        load = model.ModelInfo.load
        fingerprint = cache(model.compute_fingerprint)
        pipelines = {}

        def load_once(info, *args, **options):
            if info.name not in pipelines:
                pipelines[info.name] = load(info, *args, **options)
            pipeline = copy.copy(pipelines[info.name])
            pipeline.weights = {"model": info.name}
            return pipeline

        def denoise(pipeline, **options):
            self._interrupt_at("denoise")
            return SimpleNamespace(frames=describe_inputs(pipeline, **options))

        stub(model.ModelInfo, "load", load_once)
        stub(DemoPipeline, "__call__", denoise)
        stub(runner.Runner, "_decode_in_chunks", lambda _, latents, _size: latents)
        stub(
            model_loading,
            "load_demo_loras",
            lambda pipe, loras: pipe.weights.update(loras=repr(loras)),
        )
        stub(
            model_loading, "MAX_PENDING_BATCHES", 0
        )  # or an interruption would race with the next batch
        # The remaining stubs only save time.
        stub(model, "compute_fingerprint", lambda folder, base=None, *_: fingerprint(folder, base))
        stub(memory, "_read_tensor_sizes", cache(memory._read_tensor_sizes))
        stub(model_loading, "plan_jobs", lambda _model, config, *_: (config, memory.MemoryPlan(16)))
        stub(model_loading, "check_ram", lambda *_: None)
        stub(runner.Runner, "device", "cpu")
        stub(runner.Runner, "dtype", "float32")

    def _observe_outputs(self, stub):
        command = import_module("demo_t2v.cli.generate")
        generate = command.generate_videos
        append = OutputFolder.append_record
        write = OutputFolder.write

        def keep_workload(*args, **options):
            self.work = generate(*args, **options)

        def write_with_typed_prompt(folder, record, inputs, *rest):
            return write(folder, record, inputs | {"typed": record["prompt"]}, *rest)

        def append_record(folder, entry):
            self.unrecorded = folder.path / entry["file"]
            self._interrupt_at("record")
            self.unrecorded = None
            append(folder, entry)

        stub(command, "generate_videos", keep_workload)
        stub(OutputFolder, "write", write_with_typed_prompt)
        stub(OutputFolder, "append_record", append_record)
        stub(writing, "write_video", write_inputs)


class FolderChecker:
    """Applies steps to one working directory, and asserts the rules after each command."""

    def __init__(self, cli, folder):
        self.cli = cli
        self.folder = folder
        self.unrecorded = set()

    def damage(self, action, number):
        videos = list_videos(self.folder)
        if videos and action != "delete all":
            videos = [videos[number % len(videos)]]
        for path in videos:
            if action == "corrupt":
                (min(path.iterdir()) if path.is_dir() else path).write_text("broken")
            else:
                (shutil.rmtree if path.is_dir() else os.remove)(path)

    def run(self, command):
        plain = replace(command, overwrite=False, stop=None)
        fresh = self.cli.generate_fresh(plain)
        before = {path: read_video(path) for path in list_videos(self.folder)}
        done, paths = self.cli.run(self.folder, command)
        unrecorded = self.cli.unrecorded and self.folder / self.cli.unrecorded
        videos = [read_video(path) for path in paths]
        written = {self.folder / line for line in done.stdout.splitlines()}
        self._check_nothing_lost(command, before, fresh)
        self.unrecorded = self.unrecorded - written | {unrecorded}
        if done.returncode == 130 and command.overwrite:
            self._check_resume(
                replace(plain, overwrite=command.stop[1] == 1), len(fresh) - len(written)
            )
        elif done.returncode and fresh and done.returncode != 130:
            assert command.is_batch, done.stderr
            assert not command.overwrite, done.stderr
            assert "already exists" in done.stderr, done.stderr
        if done.returncode:
            return
        assert len(set(paths)) == len(paths), f"Two jobs share a file: {paths}"
        assert written <= set(paths), f"Unrequested videos: {written}"
        assert all(videos), f"Missing or corrupt videos among {paths}"
        assert len({video["model"] for video in videos}) == 1
        self._check_inputs(command, zip(paths, videos, fresh, strict=True), before, written)
        again, paths = self.cli.run(self.folder, plain)
        assert (again.returncode, again.stdout) == (0, ""), f"Not finished: {again}"
        assert [*map(read_video, paths)] == videos, "A rerun reports other videos."

    def _check_resume(self, command, remaining):
        done, _ = self.cli.run(self.folder, command)
        written = {self.folder / line for line in done.stdout.splitlines()}
        self.unrecorded -= written
        assert done.returncode == 0, f"Cannot resume: {done.stderr}"
        assert len(written) <= remaining, f"Generated {len(written)} videos, not {remaining}."

    def _check_nothing_lost(self, command, before, fresh):
        backups = [read_video(path) for path in self.folder.glob("*/.changed/*/*")]
        for path, old in before.items():
            if old and read_video(path) != old:
                assert old in backups, f"{path.name} was deleted."
                if path not in self.unrecorded:
                    assert command.overwrite, f"{path.name} was moved without --overwrite."
                    assert old["typed"] in {video["typed"] for video in fresh}, f"Lost {path.name}."
                    assert command.is_batch or old in fresh, f"{path.name} had other settings."

    def _check_inputs(self, command, videos, before, written):
        repeats = int(dict(command.options).get("--repeat", 1))
        videos = [*videos]
        for index, (path, video, expected) in enumerate(videos):
            name, _, _, seed = (
                ("1", "", "", "0") if command.prompt else command.rows[index // repeats]
            )
            if not (name or seed) and path not in written:  # the row may have moved
                expected = expected | {"seed": video["seed"]}
            difference = sorted(video.items() ^ expected.items())
            assert not difference, f"The video differs from an empty folder's: {difference}"
            if command.prompt and path in written and not command.overwrite:
                copies = {
                    old for old in before if before[old] == video and old.parent == path.parent
                }
                assert copies <= self.unrecorded | written, f"{path.name} is a second copy."


def check_steps(cli, steps):
    """Run the steps in a new folder. A failure lists the steps that led to it."""
    with tempfile.TemporaryDirectory(dir=cli.root) as name:
        checker = FolderChecker(cli, Path(name))
        for count, step in enumerate(steps, start=1):
            try:
                if isinstance(step, Command):
                    checker.run(step)
                else:
                    checker.damage(*step)
            except AssertionError as error:
                error.add_note("\n".join(map(str, steps[:count])))
                raise
