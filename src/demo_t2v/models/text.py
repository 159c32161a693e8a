"""Text conditioning with two CLIP encoders, one for content and one for motion."""

from __future__ import annotations

import logging
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor
from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer

from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.core.transfers import upload

logger = logging.getLogger(__name__)
_TRUNCATION_MESSAGE: Final = "Truncated a prompt longer than %d tokens. Dropped text: %s"
_truncations: ContextVar[list[tuple[str, str]]] = ContextVar("truncations")


@dataclass(frozen=True)
class TextEmbeddings:
    """Text embeddings for a batch of B prompts, used to condition the UNet."""

    content: Tensor
    """Content embeddings of shape (B, L, D)."""
    motion: Tensor | None
    """Motion embeddings of shape (B, L, D), or (B, F, L, D) for per-frame prompts. None for a base
    model, which has no motion encoder."""
    eot_index: Tensor
    """Index of the end-of-text token in the motion prompt, of shape (B,) or (B, F)."""

    def map(self, change: Callable[[Tensor], Tensor]) -> TextEmbeddings:
        """Apply `change` to each tensor, for example to slice the batch."""
        motion = None if self.motion is None else change(self.motion)
        return TextEmbeddings(change(self.content), motion, change(self.eot_index))

    @property
    def is_per_frame(self) -> bool:
        """True if the motion embeddings have a frame dimension."""
        return self.motion is not None and self.motion.ndim == 4

    @property
    def eot_state(self) -> Tensor | None:
        """The motion embedding (B, D) of the [eot] token.

        For per-frame embeddings, the middle frame is used.
        """
        if self.motion is None:
            return None
        motion = self.motion
        ends = self.eot_index
        if self.is_per_frame:
            middle = ends.shape[1] // 2
            motion = motion[:, middle]
            ends = ends[:, middle]
        return motion[torch.arange(len(ends), device=ends.device), ends]

    def select_frames(self, window: slice) -> TextEmbeddings:
        """Select a range of per-frame embeddings, repeating the last frame beyond the end."""
        if not self.is_per_frame:
            return self
        assert self.motion is not None
        last = self.motion.shape[1] - 1
        frames = torch.arange(window.start, window.stop, device=self.motion.device).clamp(max=last)
        return TextEmbeddings(self.content, self.motion[:, frames], self.eot_index[:, frames])

    def repeat(self, count: int) -> TextEmbeddings:
        """Repeat each batch element `count` times, keeping its copies adjacent."""
        return self.map(lambda tensor: tensor.repeat_interleave(count, dim=0))

    def concatenate(self, other: TextEmbeddings) -> TextEmbeddings:
        """Concatenate with `other` along the batch dimension."""
        motion = None
        if self.motion is not None and other.motion is not None:
            motion = torch.cat(_broadcast_frames(self.motion, other.motion, 3))
        return TextEmbeddings(
            content=torch.cat([self.content, other.content]),
            motion=motion,
            eot_index=torch.cat(_broadcast_frames(self.eot_index, other.eot_index, 1)),
        )


def _broadcast_frames(first: Tensor, second: Tensor, dimensions: int) -> tuple[Tensor, Tensor]:
    """Broadcast both tensors to (B, F, ...) if only one has a frame dimension."""
    if first.ndim == second.ndim:
        return first, second
    frames = max(first, second, key=lambda tensor: tensor.ndim).shape[1]
    expanded = (
        tensor.unsqueeze(1).expand(-1, frames, *tensor.shape[1:])
        if tensor.ndim == dimensions
        else tensor
        for tensor in (first, second)
    )
    return next(expanded), next(expanded)


def encode_penultimate_hidden_states(encoder: CLIPTextModel, ids: Tensor) -> Tensor:
    """Encode token IDs (B, L) into the penultimate layer's hidden states (B, L, D).

    The final layer norm is applied to the result, as in ModelScopeT2V and Stable Diffusion 2.
    """
    if hasattr(encoder, "_diffusers_hook"):  # group offloading loads the norm only in `forward`
        return _encode_with_hooks(encoder, ids)
    hidden = encoder(input_ids=ids, output_hidden_states=True).hidden_states
    if hidden is None:  # transformers records none if this process only unpickled the encoder
        return _encode_with_hooks(encoder, ids)
    states: Tensor = encoder.final_layer_norm(hidden[-2])
    return states


def _encode_with_hooks(encoder: CLIPTextModel, ids: Tensor) -> Tensor:
    """Route the last layer's input to the final norm, separately for each thread."""
    inputs: dict[int, Tensor] = {}
    last_layer = encoder.encoder.layers[-1]
    with (
        last_layer.register_forward_pre_hook(lambda _, args: inputs.update({get_ident(): args[0]})),
        encoder.final_layer_norm.register_forward_pre_hook(
            lambda *_: inputs.pop(get_ident(), None)
        ),
    ):
        states: Tensor = encoder(input_ids=ids).last_hidden_state
    return states


def tokenize_prompts(
    tokenizer: CLIPTokenizer, prompts: Sequence[str], config: CLIPTextConfig
) -> Tensor:
    """Tokenize prompts into IDs (B, L), truncated or padded to the encoder's context length."""
    length = config.max_position_embeddings
    truncated = tokenizer(list(prompts), max_length=length, truncation=True).input_ids
    # Pad manually, because OpenCLIP pads with ID 0. That ID also encodes "!", so it cannot be
    # registered as the tokenizer's padding token.
    return torch.tensor([ids + [config.pad_token_id] * (length - len(ids)) for ids in truncated])


@contextmanager
def record_truncations() -> Iterator[list[tuple[str, str]]]:
    """Collect the prompt and the message of each truncation in this thread, including repeats."""
    token = _truncations.set([])
    try:
        yield _truncations.get()
    finally:
        _truncations.reset(token)


def warn_truncated(length: int, prompt: str, rest: str) -> None:
    """Warn that a prompt was truncated. The warning is logged only once for each prompt."""
    dropped = textwrap.shorten(rest, 80, placeholder=" ...")
    if dropped == "...":  # there is no space to cut at, as in Chinese
        dropped = truncate_text(rest.strip(), 80)
    _truncations.get([]).append((prompt, _TRUNCATION_MESSAGE % (length, quote_value(dropped))))
    _log_truncation(length, prompt, dropped)


@lru_cache
def _log_truncation(length: int, prompt: str, dropped: str) -> None:  # noqa: ARG001
    logger.warning(_TRUNCATION_MESSAGE, length, repr(dropped))


class TextConditioner:
    """Encodes prompts with a shared tokenizer and the content and motion encoders.

    Args:
        tokenizer: The tokenizer for both encoders.
        content_encoder: The content text encoder.
        motion_encoder: The motion text encoder, or None for a base model.
        device: The device that the encoders run on. Defaults to the device that holds their
            weights. Set this explicitly when offloading is enabled, because the weights are then
            stored on a different device.
        motion_words: A mapping from the name of each learned motion token to its embeddings (K, D).
            These embeddings replace `<name>` in the motion encoder's input (textual inversion,
            arXiv 2208.01618).
    """

    def __init__(
        self,
        tokenizer: CLIPTokenizer,
        content_encoder: CLIPTextModel,
        motion_encoder: CLIPTextModel | None,
        device: torch.device | None = None,
        motion_words: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.tokenizer = tokenizer
        self.content_encoder = content_encoder
        self.motion_encoder = motion_encoder
        self.device = device
        self.motion_words = motion_words or {}

    @property
    def max_tokens(self) -> int:
        """Maximum prompt length in tokens, excluding the start and end tokens."""
        return int(self.content_encoder.config.max_position_embeddings) - 2

    def tokenize(self, prompts: str | Sequence[str]) -> Tensor:
        """Tokenize one or more prompts into padded IDs (B, L), warning about each truncation."""
        prompts = [prompts] if isinstance(prompts, str) else prompts
        length = self.max_tokens
        for prompt in dict.fromkeys(prompts):
            ids = self.tokenizer(prompt, add_special_tokens=False, verbose=False).input_ids
            dropped = ids[length:]
            if dropped:
                warn_truncated(length, prompt, str(self.tokenizer.decode(dropped)))
        return tokenize_prompts(self.tokenizer, prompts, self.content_encoder.config)

    def tokenize_motion(self, prompts: str | Sequence[str]) -> Tensor:
        """Tokenize motion prompts into IDs (B, L), expanding learned motion tokens.

        The n-th learned embedding is assigned the ID V + n, where V is the vocabulary size.
        """
        if not self.motion_words:
            return self.tokenize(prompts)
        prompts = [prompts] if isinstance(prompts, str) else prompts
        start = self.content_encoder.config.vocab_size
        words: dict[str, list[int]] = {}
        for name, vectors in self.motion_words.items():
            words[f"<{name}>"] = list(range(start, start + len(vectors)))
            start += len(vectors)
        word = re.compile(f"({'|'.join(map(re.escape, words))})")
        ids = self.tokenize(["" if word.search(prompt) else prompt for prompt in prompts])
        for row, prompt in enumerate(prompts):
            if word.search(prompt):
                ids[row] = self._tokenize_segments(prompt, word.split(prompt), words)
        return ids

    def _tokenize_segments(
        self, prompt: str, segments: Sequence[str], words: Mapping[str, list[int]]
    ) -> Tensor:
        """Tokenize a prompt that has been split into plain text and learned motion tokens."""
        body: list[int] = []
        for segment in segments:
            plain = self.tokenizer(segment, add_special_tokens=False, verbose=False).input_ids
            body += words.get(segment, plain)
        if len(body) > self.max_tokens:
            dropped = [token for token in body[self.max_tokens :] if token < len(self.tokenizer)]
            warn_truncated(self.max_tokens, prompt, str(self.tokenizer.decode(dropped)))
        row: Tensor = tokenize_prompts(self.tokenizer, [""], self.content_encoder.config)[0]
        body = body[: self.max_tokens]
        row[1 : 1 + len(body)] = torch.tensor(body)
        row[1 + len(body)] = self.tokenizer.eos_token_id
        return row

    def encode_motion_ids(self, ids: Tensor) -> Tensor:
        """Encode IDs (B, L) from `tokenize_motion` into motion embeddings (B, L, D)."""
        assert self.motion_encoder is not None
        size = self.motion_encoder.config.vocab_size
        has_learned = bool((ids >= size).any())  # before the upload, so as not to wait for a GPU
        ids = upload(ids, torch.device(self.device or self.motion_encoder.device))
        if not has_learned:
            return encode_penultimate_hidden_states(self.motion_encoder, ids)
        learned = ids >= size
        rows = torch.cat(list(self.motion_words.values())).to(ids.device)[(ids - size).clamp(min=0)]

        def insert_learned_embeddings(_module: Any, _inputs: Any, embedded: Tensor) -> Tensor:
            return torch.where(learned[..., None], rows.to(embedded), embedded)

        # Insert the learned embeddings with a hook, because the encoder accepts only token IDs and,
        # with offloading, its layers move to the device only when they are called.
        hook = self.motion_encoder.embeddings.token_embedding.register_forward_hook(
            insert_learned_embeddings
        )
        try:
            return encode_penultimate_hidden_states(
                self.motion_encoder, ids.masked_fill(learned, 0)
            )
        finally:
            hook.remove()

    def find_eot_index(self, ids: Tensor) -> Tensor:
        """Return the index (B,) of the first end-of-text token in each row of `ids` (B, L)."""
        ends: Tensor = ids == self.tokenizer.eos_token_id
        return ends.int().argmax(dim=-1)

    def __call__(
        self, content: str | Sequence[str], motion: str | Sequence[str] | None = None
    ) -> TextEmbeddings:
        """Encode one or more content and motion prompts. `motion` defaults to `content`."""
        content_ids = self.tokenize(content)
        if motion is None and not self.motion_words:
            return self.encode_ids(content_ids)
        motion = [motion] * len(content_ids) if isinstance(motion, str) else motion
        motion_ids = self.tokenize_motion(content if motion is None else motion)
        return self.encode_ids(content_ids, motion_ids)

    def encode_ids(self, content_ids: Tensor, motion_ids: Tensor | None = None) -> TextEmbeddings:
        """Encode token IDs (B, L). `motion_ids` defaults to `content_ids`."""
        device = self.device or self.content_encoder.device
        content_ids = content_ids.to(device)
        motion_ids = content_ids if motion_ids is None else motion_ids.to(device)
        content = encode_penultimate_hidden_states(self.content_encoder, content_ids)
        motion = None
        if self.motion_encoder is not None:
            motion = self.encode_motion_ids(motion_ids)
        return TextEmbeddings(
            content=content,
            motion=motion,
            eot_index=self.find_eot_index(motion_ids),
        )
