"""Look up English phrases in `assets/prompt_words.yaml`, including inflected forms and typos."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, Final, Literal

import yaml

from demo_t2v.core.base_paths import ASSETS_FOLDER

ASSETS: Final = ASSETS_FOLDER
MAX_PHRASE_WORDS: Final = 6
_MIN_TYPO_LENGTH: Final = 5
_MIN_TYPO_SIMILARITY: Final = 0.85

Role = Literal["character", "action", "scene", "modifier"]
Phrase = tuple[str, ...]


@dataclass(frozen=True)
class LexiconEntry:
    """The concept that a phrase maps to. For example, "deer" maps to the concept `horse`."""

    concept: str
    known: bool = False
    """True if the phrase occurs in the training captions of a built-in model."""
    is_approximate: bool = False
    """True if the concept is only a stand-in for the phrase, as a horse is for a deer."""


def read_yaml(file: Path) -> Any:
    """Parse a YAML asset, using the C parser if it is available."""
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return yaml.load(file.read_text(encoding="utf-8"), loader)


def look_up_phrase(phrase: Phrase) -> Mapping[Role, LexiconEntry]:
    """Return the meanings of a lowercase phrase, keyed by role (such as character or action)."""
    return _load_phrase_table().get(phrase, {})


@lru_cache(maxsize=10_000)
def correct_typo(word: str, role: Role) -> LexiconEntry | None:
    """Return the meaning of the known word closest to a misspelled `word`, or None."""
    if len(word) < _MIN_TYPO_LENGTH:
        return None
    # A typo rarely changes the first or last letter, whereas distinct words often differ there.
    candidates = _build_typo_index().get((role, word[0], word[-1]), [])
    matches = get_close_matches(word, candidates, n=1, cutoff=_MIN_TYPO_SIMILARITY)
    return replace(look_up_phrase((matches[0],))[role], known=False) if matches else None


@cache
def _build_typo_index() -> Mapping[tuple[Role, str, str], list[str]]:
    words: dict[tuple[Role, str, str], list[str]] = {}
    for (word, *rest), meanings in _load_phrase_table().items():
        if rest:  # only single words are corrected
            continue
        for role in meanings:
            words.setdefault((role, word[0], word[-1]), []).append(word)
    return words


@cache
def get_word_list(
    name: Literal["colors", "weather", "objects", "not_objects", "ignored_paths"],
) -> frozenset[str]:
    """Return one of the plain word lists of `prompt_words.yaml`."""
    return frozenset(_load_sections()[name].split(", "))


@cache
def get_paths() -> Mapping[str, frozenset[str]]:
    """Map each direction or path, such as "in circles", to the actions that show it."""
    return {
        phrase: frozenset(actions.split())
        for actions, phrases in _load_sections()["paths"].items()
        for phrase in phrases.split(", ")
    }


@cache
def _load_sections() -> Any:
    return read_yaml(ASSETS / "prompt_words.yaml")


@cache
def _load_phrase_table() -> Mapping[Phrase, Mapping[Role, LexiconEntry]]:
    sections = _load_sections()
    table: dict[Phrase, dict[Role, LexiconEntry]] = {}

    def add(
        role: Role,
        phrases: str,
        meaning: LexiconEntry,
        inflect: Callable[[Phrase], Iterator[Phrase]],
    ) -> None:
        for text in phrases.split(","):
            for phrase in inflect(tuple(text.split())):
                table.setdefault(phrase, {}).setdefault(role, meaning)

    roles: dict[Role, Any] = {"character": _inflect_noun, "action": _inflect_verb}
    for tier in ("known", "synonyms", "similar"):
        for role, inflect in roles.items():
            for name, entry in sections[f"{role}s"].items():
                if tier in entry:
                    meaning = LexiconEntry(name, tier == "known", tier == "similar")
                    add(role, entry[tier], meaning, inflect)
    for name, phrases in sections["scenes"].items():
        add("scene", phrases, LexiconEntry(name), _inflect_noun)
    for name, phrases in sections["modifiers"].items():
        add("modifier", phrases, LexiconEntry(name), lambda phrase: iter([phrase]))
    return table


def _inflect_noun(phrase: Phrase) -> Iterator[Phrase]:
    yield phrase
    yield (*phrase[:-1], _add_s_suffix(phrase[-1]))
    yield (*phrase[:-1], f"{phrase[-1]}s")


def _inflect_verb(phrase: Phrase) -> Iterator[Phrase]:
    """Yield the inflected forms of a verb phrase.

    Some of the forms may be misspelled, such as "runing", which is harmless for lookups.
    """
    verb, *rest = phrase
    stems = [verb[:-1]] if verb.endswith("e") and not verb.endswith("ee") else [verb]
    if verb[-1] in "bdglmnpt":
        stems.append(verb + verb[-1])
    forms = [verb, _add_s_suffix(verb), *(stem + end for stem in stems for end in ("ing", "ed"))]
    if verb.endswith("y"):
        forms.append(f"{verb[:-1]}ied")
    for form in forms:
        yield (form, *rest)


def _add_s_suffix(word: str) -> str:
    if word.endswith(("s", "x", "z", "ch", "sh", "o")):
        return f"{word}es"
    if word.endswith("y") and word[-2:-1] not in "aeiou":
        return f"{word[:-1]}ies"
    return f"{word}s"
