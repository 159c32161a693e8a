"""Counts how often a training step would wait for a GPU, on the simulated one.

`python training_waits.py CONFIG.yaml...` prints the waits of one step per config as JSON, by
thread and source line.
"""

import json
import sys
import threading
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

import fake_gpu
from demo_t2v.config import load
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.trainer import train
from helpers.stages import prepared_task

READS = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "unique_dim"}
"""Operations whose result, or its shape, the host must read."""


class CountedError(BaseException):
    """Ends a run without a checkpoint."""


def must_wait(op: Any, args: Any, kwargs: Any) -> bool:
    """Return True if CUDA would synchronize for this operation."""
    name = op.name().removeprefix("aten::").partition(".")[0]
    if name == "copy_":
        is_upload, is_download = (isinstance(tensor, fake_gpu.DeviceTensor) for tensor in args[:2])
        is_blocking = not any(args[2:])
        return is_upload != is_download and (is_download or is_blocking)
    if name == "_to_copy":
        return torch.device(kwargs.get("device") or fake_gpu.KIND).type == "cpu"
    if name in ("index", "index_put", "index_put_", "_index_put_impl_"):
        indices = [index for index in args[1] if index is not None]
        return any(index.dtype == torch.bool or index.device.type == "cpu" for index in indices)
    return name in READS


def count_waits(file: Path) -> dict[str, Counter[str]]:
    """Count the waits of a run's second step, which must be neither logged nor the last."""
    config = resolve_models(load(AnyTrainConfig, file))
    waits: dict[str, Counter[str]] = {"training": Counter(), "loader": Counter()}
    finished = [0]
    compute = fake_gpu.compute

    def counted(op: Any, *args: Any, **kwargs: Any) -> Any:
        if finished[-1] == 1 and must_wait(op, args, kwargs):
            frames = [frame for frame in traceback.extract_stack() if "demo_t2v" in frame.filename]
            place = f"{Path(frames[-1].filename).name}: {frames[-1].name}" if frames else "backward"
            is_loader = threading.current_thread().name.startswith("data")
            waits["loader" if is_loader else "training"][place] += 1
        return compute(op, *args, **kwargs)

    def end_step(step: int) -> None:
        finished.append(step)
        if step == 2:
            raise CountedError

    with patch.object(fake_gpu, "compute", counted), suppress(CountedError):
        list(train(prepared_task(config), config, on_step=end_step))
    assert finished[-1] == 2
    return waits


if __name__ == "__main__":
    fake_gpu.install()
    print(json.dumps({Path(file).stem: count_waits(Path(file)) for file in sys.argv[1:]}))
