"""Count the operations and bytes of one micro-batch of the official recipe on a simulated GPU.

    python scripts/gpu/recipe_operations.py [--set KEY=VALUE...]

Requires torchvision, and runs the same task as `recipe_memory.py`. The counts are not timings. They
exclude views, allocations, fused attention, DeepSpeed's work and copies inside CUDA's libraries.
"""

from __future__ import annotations

import argparse
import math
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

from fake_gpu import DeviceTensor
from recipe_memory import build_task, install_gpu, measure_peak, repeat, run_step

MICRO_BATCH_SIZE: Final = 4
_NO_KERNEL: Final = ("empty", "new_empty", "_unsafe_view", "unsafe_split", "squeeze_", "detach_")


class OperationCounter(TorchDispatchMode):
    """Counts GPU operations, the FLOPs of matrix products, and the operand bytes of the rest."""

    operations = flops = bytes = 0

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = op(*args, **kwargs)
        if op.is_view or op.__name__.startswith(_NO_KERNEL):
            return result
        tensors = [t for t in tree_leaves((args, kwargs, result)) if isinstance(t, DeviceTensor)]
        self.operations += bool(tensors)
        if tensors and op.overloadpacket in flop_registry:
            self.flops += flop_registry[op.overloadpacket](*args, **kwargs, out_val=result)
        else:
            self.bytes += sum(map(count_bytes, tensors))
        return result


def count_bytes(tensor: Tensor) -> int:
    """Return the size of a tensor, counting broadcast elements once."""
    sizes = (size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)
    return math.prod(sizes) * tensor.itemsize


def print_row(name: str, run: Callable[[], Any]) -> None:
    """Print the counts of `run`, and the peak size of the tensors that it allocates."""
    with OperationCounter() as counter:
        peak = measure_peak(run)
    work = f"{counter.operations:,} | {counter.flops / 1e12:.1f} | {counter.bytes / 1e9:.0f}"
    print(f"| {name} | {work} | {peak / 2**30:.1f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--set", nargs="+", default=[], metavar="KEY=VALUE", help="config overrides"
    )
    args = parser.parse_args()
    install_gpu()
    with tempfile.TemporaryDirectory() as folder:
        task = build_task(Path(folder), args.set)
        sample = task.batch(range(1))  # loads the VAE, CLIP and RAFT
        print("| Part | Operations | TFLOP | GB outside matrix products | Peak GiB |")
        print_row("Encoding", lambda: task.batch(range(MICRO_BATCH_SIZE)))
    step = partial(run_step, task, repeat(sample, MICRO_BATCH_SIZE))
    print_row("Step", step)
    task.unet.disable_gradient_checkpointing()
    print_row("Step without UNet checkpointing", step)
    task.unet.enable_gradient_checkpointing()
    task._loader_encoders = ()
    print_row("Step with `latents`", step)


if __name__ == "__main__":
    main()
