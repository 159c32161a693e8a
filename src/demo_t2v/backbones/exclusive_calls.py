"""Keep the calls of pipelines that share a transformer from affecting each other."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

from diffusers.hooks import HookRegistry
from torch import nn

from demo_t2v.core.model_locks import lock_pipeline
from demo_t2v.loaders.lora.effects import scale_loras


def run_exclusively(call: Callable[..., Any]) -> Callable[..., Any]:
    """Make a pipeline's calls take turns, because timelines replace the attention processors."""

    @wraps(call)
    def exclusive_call(self: Any, *args: Any, **options: Any) -> Any:
        with ExitStack() as stack:
            stack.enter_context(lock_pipeline(self, self.transformers.values()))
            # diffusers would not scale a fused LoRA, and resets the weights after a scale of 0.
            attention = dict(options.get("attention_kwargs") or {})
            if (scale := attention.pop("scale", None)) is not None:
                options["attention_kwargs"] = attention or None
            stack.enter_context(scale_loras(self.transformers.values(), scale))
            try:
                return call(self, *args, **options)
            except BaseException:
                # diffusers resets the state of `enable_cache` only after a successful call.
                for transformer in self.transformers.values():
                    if isinstance(transformer, nn.Module):
                        hooks = HookRegistry.check_if_exists_or_initialize(transformer)
                        hooks.reset_stateful_hooks()
                raise

    return exclusive_call
