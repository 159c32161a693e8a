"""Distributed inference with Ray Data, in which each actor loads its own copy of the model.

If an actor or a node dies, Ray starts a replacement and retries the batch. The actors write
the videos, and the driver process writes the manifest and shows their warnings and errors.
"""

from __future__ import annotations

import json
import logging
import socket
import uuid
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from numpy.typing import NDArray

from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import CommandStopped, ConfigError, UserError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import inform, quote_value, warn_once
from demo_t2v.core.path_checks import exists_uncached
from demo_t2v.inference.backends.ray_cluster import (
    get_cluster_address,
    open_cluster,
    report_missing_nodes,
)
from demo_t2v.inference.backends.ray_supervision import (
    RetryLimit,
    Rows,
    WarningCollector,
    pack_error,
    read_outcomes,
)
from demo_t2v.inference.jobs import (
    Job,
    Outcome,
    batch_by_resolution,
    describe_batch_size,
    fit_batch_size,
)
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan
from demo_t2v.inference.storage import RemoteFolder, open_folder
from demo_t2v.inference.weight_changes import check_custom_weights, check_fingerprint
from demo_t2v.loaders.built_in import get_built_in_folder
from demo_t2v.loaders.sources import is_official_checkpoint, locate
from demo_t2v.weights.resolve import resolve_for_config

_ADVICE: Final = (
    "If memory runs out, lower --workers or --batch-size, or choose a smaller --model. If nodes "
    "were lost, run the command again."
)
_SHARING_ADVICE: Final = "Use a file system that all nodes share, or write to a bucket."


class GenerationActor:
    """A Ray actor that generates batches of videos and returns one outcome per job."""

    def __init__(
        self,
        plan: Plan,
        config: InferenceConfig,
        location: str,
        marker: str,
        images: Mapping[str, Any],
        limit: Any,
        typed: InferenceConfig,
    ) -> None:
        """Load the model and open the output folder.

        Args:
            plan: The plan of the whole run, including the jobs that other actors will process.
            config: The inference config.
            location: The absolute path or the URL of the output folder.
            marker: The name of a file that the driver keeps in the output folder.
            images: Ray object references to the input images, which may live on another node.
            limit: The handle of a `RetryLimit`.
            typed: The config with its paths as typed, which messages use if they work on this node.
        """
        self.plan = plan
        self.batches = batch_by_resolution(plan.missing, config.batch_size)
        self.images = images
        self.limit = limit
        self.rows: Rows = []
        self.has_failed = False

        def load() -> None:
            self.folder = open_folder(location, has_manifest=False)  # the driver records the videos
            if not _can_see(self.folder, marker):
                raise UserError(
                    f"Node {socket.gethostname()} cannot access the output folder "
                    f"{self.folder.get_display_path('').rstrip('/')}. {_SHARING_ADVICE}"
                )
            # Importing torch can fail or crash too.
            from demo_t2v.inference.model_loading import plan_and_load

            own = typed if make_paths_absolute(typed) == config else config
            model = resolve_for_config(own)
            WarningCollector(self.rows)  # the driver has shown the earlier warnings
            warn_once.cache_clear()  # so that loading repeats the warnings about this node's GPU
            self.runner = plan_and_load(model, own, plan.missing)
            # Downloads and conversions can give other files on each node.
            if locate(model.name).kind in ("folder", "run"):
                check_fingerprint(model, plan.shared["model_hash"])
            check_custom_weights(model, self.runner.config, plan.shared["settings"])
            self.folder.prepare(plan.shared["settings"])

        self._attempt(load, "loading the model")

    def __call__(self, rows: Mapping[str, NDArray[Any]]) -> dict[str, list[str]]:
        """Generate the batches listed in the `batch` column and return one result row per job."""
        if not self.has_failed:
            for index in map(int, rows["batch"]):
                task = f"generating {quote_value(self.batches[index][0].prompt[:60])}"
                self._attempt(partial(self._run_batch, index), task, index)
        results = [json.dumps(row) for row in self.rows]
        self.rows.clear()
        return {"result": results}

    def _run_batch(self, index: int) -> None:
        import ray

        earlier = ray.get(self.limit.claim_batch.remote(index))
        if earlier:  # the driver may have recorded these videos already, so they must not change
            self.rows.extend(earlier)
            return
        if earlier is not None:
            self._set_unrecorded_aside(self.batches[index])
        self._generate(self.batches[index])
        outcomes = [row for row in self.rows if row[0] != "warning"]
        ray.get(self.limit.store_outcomes.remote(index, outcomes))

    def _set_unrecorded_aside(self, batch: Sequence[Job]) -> None:
        """Free the names that a dead actor took. Another node's videos can differ in a few bits."""
        for video in (self.plan.videos[job] for job in batch):
            if video.action == "generate" and _can_see(self.folder, video.file):
                record = self.folder.read_records(video.file).get(video.file)
                if record is None or record.get("sha256") != self.folder.hash_file(video.file):
                    self.folder.set_aside({video.file: record})

    def _generate(self, batch: Sequence[Job]) -> None:
        import ray

        from demo_t2v.inference.result_writing import write_result

        with TemporaryDirectory() as folder:
            for index, image in enumerate({job.image for job in batch if job.image}):
                copy = Path(folder) / f"{index}{Path(image).suffix}"
                copy.write_bytes(ray.get(self.images[image]))
                self.runner.images[image] = str(copy)
            write = partial(write_result, self.runner, folder=self.folder, plan=self.plan)
            self.runner.run([batch], lambda result: self.rows.append(write(result)))

    def _attempt(self, work: Callable[[], None], task: str, batch: int | None = None) -> None:
        import ray

        context = ray.get_runtime_context()
        actor = context.get_actor_id()
        try:
            if batch is None:
                nodes = ray.nodes()  # type: ignore[no-untyped-call]
                live_nodes = [node["NodeID"] for node in nodes if node["Alive"]]
                may_start = self.limit.start_load.remote(actor, context.get_node_id(), live_nodes)
            else:
                may_start = self.limit.start_batch.remote(actor, batch)
            if not ray.get(may_start):
                raise CommandStopped(f"The Ray actors keep dying while {task}. {_ADVICE}")
            work()
        except Exception as error:  # Ray would bury it in its own tracebacks
            self.rows.append(("error", pack_error(error)))
            self.has_failed = True
        ray.get(self.limit.finish.remote(actor, batch))


def run_on_ray(
    folder: OutputFolder, plan: Plan, config: InferenceConfig, on_start: Callable[[], None]
) -> Generator[tuple[Outcome, Mapping[str, Any]], None, None]:
    """Run the jobs on the cluster at RAY_ADDRESS, or on a private one if that variable is unset.

    `on_start` is called once the cluster is available, before any video is written.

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
    if config.device not in ("auto", "cpu") and get_cluster_address() is None:
        resolve_device(config.device, config.dtype)  # no other node will join
    marker = f".{uuid.uuid4().hex}.partial"  # if this process is killed, a later run removes it
    with open_cluster() as ray:
        try:
            folder.set_marker(marker, exists=True)
            with closing(_run_actor_pool(ray, folder, marker, plan, config, on_start)) as outcomes:
                for kind, entry in outcomes:
                    if kind == "made":
                        _check_video_arrived(folder, entry["file"])
                    yield kind, entry
                    folder.set_marker(marker, exists=True)  # or it counts as stale after a day
        except ray.exceptions.RayError as error:
            raise _find_root_cause(error) from None
        finally:
            with suppress(OSError):
                folder.set_marker(marker, exists=False)


def _run_actor_pool(
    ray: Any,
    folder: OutputFolder,
    marker: str,
    plan: Plan,
    config: InferenceConfig,
    on_start: Callable[[], None],
) -> Generator[tuple[Outcome, Mapping[str, Any]], None, None]:
    jobs = plan.missing
    context = ray.data.DataContext.get_current()
    context.enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    resources = ray.cluster_resources()
    gpus = int(resources.get("GPU", 0)) if config.device != "cpu" else 0
    if not gpus and config.device == "cuda" and get_cluster_address():
        gpus = config.workers or 1  # an autoscaler adds GPU nodes only if they are requested
    if not gpus and config.device == "auto":
        config = config.model_copy(update={"device": "cpu"})
        if get_cluster_address():
            warn_once(
                "The Ray cluster has no GPU, so the actors run on CPUs. To request GPU nodes from "
                "an autoscaler, pass --device cuda."
            )
    size = fit_batch_size(jobs, config.batch_size, min(config.workers or gpus, gpus))
    if size < config.batch_size:
        inform(describe_batch_size(size, config.batch_size))
        config = config.model_copy(update={"batch_size": size})
    batches = len(batch_by_resolution(jobs, size))
    workers = min(config.workers or gpus or int(resources.get("CPU", 1)), batches)
    rows = ray.data.from_items(
        [{"batch": index} for index in range(batches)], override_num_blocks=batches
    )
    paths = {job.image for job in jobs if job.image}
    images = {path: ray.put(Path(path).read_bytes()) for path in paths}
    node = ray.get_runtime_context().get_node_id()  # the driver's node outlives the others
    strategy = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=True)
    options = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    limit = ray.remote(scheduling_strategy=strategy, **options)(RetryLimit).remote()
    on_start()
    absolute = make_paths_absolute(config)
    results = rows.map_batches(
        GenerationActor,
        fn_constructor_args=(plan, absolute, folder.location, marker, images, limit, config),
        batch_size=1,
        compute=ray.data.ActorPoolStrategy(size=workers),
        num_gpus=1 if gpus else 0,
        num_cpus=1,
    )
    with report_missing_nodes(ray, needs_gpu=gpus > 0):
        # With prefetching, a finished batch would be recorded only after the next one.
        yield from read_outcomes(results.iter_batches(batch_size=None, prefetch_batches=0))


def _can_see(folder: OutputFolder, name: str) -> bool:
    """Return whether the folder has a file, even if another node has just written it."""
    if isinstance(folder, RemoteFolder):
        folder.files.invalidate_cache()
        return folder.has_file(name)
    return exists_uncached(folder.path / name)


def _check_video_arrived(folder: OutputFolder, name: str) -> None:
    if not _can_see(folder, name):
        raise UserError(
            f"A Ray actor wrote {folder.get_display_path(name)}, but this machine cannot see the "
            f"file. {_SHARING_ADVICE}"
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
