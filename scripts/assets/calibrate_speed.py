"""Calibrate the `--speed` option of a model trained on the `sprites` dataset.

    python scripts/assets/calibrate_speed.py runs/sprites/final
    python scripts/assets/calibrate_speed.py sprites --across 8 --others 8

The script generates videos with the model's default settings at several values of the speed control
("knobs"), measures the object's speed in each, and writes `speed.json` to the model folder.
"""

from __future__ import annotations

import argparse

import numpy as np
from numpy.typing import NDArray

from demo_t2v.config import InferenceConfig
from demo_t2v.evaluation.synthetic.speed import SPEED_CONTROL_VALUES, calibrate_speed
from demo_t2v.inference.runner import Runner
from demo_t2v.weights.resolve import resolve


def print_speeds(knob: float, speeds: NDArray[np.float64]) -> None:
    values = " ".join(f"{speed:.4f}" for speed in speeds)
    print(f"knob {knob:g}: {values} (frame widths per frame; nan if incorrect)", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("model", help="Built-in model name or model folder.")
    parser.add_argument("--across", type=int, default=4, help="Straight-motion videos per knob.")
    parser.add_argument("--others", type=int, default=4, help="Other videos per knob.")
    parser.add_argument("--knobs", type=float, nargs="+", default=SPEED_CONTROL_VALUES)
    parser.add_argument("--device", default="auto")
    args = parser.parse_args()
    model = resolve(args.model)
    if model.base:
        parser.error(
            f"{model.name} is a LoRA and uses its base model's calibration. Calibrate the base."
        )
    runner = Runner.load(model, InferenceConfig(device=args.device))
    calibration = calibrate_speed(runner, args.across, args.others, args.knobs, print_speeds)
    calibration.write(model.folder)
    print(f"Wrote the calibration to {model.folder}")


if __name__ == "__main__":
    main()
