"""Wrappers that add guidance and per-frame text conditioning to a diffusers transformer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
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
"""A transformer's text inputs: `encoder_hidden_states` (B, N*L, D) and optionally
`encoder_attention_mask` (B, N*L). Each of the N texts has L tokens. N is 1 if all latent frames
share a text, and the number of latent frames otherwise.
"""
_SHARED_CACHES: Final = (FasterCacheConfig, PyramidAttentionBroadcastConfig)
"""The diffusers caches that share a single state across all cache contexts."""


class FrameTextProcessor:
    """A cross-attention processor in which each of N latent frames attends to its own L tokens.

    The wrapped `processor` receives the latent frames as a batch. Under diffusers' context
    parallelism, the batch contains only the frames whose tokens are on the current rank.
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
        """Apply cross-attention from hidden states (B, N*h*w, D) to tokens (B, I+N*L, D).

        The first I tokens are image tokens, which all latent frames attend to. The mask (B, 1, N*L)
        covers the text tokens. The output has the same shape as the hidden states.
        """
        count = hidden_states.shape[1]
        first, total = self._locate_tokens(count)
        size = total // self.frames  # tokens per latent frame
        frames = slice(first // size, -(-(first + count) // size))
        before, after = first - frames.start * size, frames.stop * size - first - count
        if before or after:  # part of a latent frame is on another rank
            hidden_states = F.pad(hidden_states, (0, 0, before, after))

        def split(tokens: Tensor) -> Tensor:
            per_frame = rearrange(tokens, "b (f n) d -> b f n d", f=self.frames)[:, frames]
            return per_frame.flatten(0, 1)

        end = encoder_hidden_states.shape[1] - self.frames * self.length
        texts = split(encoder_hidden_states[:, end:])
        local_frames = frames.stop - frames.start
        if end:
            image_tokens = encoder_hidden_states[:, :end].repeat_interleave(local_frames, 0)
            texts = torch.cat([image_tokens, texts], dim=1)
        if attention_mask is not None:
            attention_mask = split(attention_mask.mT).mT
        queries = rearrange(hidden_states, "b (f n) d -> (b f) n d", f=local_frames)
        output: Tensor = self.processor(attn, queries, texts, attention_mask, rotary_emb)
        return rearrange(output, "(b f) n d -> b (f n) d", f=local_frames)[
            :, before : before + count
        ]

    def _locate_tokens(self, count: int) -> tuple[int, int]:
        """Return the offset of this rank's tokens in the full sequence, and its total length."""
        config = getattr(self.processor, "_parallel_config", None)
        if config is None or config.context_parallel_config is None:
            return 0, count
        from diffusers.models._modeling_parallel import gather_size_by_comm

        group = config.context_parallel_config._flattened_mesh.get_group()
        counts = gather_size_by_comm(count, group)
        return sum(counts[: torch.distributed.get_rank(group)]), sum(counts)


@contextmanager
def use_per_frame_text_attention(
    transformer: nn.Module, frames: int, length: int
) -> Iterator[None]:
    """Temporarily make each latent frame attend to its own `length` text tokens."""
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
    """A wrapper that makes a pipeline's transformer return guided predictions.

    The transformer runs once for each condition that the guider requests, using that condition's
    `inputs` and a separate cache context. Attributes that the wrapper does not define are looked up
    on the transformer.

    Raises:
        ValueError: If the transformer uses a cache that shares its state across conditions.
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
                f"{type(cache).__name__} shares its state across guidance conditions, so it cannot "
                "be combined with `motion_prompt` or `guider`. Use another cache, such as "
                "FirstBlockCacheConfig."
            )
        self.transformer, self.inputs, self.guider = transformer, inputs, guider
        self.length = length
        """The number of tokens per text."""
        self._cache_options: dict[str, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self.transformer, name)

    @contextmanager
    def cache_context(self, _name: str, **options: Any) -> Iterator[None]:
        """Record the denoising loop's cache options, so they can be reused for each condition."""
        self._cache_options = options
        yield

    def __call__(self, **call: Any) -> tuple[Tensor]:
        """Return the guided prediction, in float32 because guidance amplifies rounding errors."""
        noise_level = float(call["timestep"].max()) / 1000
        return (self.guider(partial(self._predict, call), noise_level),)

    def _predict(self, call: dict[str, Any], conditions: Sequence[Condition]) -> list[Tensor]:
        predictions = []
        for condition in conditions:
            condition_inputs = self.inputs[condition].items()
            kwargs = call | {name: value.to(call[name]) for name, value in condition_inputs}
            frames = kwargs["encoder_hidden_states"].shape[1] // self.length
            with (
                use_per_frame_text_attention(self.transformer, frames, self.length),
                self.transformer.cache_context(str(condition), **self._cache_options),
            ):
                predictions.append(self.transformer(**kwargs)[0].float())
        return predictions


class GuidedPipeline:
    """A view of a pipeline, which diffusers' `__call__` receives as `self`.

    The denoising loop sees transformers that return guided predictions, and skips its own CFG. All
    other attributes are read from and written to the pipeline, so its methods and callbacks see the
    real transformers and guidance scale. `wrap` wraps the transformer with the given name, and
    `count` is the number of videos.
    """

    do_classifier_free_guidance: Final = False

    def __init__(self, pipeline: Any, wrap: Callable[[str], GuidedTransformer], count: int) -> None:
        vars(self).update(_count=count, _pipeline=pipeline, _wrap=wrap, _guided={})
        self._wrap_transformers()

    def __getattr__(self, name: str) -> Any:
        return self._guided[name] if name in self._guided else getattr(self._pipeline, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._pipeline, name, value)

    def run_callback(self, callback: Callable[..., Any], _view: Any, *step: Any) -> Any:
        """Run a step callback, which may change the guidance scale or replace a transformer."""
        self._guided.clear()  # lets the callback free a transformer
        expects_halves = self._pipeline.batches_cfg and self._pipeline.do_classifier_free_guidance
        if expects_halves and "prompt_embeds" in step[-1]:
            raise ValueError(
                "With `motion_prompt` or `guider`, a callback cannot receive `prompt_embeds`, "
                "which would lack their negative half. To end CFG, set `pipe._guidance_scale = 1`."
            )
        tensors = callback(self._pipeline, *step)
        if self._pipeline.batches_cfg and len(tensors.get("prompt_embeds", ())) == 2 * self._count:
            tensors = tensors | {"prompt_embeds": tensors["prompt_embeds"][self._count :]}
        self._wrap_transformers()
        return tensors

    def _wrap_transformers(self) -> None:
        self._guided.update({name: self._wrap(name) for name in self._pipeline.transformers})
