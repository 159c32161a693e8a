"""Find out which of the requested videos are missing, generate them, and summarize the results.

The work runs in a single process, on a Ray cluster, or in several processes started by a launcher.
With a launcher, each process keeps claiming the next batch until none are left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import ResolvedConfig, get_flag, get_video_settings
from demo_t2v.core.atomic_io import hash_path
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_world_size, is_distributed_launch
from demo_t2v.core.messages import quote_value, warn_once
from demo_t2v.core.operating_system import SUPPORTS_DEEPSPEED
from demo_t2v.core.progress import report_phase
from demo_t2v.data.video.audio import AUDIO_CODECS
from demo_t2v.inference import legacy_defaults
from demo_t2v.inference.backends.processes import Coordinator, ProgressCounts
from demo_t2v.inference.built_in_limits import convert_speed_to_adverb, warn_about_size
from demo_t2v.inference.folders import open_folder
from demo_t2v.inference.input_images import attach_image_metadata, fit_flow_shift
from demo_t2v.inference.jobs import (
    GeneratedVideo,
    Job,
    JobFailure,
    Outcome,
    batch_by_resolution,
    describe_batch_size,
    describe_job,
    fit_batch_size,
)
from demo_t2v.inference.legacy_ids import restore_float_ids
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.prompt_embeds import check_motion_support, check_separate_guidance
from demo_t2v.loaders.model_folder import BUILT_IN, DEFAULT_MODEL, FORMER_DEFAULT_FINGERPRINT
from demo_t2v.model_zoo.fingerprint import hash_file
from demo_t2v.model_zoo.memory import check_video_fits
from demo_t2v.model_zoo.model import ModelInfo, is_demo_pipeline
from demo_t2v.model_zoo.resolve import resolve_for_config

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner


class GenerationObserver(Protocol):
    """A listener for generation events. Its methods may be called from different threads."""

    def message(self, line: str) -> None:
        """Show a message to the user. Called on rank 0 only."""

    def progress(self, counts: ProgressCounts) -> None:
        """Report the total progress of all processes. Called on rank 0 only."""

    def made(self, entry: Mapping[str, Any]) -> None:
        """Report a video that this process wrote. `entry` is its manifest record."""

    def failed(self, failure: Mapping[str, Any]) -> None:
        """Report a failed job, described by its `id`, `prompt`, `repeat`, `seed` and `reason`."""


@dataclass(frozen=True)
class GenerationSummary:
    """A summary of the videos that a command generated, skipped or failed to generate."""

    videos: Sequence[Mapping[str, Any]]
    """The `id`, `prompt`, `repeat`, `seed`, `file` and `seconds` of each generated video."""
    skipped: int
    """Number of videos that already existed."""
    failed: int
    """Number of videos that failed or were never started."""
    problem: str
    """A message that describes the failures, or an empty string if nothing failed."""


@dataclass(frozen=True)
class Workload:
    """A set of videos to generate with a single model, in one or more processes."""

    model: ModelInfo
    config: ResolvedConfig
    folder: OutputFolder
    jobs: Sequence[Job]
    missing: Sequence[Job]
    """The jobs that still need to be generated."""
    coordinator: Coordinator
    new_folders: Sequence[Path] = ()
    """Folders created for this workload, innermost first."""
    loaded: dict[str, Runner] = field(default_factory=dict)
    """A cache of the last loaded model, keyed by load options. It can be shared by workloads."""
    will_reuse: bool = field(default=False, kw_only=True)
    """Whether later workloads share `loaded`, as in interactive mode."""

    @classmethod
    def prepare(
        cls,
        config: InferenceConfig,
        jobs: Sequence[Job],
        overwrite: bool = False,
        loaded: dict[str, Runner] | None = None,
        coordinator: Coordinator | None = None,
        allow_variants: bool = False,
    ) -> Self:
        """Resolve the model, connect to the other processes, and find the missing videos.

        Args:
            config: The generation settings.
            jobs: The requested videos.
            overwrite: Regenerate videos that already exist.
            loaded: The `loaded` cache of an earlier workload, whose model may be reused.
            coordinator: The connection to the other processes. By default, a new connection is
                opened.
            allow_variants: Write a new file if a video exists with other settings, instead of
                raising an error.

        Returns:
            The workload. No weights have been loaded yet.

        Raises:
            UserError: If the settings, prompts or model are invalid.
            OSError: If the Hub or the output folder cannot be accessed.
        """
        _check_device(config)  # fail before downloading anything
        warn_about_unused_options(config)
        with report_phase("opening the model"):
            model = resolve_for_config(config)
        complete = model.resolve_config(config)
        if model.accepts_image or any(job.image for job in jobs):
            jobs = attach_image_metadata(jobs, model, config, complete)
        # If only one dimension is set, the input images determine the number of pixels.
        has_one_dimension = (config.height is None) != (config.width is None)
        is_sized_by_images = has_one_dimension and any(job.size for job in jobs)
        if is_sized_by_images:
            complete = fit_flow_shift(jobs, model, config, complete)
        jobs = convert_speed_to_adverb(jobs, model, complete)
        effective = [job.with_substitutes_applied for job in jobs]
        check_motion_support(effective, complete, model.speed_calibration, model.frames_per_latent)
        check_speed(jobs, model)
        if any(job.motion for job in jobs) and not model.has_motion:
            raise ConfigError(
                f"{config.model} has no motion branch and cannot use motion prompts. Remove them "
                "or use a DEMO model."
            )
        check_separate_guidance(jobs, complete, model)
        folder = open_folder(
            config.out, model.name, build_manifest_settings(complete, model), model.fingerprint
        )
        former_hash = FORMER_DEFAULT_FINGERPRINT if model.folder == BUILT_IN[DEFAULT_MODEL] else ""
        folder = replace(folder, allows_variants=allow_variants, former_hash=former_hash)
        if not overwrite and complete.timestep_spacing and config.timestep_spacing is None:
            complete = legacy_defaults.keep_timestep_spacing(complete, folder)
            folder = folder.with_settings(timestep_spacing=complete.timestep_spacing)
        had_other_defaults = model.spec.call_defaults is not None
        if (
            not overwrite
            and had_other_defaults
            and legacy_defaults.uses_legacy_defaults(folder, config)
        ):
            complete = legacy_defaults.apply_legacy_defaults(complete, model, config)
            settings = build_manifest_settings(complete, model)
            del settings[legacy_defaults.FLOW_SHIFT]  # keep the records in the legacy format
            folder = replace(folder, settings=settings)
        if get_world_size() > 1 and "://" in config.out:  # a remote manifest allows one writer
            raise ConfigError(
                f"Multiple processes cannot write to the URL {config.out}. Use a shared folder or "
                "--engine ray."
            )
        if is_sized_by_images:  # the folder's settings keep the configured size
            jobs, complete = _use_largest_size(jobs, complete)
        jobs = restore_float_ids(jobs, folder, config)
        coordinator = coordinator or Coordinator.join()
        new_folders = [path for path in (folder.path, *folder.path.parents) if not path.exists()]
        with report_phase("checking for existing videos"):
            missing = coordinator.find_missing(folder, jobs, overwrite)
        if missing:
            warn_about_size(model, complete)
            if not overwrite:
                legacy_defaults.warn_about_corrections(folder, model)
            if len(missing) < len(jobs):
                legacy_defaults.warn_about_former_weights(folder)
            if model.spec.has_audio and config.format not in AUDIO_CODECS:
                warn_once(
                    f"The {config.format} format cannot store the generated audio, so it is "
                    "discarded. Use --format mp4 or webm to keep it."
                )
        shared = {} if loaded is None else loaded
        work = cls(model, complete, folder, jobs, missing, coordinator, new_folders, shared)
        return replace(work, will_reuse=loaded is not None)

    def run(self, observer: GenerationObserver) -> None:
        """Generate this process's share of the videos. Rank 0 also waits for the other ranks.

        If the run fails, any newly created folders that are still empty are removed.

        Args:
            observer: Receives progress and results.

        Raises:
            OSError: If the videos cannot be written. Other fatal errors also propagate.
        """
        if is_main := self.coordinator.is_main:
            self.folder.warn_about_changed_videos(self.missing)
        with self.folder.warn_about_unrecorded_videos() if is_main else nullcontext():
            self._generate(observer)

    def _generate(self, observer: GenerationObserver) -> None:
        if not self.missing:
            return
        try:
            if self.config.engine == "ray":
                self._run_on_ray(observer)
            else:
                with report_phase("loading the model"):
                    runner = self._load(observer)
                folder = self.folder.with_settings(**runner.actual_settings)

                def finish(result: GeneratedVideo | JobFailure) -> None:
                    self._record_outcome(observer, *runner.write(result, folder))

                batches = self._iter_batches(runner, observer)
                runner.run(batches, finish, partial(self._add_steps, observer))
        except BaseException:
            if get_world_size() == 1:  # other processes may still be writing
                for path in self.new_folders:
                    with suppress(OSError):  # not empty
                        path.rmdir()
            raise
        finally:
            self.coordinator.finish()
        if self.coordinator.is_main:
            self.coordinator.wait(partial(self._show_progress, observer))

    def summarize(self) -> GenerationSummary:
        """Summarize the results of all processes. Call this on rank 0 after `run`."""
        if not self.missing:
            return GenerationSummary([], len(self.jobs), 0, "")
        order = {
            self.folder.get_video_path(job).name: number for number, job in enumerate(self.jobs)
        }
        made = sorted(self.get_records("made"), key=lambda entry: order[entry["file"]])
        videos = [
            {key: entry[key] for key in ("id", "prompt", "repeat", "seed")}
            | {"file": self.folder.get_display_path(self.folder.path / entry["file"])}
            | {"seconds": entry["seconds"]}
            for entry in made
        ]
        missing = len(self.missing)
        lost = missing - len(videos)
        failures = self.get_records("failed")
        problem = ""
        if failures:
            first = describe_job(failures[0])
            problem = f"{len(failures)} of {missing} videos failed. The first failure was {first}."
        elif lost:
            problem = (
                f"{lost} of {missing} videos were not generated: another process exited early."
            )
        return GenerationSummary(videos, len(self.jobs) - missing, lost, problem)

    def get_records(self, kind: Outcome) -> list[Mapping[str, Any]]:
        """Return the records of all generated videos or all failures, depending on `kind`."""
        return self.coordinator.get_records(kind)

    def _run_on_ray(self, observer: GenerationObserver) -> None:
        from demo_t2v.inference.backends.ray_data import run_on_ray

        for kind, entry in run_on_ray(self.folder, self.missing, self.config):
            self._add_steps(observer, self.config.num_inference_steps)
            self._record_outcome(observer, kind, entry)

    def _load(self, observer: GenerationObserver) -> Runner:
        """Load the model according to its memory plan, or shard it with DeepSpeed."""
        check_video_fits(self.model, self.config)  # also if the model is already loaded
        from demo_t2v.inference.runner import Runner

        def notify(line: str) -> None:
            if line and self.coordinator.is_main:
                observer.message(line)

        notify(_format_cpu_fallback_warning(self.config))
        runner = Runner.plan_and_load(
            self.model, self.config, self.missing, notify, self.loaded, self.will_reuse
        )
        if self.config.deepspeed_config is None:
            return runner
        from demo_t2v.inference.backends.deepspeed import shard_denoiser

        assert is_demo_pipeline(runner.pipeline)
        # Shard on the CPU, because the whole denoiser may not fit on one device.
        sharded = shard_denoiser(runner.pipeline, self.config)
        runner.pipeline.to(resolve_device(self.config.device, self.config.dtype)[0])
        return replace(runner, max_pending=0, lockstep=True) if sharded else runner

    def _iter_batches(
        self, runner: Runner, observer: GenerationObserver
    ) -> Iterator[Sequence[Job]]:
        """Yield the batches assigned to this process."""
        requested = self.config.batch_size
        size = fit_batch_size(self.missing, requested, self.coordinator.world)
        if size < requested and self.coordinator.is_main:
            observer.message(describe_batch_size(size, requested))
        batches = batch_by_resolution(self.missing, size)
        for number in self.coordinator.iter_assigned_batches(len(batches), runner.lockstep):
            if number is None:  # the other processes need this rank's shard of the model
                runner.denoise(batches[0])
            else:
                yield batches[number]

    def _record_outcome(
        self, observer: GenerationObserver, kind: Outcome, entry: Mapping[str, Any]
    ) -> None:
        """Record a written video or a failure."""
        if kind == "made":
            revision = {} if self.model.is_demo else legacy_defaults.SAMPLING_REVISION
            self.folder.append_record({**entry, **revision})
        self.coordinator.record_outcome(kind, entry)
        (observer.made if kind == "made" else observer.failed)(entry)
        self._show_progress(observer)

    def _add_steps(self, observer: GenerationObserver, steps: int) -> None:
        """Add completed denoising steps to the shared counter."""
        self.coordinator.add_steps(steps)
        self._show_progress(observer)

    def _show_progress(self, observer: GenerationObserver) -> None:
        if self.coordinator.is_main:
            observer.progress(self.coordinator.get_counts())


def build_manifest_settings(config: InferenceConfig, model: ModelInfo) -> dict[str, Any]:
    """Build the settings that are stored in the manifest.

    Raises UserError if a LoRA or motion token is not found.
    """
    settings = get_video_settings(config)
    # The model's fingerprint does not cover the speed calibration.
    if config.speed is not None and model.speed_calibration is not None:
        settings["speed_calibration"] = hash_file(model.components_folder / SPEED_FILE)[:16]
    if config.motion_word:
        from demo_t2v.loaders.motion_token_files import find_motion_token_file  # imports torch

        hashes = [hash_path(find_motion_token_file(source))[:16] for source in config.motion_word]
        settings["motion_word_hash"] = " ".join(hashes)
    for name, file in model.single_files.items():
        settings[f"{name}_hash"] = hash_file(file.path)[:16]
    if config.lora is None:
        return settings
    from demo_t2v.loaders.lora_files import find_lora_file  # imports diffusers

    files = [lora.file for lora in model.loras]
    files = files or [find_lora_file(lora.source) for lora in config.loras]
    return settings | {"lora_hash": " ".join(hash_file(file)[:16] for file in files)}


def _use_largest_size(
    jobs: Sequence[Job], config: ResolvedConfig
) -> tuple[Sequence[Job], ResolvedConfig]:
    """Give each job its own size, and the config the largest size, for which memory is planned."""
    jobs = [replace(job, size=job.size or (config.height, config.width)) for job in jobs]
    height, width = max((job.size for job in jobs if job.size), key=prod)
    return jobs, config.model_copy(update={"height": height, "width": width})


def _check_device(config: InferenceConfig) -> None:
    """Raise UserError if the device is unavailable or cannot run `compile` or DeepSpeed."""
    if config.compile and config.deepspeed_config:
        raise ConfigError(
            "--compile cannot be combined with --deepspeed-config. Remove one of them."
        )
    if config.deepspeed_config and not SUPPORTS_DEEPSPEED:
        raise ConfigError(
            "DeepSpeed is not supported on Windows. Pass `deepspeed_config=null`, and use "
            "--max-memory if the model does not fit. To use DeepSpeed, run in WSL 2."
        )
    if config.engine == "ray":  # the actors may run on other machines
        return
    if config.compile or config.device not in ("auto", "cpu"):
        device, _ = resolve_device(config.device, config.dtype)
        if config.compile:
            from demo_t2v.core.build_tools import check_compiler

            check_compiler(device)


def check_speed(jobs: Sequence[Job], model: ModelInfo | None = None) -> None:
    """Raise ConfigError if an absolute speed is requested for an in-place motion.

    Absolute speeds are given in `px` or `sides/s` and apply only if the subject moves across the
    frame. Whether a motion happens in place is looked up in the model's training dataset.
    """
    distances = {
        (job.speed, job.with_substitutes_applied.motion or job.with_substitutes_applied.prompt)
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
                f"{quote_value(text[:60])}. Use a multiple of the normal speed, such as 1.4x."
            )


def warn_about_unused_options(
    config: InferenceConfig,
    notify: Callable[[str], object] = warn_once,
    name_option: Callable[[str], str] = get_flag,
) -> None:
    """Warn about options that are ignored because they depend on another option that is not set."""
    for key, other, is_set in (
        ("lora_strength", name_option("lora"), config.lora is not None),
        ("lora_expert", name_option("lora"), config.lora is not None),
        ("cache_interval", name_option("cache"), config.cache is not None),
        ("workers", f"{name_option('engine')} ray", config.engine == "ray"),
    ):
        if not is_set and getattr(config, key) != InferenceConfig.model_fields[key].default:
            notify(f"{name_option(key)} has no effect without {other}.")


def _format_cpu_fallback_warning(config: InferenceConfig) -> str:
    """Return a warning if a distributed launch found no GPU, or "" if no warning is needed."""
    on_cpu = config.device == "auto" and resolve_device(config.device, config.dtype)[0] == "cpu"
    return "No GPU found. Generating on the CPU." if on_cpu and is_distributed_launch() else ""
