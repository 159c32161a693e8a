"""Training runs of the tiny task, either in-process or in two processes."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from helpers.processes import started
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT, free_port
from helpers.tiny_task import TinyConfig

WORKER = Path(__file__).parent / "tiny_task.py"
TORCHRUN = [PYTHON, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port"]
SHARED = {"num_steps": 8, "batch_size": 8, "lr": 1e-2, "warmup_steps": 2, "log_interval": 1}
# DeepSpeed compiles its Muon optimizer lazily, but takes seconds to import the compiler.
WORKER_ENVIRONMENT = ENVIRONMENT | {"PYTHONFAULTHANDLER": "1", "TORCHDYNAMO_DISABLE": "1"}
SMALL_BUCKET = {"reduce_bucket_size": 10_000}  # the default allocates 2 GB
ZERO = {"zero_optimization": {"stage": 2, **SMALL_BUCKET}, "gradient_clipping": "auto"}


def config(folder: Path, **settings: Any) -> TinyConfig:
    """Configure an eight-step run in `folder` that logs every step."""
    return TinyConfig(log_dir=folder / "run", **{**SHARED, **settings})


def checkpointed(folder: Path, **settings: Any) -> TinyConfig:
    """Configure six steps of four samples, with a checkpoint every second step."""
    steps = {"num_steps": 6, "batch_size": 4, "save_ckp_interval": 2, "keep_last": 9}
    return config(folder, **{**steps, **settings})


def launch(*configs: TinyConfig) -> list[list[dict[str, float]]]:
    """Train each config in turn in the same two processes, and assert success.

    Returns the log records of each config's run. Several configs can continue the same run.
    """
    done = start_two(*configs)
    workers, _, _ = done.stderr.partition("torch/distributed/run.py")  # drop torchrun's traceback
    assert done.returncode == 0, workers
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    return [
        [line for line in lines if line["run"] == str(run_config.log_dir)] for run_config in configs
    ]


def start_two(*configs: TinyConfig) -> subprocess.CompletedProcess[str]:
    """Train each config in turn in the same two processes, stopping at the first failure."""
    folder = configs[0].log_dir.parent
    folder.mkdir(exist_ok=True)
    files = [folder / f"{number}.json" for number in range(len(configs))]
    for run_config, file in zip(configs, files, strict=True):
        file.write_text(run_config.model_dump_json())
    return subprocess.run(
        [*TORCHRUN, str(free_port()), str(WORKER), *map(str, files)],
        env=WORKER_ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


def curve(lines: list[dict[str, float]]) -> dict[float, list[float]]:
    """Return the loss and gradient norm per step, which do not depend on timing."""
    return {line["step"]: [line.get("loss", 0), line.get("grad_norm", 0)] for line in lines}


def zero(folder: Path, **settings: Any) -> Path:
    """Write a DeepSpeed ZeRO stage 2 config with the given overrides."""
    file = folder / "zero.json"
    file.write_text(json.dumps({**ZERO, **settings}))
    return file


@contextmanager
def two_workers(settings: TinyConfig) -> Iterator[list[subprocess.Popen[str]]]:
    """Start a two-process run and yield the workers once the first step has been logged."""
    file = settings.log_dir.parent / "run.json"
    file.write_text(settings.model_dump_json())
    port = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with ExitStack() as stack:
        workers = []
        for rank in ("0", "1"):
            environment = ENVIRONMENT | port | {"RANK": rank, "LOCAL_RANK": rank}
            worker = started([PYTHON, WORKER, file], env=environment, **pipes)
            workers.append(stack.enter_context(worker))
        assert json.loads(workers[0].stdout.readline())["step"] == 1
        yield workers
