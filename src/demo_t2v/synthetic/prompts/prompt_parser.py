"""Extract the subject, actions and scene from an English prompt, independently of any model.

The parser combines keyword matching with a few word-order rules, which is enough to choose among a
few dozen characters. The keywords come from `conditioning.lexicon`.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise, takewhile
from typing import Final

from demo_t2v.conditioning.camera_phrases import find_camera_phrases
from demo_t2v.conditioning.lexicon import (
    MAX_PHRASE_WORDS,
    LexiconEntry,
    Role,
    correct_typo,
    get_paths,
    get_word_list,
    look_up_phrase,
)

TRAVEL_ACTIONS: Final = frozenset(("move", "walk", "run", "fly", "swim", "drive", "ride"))
"""Locomotion actions, which move a character across the frame."""

_TOKEN: Final = re.compile(r"[^\W\d_]+(?:'[^\W\d_]+)?|[^\w\s-]")
_PARTICIPLE: Final = re.compile(r"[aeiouy].*ing$")
_ADJECTIVE: Final = re.compile(r"[aeiouy].*(?:ing|[^e]ed|en)$")
"""Matches verb forms that can describe a noun, such as "falling" or "fallen"."""
_ARTICLES: Final = frozenset(("a", "an", "the", "his", "her", "its", "their", "my"))
_PREPOSITIONS: Final = frozenset((
    "above", "across", "against", "along", "among", "around", "at", "behind", "below", "beneath",
    "beside", "between", "by", "from", "in", "inside", "into", "like", "near", "on", "onto", "over",
    "past", "through", "to", "toward", "towards", "under", "wearing", "with",
))  # fmt: skip
_CLOTHES: Final = frozenset(
    ("clothes", "coat", "dress", "fur", "hair", "hat", "jacket", "shirt", "suit")
)
_PLACE: Final = re.compile(
    r"\b(?:across|at|in|inside|on|over|through|under) (?:an?|the) "
    r"(?!(?:\w+ )*(?:background|camera|clothes|coat|day|distance|dress|jacket|morning|shirt|style"
    r"|frame|screen|suit|sun|sunshine|wind)\b)[^\W\d]+(?: [^\W\d]+)?"
)
_BEFORE_OBJECT: Final = frozenset(
    ("carries", "carrying", "holding", "holds", "wearing", "wears", "with")
)
_AFTER_OBJECT: Final = _PREPOSITIONS | _ARTICLES | _BEFORE_OBJECT | {
    "and", "are", "as", "but", "for", "is", "of", "or", "that", "while", "who",
}  # fmt: skip
_DIRECTIONS: Final = ("left", "right", "clockwise", "counter-clockwise")
_AMBIGUOUS_PATHS: Final = (
    "around", "aside", "at the camera", "away", "back", "east", "north", "south", "to the camera",
    "west",
)  # fmt: skip
"""Words that are directions only after a verb: "runs back", but not "in the back yard"."""
_STATIONARY_ACTIONS: Final = ("dance", "play", "sit", "stand", "turn", "wave")
"""Actions after which an ambiguous word is not a path, as in "sits back" or "looks around"."""
_SPEEDS: Final = ("slowly", "quickly")
_SLOPES: Final = {"up": "rise", "down": "sink"}
_WEAK_ACTIONS: Final = ("stand", "move")
"""Actions that any other action overrides. For example, "standing and waving" means waving."""
_STOP_STEMS: Final = ("halt", "paus", "stop")
_USUALLY_NOUNS: Final = ("leaves", "ring", "rings", "rock", "rocks")
"""Action words that prompts use more often as nouns."""
_ACTION_NOUNS: Final = ("flight", "gallop", "liftoff", "orbit", "play", "rest", "takeoff", "work")
"""Nouns that do ask for their action, as in "a bird in flight"."""
_BEFORE_VERB: Final = frozenset((
    "and", "as", "before", "but", "he", "it", "or", "she", "that", "then", "they", "to", "which",
    "while", "who",
))  # fmt: skip
_CONJUNCTIONS: Final = frozenset(("after", "and", "before", "but", "or", "while"))
_FILLERS: Final = ("also", "are", "begins", "is", "keeps", "often", "sometimes", "starts")
"""Words that can separate a conjunction from its verb, as in "and also jumps"."""
_BEFORE_NOUN: Final = (_PREPOSITIONS | {"of"}) - {"around", "by", "like", "to"}


@dataclass(frozen=True)
class Motion:
    """One action with its direction and speed. Empty fields are unspecified."""

    action: str = ""
    direction: str = ""
    speed: str = ""
    known: bool = True
    """False if the action is worded differently than in the training captions."""
    end: int = 0
    """The character offset in the prompt at which the action and its direction end."""


@dataclass(frozen=True)
class ParsedPrompt:
    """The subject, motions and scene extracted from a prompt. Empty fields are unspecified."""

    subject: LexiconEntry | None
    has_other_characters: bool
    motions: tuple[Motion, ...]
    """Consecutive motions, as in "runs, then jumps"."""
    other_actions: tuple[str, ...]
    """Actions that the prompt mentions but that are not part of `motions`."""
    scene: str
    night: bool
    approximations: tuple[tuple[Role, str], ...] = ()
    """The role and wording of the subject and actions that the lexicon only has a stand-in for."""
    colors: tuple[str, ...] = ()
    """The colors of the subject, as in "a white horse" or "a woman in a red dress"."""
    weather: tuple[str, ...] = ()
    """Words such as "rain" or "sunset"."""
    unknown_place: str = ""
    """A phrase such as "in a cemetery", if the prompt names a place but no known scene."""
    objects: tuple[str, ...] = ()
    """Things other than the subject and the scene, such as the ball in "plays with a ball"."""
    paths: tuple[str, ...] = ()
    """Directions and paths other than left and right, such as "backward" or "in circles"."""
    unintended_actions: frozenset[str] = frozenset()
    """Actions that come only from nouns, such as `swing` in "walks past rocks"."""
    others_are_scenery: bool = False
    """True if all other characters are only stand-ins for scenery, such as "autumn leaves"."""
    extra_verbs: tuple[tuple[LexiconEntry, str], ...] = ()
    """The meaning and wording of the verbs that `motions` omits, as in "runs and jumps"."""
    camera_motion: str = ""
    """A phrase such as "camera pans left". The other fields exclude all such phrases."""


@dataclass(frozen=True)
class _PhraseMatch:
    role: Role
    meaning: LexiconEntry
    first: int
    last: int
    """Indices of the first and last token."""
    end: int
    """The character offset in the prompt at which the phrase ends."""
    after_preposition: bool


@lru_cache(maxsize=4096)
def parse_prompt(text: str) -> ParsedPrompt:
    """Parse a content prompt or a single motion prompt."""
    tokens, camera_motion = _remove_camera_motion(list(_tokenize(text)))
    matches = _match_phrases(tokens)
    characters = [match for match in matches if match.role == "character"]
    # A noun after a preposition is not the subject. The subject of "under a tree, a dog sits" is
    # the dog, and in "a deer in the snow", the noun after "in" is the scene.
    subject = _find_head_noun(
        [match for match in characters if not match.after_preposition] or characters
    )
    scenes = [match for match in matches if match.role == "scene"]
    scene = _find_head_noun([match for match in scenes if match.after_preposition] or scenes)
    motions = tuple(filter(None, map(_parse_motion, _split_at_then(matches))))
    actions = {match.meaning.concept for match in matches if match.role == "action"}
    words = [word for word, _ in tokens]
    used = {subject.concept if subject else "", *(motion.action for motion in motions)}
    exact = {match.meaning.concept for match in matches if not match.meaning.is_approximate}
    place = None if scene else _PLACE.search(" ".join(_mask_matches(words, matches)))
    misread = list(_find_misread_nouns(words, matches))
    nouns = [words[match.first] for match in misread if not _ADJECTIVE.search(words[match.first])]
    nouns = [noun for noun in nouns if noun not in get_word_list("not_objects")]
    others = [words[match.last] for match in characters if match.meaning is not subject]
    scenery = [word for word in others if word in _USUALLY_NOUNS]
    nouns += scenery
    # In "walks down steps", the vertical motion comes from the steps.
    slopes = {_SLOPES.get(words[match.first - 1], "") for match in misread if match.first} - {""}
    intended = {match.meaning.concept for match in matches if match not in misread}
    return ParsedPrompt(
        subject=subject,
        has_other_characters=len(characters) > 1,
        motions=motions,
        other_actions=tuple(sorted(actions - {"move", *(motion.action for motion in motions)})),
        scene=scene.concept if scene else "",
        night=any(match.meaning.concept == "night" for match in matches),
        approximations=tuple(
            (match.role, " ".join(words[match.first : match.last + 1]))
            for match in matches
            if match.meaning.concept in used - exact and match not in misread
        ),
        colors=tuple(_find_subject_colors(words, matches, subject)),
        weather=tuple(word for word in words if word in get_word_list("weather")),
        unknown_place=place[0] if place else "",
        objects=tuple(dict.fromkeys([*_find_objects(words, matches, subject, misread), *nouns])),
        paths=tuple(dict.fromkeys(_find_paths(words, matches))),
        unintended_actions=frozenset((actions | slopes) - intended),
        others_are_scenery=0 < len(scenery) == len(characters) - 1,
        extra_verbs=tuple(
            (match.meaning, " ".join(words[match.first : match.last + 1]))
            for match in _find_extra_verbs(words, matches)
            if match not in misread
        ),
        camera_motion=camera_motion,
    )


def _remove_camera_motion(tokens: list[tuple[str, int]]) -> tuple[list[tuple[str, int]], str]:
    """Replace the words for the camera's motion with commas, and also return the first phrase."""
    words = [word for word, _ in tokens]
    phrases, removed = [], set[int]()
    spans = find_camera_phrases(words)
    limits = [*(span.start for span in spans[1:]), len(words)]
    for span, limit in zip(spans, limits, strict=False):
        own = _match_phrases(tokens[span.start : span.stop])
        indices = [*span] if any(map(_is_about_motion, own)) else []
        # In "the camera pans across the park to the left", the direction follows an object.
        end = span.stop
        while end < limit and words[end].isalpha() and words[end] not in ("as", "while"):
            end += 1
        rest = _match_phrases(tokens[span.stop : end])
        if all(match.role != "action" for match in rest):
            for match in filter(_is_about_motion, rest):
                indices += range(span.stop + match.first, span.stop + match.last + 1)
        if indices:
            removed.update(span, indices)
            phrases.append(" ".join(words[span.start : indices[-1] + 1]))
    kept = [("," if i in removed else word, end) for i, (word, end) in enumerate(tokens)]
    return kept, re.sub(r" (?=[,:])", "", phrases[0]) if phrases else ""


def _is_about_motion(match: _PhraseMatch) -> bool:
    return match.role == "action" or match.meaning.concept in (*_DIRECTIONS, *_SPEEDS, *_SLOPES)


def _find_extra_verbs(
    words: Sequence[str], matches: Sequence[_PhraseMatch]
) -> Iterator[_PhraseMatch]:
    """Yield the verbs that ask for another action than the main verb of their clause."""
    for clause in _split_at_then(matches):
        verbs = _rank_verbs(clause)
        for verb in verbs[1:]:
            following = words[verb.last + 1] if verb.last + 1 < len(words) else ""
            if verb.meaning.concept == "move" and following in _SLOPES:  # "moves up and spins"
                yield replace(verb, meaning=LexiconEntry(_SLOPES[following]), last=verb.last + 1)
                continue
            # "barks" and "stops" map to a weak action, but the main verb does not imply them.
            is_distinct = verb.meaning.is_approximate or words[verb.first].startswith(_STOP_STEMS)
            is_implied = verb.meaning.concept in _WEAK_ACTIONS and not is_distinct
            if is_implied or verb.meaning.concept == verbs[0].meaning.concept:
                continue
            if _shares_subject(verb, verbs[0], words, clause):
                yield verb


def _shares_subject(
    verb: _PhraseMatch, main: _PhraseMatch, words: Sequence[str], clause: Sequence[_PhraseMatch]
) -> bool:
    """Guess from its neighbors whether `verb` is a further action of the main verb's subject."""
    word = words[verb.first]
    is_verb_form = word.endswith(("s", "ing", "ed")) and not verb.after_preposition
    if verb.first < main.first:
        return is_verb_form or words[verb.last + 1] in _CONJUNCTIONS
    next_roles = {match.role for match in clause if match.first == verb.last + 1}
    if "action" in next_roles and not word.startswith(_STOP_STEMS):  # "while waves crash"
        return False
    index = verb.first - 1
    while index > main.last and (words[index].endswith("ly") or words[index] in _FILLERS):
        index -= 1
    if words[index] in _CONJUNCTIONS:
        return True
    # Any other word is a negation or starts a new phrase, as in "never stops" or "rain falls".
    ends = {main.last, *(match.last for match in clause if match.role in ("character", "modifier"))}
    is_linked = index in ends or words[index] in _BEFORE_VERB or not words[index].isalpha()
    return is_verb_form and is_linked and "scene" not in next_roles  # "falling snow"


def _find_misread_nouns(
    words: Sequence[str], matches: Sequence[_PhraseMatch]
) -> Iterator[_PhraseMatch]:
    """Yield the actions that are really nouns or their adjectives, as in "through falling leaves".

    These matches still count as actions, so that a prompt keeps its substitute and its video.
    """
    verbs = {match.first: match for match in matches if match.role == "action"}
    for index, match in verbs.items():
        if match.last > index or words[index] in _ACTION_NOUNS or _ADJECTIVE.search(words[index]):
            continue
        has_adjective = (
            index > 1
            and index - 1 in verbs
            and words[index - 2] in _BEFORE_NOUN | _ARTICLES
            and verbs[index - 1].after_preposition
            and _ADJECTIVE.search(words[index - 1])
        )
        if has_adjective:
            yield verbs[index - 1]
        if has_adjective or _is_noun(match, words, matches):
            yield match


def _is_noun(match: _PhraseMatch, words: Sequence[str], matches: Sequence[_PhraseMatch]) -> bool:
    """Guess from its neighbors whether a word that matched an action is a noun."""
    index = match.first
    is_usually_noun = words[index] in _USUALLY_NOUNS
    verbs = {m.first for m in matches if m.role == "action" and not m.after_preposition}
    start = index  # of the clause
    while start and words[start - 1].isalpha() and words[start - 1] not in _BEFORE_VERB:
        start -= 1
    if start == index:  # "leaves fall" or "trees and rocks"
        follows_plural = index > 1 and words[index - 2].endswith("s") and index - 2 not in verbs
        is_listed = follows_plural and words[index - 1] in ("and", "or", ",")
        return is_usually_noun and (index + 1 in verbs or is_listed)
    if words[index - 1] in _BEFORE_NOUN:  # "on rocks"
        return True
    if words[index - 1] in _SLOPES and words[index] == "steps":
        return True
    earlier_verbs = [words[verb] for verb in verbs if start <= verb < index]
    if any(verb.endswith("s") for verb in earlier_verbs):  # "swims through big waves"
        return is_usually_noun or match.after_preposition
    follows_subject = any(m.role != "action" and m.last == index - 1 for m in matches)
    is_object = match.after_preposition or bool(earlier_verbs)  # "chasing leaves"
    return is_usually_noun and is_object and not follows_subject


def _find_paths(words: Sequence[str], matches: Sequence[_PhraseMatch]) -> Iterator[str]:
    """Yield the listed directions and paths among `words`, preferring longer phrases."""
    phrases = "|".join(sorted(get_paths(), key=len, reverse=True))
    after_verbs = {
        match.last + 1
        for match in matches
        if match.role in ("action", "modifier") and match.meaning.concept not in _STATIONARY_ACTIONS
    }
    for index, word in enumerate(words):
        if index in after_verbs and (word.endswith("ly") or word in ("far", "straight")):
            after_verbs.add(index + 1)
    for found in re.finditer(rf"\b(?:{phrases})\b", " ".join(words)):
        index = found.string.count(" ", 0, found.start())
        if found[0] not in _AMBIGUOUS_PATHS or index in after_verbs:
            yield found[0]


def _find_objects(
    words: Sequence[str],
    matches: Sequence[_PhraseMatch],
    subject: LexiconEntry | None,
    misread: Sequence[_PhraseMatch],
) -> Iterator[str]:
    """Yield the listed objects, and the unknown noun phrases that follow a verb or preposition."""
    for match in matches:
        if match.meaning is not subject:
            phrase = words[match.first : match.last + 1]
            yield from (w for w in phrase if w.removesuffix("s") in get_word_list("objects"))
    masked = _mask_matches(words, matches)
    verb_ends = {match.last for match in matches if match.role == "action"}
    noun_starts = {match.first for match in matches if match.role in ("character", "scene")}
    noun_starts |= {match.first for match in misread}
    for index, (word, following) in enumerate(pairwise(words)):
        has_article = following in _ARTICLES
        takes_noun = has_article and (index in verb_ends or word in _PREPOSITIONS)
        if not takes_noun and word not in _BEFORE_OBJECT:
            continue
        start = index + 2 if has_article else index + 1
        phrase = [*takewhile(lambda w: w.isalpha() and w not in _AFTER_OBJECT, masked[start:])]
        end = start + len(phrase)
        # In "in a dark foggy forest", the unknown word is an adjective.
        is_adjective = end in noun_starts or get_word_list("weather") & {*words[end : end + 1]}
        if not phrase or is_adjective or phrase[-1] in get_word_list("not_objects"):
            continue
        is_outfit_color = phrase[0] in get_word_list("colors") and phrase[-1] in _CLOTHES
        if not is_outfit_color:  # see `_find_subject_colors`
            yield " ".join(phrase)


def _mask_matches(words: Sequence[str], matches: Sequence[_PhraseMatch]) -> list[str]:
    """Replace the words of all matched phrases, and weather words, with a comma."""
    matched = {index for match in matches for index in range(match.first, match.last + 1)}
    matched |= {index for index, word in enumerate(words) if word in get_word_list("weather")}
    return ["," if index in matched else word for index, word in enumerate(words)]


def _find_subject_colors(
    words: Sequence[str], matches: Sequence[_PhraseMatch], subject: LexiconEntry | None
) -> Iterator[str]:
    """Yield the colors that precede the subject's noun, or that describe what it is wearing."""
    noun = next((match.first for match in matches if match.meaning is subject), 0)
    for index, word in enumerate(words):
        if word in get_word_list("colors"):
            is_adjective = 0 < noun - index <= 3 and _PREPOSITIONS.isdisjoint(words[index:noun])
            if is_adjective or not _CLOTHES.isdisjoint(words[index + 1 : index + 2]):
                yield word


def _tokenize(text: str) -> Iterator[tuple[str, int]]:
    """Yield each lowercase word or punctuation mark together with its end offset.

    An emoji is replaced by its name.
    """
    for found in _TOKEN.finditer(text.replace("\u2019", "'")):
        token = found[0].lower()
        if unicodedata.category(token[0]) == "So":
            for word in unicodedata.name(token[0], "").lower().split():
                yield word, found.end()
        else:
            yield token if token == "bird's" else token.removesuffix("'s"), found.end()


def _match_phrases(tokens: Sequence[tuple[str, int]]) -> list[_PhraseMatch]:
    """Match the longest lexicon phrase at each position, then try to correct typos.

    Typo correction is attempted for a role, such as character or action, only if no phrase matched
    that role exactly.
    """
    words = [word for word, _ in tokens]
    matches: list[_PhraseMatch] = []
    unlisted: list[tuple[int, bool]] = []
    index, after_preposition, has_subject = 0, False, False
    while index < len(words):
        length, meanings = _find_longest_phrase(words, index)
        if length < 2 and words[index : index + 2] == ["does", "not"]:  # not the plural of "doe"
            index += 2
            continue
        last = index + length - 1
        after_article = index > 0 and words[index - 1] in _ARTICLES
        role = _choose_role(meanings, words[index], after_article, after_preposition, has_subject)
        if role is not None:
            match = _PhraseMatch(
                role, meanings[role], index, last, tokens[last][1], after_preposition
            )
            matches.append(match)
            has_subject |= role == "character" and not after_preposition
            # A prepositional phrase ends with its noun, which may be a compound: "in a dog park".
            following = _find_longest_phrase(words, last + 1)[1]
            is_compound = role in ("character", "scene") and "scene" in following
            after_preposition &= is_compound or role == "action"
        elif words[index] in _PREPOSITIONS:
            after_preposition = True
        elif not words[index].isalpha():
            after_preposition = False
        elif not meanings:
            unlisted.append((index, after_preposition))
        index = last + 1

    roles: tuple[Role, ...] = ("character", "action", "scene")
    for role in roles:
        if any(match.role == role for match in matches):
            continue
        for index, after_preposition in unlisted:
            if meaning := correct_typo(words[index], role):
                end = tokens[index][1]
                matches.append(_PhraseMatch(role, meaning, index, index, end, after_preposition))
                unlisted.remove((index, after_preposition))
                break
    return sorted(matches, key=lambda match: match.first)


def _find_longest_phrase(
    words: Sequence[str], start: int
) -> tuple[int, Mapping[Role, LexiconEntry]]:
    for length in range(min(MAX_PHRASE_WORDS, len(words) - start), 0, -1):
        if meanings := look_up_phrase(tuple(words[start : start + length])):
            return length, meanings
    return 1, {}


def _choose_role(
    meanings: Mapping[Role, LexiconEntry],
    word: str,
    after_article: bool,
    after_preposition: bool,
    has_subject: bool,
) -> Role | None:
    """Choose the role of an ambiguous word, such as "fly" or "train", based on its position."""
    if "modifier" in meanings:
        return "modifier"
    if "scene" in meanings and (after_preposition or has_subject or "character" not in meanings):
        return "scene"
    action, character = meanings.get("action"), meanings.get("character")
    is_participle = _PARTICIPLE.search(word) is not None
    # In "a swing", "swing" is a noun, but in "a dancing dog", "dancing" is still an action.
    if after_article and not is_participle:
        action = None
    if action and character:
        is_verb = is_participle or (has_subject and word.endswith("s"))
        return "action" if is_verb or (action.known and not character.known) else "character"
    if action:
        return "action"
    return "character" if character else None


def _find_head_noun(nouns: Sequence[_PhraseMatch]) -> LexiconEntry | None:
    """Return the meaning of the first noun.

    For a compound noun, the last word determines the meaning, as with "shark" in "tiger shark".
    """
    if not nouns:
        return None
    head = nouns[0]
    for noun in nouns[1:]:
        if noun.first == head.last + 1:
            head = noun
    return head.meaning


def _split_at_then(matches: Sequence[_PhraseMatch]) -> list[list[_PhraseMatch]]:
    clauses: list[list[_PhraseMatch]] = [[]]
    for match in matches:
        if match.meaning.concept == "then":
            clauses.append([])
        else:
            clauses[-1].append(match)
    return clauses


def _rank_verbs(clause: Sequence[_PhraseMatch]) -> list[_PhraseMatch]:
    """Return the actions of a clause, starting with the main verb."""
    verbs = [match for match in clause if match.role == "action"]
    return sorted(verbs, key=lambda v: (v.meaning.concept in _WEAK_ACTIONS, not v.meaning.known))


def _parse_motion(clause: Sequence[_PhraseMatch]) -> Motion | None:
    """Parse a clause's main action and modifiers. Return None if the clause has no motion."""
    modifiers = {match.meaning.concept: match for match in clause if match.role == "modifier"}
    direction = next((name for name in modifiers if name in _DIRECTIONS), "")
    speed = next((name for name in modifiers if name in _SPEEDS), "")
    vertical = next((name for name in modifiers if name in ("up", "down")), "")
    if verbs := _rank_verbs(clause):
        verb = verbs[0]
        motion = Motion(verb.meaning.concept, direction, speed, verb.meaning.known, verb.end)
    elif direction or speed or vertical:
        motion = Motion("turn" if "clockwise" in direction else "move", direction, speed, False)
    else:
        return None
    if direction:
        motion = replace(motion, end=max(motion.end, modifiers[direction].end))
    if vertical and motion.action in (*TRAVEL_ACTIONS, "float"):
        motion = replace(motion, action=_SLOPES[vertical], known=False)
    return motion
