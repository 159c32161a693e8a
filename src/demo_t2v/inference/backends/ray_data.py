"""Distributed inference with Ray Data, in which each actor loads its own copy of the model.

If an actor or a node dies, Ray starts a replacement and retries the batch. The actors write
the videos, and the driver process writes the manifest and shows their warnings and errors.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from numpy.typing import NDArray

from demo_t2v.config import InferenceConfig
from demo_t2v.core.atomic_io import exists_uncached
from demo_t2v.core.errors import CommandStopped, ConfigError, UserError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import quote_value, warn_once
from demo_t2v.inference.backends.processes import create_marker_file
from demo_t2v.inference.backends.ray_messages import WarningCollector, pack_error, read_outcomes
from demo_t2v.inference.backends.ray_retries import RetryLimit
from demo_t2v.inference.jobs import (
    Job,
    Outcome,
    batch_by_resolution,
    describe_batch_size,
    fit_batch_size,
)
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan
from demo_t2v.inference.storage import open_folder
from demo_t2v.weights.model_folder import get_built_in_folder
from demo_t2v.weights.resolve import resolve_for_config
from demo_t2v.weights.sources import is_official_checkpoint

_ADVICE: Final = "If memory runs out, lower --workers or --batch-size, or choose a smaller --model."


class GenerationActor:
    """A Ray actor that generates batches of videos and returns one outcome per job."""

    def __init__(
        self,
        plan: Plan,
        config: InferenceConfig,
        location: str,
        pictures: Mapping[str, Any],
        limit: Any,
        typed: InferenceConfig,
    ) -> None:
        """Load the model and open the output folder.

        Args:
            plan: The plan of the whole run, including the jobs that other actors will process.
            config: The inference config.
            location: The absolute path or the URL of the output folder.
            pictures: Ray object references to the input images, which may live on another node.
            limit: The handle of a `RetryLimit`.
            typed: The config with its paths as typed, which messages use if they work on this node.
        """
        self.plan = plan
        self.batches = batch_by_resolution(plan.missing, config.batch_size)
        self.pictures = pictures
        self.limit = limit
        self.rows: list[tuple[str, Any]] = []
        self.has_failed = False

        def load() -> None:
            from demo_t2v.inference.runner import Runner  # importing torch can fail or crash too

            own = typed if make_paths_absolute(typed) == config else config
            model = resolve_for_config(own)
            WarningCollector(self.rows)  # the driver has shown the earlier warnings
            warn_once.cache_clear()  # so that loading repeats the warnings about this node's GPU
            self.runner = Runner.plan_and_load(model, own, plan.missing)
            self.folder = open_folder(location, has_manifest=False)  # the driver records the videos
            self.folder.prepare(plan.shared["settings"])

        self._attempt(load, "loading the model")

    def __call__(self, rows: Mapping[str, NDArray[Any]]) -> dict[str, list[str]]:
        """Generate the batches listed in the `batch` column and return one result row per job."""
        for index in () if self.has_failed else map(int, rows["batch"]):
            task = f"generating {quote_value(self.batches[index][0].prompt[:60])}"
            self._attempt(partial(self._generate, self.batches[index]), task, index)
        results = [json.dumps(row) for row in self.rows]
        self.rows.clear()
        return {"result": results}

    def _generate(self, batch: Sequence[Job]) -> None:
        import ray

        with TemporaryDirectory() as folder:
            for index, image in enumerate({job.image for job in batch if job.image}):
                copy = Path(folder) / f"{index}{Path(image).suffix}"
                copy.write_bytes(ray.get(self.pictures[image]))
                self.runner.pictures[image] = str(copy)
            write = partial(self.runner.write, folder=self.folder, plan=self.plan)
            self.runner.run([batch], lambda result: self.rows.append(write(result)))

    def _attempt(self, work: Callable[[], None], task: str, batch: int | None = None) -> None:
        import ray

        actor = ray.get_runtime_context().get_actor_id()
        try:
            if not ray.get(self.limit.start.remote(actor, batch)):
                raise CommandStopped(f"The Ray actors keep dying while {task}. {_ADVICE}")
            work()
        except Exception as error:  # Ray would bury it in its own tracebacks
            self.rows.append(("error", pack_error(error)))
            self.has_failed = True
        ray.get(self.limit.finish.remote(actor, batch))


def run_on_ray(
    folder: OutputFolder, plan: Plan, config: InferenceConfig, on_start: Callable[[], None]
) -> Generator[tuple[Outcome, Mapping[str, Any]], None, None]:
    """Run the jobs on the cluster at RAY_ADDRESS, or locally if that variable is unset.

    `on_start` is called once the cluster has passed all checks, before any video is written.

    Yields each job's outcome together with its manifest record or failure details. The caller must
    write the records to the manifest. Raises ConfigError if Ray is not installed or the config is
    incompatible with Ray, and re-raises errors from the actors.
    """
    if config.deepspeed_config is not None or get_world_size() > 1:
        raise ConfigError(
            "--engine ray starts its own processes and cannot be combined with a launcher or "
            "`deepspeed_config`."
        )
    if ":" in config.device:
        raise ConfigError(
            "--device cannot include a GPU index with --engine ray, because Ray assigns a GPU to "
            "each actor. Remove the index from --device."
        )
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    try:
        import ray
        import ray.data
    except ImportError:
        raise ConfigError(
            f"--engine ray requires Ray. Run `{get_install_command('cluster')}`."
        ) from None
    ray.init(include_dashboard=False, log_to_driver=False, logging_level=logging.ERROR)
    try:
        yield from _run_actor_pool(ray, folder, plan, config, on_start)
    except ray.exceptions.RayError as error:
        raise _find_root_cause(error) from None
    finally:
        ray.shutdown()


def _run_actor_pool(
    ray: Any,
    folder: OutputFolder,
    plan: Plan,
    config: InferenceConfig,
    on_start: Callable[[], None],
) -> Iterator[tuple[Outcome, Mapping[str, Any]]]:
    jobs = plan.missing
    context = ray.data.DataContext.get_current()
    context.enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    resources = ray.cluster_resources()
    gpus = int(resources.get("GPU", 0)) if config.device != "cpu" else 0
    if not gpus and config.device == "auto":  # run the actors on CPUs
        config = config.model_copy(update={"device": "cpu"})
    size = fit_batch_size(jobs, config.batch_size, min(config.workers or gpus, gpus))
    if size < config.batch_size:
        warn_once(describe_batch_size(size, config.batch_size))
        config = config.model_copy(update={"batch_size": size})
    batches = len(batch_by_resolution(jobs, size))
    workers = min(config.workers or gpus or int(resources.get("CPU", 1)), batches)
    rows = ray.data.from_items(
        [{"batch": index} for index in range(batches)], override_num_blocks=batches
    )
    location = folder.location
    if "://" not in location:
        _check_shared_folder(ray, Path(location))
    images = {job.image for job in jobs if job.image}
    pictures = {image: ray.put(Path(image).read_bytes()) for image in images}
    node = ray.get_runtime_context().get_node_id()  # the driver's node outlives the others
    strategy = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=True)
    options = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    limit = ray.remote(scheduling_strategy=strategy, **options)(RetryLimit).remote()
    on_start()
    results = rows.map_batches(
        GenerationActor,
        fn_constructor_args=(plan, make_paths_absolute(config), location, pictures, limit, config),
        batch_size=1,
        compute=ray.data.ActorPoolStrategy(size=workers),
        num_gpus=1 if gpus else 0,
        num_cpus=1,
    )
    # With prefetching, a finished batch would be recorded only after the next one.
    yield from read_outcomes(results.iter_batches(batch_size=None, prefetch_batches=0))


def _check_shared_folder(ray: Any, folder: Path) -> None:
    """Raise UserError if any node in the cluster cannot access `folder`."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    with create_marker_file(folder) as mark:
        for node in ray.nodes():
            if node["Alive"] and node["Resources"].get("CPU"):
                strategy = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
                probe = ray.remote(exists_uncached).options(
                    num_cpus=0, scheduling_strategy=strategy
                )
                if not ray.get(probe.remote(str(mark))):
                    raise UserError(
                        f"Node {node['NodeManagerHostname']} cannot access the output folder "
                        f"{folder}. Use a file system that all nodes share, or write to a bucket."
                    )


def make_paths_absolute(config: InferenceConfig) -> InferenceConfig:
    """Make the config's local paths absolute, as actors may have a different working directory."""
    from demo_t2v.weights.convert.files import OfficialFiles  # imports torch

    def absolute(name: str) -> str:
        return str(Path(name).resolve()) if Path(name).exists() else name

    changes: dict[str, Any] = {
        key: absolute(names) if isinstance(names, str) else tuple(map(absolute, names))
        for key in ("lora", "image", "motion_word", *config.transformer_files)
        if (names := getattr(config, key))
    }
    if is_official_checkpoint(config.model) and (files := OfficialFiles.find(Path(config.model))):
        changes["model"] = ",".join(str(file.resolve()) for file in files)
    elif get_built_in_folder(config.model) is None:
        changes["model"] = absolute(config.model)
    return config.model_copy(update=changes)


def _find_root_cause(error: BaseException) -> BaseException:
    """Unwrap Ray's exception wrappers and return the actor's original error."""
    while (inner := getattr(error, "cause", None) or error.__cause__) is not None:
        error = inner
    return error
