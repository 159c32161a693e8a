"""Replace an unsupported prompt with the closest one that a built-in model was trained on.

The built-in models have small text encoders, so unfamiliar prompts produce shapeless blobs. A
prompt is left unchanged if it contains only known words and names one character with an action that
the character can perform. All other prompts are rewritten, preserving the scene, direction, speed
and time of day. A rewrite has `reasons` only if the video will differ from the request.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from demo_t2v.conditioning.lexicon import get_paths, get_word_list, look_up_phrase
from demo_t2v.conditioning.motion_segments import get_segment_texts, rewrite_segments
from demo_t2v.conditioning.timeline import MotionPrompt
from demo_t2v.conditioning.vocabulary import Vocabulary, tokenize
from demo_t2v.core.messages import quote_value
from demo_t2v.synthetic.prompts.grammar import Grammar
from demo_t2v.synthetic.prompts.prompt_parser import (
    TRAVEL_ACTIONS,
    Motion,
    ParsedPrompt,
    parse_prompt,
)

_MAX_WORDS: Final = 30
"""Maximum prompt length in words. Longer prompts do not resemble any training caption."""
_MAX_OBJECTS_SHOWN: Final = 3
_COLOR_SYNONYMS: Final = {"golden": "gold", "grey": "gray", "silver": "gray", "violet": "purple"}
_COUNTED_PLURAL: Final = re.compile(
    r"\b(?:(?<!\ba )(?<!\ban )(?:[2-9]|[1-9]\d|two|three|four|five|six|seven|eight|nine|ten|twelve)"
    r"|dozen|few|many|several|(?:couple|group|pair) of) (?:(?!(?:an?|the|years?) )\w+,? ){0,3}?"
    r"(?=(\w+[^\Wsu]s|\w*men|people|children|deer|fish|geese|mice|sheep)\b)"
)
"""Finds the noun in "two big dogs", but not in "a two week old deer"."""
_NEGATION: Final = re.compile(r"\b(?:not|never|cannot|without|no longer|\w+n['\u2019]t)\b", re.I)
_MOTION_TOKEN: Final = re.compile(r"<[^<>\s]+>")
_ACTION_NAMES: Final = {"nearer": "come nearer", "away": "go away", "sink": "move down"}


@dataclass(frozen=True)
class Substitution:
    """A rewritten content prompt and motion prompt."""

    prompt: str
    motion: str | None
    """The rewritten motion prompt, or None if no motion prompt was given."""
    changed: bool
    reasons: Sequence[str]
    """Sentences that explain how the video will differ from the request."""
    lacks_character: bool
    """Whether the prompts name no character that the model knows."""


class PromptRewriter:
    """Rewrites prompts for a built-in model. `name` is the model name used in messages."""

    def __init__(self, name: str, grammar: Grammar, vocabulary: Vocabulary) -> None:
        self.name, self.grammar, self.vocabulary = name, grammar, vocabulary

    def rewrite(
        self, prompt: str, motion: MotionPrompt | None = None, num_frames: int = 16
    ) -> Substitution:
        """Return the closest content prompt and motion prompt that the model supports."""
        content = parse_prompt(prompt)
        texts = [] if motion is None else get_segment_texts(motion)
        editable = [text for text in texts if text.strip() and not _MOTION_TOKEN.search(text)]
        reasons: list[str] = []
        segments = [parse_prompt(text) for text in editable]
        named = self._find_named_character(content, segments)
        character = named or self._choose_default_character(content, segments)

        for text in (prompt, *editable):
            reasons += self._describe_approximations(text, character, is_motion=text != prompt)

        subject = content.subject
        names_character = subject is not None and subject.known and subject.concept == character
        new_prompt = prompt
        if not self._is_usable(prompt, character, reasons) or not names_character:
            # The content prompt does not need an action if the motion prompt supplies one.
            needs_action = motion is None and bool(self.grammar.default_scene)
            default_motions = (Motion(),) if needs_action else ()
            motions = content.motions or default_motions
            scene = content.scene or self.grammar.get_default_scene(character)
            new_prompt = self._write_caption(character, motions, scene, content.night)
            reasons += self._describe_rewrite(character, content)
            reasons += self._describe_paths(content, character)
            if motion is None:
                reasons += self._describe_extra_verbs(content, character, num_frames)

        replacements = {
            text: self._write_caption(character, _get_segment_motions(parse_prompt(text), content))
            for text in editable
            if not self._is_usable(text, character, reasons)
        }
        for segment in map(parse_prompt, replacements):
            reasons += self._describe_sequence(segment, character)
            reasons += self._describe_paths(segment, character)
            reasons += self._describe_extra_verbs(segment, character, num_frames)
        new_motion = None
        if motion is not None:
            new_motion = rewrite_segments(motion, lambda text: replacements.get(text, text))
        changed = new_prompt != prompt or any(old != new for old, new in replacements.items())
        reasons = [*(reasons if changed else ()), *self.describe_limits(prompt, character)]
        for text in editable:
            reasons += self._describe_objects(parse_prompt(text), character)
            reasons += self._describe_camera_motion(parse_prompt(text))
        for text in (prompt, *editable):
            reasons += self._describe_paths(parse_prompt(text), character, as_typed=True)
            nouns = [look_up_phrase((noun,)) for noun in _COUNTED_PLURAL.findall(text.lower())]
            if subject and any(noun.get("character") == subject for noun in nouns):
                reasons.append(f"{self.name} shows only one character at a time.")
        kept = [text for text in editable if text not in replacements]
        if motion is None and new_prompt == prompt:
            kept.append(prompt)
        for text in (prompt, *editable):
            if negation := _NEGATION.search(text):
                word = quote_value(negation[0])
                reasons.append(f"{self.name} does not understand negation, so it ignores {word}.")
        for text in kept:
            reasons += self.describe_misread_nouns(text)
        if named is None:  # the whole prompt is replaced, so the details do not matter
            reasons = []
        if changed and self._may_be_other_language(prompt):
            reasons.append("If the prompt is not in English, translate it.")
        return Substitution(
            new_prompt, new_motion, changed, list(dict.fromkeys(reasons)), named is None
        )

    def describe_limits(self, prompt: str, character: str = "") -> list[str]:
        """Describe what the model ignores in `prompt`: colors, weather, objects and the camera."""
        content, notes = parse_prompt(prompt), []
        character = character or (content.subject.concept if content.subject else "")
        own = [color for color, names in self.grammar.colors.items() if character in names]
        if own and {_COLOR_SYNONYMS.get(color, color) for color in content.colors} - {*own}:
            notes.append(f"In {self.name}, the {character} is always {own[0]}.")
        if content.weather:
            notes.append(f"{self.name} cannot show {quote_value(content.weather[0])}.")
        notes += self._describe_objects(content, character)
        return notes + self._describe_camera_motion(content)

    def describe_misread_nouns(self, text: str) -> list[str]:
        """Describe the nouns that the model knows as verbs, in a text that is used as typed."""
        notes = []
        for phrase in parse_prompt(text).objects:
            noun = phrase.split()[-1]
            action = look_up_phrase((noun,)).get("action")
            if action and not self._list_unknown_words(noun):
                name = _ACTION_NAMES.get(action.concept, action.concept)
                notes.append(f"The model may read {quote_value(noun)} as the action '{name}'.")
        return notes

    def _describe_paths(
        self, parsed: ParsedPrompt, character: str, as_typed: bool = False
    ) -> list[str]:
        """Describe the paths that a rewrite loses or, with `as_typed`, that the model ignores."""
        motions = self._find_nearest_motions(character, parsed.motions)
        shown = {motion.action for motion in motions}
        if any(motion.action in ("rise", "sink") and motion.direction for motion in motions):
            shown.add("diagonal")
        return [
            f"The direction {quote_value(path)} is dropped."
            for path in parsed.paths
            if shown.isdisjoint(get_paths()[path])
            if not as_typed or path in get_word_list("ignored_paths")
        ]

    def _describe_objects(self, parsed: ParsedPrompt, character: str) -> list[str]:
        plays = any(motion.action == "play" for motion in parsed.motions)
        drawn = [
            name for name, owners in self.grammar.objects.items() if plays and character in owners
        ]
        missing = [name for name in parsed.objects if name not in drawn]
        if self._list_unknown_words(parsed.unknown_place):  # `_describe_rewrite` reports the place
            missing = [name for name in missing if name.split()[0] not in parsed.unknown_place]
        return self._describe_missing(missing[:_MAX_OBJECTS_SHOWN])

    def _describe_camera_motion(self, parsed: ParsedPrompt) -> list[str]:
        if not parsed.camera_motion:
            return []
        return [f"{self.name} cannot move the camera ({quote_value(parsed.camera_motion[:40])})."]

    def _describe_missing(self, phrases: Sequence[str]) -> list[str]:
        shown = " or ".join(quote_value(words[:30]) for words in dict.fromkeys(phrases))
        return [f"{self.name} cannot show {shown}."] if phrases else []

    def _may_be_other_language(self, prompt: str) -> bool:
        """Return True if a prompt has no known action or scene, and few words that look English."""
        parsed = parse_prompt(prompt)
        words = {word for word in tokenize(prompt) if word.isalpha()}
        unknown = [
            word
            for word in words.intersection(self._list_unknown_words(prompt))
            if not look_up_phrase((word,)) and not word.endswith("ing")
        ]
        is_understood = parsed.motions or parsed.scene or parsed.weather or parsed.camera_motion
        return not is_understood and 3 * len(unknown) > 2 * len(words)

    def _describe_approximations(self, text: str, character: str, is_motion: bool) -> list[str]:
        """Describe the subject and actions in `text` that are replaced by others or dropped."""
        parsed = parse_prompt(text)
        missing = [
            words for role, words in parsed.approximations if not is_motion or role == "action"
        ]
        if not is_motion and parsed.subject and parsed.subject.concept != character:
            missing = [parsed.subject.concept, *missing]
        if not (parsed.motions or parsed.camera_motion):  # an unknown word may have been the action
            unknown = self._list_unknown_words(text)
            missing += [word for word in unknown if is_motion or self._is_verb(word, text)][:1]
        return self._describe_missing(missing)

    @staticmethod
    def _is_verb(word: str, text: str) -> bool:
        """Guess whether an unknown word is a verb, from its ending and the word before it."""
        words = tokenize(text)
        previous = words[words.index(word) - 1] if words.index(word) else ""
        follows_subject = previous in ("is", "are") or "character" in look_up_phrase((previous,))
        return follows_subject and word.endswith(("s", "ing", "ed"))

    def _describe_rewrite(self, character: str, content: ParsedPrompt) -> list[str]:
        """Describe the scene and the later actions that a rewritten content prompt loses."""
        motions = self._find_nearest_motions(character, content.motions)
        notes = self._describe_sequence(content, character)
        if self.grammar.find_nearest_scene(character, motions, content.scene) != content.scene:
            notes.append(f"{self.name} cannot show this in the {content.scene}.")
        elif self._list_unknown_words(content.unknown_place):
            notes.append(f"{self.name} cannot show {quote_value(content.unknown_place[:40])}.")
        return notes

    def _describe_sequence(self, parsed: ParsedPrompt, character: str) -> list[str]:
        if len(self._find_nearest_motions(character, parsed.motions)) < len(parsed.motions):
            return [f"{self.name} cannot show this sequence of actions."]
        return []

    def _describe_extra_verbs(
        self, parsed: ParsedPrompt, character: str, num_frames: int
    ) -> list[str]:
        """Describe the actions that a rewrite loses because it keeps one verb per clause."""
        if parsed.has_other_characters and not parsed.others_are_scenery:
            return []  # the verbs may belong to another character, which `_is_usable` reports
        kept = self._find_nearest_motions(character, parsed.motions)
        shown = {motion.action for motion in kept}
        if "rise" in shown:  # "flies up and soars"
            shown.add("fly")
        notes = []
        sequence = kept[:1]
        for verb, words in parsed.extra_verbs:
            nearest = self.grammar.find_nearest_motion(character, Motion(verb.concept))
            is_generic_travel = verb.concept in TRAVEL_ACTIONS and nearest.action == "move"
            is_supported = nearest.action == verb.concept or is_generic_travel
            if is_supported and nearest.action not in shown:  # `_is_usable` reports the others
                notes.append(f"The action {quote_value(words)} is dropped.")
                if not verb.is_approximate:
                    sequence.append(nearest)
        if num_frames > 1 and len(sequence) > 1 and self.grammar.supports_sequence(sequence[:2]):
            first, second = (self._write_caption(character, [motion]) for motion in sequence[:2])
            timeline = f'"0: {first}; {num_frames // 2}: {second}"'
            notes.append(f"To show actions in turn, use a motion prompt such as {timeline}.")
        return notes

    def _find_named_character(
        self, content: ParsedPrompt, segments: Sequence[ParsedPrompt]
    ) -> str | None:
        subject = next((part.subject for part in (content, *segments) if part.subject), None)
        return self.grammar.find_nearest_character(subject.concept) if subject else None

    def _choose_default_character(
        self, content: ParsedPrompt, segments: Sequence[ParsedPrompt]
    ) -> str:
        motions = [motion for part in segments or [content] for motion in part.motions]
        return self.grammar.choose_default_character(motions, content.scene)

    def _list_unknown_words(self, text: str) -> list[str]:
        # In "it falls", "it" stands for the character of the content prompt.
        return [word for word in self.vocabulary.find_unknown_words(text) if word != "it"]

    def _is_usable(self, text: str, character: str, reasons: list[str]) -> bool:
        """Return True if `text` needs no rewriting, and append any problems found to `reasons`."""
        parsed, grammar = parse_prompt(text), self.grammar
        problems = []
        has_unsupported_noun = False
        if parsed.has_other_characters and not parsed.others_are_scenery:
            problems.append(f"{self.name} shows only one character at a time.")
        actions = grammar.characters[character]
        for motion in (*parsed.motions, *map(Motion, parsed.other_actions)):
            if motion.action in TRAVEL_ACTIONS and "move" in actions:
                continue  # the model has a single generic locomotion action
            is_supported = motion.action in (*actions, "move")
            if not is_supported and motion.action in parsed.unintended_actions:
                has_unsupported_noun = True  # `_describe_objects` reports the noun
            elif not is_supported:
                possible = ", ".join(_ACTION_NAMES.get(name, name) for name in actions)
                action = _ACTION_NAMES.get(motion.action, motion.action)
                problems.append(
                    f"In {self.name}, the {character} cannot {action} (it can {possible})."
                )
            elif grammar.find_nearest_motion(character, motion).direction != motion.direction:
                problems.append(
                    f"{self.name} cannot combine this action with the direction "
                    f"{quote_value(motion.direction)}."
                )
        reasons += problems
        if self._list_unknown_words(text) or not 0 < len(tokenize(text)) <= _MAX_WORDS:
            return False
        if parsed.camera_motion:  # the model would move the character instead
            return False
        if grammar.accepts_any_phrase:
            return not parsed.has_other_characters
        if problems or has_unsupported_noun or parsed.has_other_characters:
            return False
        return all(motion.known for motion in parsed.motions)

    def _write_caption(
        self, character: str, motions: Sequence[Motion], scene: str = "", night: bool = False
    ) -> str:
        nearest = self._find_nearest_motions(character, motions)
        return self.grammar.write_caption(character, nearest, scene, night)

    def _find_nearest_motions(self, character: str, motions: Sequence[Motion]) -> list[Motion]:
        nearest = [self.grammar.find_nearest_motion(character, motion) for motion in motions]
        nearest = nearest[: self.grammar.max_actions]
        return nearest if self.grammar.supports_sequence(nearest) else nearest[:1]


def _get_segment_motions(segment: ParsedPrompt, content: ParsedPrompt) -> Sequence[Motion]:
    """Return a segment's motions. If it only moves the camera, the character keeps its action."""
    inherited = content.motions if segment.camera_motion else ()
    return segment.motions or inherited or (Motion(),)
