"""A model's training vocabulary, used to warn about prompts that contain unknown words."""

from __future__ import annotations

import json
import logging
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any, Final, Self

from demo_t2v.conditioning.camera_phrases import find_camera_phrases
from demo_t2v.conditioning.lexicon import look_up_phrase
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import quote_value

_log = logging.getLogger(__name__)

FILE: Final = "vocabulary.json"
MAX_WORDS: Final = 2000
"""Maximum vocabulary size.

No vocabulary is stored for a model trained on more words, because such a model may generalize to
unseen words.
"""
MAX_PROMPTS: Final = 600
_MAX_WORDS_SHOWN: Final = 8
_MAX_WARNINGS: Final = 5
"""Maximum number of warnings about individual prompts."""
_TOKEN: Final = re.compile(r"[^\W\d_]+(?:['\u2019][^\W\d_]+)?|\d+|[^\s\w!-/:-@\[-`{-~]")
"""Matches a word, a number, or a symbol other than punctuation, such as an emoji."""
UNSPACED: Final = re.compile(
    r"([\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3005\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff"
    r"\uff66-\uff9f\U00020000-\U0003ffff])"
)
"""Matches a character of a script without spaces: Thai, Lao, Burmese, Khmer, Japanese, Chinese."""
_STOP_WORDS: Final = frozenset(("a", "an", "the", "and", "at", "in", "of", "on", "to"))
"""Words that carry no information about the content of a prompt."""


class VocabularyError(UserError):
    """Raised for an invalid vocabulary file."""


@dataclass(frozen=True)
class Vocabulary:
    """The words and example prompts that a model was trained on.

    Attributes:
        words: The known words in lowercase.
        prompts: Example training captions.
        similar: Maps unknown words to known replacements, such as `puppy` to `pig`.
        parts: The slots of a caption in order, such as object, motion and scene. Each slot lists
            its possible phrases, starting with the default.
    """

    words: Sequence[str]
    prompts: Sequence[str]
    similar: Mapping[str, str] = field(default_factory=dict)
    note: str = ""
    """Advice that is appended to warnings."""
    parts: Sequence[Sequence[str]] = field(default_factory=list)

    @classmethod
    def from_captions(cls, captions: Iterable[str]) -> Self | None:
        """Build a vocabulary, or return None if the captions exceed `MAX_WORDS` distinct words."""
        words: dict[str, None] = {}
        prompts: dict[str, None] = {}
        for caption in captions:
            words |= dict.fromkeys(tokenize(separate_characters(caption)))
            if len(words) > MAX_WORDS:
                return None
            if len(prompts) < MAX_PROMPTS:
                prompts[caption] = None
        return cls(sorted(words), list(prompts))

    def merge(self, other: Vocabulary) -> Vocabulary:
        """Merge this vocabulary with `other`, whose note and prompts take precedence."""
        prompts = dict.fromkeys([*other.prompts, *self.prompts])
        return replace(
            self,
            words=sorted({*self.words, *other.words}),
            prompts=list(prompts)[:MAX_PROMPTS],
            note=other.note,
        )

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """Read the vocabulary of a model.

        Args:
            folder: The model folder.

        Returns:
            The vocabulary, or None if the folder has no vocabulary file.

        Raises:
            VocabularyError: If the file is invalid.
        """
        file = folder / FILE
        if not file.is_file():
            return None
        try:
            entries: dict[str, Any] = json.loads(file.read_text(encoding="utf-8"))
            return cls(**entries)
        except (OSError, ValueError, TypeError) as error:
            raise VocabularyError(f"{file} is not a valid vocabulary file: {error}") from None

    def write(self, folder: Path) -> None:
        """Write the vocabulary to `vocabulary.json` in the given model folder."""
        text = json.dumps(asdict(self), indent=1, ensure_ascii=False) + "\n"
        with atomic_write(folder / FILE) as partial:
            partial.write_text(text, encoding="utf-8")

    @cached_property
    def _words(self) -> frozenset[str]:
        return frozenset(self.words)

    @cached_property
    def _known_texts(self) -> dict[str, set[str]]:
        """Maps each known prompt and each phrase in `parts` to the set of its words."""
        return {text: set(tokenize(text)) for text in chain(self.prompts, *self.parts)}

    @cached_property
    def _subject_actions(self) -> list[list[str]]:
        """The "character action" phrases in the first slot of `parts`, each split into words.

        If all characters share the same actions, each phrase contains only the character.
        """
        texts = self.parts[0] if self.parts else ()
        clips = ([word for word in tokenize(text) if word not in _STOP_WORDS] for text in texts)
        return [clip for clip in clips if clip]

    def find_unknown_words(self, prompt: str) -> list[str]:
        """Return the words and symbols in `prompt` that are not in the vocabulary, in order."""
        return [
            word
            for word in dict.fromkeys(tokenize(prompt))
            if word not in self._words and not {*separate_characters(word).split()} <= self._words
        ]

    def find_nearest_prompt(self, prompt: str) -> tuple[str, bool]:
        """Find the known prompt that is most similar to `prompt`.

        Candidates are the stored `prompts` and combinations of `parts`. Character names carry the
        most weight in the comparison, followed by rare words. Stop words and camera motion are
        ignored.

        Args:
            prompt: Any text.

        Returns:
            The known prompt, and a flag that is True if the two prompts have a word in common.
        """
        characters = {clip[0] for clip in self._subject_actions}
        counts = Counter(chain(*self._known_texts.values()))
        tokens = tokenize(prompt)
        camera = {*chain(*find_camera_phrases(tokens))}
        tokens = [token for index, token in enumerate(tokens) if index not in camera]
        wanted = {word for token in tokens for word in self._find_equivalents(token)} - _STOP_WORDS

        def similarity(text: str) -> float:
            words = self._known_texts.get(text) or set(tokenize(text))
            return sum((10 if word in characters else 1) / counts[word] for word in wanted & words)

        parts = [max(wordings, key=similarity) for wordings in self.parts]
        composed = [" ".join(filter(None, parts))] if parts else []
        best = max([*composed, *self.prompts], key=similarity, default="")
        return best, similarity(best) > 0

    def _find_equivalents(self, token: str) -> Iterator[str]:
        """Yield the known words that can stand in for an emoji or for a word such as `frog's`."""
        names = re.findall(r"\w+", token) or unicodedata.name(token, "").lower().split()
        for name in names:
            singular = name.removesuffix("s")
            if not any(singular in words for words in self._known_texts.values()):
                singular = self.similar.get(name) or self.similar.get(singular) or singular
            character = look_up_phrase((name,)).get("character")
            if character and self._words.isdisjoint((name, singular)):
                singular = character.concept
            yield from tokenize(singular)
            yield name

    def find_unseen_combination(self, prompt: str) -> list[str]:
        """Find words in `prompt` that are known individually but were never seen in combination.

        This check detects prompts that name several characters, as well as prompts that pair a
        character with an action it cannot perform.
        """
        wanted = {word for token in tokenize(prompt) for word in self._find_equivalents(token)}
        characters = {clip[0] for clip in self._subject_actions} & wanted
        possible = {
            word for clip in self._subject_actions if clip[0] in characters for word in clip[1:]
        }
        others = {word for clip in self._subject_actions for word in clip[1:]} & wanted - possible
        fits = not characters or (len(characters) == 1 and not others)
        return [] if fits else [*sorted(characters), *sorted(others)]

    def format_warning(self, prompt: str) -> str:
        """Return a warning about unknown words or word combinations in `prompt`, or "" if none.

        The warning omits `note`, which may name CLI flags.
        """
        unknown, combination = self.find_unknown_words(prompt), self.find_unseen_combination(prompt)
        if not prompt.strip() or (not unknown and not combination and tokenize(prompt)):
            return ""
        shown = ", ".join(unknown[:_MAX_WORDS_SHOWN])
        if len(unknown) > _MAX_WORDS_SHOWN:
            shown += ", ..."
        if unknown:
            problem = f"The model was not trained on these words: {shown}."
        elif combination:
            problem = f"The model was not trained on this combination: {', '.join(combination)}."
        else:
            problem = "The prompt contains no words."
        known, is_near = self.find_nearest_prompt(prompt)
        suggestion = "The closest known prompt is" if is_near else "Try a prompt such as"
        return f"{problem} {suggestion} {quote_value(known)}."

    @cached_property
    def _reported_words(self) -> set[str]:
        """The unknown words that `warn` has already reported."""
        return set()

    def warn(self, prompts: Iterable[str]) -> None:
        """Log a warning for each unfamiliar prompt, up to a limit of `_MAX_WARNINGS`."""
        for prompt in prompts:
            if len(self._reported_words) > _MAX_WARNINGS:
                return
            message = self.format_warning(prompt)
            unknown = " ".join(
                self.find_unknown_words(prompt) or self.find_unseen_combination(prompt)
            )
            if message and unknown not in self._reported_words:
                self._reported_words.add(unknown)
                summary = (
                    "Other prompts also contain unknown words. Further warnings are suppressed."
                )
                message = f"{message} {self.note}".rstrip(" ")
                _log.warning(
                    "%s", message if len(self._reported_words) <= _MAX_WARNINGS else summary
                )


def separate_characters(text: str) -> str:
    """Put spaces around the characters of scripts that have no spaces between words."""
    return UNSPACED.sub(r" \1 ", text)


def tokenize(text: str) -> list[str]:
    """Split a text into lowercase words and symbols."""
    return _TOKEN.findall(text.lower())
