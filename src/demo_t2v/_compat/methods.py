"""Methods that the package no longer calls. `members.REMOVED` attaches them to their classes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from demo_t2v.backbones.guided_transformer import GuidedTransformer, TextInputs
from demo_t2v.diffusion.guidance import Condition, ContentMotionGuidance


@contextmanager
def apply_guidance(
    self: Any,
    inputs: Mapping[Condition, TextInputs],
    guiders: Mapping[str, ContentMotionGuidance],
    length: int,
) -> Iterator[None]:
    """Temporarily wrap a pipeline's transformers so that they return guided predictions."""

    def unwrap() -> None:
        vars(self).update(self.transformers)
        vars(self).pop("maybe_free_model_hooks", None)

    def unwrap_and_offload() -> None:
        unwrap()
        self.maybe_free_model_hooks()

    try:
        vars(self)["maybe_free_model_hooks"] = unwrap_and_offload
        for name, network in self.transformers.items():
            vars(self)[name] = GuidedTransformer(network, inputs, guiders[name], length)
        yield
    finally:
        unwrap()
