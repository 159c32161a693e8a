"""Environment and shutdown helpers for processes started by torchrun, accelerate or DeepSpeed."""

from __future__ import annotations

import gc
import logging
import os
import socket
import sys
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, NoReturn

SLURM_JOB_VARIABLES: Final = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT")
_SINGLE_PROCESS: Final = {
    "RANK": "0",
    "LOCAL_RANK": "0",
    "WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1",
    "MASTER_PORT": "29500",
}


@dataclass(frozen=True)
class SlurmJob:
    """One execution of a Slurm job. A requeued job keeps its ID."""

    id: str
    restart_count: int

    @classmethod
    def read_environment(cls) -> SlurmJob | None:
        """Return the job that this process belongs to, or None outside of Slurm."""
        job, count = (os.environ.get(name, "") for name in SLURM_JOB_VARIABLES)
        return cls(job, int(count) if count.isdecimal() else 0) if job else None


def get_rank() -> int:
    """Return the global rank of this process, or 0 if it was not started by a launcher."""
    return int(os.environ.get("RANK", "0"))


def get_local_rank() -> int:
    """Return the rank of this process on its node, or 0 if it was not started by a launcher."""
    return int(os.environ.get("LOCAL_RANK", "0"))


def is_distributed_launch() -> bool:
    """Return whether this process was started by a distributed launcher."""
    return "RANK" in os.environ


def warn_about_independent_tasks() -> None:
    """Warn if srun started several copies of this command without a distributed launcher."""
    tasks = os.environ.get("SLURM_STEP_NUM_TASKS", "1")
    # Only the second task warns, because batch and interactive shells also count as task 0.
    if tasks != "1" and os.environ.get("SLURM_PROCID") == "1" and not is_distributed_launch():
        logging.getLogger(__name__).warning(
            "srun started %s independent tasks, which may each repeat the same work. To share "
            "the work, run torchrun once per node (see docs/deployment.md#slurm).",
            tasks,
        )


def get_world_size() -> int:
    """Return the number of processes, or 1 if no launcher is in use.

    `WORLD_SIZE` alone is not trusted, because some clusters set it even when no launcher is used.
    """
    return int(os.environ.get("WORLD_SIZE", "1")) if is_distributed_launch() else 1


def get_local_world_size() -> int:
    """Return the number of processes on this node, or 1 if the launcher does not say."""
    size = os.environ.get("LOCAL_WORLD_SIZE") or os.environ.get("LOCAL_SIZE")  # torchrun, DeepSpeed
    return min(int(size or 1), get_world_size())


def is_multi_node() -> bool:
    """Return whether any process of this run may be on another node."""
    return get_world_size() > get_local_world_size()


def describe_rank() -> str:
    """Return the rank and host of this process, such as `rank 9 on node1`."""
    return f"rank {get_rank()} on {socket.gethostname()}"


def add_rank_prefix(error: str) -> str:
    """Name this process in an error message, if the launcher reports several nodes."""
    is_known = "LOCAL_WORLD_SIZE" in os.environ or "LOCAL_SIZE" in os.environ
    if is_known and is_multi_node():
        return f"[{describe_rank()}] {error}"
    return error


def uses_torchrun_store() -> bool:
    """Return whether torchrun hosts the store, which then outlives the ranks."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def connect_to_store(timeout: timedelta = timedelta(minutes=30)) -> Any:
    """Return a key-value store that all processes of the launcher share (collective)."""
    from torch.distributed import PrefixStore, rendezvous  # type: ignore[attr-defined]

    store, _, _ = next(rendezvous("env://", timeout=timeout))
    # Use the count only if the store needs fresh keys, because it can differ between nodes.
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") if uses_torchrun_store() else "0"
    return PrefixStore(f"demo-t2v/{attempt}", store)


def set_default_environment() -> None:
    """Set the distributed environment variables that DeepSpeed requires to single-process defaults.

    A single-process run is assigned a free port, so that several runs can share a machine.
    """
    if not is_distributed_launch():
        os.environ.pop("WORLD_SIZE", None)
    if get_world_size() == 1 and "MASTER_PORT" not in os.environ:
        os.environ["MASTER_PORT"] = str(_find_free_port())
    for name, value in _SINGLE_PROCESS.items():
        os.environ.setdefault(name, value)


def make_rank_environments(count: int) -> list[dict[str, str]]:
    """Return the environment of each rank, for a run with `count` processes on this machine."""
    shared = {"OMP_NUM_THREADS": "1", **os.environ, **_SINGLE_PROCESS}
    shared |= {"WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(count)}
    shared["MASTER_PORT"] = str(_find_free_port())
    return [shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(count)]


def _find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def exit_process(code: int) -> NoReturn:
    """Exit with `code`, skipping interpreter shutdown in multi-process runs.

    Process group threads may still hold tensors. Freeing a tensor during interpreter shutdown
    aborts the process (pytorch/pytorch#179291), which the launcher would report as a failure.
    """
    if get_world_size() == 1:
        if "triton" not in sys.modules:  # Triton 3.9 would report its frozen objects as leaks
            gc.freeze()  # skip the slow final garbage collection
        sys.exit(code)
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
