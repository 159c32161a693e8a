"""Writes the captions of the `toys` dataset, in the style of real user prompts.

The word lists are in `assets/toys/words.yaml`. A caption names the character and its action, and
usually the scene, time of day, direction and speed. Filler words such as "4k" are mixed in so that
the text encoders learn to ignore them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain
from typing import Any, Final

import numpy as np
import yaml

from demo_t2v.synthetic.toys.renderer import ASSETS, CHARACTERS, ActionSegment, get_default_scene

P_CANONICAL: Final = 0.4
"""Probability of using the canonical wording instead of choosing a wording at random."""
_CONNECTIVES: Final = (", then", " and then", ", after that", ", and")
"""Phrases that join two consecutive actions in a caption."""


@dataclass(frozen=True)
class WordLists:
    """The contents of `words.yaml`. Each list starts with the canonical wording."""

    figures: Mapping[str, Sequence[str]]
    plurals: Mapping[str, str]
    actions: Mapping[str, Sequence[str]]
    """The wordings of each action.

    Each wording lists three verb forms that have the same number of words, such as "run runs
    running".
    """
    directions: Mapping[str, Sequence[str]]
    speeds: Mapping[str, Sequence[str]]
    scenes: Mapping[str, Sequence[str]]
    night: Sequence[str]
    day: Sequence[str]
    adjectives: Sequence[str]
    styles: Sequence[str]
    openings: Sequence[str]


@cache
def load_word_lists() -> WordLists:
    """Load the word lists."""
    content: dict[str, Any] = yaml.safe_load((ASSETS / "words.yaml").read_text(encoding="utf-8"))
    return WordLists(**content)


def iter_phrases(figures: Iterable[str] = CHARACTERS) -> Iterator[str]:
    """Yield every word and phrase that can occur in a caption for the given characters."""
    names = [name for character in figures for name in load_word_lists().figures[character]]
    yield from (*names, *map(_pluralize, names))
    for key, content in vars(load_word_lists()).items():
        if key not in ("figures", "plurals"):
            yield from chain(*content.values()) if isinstance(content, Mapping) else content
    yield from (*_CONNECTIVES, "a an the one it is")


def list_canonical_captions(figures: Iterable[str] = CHARACTERS) -> Iterator[str]:
    """Yield the canonical caption for each action of each character."""
    for character, action in _iter_character_action_pairs(figures):
        acts = [ActionSegment(action)]
        yield CaptionWriter().write_caption(
            character, acts, get_default_scene(character, acts), night=False
        )


def list_caption_parts(figures: Iterable[str] = CHARACTERS) -> list[list[str]]:
    """Return the canonical phrases for `Vocabulary.parts`: action, direction, scene and night."""
    action_text = [
        CaptionWriter().write_motion_prompt(character, ActionSegment(action))
        for character, action in _iter_character_action_pairs(figures)
    ]
    optional = (
        [*load_word_lists().directions.values()],
        [*load_word_lists().scenes.values()],
        [load_word_lists().night],
    )
    return [action_text, *(["", *(wordings[0] for wordings in part)] for part in optional)]


def get_verb_phrase(action: str) -> str:
    """Return an action's canonical verb phrase, such as "comes nearer"."""
    return _conjugate(load_word_lists().actions[action][0], "s")


def _iter_character_action_pairs(figures: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield every (character, action) pair for the given characters."""
    yield from ((name, action) for name in figures for action in CHARACTERS[name].actions)


def build_synonyms() -> dict[str, str]:
    """Map synonyms to their canonical words, such as "puppy" to "dog" and "strolls" to "walks"."""
    canonical: dict[str, str] = {}
    for names in load_word_lists().figures.values():
        canonical |= {name: names[0] for name in names[1:] if " " not in name}
    meanings: dict[str, set[str]] = {}
    for verbs in load_word_lists().actions.values():
        canonical_verb = verbs[0].split()[len(verbs[0].split()) // 3]
        for form in chain(*(verb.split() for verb in verbs if verb.count(" ") == 2)):
            meanings.setdefault(form, set()).add(canonical_verb)
    for form, (canonical_verb, *others) in meanings.items():
        if form != canonical_verb and not others:  # skip ambiguous verbs such as "races"
            canonical[form] = canonical_verb
    return canonical


class CaptionWriter:
    """Writes captions and motion prompts.

    The wording is sampled with `rng`. If `rng` is None, the canonical wording is used.
    """

    def __init__(self, rng: np.random.Generator | None = None) -> None:
        self._rng = rng
        self._words = load_word_lists()

    def write_caption(
        self, figure: str, acts: Sequence[ActionSegment], scene: str, night: bool
    ) -> str:
        """Write a caption such as "a dog walks in the park".

        If `acts` is empty, the caption names no action ("a dog in the park"). If `scene` is empty,
        the caption names no scene.
        """
        form = self._choose_form()
        subject, form = self._write_subject(figure, form)
        actions = [self._write_action(figure, act, form) for act in acts]
        action_text = self._choose(_CONNECTIVES).join(f" {action}" for action in actions)
        setting = f" {self._choose(self._words.scenes[scene])}" if scene else ""
        if night:
            setting += f" {self._choose(self._words.night)}"
        elif self._sample_bool(0.08):
            setting += f" {self._choose(self._words.day)}"
        if setting and self._sample_bool(0.12):
            text = f"{setting.strip()}{self._choose((',', ''))} {subject}{action_text}"
        else:
            text = f"{subject}{action_text}{setting}"
        if form == "ing" and self._sample_bool(0.15):
            text = f"{self._choose(self._words.openings)} {text}"
        return self._add_typo(text + self._write_style())

    def write_motion_prompt(self, figure: str, act: ActionSegment) -> str:
        """Write a motion prompt such as "a dog walks to the left", "it walks" or "walks"."""
        form = self._choose_form()
        subject, form = self._write_subject(figure, form)
        if self._sample_bool(0.4):
            subject, form = self._choose(("", "it")), "s"
        return f"{subject} {self._write_action(figure, act, form)}".strip()

    def _choose_form(self) -> str:
        """Choose a verb form: "s" (walks), "is" (is walking), "ing" (walking) or "" (walk)."""
        if self._rng is None:
            return "s"
        return str(self._rng.choice(["s", "is", "ing", ""], p=[0.4, 0.1, 0.44, 0.06]))

    def _write_subject(self, figure: str, form: str) -> tuple[str, str]:
        """Return the subject with its article, and the verb form that agrees with it."""
        name = self._choose(self._words.figures[figure])
        if self._sample_bool(0.3):
            name = f"{self._choose(self._words.adjectives)} {name}"
        if form == "":
            return _pluralize(name), form
        if name == "someone":
            return name, form
        article = "an" if name[0] in "aeio" or name.startswith(("ug", "un")) else "a"
        other = ("the", "", "one") if form == "ing" else ("the",)
        article = self._choose(other) if self._sample_bool(0.3) else article
        return f"{article} {name}".strip(), form

    def _write_action(self, figure: str, act: ActionSegment, form: str) -> str:
        default_action = next(iter(CHARACTERS[figure].moves))
        name = "move" if act.action == default_action and self._sample_bool(0.15) else act.action
        verb = self._choose(self._words.actions[name])
        text = _conjugate(verb, form)
        if act.direction:
            text += f" {self._choose(self._words.directions[act.direction])}"
        if act.speed:
            speed = self._choose(self._words.speeds[act.speed])
            text = f"{speed} {text}" if self._sample_bool(0.2) else f"{text} {speed}"
        return text

    def _write_style(self) -> str:
        """Write a style suffix such as ", cinematic, 4k"."""
        count = int(self._rng.integers(1, 4)) if self._rng and self._sample_bool(0.3) else 0
        return "".join(f", {self._choose(self._words.styles)}" for _ in range(count))

    def _choose(self, wordings: Sequence[str]) -> str:
        """Choose one of the wordings at random, favoring the first (canonical) wording."""
        if self._rng is None or self._rng.random() < P_CANONICAL:
            return wordings[0]
        return wordings[int(self._rng.integers(len(wordings)))]

    def _sample_bool(self, probability: float) -> bool:
        """Return True with the given probability, or always False if `rng` is None."""
        return self._rng is not None and self._rng.random() < probability

    def _add_typo(self, text: str) -> str:
        """Occasionally drop, double or transpose a letter."""
        if self._rng is None or self._rng.random() > 0.04:
            return text
        index = int(self._rng.integers(1, len(text) - 1))
        left, letter, right = text[:index], text[index], text[index + 1 :]
        typos = (
            left + right,
            left + letter * 2 + right,
            f"{left}{right[:1]}{letter}{right[1:]}",
        )
        return typos[int(self._rng.integers(3))]


def _pluralize(name: str) -> str:
    """Pluralize a character name, such as "old man" to "old men"."""
    head, _, noun = name.rpartition(" ")
    return f"{head} {load_word_lists().plurals.get(noun, f'{noun}s')}".strip()


def _conjugate(verb: str, form: str) -> str:
    """Select a verb form from an entry that lists the base, third-person and -ing forms."""
    parts = verb.split()
    length = len(parts) // 3
    base, finite, participle = (
        " ".join(parts[start : start + length]) for start in range(0, len(parts), length)
    )
    return {"": base, "s": finite, "ing": participle, "is": f"is {participle}"}[form]
