"""Loading of motion words into a pipeline."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from demo_t2v.conditioning.motion_words import WEIGHT_NAME, MotionWordError, check_name
from demo_t2v.loaders.base_model import get_base_model, read_base

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.models.text import TextConditioner


class MotionWordMixin:
    """Loading of motion words, similar to diffusers' `load_textual_inversion`."""

    motion_words: dict[str, Tensor]
    """The vectors (K, D) of each loaded word, by name."""

    def load_motion_word(
        self, source: str | Path, name: str | None = None, weight_name: str = WEIGHT_NAME
    ) -> None:
        """Load a motion word; motion prompts then read `<name>` (default: the word's own name).

        `source` is a file, or a folder or a hub repository with `weight_name`. Raises
        MotionWordError, without changing the pipeline, for a model without a motion branch, a file
        that is no motion word, a word of another model and a name in use; ConnectionError if the
        hub does not answer.
        """
        from demo_t2v.loaders.motion_token_files import MotionWord, check_model, word_file

        encode = self.text_conditioner()
        if encode.motion_encoder is None:
            raise MotionWordError(f"{source}: this model has no motion branch to read motion words")
        file = word_file(source, weight_name)
        word = MotionWord.read(file)
        name = word.name if name is None else name
        check_name(name)
        if name in self.motion_words:
            raise MotionWordError(f"{source}: <{name}> is loaded already; give another name")
        model = get_base_model(getattr(self, "unet", None))
        check_model(word, encode, source, read_base(file), model)
        self.motion_words[name] = word.vectors

    def unload_motion_words(self, names: Sequence[str] | None = None) -> None:
        """Forget the words (default: all). Raises KeyError for a name that is not loaded."""
        for name in list(self.motion_words) if names is None else names:
            del self.motion_words[name]

    def text_conditioner(self) -> TextConditioner:
        """The encoders of this pipeline with its motion words."""
        from demo_t2v.models.text import TextConditioner

        pipeline: Any = self  # the mixin's type lacks the components
        return TextConditioner(
            pipeline.tokenizer,
            pipeline.content_encoder,
            pipeline.motion_encoder,
            pipeline._execution_device,
            self.motion_words,
        )
