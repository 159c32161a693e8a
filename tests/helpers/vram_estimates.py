"""The VRAM figures of the manual in GiB, which the GPU tests measure.

Each includes 0.75 GiB for the driver.
"""

GENERATION = {"none": 7.5, "model": 4.4, "sequential": 1.2}
"""One video of DEMO, by `--offload`."""
LORA = {8: 6.4, 24: 16.4, 80: 48.3}
"""A LoRA of DEMO, by the size of the GPU."""
RECIPE = {
    "raft": {1: 10.6, 2: 12.7, 4: 15.8, 8: 19.3},
    "lucas_kanade": {1: 9.8, 2: 11.2, 4: 13.9, 8: 19.2},
}
"""The official recipe, by flow estimator and micro-batch size."""
WAN = {"none": 23.4, "model": 11.7, "group": 10.2, "group --vae-tiling": 3.5}
"""One video of Wan 2.1 1.3B, by `--offload`."""
TOLERANCE = 1.25
"""The factor by which the tensors and workspaces of a run may exceed its estimate."""
