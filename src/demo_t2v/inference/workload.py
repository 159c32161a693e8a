"""Plan the requested videos, generate the missing ones, and summarize the results.

The work runs in a single process, on a Ray cluster, or in several processes started by a launcher.
With a launcher, each process keeps claiming the next batch until none are left.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from demo_t2v.config import InferenceConfig
from demo_t2v.config.execution import check_features, get_features
from demo_t2v.config.inference import ResolvedConfig, get_flag
from demo_t2v.core.atomic_io import BACKUP_FOLDER
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.launch import get_local_rank, get_world_size, is_distributed_launch
from demo_t2v.core.messages import format_examples, inform, warn_once
from demo_t2v.core.operating_system import SUPPORTS_DEEPSPEED
from demo_t2v.core.progress import report_phase
from demo_t2v.data.video.audio import AUDIO_CODECS
from demo_t2v.inference.backends.processes import Coordinator, ProgressCounts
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
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan, plan_file, plan_videos
from demo_t2v.inference.request import Request, resolve_request
from demo_t2v.inference.storage import open_folder, split_output
from demo_t2v.inference.synthetic.limits import warn_about_size
from demo_t2v.inference.weight_changes import check_custom_weights
from demo_t2v.weights.memory import check_video_fits
from demo_t2v.weights.model import ModelInfo, is_demo_pipeline

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

DEPENDENT_OPTIONS: Final = {
    "lora_strength": "lora",
    "lora_expert": "lora",
    "cache_interval": "cache",
}
"""Maps options to the option without which they have no effect."""
_log = logging.getLogger(__name__)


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
    plan: Plan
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
        allow_variants: bool = False,
        *,
        is_routed: bool = False,
        extra_settings: Mapping[str, Any] | None = None,
        model: ModelInfo | None = None,
    ) -> Self:
        """Resolve the request, connect to the other processes, and plan the videos.

        Args:
            config: The generation settings.
            jobs: The requested videos.
            overwrite: Regenerate videos that already exist.
            loaded: The `loaded` cache of an earlier workload, whose model may be reused.
            allow_variants: Write a new file if a video exists with other settings, instead of
                raising an error.
            is_routed: Whether `config.model` was chosen from the prompts.
            extra_settings: Settings to record besides the options, such as an encoding.
            model: The result of `resolve_for_config`, if the caller already has it.

        Returns:
            The workload. No weights have been loaded yet.

        Raises:
            UserError: If the settings, prompts or model are invalid.
            OSError: If the Hub or the output folder cannot be accessed.
        """
        check_device(config)  # fail before downloading anything
        warn_about_unused_options(config)
        if get_world_size() > 1 and "://" in config.out:  # a remote manifest allows one writer
            raise ConfigError(
                "Multiple processes cannot write to a URL. Use a shared folder or --engine ray."
            )
        location, file = split_output(config.out)
        if file:
            config = _use_format_of_file(config, file, len(jobs))
        folder = open_folder(location, has_manifest=not file)
        request = resolve_request(config, jobs, is_routed, extra_settings, model)
        if file:
            planner = partial(plan_file, request, folder, file, overwrite)
        else:
            planner = partial(plan_videos, request, folder, overwrite, allow_variants)
        return cls.from_request(request, folder, planner, loaded)

    @classmethod
    def from_request(
        cls,
        request: Request,
        folder: OutputFolder,
        planner: Callable[[], Plan],
        loaded: dict[str, Runner] | None = None,
    ) -> Self:
        """Continue `prepare` with a resolved request. Only rank 0 calls `planner`."""
        model, complete = request.model, request.config

        def make_plan() -> Plan:
            plan = planner()
            if plan.missing:
                folder.prepare(plan.shared["settings"])
            return plan

        coordinator = Coordinator.join()
        new_folders = [path for path in (folder.path, *folder.path.parents) if not path.exists()]
        with report_phase("checking for existing videos"):
            plan = coordinator.share_plan(request, folder, make_plan)
        if plan.missing:
            warn_about_size(model, complete, jobs=plan.missing)
            if model.spec.has_audio and complete.format not in AUDIO_CODECS:
                warn_once(
                    f"The {complete.format} format cannot store the generated audio, so it is "
                    "discarded. Use --format mp4 or webm to keep it."
                )
        cache = {} if loaded is None else loaded
        return cls(
            model,
            complete,
            folder,
            plan,
            coordinator,
            new_folders,
            cache,
            will_reuse=loaded is not None,
        )

    @property
    def jobs(self) -> list[Job]:
        """The requested jobs, in order."""
        return [*self.plan.videos]

    @property
    def missing(self) -> list[Job]:
        """The jobs that need to be generated."""
        return self.plan.missing

    @property
    def settings(self) -> dict[str, Any]:
        """The settings that the records of the new videos share."""
        return self.plan.shared["settings"]

    def list_files(self) -> dict[Job, Path]:
        """Return the local path of each job's video. After `run`, call this on rank 0."""
        records = self.get_records("made") if self.missing else []
        # A video gets another name than planned if a concurrent command takes that name.
        made = {_identify_job(record): record["file"] for record in records}
        return {
            job: self.folder.path / made.get(_identify_job(job.manifest_fields), video.file)
            for job, video in self.plan.videos.items()
        }

    def load_model(self) -> None:
        """Load the model into `loaded`. Raises UserError if it refuses the settings or prompts."""
        check_video_fits(self.model, self.config)
        from demo_t2v.inference.model_loading import plan_and_load

        with report_phase("loading the model"):
            plan_and_load(
                self.model, self.config, self.missing, lambda _: None, self.loaded, self.will_reuse
            )

    def run(self, observer: GenerationObserver) -> None:
        """Generate this process's share of the videos. Rank 0 also waits for the other ranks.

        If the run fails, any newly created folders that are still empty are removed.

        Args:
            observer: Receives progress and results.

        Raises:
            OSError: If the videos cannot be written. Other fatal errors also propagate.
        """
        if not self.missing:
            return
        try:
            with ExitStack() as stack:
                stack.callback(self.coordinator.finish)
                stack.callback(self.folder.finish)
                (self._run_on_ray if self.config.engine == "ray" else self._run_here)(observer)
        except BaseException:
            if get_world_size() == 1 and not self.get_records("made"):  # others may be writing
                self._remove_new_folders()
            raise
        if self.coordinator.is_main:
            self.coordinator.wait(partial(self._show_progress, observer))
            if self.plan.marker and self.coordinator.get_counts().made >= len(self.missing):
                self.folder.set_marker(self.plan.marker, exists=False)

    def summarize(self) -> GenerationSummary:
        """Summarize the results of all processes. Call this on rank 0 after `run`."""
        if not self.missing:
            return GenerationSummary([], len(self.jobs), 0, "")
        order = {_identify_job(job.manifest_fields): n for n, job in enumerate(self.missing)}
        made = sorted(self.get_records("made"), key=lambda entry: order[_identify_job(entry)])
        videos = [
            {key: entry[key] for key in ("id", "prompt", "repeat", "seed")}
            | {"file": self.folder.get_display_path(entry["file"])}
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

    def _run_here(self, observer: GenerationObserver) -> None:
        with report_phase("loading the model"):
            runner = self._load(observer)
            from demo_t2v.inference.result_writing import write_result  # imports torch

        check_custom_weights(self.model, self.config, self.settings)
        if self.plan.replaced or self.plan.marker:  # only now, as the model might not have loaded
            self.coordinator.run_on_main(self._set_videos_aside)

        def finish(result: GeneratedVideo | JobFailure) -> None:
            self._record_outcome(observer, *write_result(runner, result, self.folder, self.plan))

        runner.run(self._iter_batches(runner, observer), finish, partial(self._add_steps, observer))

    def _set_videos_aside(self) -> dict[str, str]:
        """Move all replaced videos at once, so that an interrupted run leaves no mixture."""
        if moved := self.folder.set_aside(self.plan.replaced):
            backup = self.folder.get_display_path(BACKUP_FOLDER)
            where = f"to {backup} ({len(moved)} in all: {format_examples([*moved])})"
            if self.plan.marker:  # `overwrite` asks for this
                inform(f"Moved the replaced videos {where}.")
            else:
                _log.warning("Moved the edited, corrupt or unlisted videos %s.", where)
        if self.plan.marker:
            self.folder.set_marker(self.plan.marker, exists=True)
        return moved

    def _restore_videos(self, moved: Mapping[str, str]) -> None:
        with suppress(OSError):  # the error that ended the run matters more
            if sum(self.folder.rename(path, name) for name, path in moved.items()):
                inform("Moved the videos back, because no new video was generated.")
                if self.plan.marker:
                    self.folder.set_marker(self.plan.marker, exists=False)

    def _remove_new_folders(self) -> None:
        with suppress(OSError):  # not empty
            if self.new_folders and self.plan.marker:
                self.folder.set_marker(self.plan.marker, exists=False)
            for path in self.new_folders:
                path.rmdir()

    def _run_on_ray(self, observer: GenerationObserver) -> None:
        from demo_t2v.inference.backends.ray_data import run_on_ray

        moved: dict[str, str] = {}
        outcomes = run_on_ray(
            self.folder, self.plan, self.config, lambda: moved.update(self._set_videos_aside())
        )
        try:
            for kind, entry in outcomes:
                self._add_steps(observer, self.config.num_inference_steps)
                self._record_outcome(observer, kind, entry)
        except Exception:  # the actors load the model only after the videos have been set aside
            if not self.coordinator.get_counts().made:
                self._restore_videos(moved)
            raise
        finally:
            outcomes.close()

    def _load(self, observer: GenerationObserver) -> Runner:
        """Load the model according to its memory plan, or shard it with DeepSpeed."""
        check_video_fits(self.model, self.config)  # also if the model is already loaded
        from demo_t2v.inference.model_loading import plan_and_load

        def notify(line: str) -> None:
            if line and self.coordinator.is_main:
                observer.message(line)

        notify(_describe_cpu_fallback(self.config))
        runner = plan_and_load(
            self.model, self.config, self.missing, notify, self.loaded, self.will_reuse
        )
        if self.config.deepspeed_config is None:
            return runner
        from demo_t2v.inference.backends.deepspeed import shard_denoiser

        assert is_demo_pipeline(runner.pipeline)
        # Shard on the CPU, because the whole denoiser may not fit on one device.
        sharded = shard_denoiser(
            runner.pipeline, self.config.model_copy(update={"dtype": runner.dtype})
        )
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
                runner.denoise(batches[0]).latents.cpu()  # do not exit with gathers still queued
            else:
                yield batches[number]

    def _record_outcome(
        self, observer: GenerationObserver, kind: Outcome, entry: Mapping[str, Any]
    ) -> None:
        """Record a written video or a failure."""
        if kind == "made":
            self.folder.append_record(entry)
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


def _use_format_of_file(config: InferenceConfig, file: str, videos: int) -> InferenceConfig:
    """Return the config with the format of `--out FILE`. Raises ConfigError for a conflict."""
    out = get_public_name(config.out) if "://" in config.out else config.out
    extension = Path(file).suffix.lower().removeprefix(".")
    if videos > 1:
        raise ConfigError(
            f"--out {out} names one file, but the command generates {videos:,} videos. "
            "Pass a folder without a file extension, or end its name with a slash."
        )
    if extension not in ("mp4", "webm", "gif"):
        raise ConfigError(
            f"Cannot write a video to {out}. Use the file extension .mp4, .webm or .gif, "
            "or end the name with a slash to use it as a folder."
        )
    if "format" in config.model_fields_set and config.format != extension:
        raise ConfigError(
            f"--format {config.format} does not match --out {out}. Remove --format, or "
            "change the file extension."
        )
    return config.model_copy(update={"format": extension})


def _identify_job(fields: Mapping[str, Any]) -> tuple[Any, ...]:
    # A moved row of a comparison keeps its ID and seed, which another row may now have too.
    keys = ("id", "prompt", "repeat", "seed", "motion", "negative_prompt", "row_seed", "image_hash")
    return tuple(map(fields.get, keys))


def check_device(config: InferenceConfig) -> None:
    """Raise UserError if the options conflict, or the device is unavailable or cannot run them."""
    check_features(get_features(config))
    if config.deepspeed_config and not SUPPORTS_DEEPSPEED:
        raise ConfigError(
            "DeepSpeed is not supported on Windows. Pass `deepspeed_config=null`, and use "
            "--max-memory if the model does not fit. To use DeepSpeed, run in WSL 2."
        )
    if config.deepspeed_config and int(config.device.partition(":")[2] or 0) > get_local_rank():
        raise ConfigError(
            "DeepSpeed selects the GPU by local rank. Remove the index from --device, and select "
            "the GPU with CUDA_VISIBLE_DEVICES."
        )
    if config.engine == "ray":  # the actors may run on other machines
        return
    if config.compile or config.device not in ("auto", "cpu"):
        device, _ = resolve_device(config.device, config.dtype)
        if config.compile:
            from demo_t2v.core.compiler import check_compiler

            check_compiler(device)


def warn_about_unused_options(
    config: InferenceConfig,
    notify: Callable[[str], object] = warn_once,
    name_option: Callable[[str], str] = get_flag,
) -> None:
    """Warn about options that are ignored because they depend on another option that is not set."""
    unset = {k: name_option(v) for k, v in DEPENDENT_OPTIONS.items() if getattr(config, v) is None}
    if config.engine != "ray":
        unset["workers"] = f"{name_option('engine')} ray"
    for key, other in unset.items():
        if getattr(config, key) != InferenceConfig.model_fields[key].default:
            notify(f"{name_option(key)} has no effect without {other}.")


def _describe_cpu_fallback(config: InferenceConfig) -> str:
    """Return a message if a distributed launch found no GPU, and "" otherwise."""
    on_cpu = config.device == "auto" and resolve_device(config.device, config.dtype)[0] == "cpu"
    return "No GPU found. Generating on the CPU." if on_cpu and is_distributed_launch() else ""
