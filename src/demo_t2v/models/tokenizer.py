"""The OpenCLIP tokenizer used by converted models.

Saved models refer to this module by its import path, so do not move or rename it.
"""

from __future__ import annotations

from html import unescape
from typing import Any, Final

import ftfy
from tokenizers import Regex, pre_tokenizers
from transformers import BatchEncoding, CLIPTokenizer, PreTrainedTokenizerFast

_START: Final = "<start_of_text>"
_END: Final = "<end_of_text>"
_WORDS: Final = r"'s|'t|'re|'ve|'m|'ll|'d|\p{L}+|\p{N}|[^\s\p{L}\p{N}]+"


# diffusers looks up the loading methods through PreTrainedTokenizerFast, so this module must expose
# that base class.
class OpenCLIPTokenizer(CLIPTokenizer, PreTrainedTokenizerFast):
    """CLIP byte-pair encoding with the text cleaning of `open_clip.SimpleTokenizer`.

    The `CLIPTokenizer` class in transformers differs from OpenCLIP's tokenizer in three ways: it
    does not fix mojibake or unescape HTML, it treats a literal `<|endoftext|>` as a special token,
    and it uses different names for the special tokens.
    """

    def __init__(
        self,
        vocab: dict[str, int] | None = None,
        merges: Any = None,
        unk_token: str = _END,
        bos_token: str = _START,
        eos_token: str = _END,
        pad_token: str = _END,
        **kwargs: Any,
    ) -> None:
        super().__init__(vocab, merges, unk_token, bos_token, eos_token, pad_token, **kwargs)
        self.backend_tokenizer.normalizer = None  # `clean_text` handles normalization
        self.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence([
            pre_tokenizers.Split(Regex(_WORDS), behavior="removed", invert=True),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ])  # fmt: skip

    def _encode_plus(self, text: Any, *args: Any, **kwargs: Any) -> BatchEncoding:
        """Clean the text before encoding. All public encoding methods go through this method."""
        cleaned = clean_text(text) if isinstance(text, str) else [clean_text(line) for line in text]
        return super()._encode_plus(cleaned, *args, **kwargs)


def clean_text(text: str) -> str:
    """Clean text as OpenCLIP does: fix mojibake, unescape HTML twice and convert to lowercase."""
    repaired: str = ftfy.fix_text(text)
    return " ".join(unescape(unescape(repaired)).split()).lower()


def build_clip_vocabulary(merges: list[tuple[str, ...]], start: str, end: str) -> dict[str, int]:
    """Build a vocabulary in CLIP's order: bytes, word-final bytes, merges, start and end tokens.

    Every byte has both a word-internal and a word-final token, so any text can be encoded.
    """
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokens = [*letters, *(letter + "</w>" for letter in letters), *map("".join, merges), start, end]
    return {token: number for number, token in enumerate(dict.fromkeys(tokens))}
