"""The videos of one command: find those that are missing, make them, and report the result.

One process makes all of them, or each process of a launcher takes batches until none is left, or a
Ray cluster makes them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.config.inference import ResolvedConfig, video_settings
from demo_t2v.core.atomic_io import digest
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.launch import is_launched, world_size
from demo_t2v.core.messages import log_once, quoted
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.backends.processes import Coordinator, Counts
from demo_t2v.inference.built_in_limits import express_speed_in_words, warn_about_size
from demo_t2v.inference.folders import open_folder
from demo_t2v.inference.jobs import Failure, Job, Outcome, Video, batches_of_one_size, describe
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.prompt_embeds import check_motion
from demo_t2v.model_zoo.memory import limit_to_device, plan_for
from demo_t2v.model_zoo.model import ModelInfo
from demo_t2v.model_zoo.resolve import resolve

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner


_SET_BY_LOADING: Final = (
    *("device", "dtype", "offload", "max_memory", "compile"),
    *("lora", "lora_strength", "motion_word", "scheduler"),
)
"""Options that a loaded model keeps; the others are those of a call."""


class Observer(Protocol):
    """Is called while videos are made, from two threads."""

    def message(self, line: str) -> None:
        """A line for the user; in the first process only."""

    def progress(self, counts: Counts) -> None:
        """The work of all processes until now; in the first process only."""

    def made(self, entry: Mapping[str, Any]) -> None:
        """This process has written a video; `entry` is its line in the manifest."""

    def failed(self, failure: Mapping[str, Any]) -> None:
        """A video cannot be made: `id`, `prompt`, `repeat`, `seed`, `reason`."""


@dataclass(frozen=True)
class Summary:
    """The result of a command."""

    videos: Sequence[Mapping[str, Any]]
    """Those that were made: `id`, `prompt`, `repeat`, `seed`, `file`, `seconds`."""
    skipped: int
    """Videos that were there already."""
    failed: int
    """Videos that were not made, whether they failed or were not begun."""
    problem: str
    """One line about the failed ones; empty where there are none."""


@dataclass(frozen=True)
class Workload:
    """The videos of one command, and the processes that make them."""

    model: ModelInfo
    config: ResolvedConfig
    folder: OutputFolder
    jobs: Sequence[Job]
    missing: Sequence[Job]
    """The jobs that are still to be done."""
    coordinator: Coordinator
    new_folders: Sequence[Path] = ()
    """The folders that were made for the videos, innermost first."""
    loaded: dict[str, Runner] = field(default_factory=dict)
    """The last loaded model, by what it was loaded with; several workloads may share it."""

    @classmethod
    def prepare(
        cls,
        config: InferenceConfig,
        jobs: Sequence[Job],
        overwrite: bool = False,
        loaded: dict[str, Runner] | None = None,
        coordinator: Coordinator | None = None,
    ) -> Self:
        """Find the model, the other processes, and what is missing in the output folder.

        `loaded` is that of an earlier workload, whose model this one can use.
        Raises UserError, ConnectionError, OSError.
        """
        _check_device(config)  # before any download
        _name_idle_options(config)
        model = resolve(
            config.model,
            device=config.device,
            dtype=config.dtype,
            from_image=config.image is not None,
        )
        complete = model.complete(config)
        if model.takes_image or any(job.image for job in jobs):
            from demo_t2v.inference.pictures import with_pictures

            jobs = with_pictures(jobs, model, config, complete)
        jobs = express_speed_in_words(jobs, model, complete)
        effective = [job.effective for job in jobs]
        check_motion(effective, complete, model.speed_calibration, model.frames_per_latent)
        check_speed(jobs, model)
        asked = any(job.motion for job in jobs)
        if asked and not model.has_motion:
            raise ConfigError(
                f"{config.model}: has no motion branch to read motion prompts; leave them out, "
                "or use a DEMO model"
            )
        separates = make_guidance(**complete.guidance).separates
        if separates and not asked and not model.is_demo:
            raise ConfigError(
                "content_guidance_scale, motion_guidance_scale: need a motion prompt with "
                f"{config.model}; use guidance_scale"
            )
        folder = open_folder(
            config.out, config.model, _settings(complete, model), model.fingerprint
        )
        if not overwrite and not model.is_demo:
            from demo_t2v.inference import earlier_defaults as earlier

            if earlier.is_earlier(folder, config):
                complete = earlier.with_earlier_defaults(complete, model, config)
                settings = _settings(complete, model)
                del settings[earlier.FLOW_SHIFT]  # so that the next run goes on, too
                folder = replace(folder, settings=settings)
        if world_size() > 1 and "://" in config.out:  # a manifest there has one writer
            raise ConfigError(
                f"out: {config.out}: several processes need a folder; or use engine=ray"
            )
        coordinator = coordinator or Coordinator.join()
        new_folders = [path for path in (folder.path, *folder.path.parents) if not path.exists()]
        missing = coordinator.find_missing(folder, jobs, overwrite)
        if missing:
            warn_about_size(model, complete)
        shared = {} if loaded is None else loaded
        return cls(model, complete, folder, jobs, missing, coordinator, new_folders, shared)

    def run(self, observer: Observer) -> None:
        """Make this process's videos; in the first process, wait for the others' too.

        Raises OSError where the folder takes no more, and the errors that end a run. After an error
        the folders that were made for the videos and are empty are removed.
        """
        if not self.missing:
            return
        try:
            if self.config.engine == "ray":
                self._run_on_ray(observer)
            else:
                runner = self._load(observer)
                folder = self.folder.with_settings(dtype=runner.dtype)

                def finish(result: Video | Failure) -> None:
                    self._report(observer, *runner.write(result, folder))

                runner.run(self._batches(runner), finish, partial(self._count, observer))
        except BaseException:
            if world_size() == 1:  # else other processes may still write
                for path in self.new_folders:
                    with suppress(OSError):  # it has files
                        path.rmdir()
            raise
        finally:
            self.coordinator.finish()
        if self.coordinator.is_main:
            self.coordinator.wait(partial(self._show_progress, observer))

    def summary(self) -> Summary:
        """The result of all processes; for the first process, at the end."""
        if not self.missing:
            return Summary([], len(self.jobs), 0, "")
        order = {self.folder.file(job).name: number for number, job in enumerate(self.jobs)}
        made = sorted(self.records("made"), key=lambda entry: order[entry["file"]])
        videos = [
            {key: entry[key] for key in ("id", "prompt", "repeat", "seed")}
            | {"file": self.folder.shown(self.folder.path / entry["file"])}
            | {"seconds": entry["seconds"]}
            for entry in made
        ]
        missing = len(self.missing)
        lost, failures, problem = missing - len(videos), self.records("failed"), ""
        if failures:
            first = describe(failures[0])
            problem = f"{len(failures)} of {missing} videos failed, first {first}"
        elif lost:
            problem = f"{lost} of {missing} videos were not made: another process ended early"
        return Summary(videos, len(self.jobs) - missing, lost, problem)

    def records(self, kind: Outcome) -> list[Mapping[str, Any]]:
        """Return the records of the videos that all processes generated or failed to generate."""
        return self.coordinator.records(kind)

    def _run_on_ray(self, observer: Observer) -> None:
        from demo_t2v.inference.backends.ray_data import run_on_ray

        for kind, entry in run_on_ray(self.folder, self.missing, self.config):
            self._count(observer, self.config.num_inference_steps)
            self._report(observer, kind, entry)

    def _load(self, observer: Observer) -> Runner:
        """The model, loaded by the plan for its memory, or sharded by DeepSpeed."""
        from demo_t2v.inference.pipeline_calls import check_prompts, set_sampler
        from demo_t2v.inference.runner import Runner

        config = limit_to_device(self.model, self.config, len(self.missing))
        plan, line = plan_for(self.model, config, len(self.missing))
        if self.coordinator.is_main:
            for text in filter(None, (line, _without_gpu(self.config))):
                observer.message(text)
        fixed = config.model_dump(mode="json", include=set(_SET_BY_LOADING))
        key = json.dumps([str(self.model.folder), self.model.fingerprint, plan.offload, fixed])
        if not plan.drop_text and (earlier := self.loaded.get(key)) is not None:
            sizes = {"decode_chunk_size": plan.decode_chunk_size}
            config = self.model.complete(config).model_copy(update=sizes)
            set_sampler(earlier.pipeline, config.model_copy(update={"scheduler": None}))
            check_prompts(earlier.pipeline, self.missing, config)
            return replace(earlier, config=config)
        self.loaded.clear()  # before another model needs the memory
        runner = Runner.load(self.model, config, plan, self.missing)
        if not plan.drop_text and self.config.deepspeed_config is None:
            self.loaded[key] = runner
        if self.config.deepspeed_config is None:
            return runner
        from demo_t2v.inference.backends.deepspeed import shard_denoiser

        # Sharded on the CPU: one device may not hold the whole denoiser.
        sharded = shard_denoiser(runner.pipeline, self.config)
        runner.pipeline.to(resolve_device(self.config.device, self.config.dtype)[0])
        return replace(runner, max_pending=0, lockstep=True) if sharded else runner

    def _batches(self, runner: Runner) -> Iterator[Sequence[Job]]:
        """The batches that this process takes."""
        batches = batches_of_one_size(self.missing, self.config.batch_size)
        for number in self.coordinator.assign(len(batches), runner.lockstep):
            if number is None:  # the other processes need this one's part of the network
                runner.denoise(batches[0])
            else:
                yield batches[number]

    def _report(self, observer: Observer, kind: Outcome, entry: Mapping[str, Any]) -> None:
        """Record a video that is written, or a failure."""
        if kind == "made":
            self.folder.record(entry)
        self.coordinator.record(kind, entry)
        (observer.made if kind == "made" else observer.failed)(entry)
        self._show_progress(observer)

    def _count(self, observer: Observer, steps: int) -> None:
        """Add denoising steps to those of all processes."""
        self.coordinator.add_steps(steps)
        self._show_progress(observer)

    def _show_progress(self, observer: Observer) -> None:
        if self.coordinator.is_main:
            observer.progress(self.coordinator.counts())


def _settings(config: InferenceConfig, model: ModelInfo) -> dict[str, Any]:
    """What shapes the videos, for the manifest. Raises UserError."""
    settings = video_settings(config)
    # The model's fingerprint does not cover the speed calibration.
    if config.speed is not None and model.speed_calibration is not None:
        settings["speed_calibration"] = digest(model.components / SPEED_FILE)[:16]
    if config.motion_word:
        from demo_t2v.loaders.motion_token_files import word_file  # few videos need one

        hashes = [digest(word_file(source))[:16] for source in config.motion_word]
        settings["motion_word_hash"] = " ".join(hashes)
    if config.lora is None:
        return settings
    from demo_t2v.loaders.lora import adapter_file  # diffusers loads slowly

    return settings | {"lora_hash": digest(adapter_file(config.lora))[:16]}


def _check_device(config: InferenceConfig) -> None:
    """Raise UserError for a device that is not here, or for which nothing can be compiled."""
    if config.compile and config.deepspeed_config:
        raise ConfigError(
            "compile: cannot be combined with deepspeed_config; leave one of them out"
        )
    if config.engine == "ray":  # its actors have machines of their own
        return
    if config.compile or config.device not in ("auto", "cpu"):
        device, _ = resolve_device(config.device, config.dtype)
        if config.compile:
            from demo_t2v.core.build_tools import check_compiler

            check_compiler(device)


def check_speed(jobs: Sequence[Job], model: ModelInfo | None = None) -> None:
    """Raise ConfigError if a speed is given as a distance for a motion that stays in place.

    The dataset that `model` was trained on determines which motions stay in place.
    """
    distances = {
        (job.speed, job.effective.motion or job.effective.prompt)
        for job in jobs
        if job.speed is not None and job.speed.endswith(("px", "sides/s"))
    }
    if not distances or model is None:
        return
    from demo_t2v.synthetic.dataset import find_model_dataset  # imports numpy

    dataset = find_model_dataset(model.folder)
    for speed, text in distances:
        if dataset is not None and dataset.moves_in_place(text):
            raise ConfigError(
                f"--speed {speed} applies only to motions that travel across the frame, but got "
                f"{quoted(text[:60])}. Use a multiple of the normal speed, such as 1.4x."
            )


def _name_idle_options(config: InferenceConfig) -> None:
    """Log a line for each option that has no effect without another one."""
    for key, other, is_there in (
        ("lora_strength", "lora", config.lora is not None),
        ("cache_interval", "cache", config.cache is not None),
        ("workers", "engine ray", config.engine == "ray"),
    ):
        if not is_there and getattr(config, key) != InferenceConfig.model_fields[key].default:
            log_once(f"{key}: has no effect without {other}")


def _without_gpu(config: InferenceConfig) -> str:
    """A line for a launcher of GPUs that finds none; else empty."""
    on_cpu = config.device == "auto" and resolve_device(config.device, config.dtype)[0] == "cpu"
    return "no GPU here: the videos are made on the CPU" if on_cpu and is_launched() else ""
