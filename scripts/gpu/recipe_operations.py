"""Count the operations and bytes of one micro-batch of the official recipe on a simulated GPU.

    python scripts/gpu/recipe_operations.py [--set KEY=VALUE...]

Requires torchvision, and runs the same task as `recipe_memory.py`. The counts are not timings, and
exclude DeepSpeed's work.
"""

from __future__ import annotations

import argparse
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from operations import HEADER, print_row
from recipe_memory import build_task, install_gpu, repeat, run_step

MICRO_BATCH_SIZE: Final = 4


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
        print(HEADER)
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
