"""Motion token methods of `DemoPipeline`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from demo_t2v.conditioning.motion_tokens import WEIGHT_NAME, check_token_name
from demo_t2v.core.errors import MotionTokenError
from demo_t2v.weights.base_model import get_base_model_name, read_base_model

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.models.text import TextConditioner


class MotionTokenMixin:
    """Adds methods for loading learned motion tokens, similar to `load_textual_inversion`."""

    motion_words: dict[str, Tensor]
    """The embeddings (K, D) of each loaded token, by name."""

    def load_motion_token(
        self, source: str | Path, name: str | None = None, weight_name: str = WEIGHT_NAME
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
        from demo_t2v.weights.motion_token_files import (
            MotionToken,
            check_token_compatibility,
            find_motion_token_file,
        )

        encode = self.make_text_conditioner()
        if encode.motion_encoder is None:
            raise MotionTokenError(
                f"Cannot load the motion token {source} because this model has no motion branch."
            )
        file = find_motion_token_file(source, weight_name)
        token = MotionToken.read(file)
        name = token.name if name is None else name
        check_token_name(name)
        if name in self.motion_words:
            raise MotionTokenError(
                f"{source}: A motion token named <{name}> is already loaded. Use a different name."
            )
        model = get_base_model_name(getattr(self, "unet", None))
        check_token_compatibility(token, encode, source, read_base_model(file), model)
        self.motion_words[name] = token.vectors

    def unload_motion_tokens(self, names: str | Sequence[str] | None = None) -> None:
        """Unload motion tokens.

        Args:
            names: The name or names of the tokens to unload. Defaults to all tokens.

        Raises:
            KeyError: If one of the names does not refer to a loaded token.
        """
        names = [names] if isinstance(names, str) else names
        for name in list(self.motion_words) if names is None else names:
            del self.motion_words[name]

    def make_text_conditioner(self) -> TextConditioner:
        """Return a `TextConditioner` for this pipeline's text encoders and motion tokens."""
        from demo_t2v.models.text import TextConditioner

        pipeline: Any = self  # the mixin does not declare the components
        return TextConditioner(
            pipeline.tokenizer,
            pipeline.content_encoder,
            pipeline.motion_encoder,
            pipeline._execution_device,
            self.motion_words,
        )
