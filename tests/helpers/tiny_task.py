"""A task that trains in milliseconds, for single- and multi-process tests of the training loop.

Run `python tiny_task.py CONFIG.json...` to train each config and print its log records.
"""

import json
import math
import sys
import time
from pathlib import Path
from typing import Any

import torch
from accelerate.state import AcceleratorState
from safetensors.torch import save_file
from torch import Tensor, nn
from transformers.integrations import is_deepspeed_zero3_enabled

from demo_t2v.core.launch import exit_process
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.trainer import TrainingStopped, train


class TinyConfig(TrainConfig):
    """Config for `TinyTask`. `poison` lists NaN samples, and `pause` is the delay per batch."""

    poison: tuple[int, ...] = ()
    missing: int | None = None
    """Index of a sample that fails to load."""
    pause: float = 0.0
    width: int = 16
    frozen: bool = False
    """Whether to freeze the first layer."""


class TinyTask:
    """A small MLP that learns a linear function. Each sample is determined by its index."""

    samples = None

    def __init__(self, config: TinyConfig) -> None:
        torch.manual_seed(config.seed)
        self.config = config
        width = config.width
        self.model = nn.Sequential(nn.Linear(4, width), nn.GELU(), nn.Linear(width, 2))
        self.model[0].requires_grad_(not config.frozen)

    def parameter_groups(self) -> list[dict[str, Any]]:
        first, _, second = self.model
        groups = [{"params": list(first.parameters()), "lr": self.config.lr / 2}]
        return [*groups[self.config.frozen :], {"params": list(second.parameters())}]

    def batch(self, numbers: range) -> tuple[Tensor, Tensor]:
        time.sleep(self.config.pause)
        assert not is_deepspeed_zero3_enabled()  # it would shard the data encoders
        if self.config.missing in numbers:
            raise ValueError(f"sample {self.config.missing}: cannot be read")
        draws = [torch.randn(4, generator=torch.Generator().manual_seed(n)) for n in numbers]
        inputs = torch.stack(draws)
        for row, number in enumerate(numbers):
            if number in self.config.poison:
                inputs[row] = math.nan
        return inputs, inputs.cumsum(1)[:, :2]

    def loss(self, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
        inputs, target = batch
        error = (self.model(inputs) - target).square().mean()
        return error, {"size": torch.tensor(len(inputs))}

    def export(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        weights = {name: p.detach().contiguous() for name, p in self.model.named_parameters()}
        save_file(weights, folder / "model.safetensors")


def run(config: TinyConfig, **options: Any) -> list[dict[str, float]]:
    """Train the task and return its log records."""
    return list(train(TinyTask(config), config, **options))


def main(files: list[str]) -> None:
    """Train each config in turn, with a fresh engine for each."""
    for file in files:
        settings = TinyConfig.model_validate_json(Path(file).read_text("utf-8"))
        for line in train(TinyTask(settings), settings):
            print(json.dumps({"run": str(settings.log_dir), **line}), flush=True)
        AcceleratorState._reset_state(reset_partial_state=True)  # drop the engine's settings


if __name__ == "__main__":
    code = 0
    try:
        main(sys.argv[1:])
    except TrainingStopped as stopped:
        print(stopped, file=sys.stderr, flush=True)
        code = stopped.code
    exit_process(code)
