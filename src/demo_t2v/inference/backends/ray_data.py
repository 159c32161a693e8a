"""The same jobs on a Ray cluster: a pool of actors that each hold the model (Ray Data).

Ray replaces a process or a machine that dies, and runs its batch again. The actors write the
videos; the process that started them writes the manifest.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from numpy.typing import NDArray

from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.core.extras import install_command
from demo_t2v.core.launch import world_size
from demo_t2v.inference.backends.processes import mark_in
from demo_t2v.inference.folders import open_folder
from demo_t2v.inference.jobs import Job, Outcome, batches_of_one_size
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.runner import Runner
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.model_zoo.convert.files import PublishedFiles
from demo_t2v.model_zoo.memory import limit_to_device, plan_for
from demo_t2v.model_zoo.resolve import is_published, resolve


class Worker:
    """Runs in an actor: a batch of jobs in, outcomes with manifest lines or failures out."""

    def __init__(
        self,
        jobs: Sequence[Job],
        config: InferenceConfig,
        folder: Sequence[Any],
        names: Mapping[Job, str],
        new: Mapping[Job, bool],
        pictures: Mapping[str, Any],
    ) -> None:
        """`folder` are the arguments of `open_folder`, `names` and `new` what it found.

        `jobs` are those of all actors. `pictures` has references to the content of their pictures,
        which may be on another machine.
        """
        model = resolve(config.model, device=config.device, dtype=config.dtype)
        config = limit_to_device(model, model.complete(config), len(jobs))
        plan, _ = plan_for(model, config, len(jobs))
        self.batches = batches_of_one_size(jobs, config.batch_size)
        self.runner = Runner.load(model, config, plan, jobs)
        self.folder = open_folder(*folder).with_settings(dtype=self.runner.dtype)
        self.folder.names.update(names)
        self.folder.new.update(new)
        self.folder.prepare()
        self.pictures = pictures

    def __call__(self, rows: Mapping[str, NDArray[Any]]) -> dict[str, list[str]]:
        """One row `batch`, its number -> a row `result` for each of its jobs."""
        import ray

        batches = [self.batches[number] for number in rows["batch"]]
        images = {job.image for batch in batches for job in batch if job.image}
        with TemporaryDirectory() as folder:
            for number, image in enumerate(images):
                copy = Path(folder) / f"{number}{Path(image).suffix}"
                copy.write_bytes(ray.get(self.pictures[image]))
                self.runner.pictures[image] = str(copy)
            results = self.runner.run(batches, partial(self.runner.write, folder=self.folder))
        return {"result": [json.dumps(result) for result in results]}


def run_on_ray(
    folder: OutputFolder, jobs: Sequence[Job], config: InferenceConfig
) -> Iterator[tuple[Outcome, Mapping[str, Any]]]:
    """What becomes of each job on the cluster at RAY_ADDRESS (default: on this machine).

    Yields outcomes with manifest lines, which are not in the manifest yet, or with failures.
    Raises ConfigError without Ray or with settings for another engine, and what an actor raised.
    """
    if config.deepspeed_config is not None or world_size() > 1:
        raise ConfigError("engine: ray starts its own processes; no launcher, no deepspeed_config")
    if ":" in config.device:
        raise ConfigError("device: ray gives each actor a GPU of its own; leave the number out")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    try:
        import ray
        import ray.data
    except ImportError:
        raise ConfigError(f"engine: ray needs Ray: {install_command('cluster')}") from None
    ray.init(include_dashboard=False, log_to_driver=False, logging_level=logging.ERROR)
    try:
        yield from _results(ray, folder, jobs, config)
    except ray.exceptions.RayError as error:
        raise _cause(error) from None
    finally:
        ray.shutdown()


def _results(
    ray: Any, folder: OutputFolder, jobs: Sequence[Job], config: InferenceConfig
) -> Iterator[tuple[Outcome, Mapping[str, Any]]]:
    context = ray.data.DataContext.get_current()
    context.enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    batches = len(batches_of_one_size(jobs, config.batch_size))
    resources = ray.cluster_resources()
    gpus = int(resources.get("GPU", 0)) if config.device != "cpu" else 0
    if not gpus and config.device == "auto":  # the actors divide the CPUs
        config = config.model_copy(update={"device": "cpu"})
    workers = min(config.workers or gpus or int(resources.get("CPU", 1)), batches)
    rows = ray.data.from_items(
        [{"batch": number} for number in range(batches)], override_num_blocks=batches
    )
    location = config.out
    if "://" not in location:
        location = str(Path(location).resolve())
        _check_shared(ray, Path(location))
    folder_arguments = (location, folder.model, folder.settings, folder.model_hash)
    images = {job.image for job in jobs if job.image}
    pictures = {image: ray.put(Path(image).read_bytes()) for image in images}
    found = (folder.names, folder.new, pictures)
    made = rows.map_batches(
        Worker,
        fn_constructor_args=(jobs, with_absolute_paths(config), folder_arguments, *found),
        batch_size=1,
        compute=ray.data.ActorPoolStrategy(size=workers),
        num_gpus=1 if gpus else 0,
        num_cpus=1,
    )
    for row in made.iter_rows():
        yield json.loads(row["result"])


def _check_shared(ray: Any, folder: Path) -> None:
    """Raise UserError for a machine of the cluster that does not see the folder."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    with mark_in(folder) as mark:
        for node in ray.nodes():
            if node["Alive"] and node["Resources"].get("CPU"):
                place = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
                look = ray.remote(_sees).options(num_cpus=0, scheduling_strategy=place)
                if not ray.get(look.remote(str(mark))):
                    raise UserError(
                        f"the machine {node['NodeManagerHostname']} does not see the folder "
                        f"{folder}; put it on a file system that all machines share, or write to "
                        "a bucket"
                    )


def _sees(file: str) -> bool:
    return Path(file).exists()


def with_absolute_paths(config: InferenceConfig) -> InferenceConfig:
    """The configuration for an actor, which may run in another folder."""

    def absolute(name: str) -> str:
        return str(Path(name).resolve()) if Path(name).exists() else name

    changes: dict[str, Any] = {
        key: absolute(name) for key in ("lora", "image") if (name := getattr(config, key))
    }
    if config.motion_word:
        changes["motion_word"] = tuple(map(absolute, config.motion_word))
    if is_published(config.model) and (files := PublishedFiles.find(Path(config.model))):
        changes["model"] = ",".join(str(file.resolve()) for file in files)
    elif config.model not in BUILT_IN:  # their names go before folders
        changes["model"] = absolute(config.model)
    return config.model_copy(update=changes)


def _cause(error: BaseException) -> BaseException:
    """The actor's own error, without Ray's report of it."""
    while (inner := getattr(error, "cause", None) or error.__cause__) is not None:
        error = inner
    return error
