"""Read, write and load motion token files (see `conditioning.motion_tokens`).

A motion token file is a safetensors file that holds `vectors` (K, D) and `null_state` (D,). Its
metadata records the token name, the width D, the vector count K, the format version and, if known,
the base model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from demo_t2v.conditioning.motion_tokens import MOTION_TOKEN_WEIGHTS, check_token_name
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import MotionTokenError
from demo_t2v.core.model_locks import lock_pipeline
from demo_t2v.core.operating_system import SAFETENSORS_BACKEND
from demo_t2v.core.weight_files import save_tensors
from demo_t2v.loaders.base_model import (
    CUSTOM,
    METADATA_KEY,
    BaseModelRecord,
    build_base_model_metadata,
    describe_mismatch,
    get_base_model_name,
    have_same_shapes,
    is_base_mismatch,
    read_base_model,
    warn_on_base_mismatch,
)
from demo_t2v.loaders.sources import find_file
from demo_t2v.loaders.upgrades import MIN_COSINE, upgrade_base
from demo_t2v.models.text import TextConditioner

MAX_BYTES: Final = 200_000
_VERSION_KEY: Final = "motion_word_version"
_VERSION: Final = "1"


@dataclass(frozen=True)
class MotionToken:
    """A learned motion token.

    Raises MotionTokenError if the name is invalid, or if a tensor has non-finite values or the
    wrong shape.
    """

    name: str
    vectors: Tensor
    """(K, D), float32: the embeddings that replace `<name>` at the motion encoder's input."""
    null_state: Tensor
    """(D,): the [eot] hidden state of the empty prompt, which identifies the motion encoder."""
    base_model: str | None = None
    """The recorded base model (see `loaders.base_model`), or None if the file records none."""

    def __post_init__(self) -> None:
        check_token_name(self.name)
        if self.vectors.ndim != 2 or not self.vectors.numel():
            raise MotionTokenError(
                f"Motion token {self.name} must have vectors of shape (K, D), but got "
                f"{tuple(self.vectors.shape)}."
            )
        width = self.vectors.shape[1]
        if self.null_state.shape != (width,):
            raise MotionTokenError(
                f"The `vectors` and `null_state` of motion token {self.name} have different "
                "embedding dimensions."
            )
        if not (self.vectors.isfinite().all() and self.null_state.isfinite().all()):
            raise MotionTokenError(f"Motion token {self.name} contains NaN or infinite values.")

    def save(self, file: Path) -> None:
        """Write the token to `file` atomically."""
        count, width = self.vectors.shape
        metadata = {"format": "pt", _VERSION_KEY: _VERSION, "name": self.name}
        metadata |= {"width": str(width), "num_vectors": str(count)}
        metadata |= build_base_model_metadata(self.base_model)
        tensors = {"vectors": self.vectors, "null_state": self.null_state}
        tensors = {key: tensor.detach().float().cpu() for key, tensor in tensors.items()}
        with atomic_write(file) as partial:
            save_tensors(partial, tensors, metadata)

    @classmethod
    def read(cls, source: str | Path, weight_name: str = MOTION_TOKEN_WEIGHTS) -> Self:
        """Read a token from a file, or from `weight_name` in a folder or Hub repository.

        Raises:
            MotionTokenError: If the file is not a motion token in safetensors format, or is larger
                than 200 kB.
            ConnectionError: If the Hub is unreachable.
        """
        file = find_motion_token_file(source, weight_name)
        invalid = MotionTokenError(
            f"{file} is not a valid motion token file. Create one with `demo-t2v learn-motion`."
        )
        if file.stat().st_size > MAX_BYTES:
            raise MotionTokenError(
                f"{file} is larger than {MAX_BYTES // 1000} kB, so it is not a motion token file."
            )
        try:
            with safe_open(file, framework="pt", backend=SAFETENSORS_BACKEND) as stored:
                metadata = stored.metadata() or {}
                tensors = {name: stored.get_tensor(name) for name in stored.keys()}  # noqa: SIM118
        except (SafetensorError, OSError, ValueError):
            raise invalid from None
        if tensors.keys() != {"vectors", "null_state"} or _VERSION_KEY not in metadata:
            raise invalid
        if (version := metadata[_VERSION_KEY]) != _VERSION:
            raise MotionTokenError(
                f"{file} uses format version {version}, but only version {_VERSION} is supported. "
                "Update demo-t2v."
            )
        try:
            name, base_model = metadata.get("name", ""), metadata.get(METADATA_KEY)
            base_model = upgrade_base(base_model)
            return cls(name, tensors["vectors"], tensors["null_state"], base_model)
        except MotionTokenError as error:
            raise MotionTokenError(f"{file}: {error}") from None


def find_motion_token_file(source: str | Path, weight_name: str = MOTION_TOKEN_WEIGHTS) -> Path:
    """Return the local path of a motion token, given a file, folder or Hub repository.

    Raises:
        MotionTokenError: If there is no such token.
        ConnectionError: If the Hub is unreachable.
    """
    return find_file(source, "motion token", [weight_name], error=MotionTokenError)


def encode_empty_prompt(encode: TextConditioner) -> Tensor:
    """Return the motion encoder's [eot] hidden state (D,) for the empty prompt."""
    ids = encode.tokenize([""])
    with torch.no_grad():
        states = encode.encode_motion_ids(ids)
    return states[0, encode.find_eot_index(ids)[0]].float().cpu()


def check_token_compatibility(
    word: MotionToken,
    encode: TextConditioner,
    source: str | Path,
    base: BaseModelRecord | None = None,
    model: str | None = None,
) -> None:
    """Raise MotionTokenError if a motion token was learned with a different motion encoder.

    `base` is the token's base model and `model` is the name of the loaded model. If these are two
    different built-in models with identical weight shapes, this function logs a warning instead of
    raising an error.
    """
    expected = encode_empty_prompt(encode)
    same_width = expected.shape == word.null_state.shape
    cosine = float(torch.cosine_similarity(expected, word.null_state, dim=0)) if same_width else 0
    fits = cosine >= MIN_COSINE
    if base is not None and model is not None and is_base_mismatch(base, model):
        fits = fits or (same_width and have_same_shapes(base.name, model))
    if not fits and base is not None and base.name != (model or CUSTOM):
        raise MotionTokenError(f"{source}: {describe_mismatch('motion token', base, model)}")
    fix = "Pass its base model with `--model`, or retrain the token on the current model."
    if not same_width:
        raise MotionTokenError(
            f"{source}: This motion token has embedding dimension {len(word.null_state)}, but the "
            f"motion encoder expects {len(expected)}. {fix}"
        )
    if not fits:
        raise MotionTokenError(f"{source}: This motion token was learned with another model. {fix}")
    if len(word.vectors) > encode.max_tokens:
        raise MotionTokenError(
            f"{source}: This motion token has {len(word.vectors)} vectors, but a prompt is limited "
            f"to {encode.max_tokens} tokens. Retrain it with a smaller `--vectors` value."
        )
    warn_on_base_mismatch(source, "motion token", base, model)


class MotionTokenMixin:
    """Adds methods for loading learned motion tokens, similar to `load_textual_inversion`."""

    motion_words: dict[str, Tensor]
    """The embeddings (K, D) of each loaded token, by name."""

    def load_motion_token(
        self, source: str | Path, name: str | None = None, weight_name: str = MOTION_TOKEN_WEIGHTS
    ) -> None:
        """Load a learned motion token for use as `<name>` in motion prompts.

        If the token was trained on a different built-in model with the same architecture, it is
        loaded with a warning.

        Args:
            source: A token file, or a folder or Hub repository that contains `weight_name`.
            name: The name to use in prompts. Defaults to the name stored in the file.
            weight_name: The file name in the folder or repository.

        Raises:
            MotionTokenError: If the model has no motion branch, the file is not a motion token, the
                token does not fit the model, or the name is already in use. The pipeline is left
                unchanged.
            ConnectionError: If the Hub is unreachable.
        """
        encode = self.make_text_conditioner()
        if encode.motion_encoder is None:
            raise MotionTokenError(
                f"Cannot load the motion token {source} because this model has no motion branch."
            )
        file = find_motion_token_file(source, weight_name)
        token = MotionToken.read(file)
        name = token.name if name is None else name
        check_token_name(name)
        model = get_base_model_name(getattr(self, "unet", None))
        # The check runs the motion encoder, whose LoRAs another thread's call may have scaled.
        with lock_pipeline(self, [encode.motion_encoder], may_interrupt=True):
            if name in self.motion_words:
                raise MotionTokenError(
                    f"{source}: A motion token named <{name}> is already loaded. Use a different "
                    "name."
                )
            check_token_compatibility(token, encode, source, read_base_model(file), model)
            self.motion_words[name] = token.vectors

    def unload_motion_tokens(self, names: str | Sequence[str] | None = None) -> None:
        """Unload motion tokens.

        Args:
            names: The name or names of the tokens to unload. Defaults to all tokens.

        Raises:
            KeyError: If one of the names does not refer to a loaded token.
        """
        if names is None:
            names = list(self.motion_words)
        elif isinstance(names, str):
            names = [names]
        for name in names:
            del self.motion_words[name]

    def make_text_conditioner(self) -> TextConditioner:
        """Return a `TextConditioner` for this pipeline's text encoders and motion tokens."""
        pipeline: Any = self  # the mixin does not declare the components
        return TextConditioner(
            pipeline.tokenizer,
            pipeline.content_encoder,
            pipeline.motion_encoder,
            pipeline._execution_device,
            self.motion_words,
        )
