"""Count the work of one guided step and of decoding, for DEMO on a simulated GPU.

    python scripts/gpu/generation_operations.py

The model has the official size, and generates 16 frames of 256x256 in float16. The counts are not
timings, and the peak excludes the weights.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.weights.resolve import resolve
from fake_gpu import install
from official_sizes import save
from operations import HEADER, print_row


def main() -> None:
    install(numbers=False, total_memory=1 << 40)
    with tempfile.TemporaryDirectory() as folder:
        save("DEMO", Path(folder))
        config = InferenceConfig(model=folder, num_inference_steps=1)
        jobs = make_jobs([("1", "a dog runs")], 1, 0)
        runner = load_runner(resolve(folder), config, None, jobs)
        latents = runner.denoise(jobs).latents
        print(HEADER)
        print_row("Text encoding and one guided step", lambda: runner.denoise(jobs))
        print_row("Decoding", lambda: runner.decode(latents))


if __name__ == "__main__":
    main()
