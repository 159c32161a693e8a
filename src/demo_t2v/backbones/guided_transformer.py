"""A transformer of diffusers under guidance, whose latent frames read texts of their own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from diffusers import FasterCacheConfig, PyramidAttentionBroadcastConfig
from einops import rearrange
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.diffusion.guidance import Condition, ContentMotionGuidance

TextInputs = dict[str, Tensor]
"""The text arguments of a transformer: `encoder_hidden_states` (B, N*L, D), and where it takes one
an `encoder_attention_mask` (B, N*L). N is 1, or each of N latent frames has a text of L tokens."""
_SHARED_CACHES: Final = (FasterCacheConfig, PyramidAttentionBroadcastConfig)
"""Caches of diffusers without a state for each cache context."""


class FrameTextProcessor:
    """Cross-attention in which each of N latent frames reads a text of its own, of L tokens.

    `processor`, the module's own, gets the latent frames as a batch. Under diffusers' context
    parallelism it gets those of which this process has tokens.
    """

    def __init__(self, processor: Any, frames: int, length: int) -> None:
        self.processor, self.frames, self.length = processor, frames, length

    def __call__(
        self,
        attn: nn.Module,
        hidden_states: Tensor,
        encoder_hidden_states: Tensor,
        attention_mask: Tensor | None = None,
        rotary_emb: Any = None,
    ) -> Tensor:
        """(B, N*h*w, D), tokens (B, I+N*L, D) and their mask (B, 1, N*L) -> (B, N*h*w, D).

        The first I tokens are those of a picture, which all latent frames read.
        """
        count = hidden_states.shape[1]
        first, total = self._place(count)
        size = total // self.frames  # tokens of a latent frame
        frames = slice(first // size, -(-(first + count) // size))
        before, after = first - frames.start * size, frames.stop * size - first - count
        if before or after:  # a part of a latent frame is on another device
            hidden_states = F.pad(hidden_states, (0, 0, before, after))

        def split(tokens: Tensor) -> Tensor:
            own = rearrange(tokens, "b (f n) d -> b f n d", f=self.frames)[:, frames]
            return own.flatten(0, 1)

        end = encoder_hidden_states.shape[1] - self.frames * self.length
        texts = split(encoder_hidden_states[:, end:])
        own = frames.stop - frames.start
        if end:
            picture = encoder_hidden_states[:, :end].repeat_interleave(own, 0)
            texts = torch.cat([picture, texts], dim=1)
        if attention_mask is not None:
            attention_mask = split(attention_mask.mT).mT
        queries = rearrange(hidden_states, "b (f n) d -> (b f) n d", f=own)
        output: Tensor = self.processor(attn, queries, texts, attention_mask, rotary_emb)
        return rearrange(output, "(b f) n d -> b (f n) d", f=own)[:, before : before + count]

    def _place(self, count: int) -> tuple[int, int]:
        """The first of the `count` tokens of this process among all, and the number of all."""
        config = getattr(self.processor, "_parallel_config", None)
        if config is None or config.context_parallel_config is None:
            return 0, count
        from diffusers.models._modeling_parallel import gather_size_by_comm

        group = config.context_parallel_config._flattened_mesh.get_group()
        counts = gather_size_by_comm(count, group)
        return sum(counts[: torch.distributed.get_rank(group)]), sum(counts)


@contextmanager
def frame_texts(transformer: nn.Module, frames: int, length: int) -> Iterator[None]:
    """Within the block, each of the latent frames reads a text of its own, of `length` tokens."""
    attentions = [part for name, part in transformer.named_modules() if name.endswith("attn2")]
    processors = [attention.processor for attention in attentions]
    if frames > 1:
        for attention, processor in zip(attentions, processors, strict=True):
            attention.set_processor(FrameTextProcessor(processor, frames, length))
    try:
        yield
    finally:
        for attention, processor in zip(attentions, processors, strict=True):
            attention.set_processor(processor)


class GuidedTransformer:
    """A transformer under guidance, which a pipeline calls in its place.

    The transformer runs once for each condition that the guider asks for, with the arguments of the
    call, those of this condition in `inputs`, and a cache context of its own. All other attributes
    are the transformer's. Raises ValueError for a cache that would mix the conditions.
    """

    def __init__(
        self,
        transformer: Any,
        inputs: Mapping[Condition, TextInputs],
        guider: ContentMotionGuidance,
        length: int,
    ) -> None:
        if isinstance(cache := getattr(transformer, "_cache_config", None), _SHARED_CACHES):
            raise ValueError(
                f"{type(cache).__name__}: mixes the conditions of a motion_prompt or a guider; "
                "enable another cache, such as FirstBlockCacheConfig"
            )
        self.transformer, self.inputs, self.guider = transformer, inputs, guider
        self.length = length
        """Tokens of a text."""
        self._cache_options: dict[str, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self.transformer, name)

    @contextmanager
    def cache_context(self, _name: str, **options: Any) -> Iterator[None]:
        """The step of the loop, for the cache contexts of all conditions."""
        self._cache_options = options
        yield

    def __call__(self, **call: Any) -> tuple[Tensor]:
        """The guided prediction, in float32: guidance amplifies rounding."""
        noise_level = float(call["timestep"].max()) / 1000
        return (self.guider(partial(self._predict, call), noise_level),)

    def _predict(self, call: dict[str, Any], conditions: Sequence[Condition]) -> list[Tensor]:
        predictions = []
        for condition in conditions:
            given = self.inputs[condition].items()
            changed = call | {name: value.to(call[name]) for name, value in given}
            frames = changed["encoder_hidden_states"].shape[1] // self.length
            with (
                frame_texts(self.transformer, frames, self.length),
                self.transformer.cache_context(str(condition), **self._cache_options),
            ):
                predictions.append(self.transformer(**changed)[0].float())
        return predictions
