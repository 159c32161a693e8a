"""Distributed inference with Ray Data, in which each actor loads its own copy of the model.

If an actor or a node dies, Ray starts a replacement and retries the batch. The actors write
the videos, and the driver process writes the manifest.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from numpy.typing import NDArray

from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.core.atomic_io import exists_uncached
from demo_t2v.core.errors import UserError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.backends.processes import create_marker_file
from demo_t2v.inference.folders import open_folder
from demo_t2v.inference.jobs import (
    Job,
    Outcome,
    batch_by_resolution,
    describe_batch_size,
    fit_batch_size,
)
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.runner import Runner
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.model_zoo.convert.files import OfficialFiles
from demo_t2v.model_zoo.resolve import is_official_checkpoint, resolve_for_config


class GenerationActor:
    """A Ray actor that generates batches of videos and returns one outcome per job."""

    def __init__(
        self,
        jobs: Sequence[Job],
        config: InferenceConfig,
        folder: Sequence[Any],
        names: Mapping[Job, str],
        new: Mapping[Job, bool],
        pictures: Mapping[str, Any],
        changed: Collection[Job] = (),
    ) -> None:
        """Load the model and open the output folder.

        Args:
            jobs: All jobs in the run, including those that other actors will process.
            config: The inference config.
            folder: The arguments for `open_folder`.
            names: The driver's `OutputFolder.names`.
            new: The driver's `OutputFolder.new`.
            pictures: Ray object references to the input images, which may live on another node.
            changed: The driver's `OutputFolder.changed`.
        """
        self.batches = batch_by_resolution(jobs, config.batch_size)
        self.runner = Runner.plan_and_load(resolve_for_config(config), config, jobs)
        self.folder = open_folder(*folder).with_settings(**self.runner.actual_settings)
        self.folder.names.update(names)
        self.folder.new.update(new)
        self.folder.changed.update(changed)
        self.folder.prepare()
        self.pictures = pictures

    def __call__(self, rows: Mapping[str, NDArray[Any]]) -> dict[str, list[str]]:
        """Generate the batches listed in the `batch` column and return one result row per job."""
        import ray

        batches = [self.batches[index] for index in rows["batch"]]
        images = {job.image for batch in batches for job in batch if job.image}
        with TemporaryDirectory() as folder:
            for index, image in enumerate(images):
                copy = Path(folder) / f"{index}{Path(image).suffix}"
                copy.write_bytes(ray.get(self.pictures[image]))
                self.runner.pictures[image] = str(copy)
            results = self.runner.run(batches, partial(self.runner.write, folder=self.folder))
        return {"result": [json.dumps(result) for result in results]}


def run_on_ray(
    folder: OutputFolder, jobs: Sequence[Job], config: InferenceConfig
) -> Iterator[tuple[Outcome, Mapping[str, Any]]]:
    """Run the jobs on the cluster at RAY_ADDRESS, or locally if that variable is unset.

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
        yield from _run_actor_pool(ray, folder, jobs, config)
    except ray.exceptions.RayError as error:
        raise _find_root_cause(error) from None
    finally:
        ray.shutdown()


def _run_actor_pool(
    ray: Any, folder: OutputFolder, jobs: Sequence[Job], config: InferenceConfig
) -> Iterator[tuple[Outcome, Mapping[str, Any]]]:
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
    location = config.out
    if "://" not in location:
        location = str(Path(location).resolve())
        _check_shared_folder(ray, Path(location))
    folder_arguments = (location, folder.model, folder.settings, folder.model_hash)
    images = {job.image for job in jobs if job.image}
    pictures = {image: ray.put(Path(image).read_bytes()) for image in images}
    shared_state = (folder.names, folder.new, pictures, folder.changed)
    results = rows.map_batches(
        GenerationActor,
        fn_constructor_args=(jobs, make_paths_absolute(config), folder_arguments, *shared_state),
        batch_size=1,
        compute=ray.data.ActorPoolStrategy(size=workers),
        num_gpus=1 if gpus else 0,
        num_cpus=1,
    )
    for row in results.iter_rows():
        yield json.loads(row["result"])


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

    def absolute(name: str) -> str:
        return str(Path(name).resolve()) if Path(name).exists() else name

    changes: dict[str, Any] = {
        key: absolute(names) if isinstance(names, str) else tuple(map(absolute, names))
        for key in ("lora", "image", "motion_word", *config.transformer_files)
        if (names := getattr(config, key))
    }
    if is_official_checkpoint(config.model) and (files := OfficialFiles.find(Path(config.model))):
        changes["model"] = ",".join(str(file.resolve()) for file in files)
    elif config.model not in BUILT_IN:  # built-in names take precedence over folders
        changes["model"] = absolute(config.model)
    return config.model_copy(update=changes)


def _find_root_cause(error: BaseException) -> BaseException:
    """Unwrap Ray's exception wrappers and return the actor's original error."""
    while (inner := getattr(error, "cause", None) or error.__cause__) is not None:
        error = inner
    return error
