"""Shares the GPU and the RAM of this machine among tests that run side by side."""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

import psutil
import pytest
from filelock import FileLock

from demo_t2v.core.host_resources import count_cpus, get_unused_ram
from demo_t2v.core.torch_builds import diagnose_unsupported_gpu, diagnose_unused_gpu

GIB = 1 << 30
WORKER_RAM, WORKER_VRAM = 1.5, 0.75
"""The GiB that a pytest worker holds on its own, once it has used CUDA."""
_VARIABLE = "GPU_TEST_MACHINE"


@dataclass(frozen=True)
class Machine:
    """The GPU's name and size, the RAM that was free when the tests started, in GiB, and cores."""

    name: str
    vram: float
    ram: float
    cores: int

    @classmethod
    def find(cls) -> Self:
        """Inspect the machine once for all workers. Raises UsageError without a usable GPU."""
        if _VARIABLE not in os.environ:
            import torch

            if torch.cuda.is_available():
                problem = diagnose_unsupported_gpu(0)
            else:
                problem = diagnose_unused_gpu() or f"torch {torch.__version__} finds none."
            if problem:
                raise pytest.UsageError(
                    f"The GPU tests need a CUDA GPU. {problem} To run the tests on the CPU, use "
                    "`make test`."
                )
            gpu = torch.cuda.get_device_properties(0)
            machine = cls(gpu.name, gpu.total_memory / GIB, get_unused_ram() / GIB, count_cpus())
            os.environ[_VARIABLE] = json.dumps(asdict(machine))
        return cls(**json.loads(os.environ[_VARIABLE]))

    @property
    def workers(self) -> int:
        """The number of tests to run at a time. A typical one needs 7 GiB of RAM and 8 of VRAM."""
        return max(1, min(self.cores, int(self.ram / 7), int(self.vram / 8), 16))

    @contextmanager
    def reserve(self, folder: Path, vram: float, ram: float) -> Iterator[None]:
        """Wait until the other tests leave this many GiB, or skip if the machine is too small.

        `folder` is shared by all workers, and holds one file per reservation.
        """
        if 0.9 * vram > self.vram:  # GPUs report less than their nominal size
            pytest.skip(f"Needs {vram:.0f} GiB of VRAM, but {self.name} has {self.vram:.0f} GiB.")
        if ram > self.ram:
            pytest.skip(f"Needs {ram:.0f} GiB of RAM, but only {self.ram:.0f} GiB are free.")
        folder.mkdir(exist_ok=True)
        own = folder / f"{os.getpid()}.json"
        lock = FileLock(folder / "lock")
        while True:
            with lock:
                if self._has_room(folder, vram, ram):
                    own.write_text(json.dumps({"vram": vram, "ram": ram}), "utf-8")
                    break
            time.sleep(0.5)
        try:
            yield
        finally:
            with lock:
                own.unlink()

    def _has_room(self, folder: Path, vram: float, ram: float) -> bool:
        files = [file for file in folder.glob("*.json") if psutil.pid_exists(int(file.stem))]
        others = [json.loads(file.read_text("utf-8")) for file in files]
        vram += self.workers * WORKER_VRAM + sum(other["vram"] for other in others)
        ram += self.workers * WORKER_RAM + sum(other["ram"] for other in others)
        return not others or (vram <= self.vram and ram <= self.ram)
