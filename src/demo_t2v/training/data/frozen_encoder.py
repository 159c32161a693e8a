"""Run the frozen VAE or image encoder in float16, with a fallback to float32."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.messages import inform
from demo_t2v.training.config import DenoiserTrainConfig


class FrozenEncoder:
    """Holds a model that `load` returns in float32, and loads the model on first use.

    An uncached fp16 run on a GPU casts the model to float16, as the official code does.
    """

    def __init__(self, name: str, load: Callable[[], nn.Module], config: DenoiserTrainConfig):
        self._name = name
        self._load = load
        is_uncached_fp16 = config.mixed_precision == "fp16" and config.latents is None
        self.is_half = is_uncached_fp16 and not is_cpu_training()

    @cached_property
    def model(self) -> nn.Module:
        model = self._load().eval()
        return model.half() if self.is_half else model

    def unload(self) -> None:
        """Drop the model until its next use."""
        vars(self).pop("model", None)

    def run(self, encode: Callable[[Any, Tensor], Tensor], inputs: Tensor) -> Tensor:
        """Return `encode(model, inputs)`. After an overflow, retry and stay in float32."""
        output = encode(self.model.to(inputs.device), inputs)
        if not self.is_half or output.cpu().isfinite().all():
            return output
        inform(f"The {self._name} overflowed in fp16, so it now runs in fp32.", any_rank=True)
        self.is_half = False
        self.model.float().load_state_dict(self._load().state_dict())  # undo the rounding
        return encode(self.model, inputs)
