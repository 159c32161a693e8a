"""Record one video of the official `inference.py` at full size. `compare_weights.py` runs this.

    record_video.py CLONE OUT WORKSPACE SETTINGS

WORKSPACE has the weight files in `models/`, and receives `frames.npy`. SETTINGS is a JSON object.
"""

import csv
import json
import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from demo_t2v.weights.convert.files import _load_checkpoint
from parity.official_on_cpu import (
    Function,
    announce,
    around,
    import_dependencies,
    read_full_config,
    run_official,
    start_recorder,
    use_one_cpu_process,
)
from parity.record_chain import capture_frames, skip_gpu_setup


def load_only_weights() -> None:
    """Replace `torch.load`, which refuses the Lightning class that the VAE's file names."""
    announce("Setup: every file is read by our weights-only loader")

    @around(torch, "load")
    def load_safely(load: Function, file: str | Path, **keys: Any) -> Any:
        if keys.get("weights_only") and "mmap" in keys:  # the call inside `_load_checkpoint`
            return load(file, **keys)
        return _load_checkpoint(Path(file))


def record(clone: Path, prompt: str, frames: int, steps: int, seed: int) -> Tensor:
    """Return the uint8 frames (F, H, W, 3). `seed` is the video's seed in our manifest."""
    found = capture_frames()
    skip_gpu_setup()
    load_only_weights()

    @around(import_module("tools").DiffusionDDIM, "ddim_sample_loop")
    def replace_noise(sample: Function, diffusion: Any, noise: Tensor, **keys: Any) -> Tensor:
        # `demo-t2v generate` samples its noise like this on every device and in every dtype.
        ours = torch.randn(noise.shape, generator=torch.Generator().manual_seed(seed))
        return sample(diffusion, noise=ours, **keys)

    with Path("prompts.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("id", "prompt"), (1, prompt)])
    config = read_full_config(clone, "inference")
    config["infer_dataset"] |= {"csv_path": "prompts.csv", "repeat_times": 1}
    config |= {"max_frames": frames, "ddim_timesteps": steps, "decoder_bs": 1}
    run_official(clone, "inference", config)
    return torch.stack(found)


def main() -> None:
    workspace, settings = sys.argv[3:]
    clone, _ = start_recorder()
    import_dependencies()
    os.chdir(workspace)
    use_one_cpu_process()
    np.save("frames.npy", record(clone, **json.loads(settings)).numpy())


if __name__ == "__main__":
    main()
