"""Captions of the world `toys`, in the words that people type.

The words are in `assets/toys/words.yaml`. A caption names the figure and what it does; scene, time
of day, direction and speed are named mostly. Words that show nothing, such as "4k", stand between
them, so that text encoders learn to pass over them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain
from typing import Any, Final

import numpy as np
import yaml

from demo_t2v.synthetic.toys.renderer import ASSETS, FIGURES, Act, home

PLAIN: Final = 0.4
"""Fraction of the texts that use the first wording of a word."""


_THEN: Final = (", then", " and then", ", after that", ", and")
"""Between two acts."""


@dataclass(frozen=True)
class Words:
    """The content of `words.yaml`: each list begins with the plainest wording."""

    figures: Mapping[str, Sequence[str]]
    plurals: Mapping[str, str]
    actions: Mapping[str, Sequence[str]]
    """Each verb in three forms of equal length: "run runs running"."""
    directions: Mapping[str, Sequence[str]]
    speeds: Mapping[str, Sequence[str]]
    scenes: Mapping[str, Sequence[str]]
    night: Sequence[str]
    day: Sequence[str]
    adjectives: Sequence[str]
    styles: Sequence[str]
    openings: Sequence[str]


@cache
def words() -> Words:
    """The words of the world."""
    content: dict[str, Any] = yaml.safe_load((ASSETS / "words.yaml").read_text(encoding="utf-8"))
    return Words(**content)


def wordings(figures: Iterable[str] = FIGURES) -> Iterator[str]:
    """Everything that a caption of these figures can say, in pieces."""
    names = [name for figure in figures for name in words().figures[figure]]
    yield from (*names, *map(_plural, names))
    for key, content in vars(words()).items():
        if key not in ("figures", "plurals"):
            yield from chain(*content.values()) if isinstance(content, Mapping) else content
    yield from (*_THEN, "a an the one it is")


def plain_captions(figures: Iterable[str] = FIGURES) -> Iterator[str]:
    """The plainest caption of each thing that these figures can do."""
    for figure, action in _pairs(figures):
        acts = [Act(action)]
        yield Writer().caption(figure, acts, home(figure, acts), night=False)


def caption_parts(figures: Iterable[str] = FIGURES) -> list[list[str]]:
    """The plainest wordings of what happens, of the direction, the scene and the time of day."""
    happens = [Writer().motion(figure, Act(action)) for figure, action in _pairs(figures)]
    optional = [*words().directions.values()], [*words().scenes.values()], [words().night]
    return [happens, *(["", *(wordings[0] for wordings in part)] for part in optional)]


def _pairs(figures: Iterable[str]) -> Iterator[tuple[str, str]]:
    """These figures with all that each can do."""
    yield from ((name, action) for name in figures for action in FIGURES[name].actions)


def synonyms() -> dict[str, str]:
    """The plainest word for others that show the same: `dog` for `puppy`, `walks` for `strolls`."""
    plainest: dict[str, str] = {}
    for names in words().figures.values():
        plainest |= {name: names[0] for name in names[1:] if " " not in name}
    meanings: dict[str, set[str]] = {}
    for verbs in words().actions.values():
        shown = verbs[0].split()[len(verbs[0].split()) // 3]
        for form in chain(*(verb.split() for verb in verbs if verb.count(" ") == 2)):
            meanings.setdefault(form, set()).add(shown)
    for form, (shown, *others) in meanings.items():
        if form != shown and not others:  # a man that races runs, a car drives
            plainest[form] = shown
    return plainest


class Writer:
    """Writes the texts of one clip; without `rng` the plainest ones."""

    def __init__(self, rng: np.random.Generator | None = None) -> None:
        self._rng = rng
        self._words = words()

    def caption(self, figure: str, acts: Sequence[Act], scene: str, night: bool) -> str:
        """What the clip shows: "a dog walks in the park"; without acts "a dog in the park".

        A scene of "" is not named.
        """
        form = self._form()
        subject, form = self._subject(figure, form)
        actions = [self._action(figure, act, form) for act in acts]
        happens = self._choose(_THEN).join(f" {action}" for action in actions)
        where = f" {self._choose(self._words.scenes[scene])}" if scene else ""
        if night:
            where += f" {self._choose(self._words.night)}"
        elif self._rarely(0.08):
            where += f" {self._choose(self._words.day)}"
        if where and self._rarely(0.12):
            text = f"{where.strip()}{self._choose((',', ''))} {subject}{happens}"
        else:
            text = f"{subject}{happens}{where}"
        if form == "ing" and self._rarely(0.15):
            text = f"{self._choose(self._words.openings)} {text}"
        return self._mistyped(text + self._style())

    def motion(self, figure: str, act: Act) -> str:
        """One act as a motion prompt: "a dog walks to the left", "it walks", "walks"."""
        form = self._form()
        subject, form = self._subject(figure, form)
        if self._rarely(0.4):
            subject, form = self._choose(("", "it")), "s"
        return f"{subject} {self._action(figure, act, form)}".strip()

    def _form(self) -> str:
        """The form of the verbs: "s" as in "walks", "is", "ing", or "" as in "dogs walk"."""
        if self._rng is None:
            return "s"
        return str(self._rng.choice(["s", "is", "ing", ""], p=[0.4, 0.1, 0.44, 0.06]))

    def _subject(self, figure: str, form: str) -> tuple[str, str]:
        """The figure with its article, and the form of verbs that fits it."""
        name = self._choose(self._words.figures[figure])
        if self._rarely(0.3):
            name = f"{self._choose(self._words.adjectives)} {name}"
        if form == "":
            return _plural(name), form
        if name == "someone":
            return name, form
        article = "an" if name[0] in "aeio" or name.startswith(("ug", "un")) else "a"
        other = ("the", "", "one") if form == "ing" else ("the",)
        article = self._choose(other) if self._rarely(0.3) else article
        return f"{article} {name}".strip(), form

    def _action(self, figure: str, act: Act, form: str) -> str:
        by_nature = next(iter(FIGURES[figure].moves))
        name = "move" if act.action == by_nature and self._rarely(0.15) else act.action
        verb = self._choose(self._words.actions[name])
        text = _conjugated(verb, form)
        if act.direction:
            text += f" {self._choose(self._words.directions[act.direction])}"
        if act.speed:
            speed = self._choose(self._words.speeds[act.speed])
            text = f"{speed} {text}" if self._rarely(0.2) else f"{text} {speed}"
        return text

    def _style(self) -> str:
        """What people add about the picture: ", cinematic, 4k"."""
        count = int(self._rng.integers(1, 4)) if self._rng and self._rarely(0.3) else 0
        return "".join(f", {self._choose(self._words.styles)}" for _ in range(count))

    def _choose(self, wordings: Sequence[str]) -> str:
        """The first wording, or often any of them."""
        if self._rng is None or self._rng.random() < PLAIN:
            return wordings[0]
        return wordings[int(self._rng.integers(len(wordings)))]

    def _rarely(self, probability: float) -> bool:
        """True with this probability; never in the plainest text."""
        return self._rng is not None and self._rng.random() < probability

    def _mistyped(self, text: str) -> str:
        """Now and then with a letter that is missing, doubled or exchanged."""
        if self._rng is None or self._rng.random() > 0.04:
            return text
        place = int(self._rng.integers(1, len(text) - 1))
        left, letter, right = text[:place], text[place], text[place + 1 :]
        mistakes = (
            left + right,
            left + letter * 2 + right,
            f"{left}{right[:1]}{letter}{right[1:]}",
        )
        return mistakes[int(self._rng.integers(3))]


def _plural(name: str) -> str:
    """The name of several figures: "old man" -> "old men"."""
    head, _, noun = name.rpartition(" ")
    return f"{head} {words().plurals.get(noun, f'{noun}s')}".strip()


def _conjugated(verb: str, form: str) -> str:
    """One of the three forms in a verb such as "take off takes off taking off"."""
    parts = verb.split()
    length = len(parts) // 3
    base, finite, participle = (
        " ".join(parts[start : start + length]) for start in range(0, len(parts), length)
    )
    return {"": base, "s": finite, "ing": participle, "is": f"is {participle}"}[form]
