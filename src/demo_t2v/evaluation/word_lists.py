"""Use templates and word lists to build groups of prompts that differ in one part of speech."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from string import Formatter
from typing import Final, Self

import numpy as np
from pydantic import model_validator

from demo_t2v.config import load
from demo_t2v.config.schema import StrictConfig
from demo_t2v.core.base_paths import ASSETS_FOLDER

_FOLDER: Final = ASSETS_FOLDER / "words"
WORD_LISTS: Final[Mapping[str, Path]] = {file.stem: file for file in sorted(_FOLDER.glob("*.yaml"))}
"""The built-in word lists: the general-purpose `english`, the words of the DEMO `paper`, and one
list per synthetic dataset."""


class WordLists(StrictConfig):
    """Prompt templates with `{part}` placeholders, and the words for each part of speech."""

    templates: tuple[str, ...]
    content: dict[str, tuple[str, ...]]
    """Words for each part of speech that describes content."""
    motion: dict[str, tuple[str, ...]]
    """Words for each part of speech that describes motion."""

    @property
    def parts(self) -> dict[str, tuple[str, ...]]:
        """The words for every part of speech. Parts of speech that describe content come first."""
        return {**self.content, **self.motion}

    @model_validator(mode="after")
    def _validate_word_lists(self) -> Self:
        used: set[str] = set()
        for template in self.templates:
            names = _parse_placeholders(template)
            if unknown := sorted(names - self.parts.keys()):
                raise ValueError(
                    f"The template {template!r} uses {unknown[0]!r}, which has no word list."
                )
            used |= names
        for part, words in self.parts.items():
            if part not in used:
                raise ValueError(
                    f"No template uses the word list {part!r}. Use it in a template or remove it."
                )
            if len(set(words)) < 2:
                raise ValueError(
                    f"The word list {part!r} must contain at least 2 distinct words, but got "
                    f"{len(set(words))}."
                )
        if shared := sorted(self.content.keys() & self.motion.keys()):
            raise ValueError(
                f"The word list {shared[0]!r} is defined under both `content` and `motion`. Remove "
                "it from one of them."
            )
        return self

    def sample_groups(self, part: str, count: int, seed: int = 0) -> list[list[str]]:
        """Sample `count` groups of prompts that differ only in the word for `part`.

        The remaining words are chosen at random, and the groups cycle through the templates that
        contain `part`. The result depends only on the seed, the word lists and `part`.
        """
        rng = np.random.default_rng([seed, *part.encode()])
        templates = [
            template for template in self.templates if part in _parse_placeholders(template)
        ]
        groups = []
        for number in range(count):
            others = {name: str(rng.choice(words)) for name, words in self.parts.items()}
            template = templates[number % len(templates)]
            groups.append([template.format(**others | {part: word}) for word in self.parts[part]])
        return groups


def read_word_lists(name: str) -> WordLists:
    """Load built-in word lists by name, or a YAML file by path. Raises ConfigError if invalid."""
    lists: WordLists = load(WordLists, WORD_LISTS.get(name, Path(name)))
    return lists


def _parse_placeholders(template: str) -> set[str]:
    try:
        return {name for _, name, _, _ in Formatter().parse(template) if name is not None}
    except ValueError:
        raise ValueError(
            f"Invalid template {template!r}. Write placeholders as {{noun}}."
        ) from None
