"""Caption grammars that list the characters, actions and scenes of the built-in models."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Final

from demo_t2v.conditioning.lexicon import ASSETS, read_yaml
from demo_t2v.synthetic.prompts.prompt_parser import TRAVEL_ACTIONS, Motion

_NIGHT: Final = "at night"


@dataclass(frozen=True)
class Grammar:
    """The contents of a `grammar.yaml`. `assets/tiny/grammar.yaml` documents the fields."""

    characters: Mapping[str, Mapping[str, int]]
    """Maps each character to its actions, and each action to its speed in pixels per frame.

    The first action is the character's default.
    """
    verbs: Mapping[str, str]
    scenes: Mapping[str, str]
    action_fallbacks: Mapping[str, Sequence[str]]
    character_fallbacks: Mapping[str, str]
    scene_characters: Mapping[str, str]
    default_characters: Sequence[str]
    directed: Sequence[str] = field(default_factory=list)
    first_only: Sequence[str] = field(default_factory=list)
    last_only: Sequence[str] = field(default_factory=list)
    max_actions: int = 1
    default_scene: str = ""
    shore_scene: str = ""
    night_is_scene: bool = False
    accepts_any_phrase: bool = False
    colors: Mapping[str, Sequence[str]] = field(default_factory=dict)
    scene_fallbacks: Mapping[str, str] = field(default_factory=dict)
    home_scenes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    objects: Mapping[str, Sequence[str]] = field(default_factory=dict)

    def get_default_scene(self, character: str) -> str:
        """Return the scene to add to a prompt that names none, or "" if the model needs none."""
        homes = (scene for scene, names in self.home_scenes.items() if character in names)
        return next(homes, self.default_scene)

    def find_nearest_scene(self, character: str, motions: Sequence[Motion], scene: str) -> str:
        """Return the scene that a rewritten prompt shows in place of `scene`."""
        on_land = next(iter(self.characters[character])) not in ("swim", "fly")
        stays_dry = bool(motions) and all(motion.action != "swim" for motion in motions)
        if scene == "sea" and on_land and stays_dry and self.shore_scene:
            return self.shore_scene
        return self.scene_fallbacks.get(scene, scene)

    def describe(self) -> list[str]:
        """List the characters with their actions, and the scenes, as lines of text."""
        groups: dict[str, list[str]] = {}
        for name, actions in self.characters.items():
            verbs = (self.verbs[action] for action in self.verbs if action.split()[0] in actions)
            groups.setdefault(", ".join(dict.fromkeys(verbs)), []).append(name)
        lines = ["Characters and their actions:"]
        lines += [f"  {', '.join(names)}: {verbs}" for verbs, names in groups.items()]
        scenes = ", ".join(dict.fromkeys([*self.scenes.values(), _NIGHT]))
        directions = "to the left, to the right, " if self.directed else ""
        return [*lines, f"Scenes: {scenes}", f"Directions and speeds: {directions}slowly, quickly"]

    def find_nearest_character(self, name: str) -> str | None:
        """Return `name` if the model knows that character, otherwise a substitute or None."""
        return name if name in self.characters else self.character_fallbacks.get(name)

    def choose_default_character(self, motions: Sequence[Motion], scene: str) -> str:
        """Choose a character that suits the motions and scene when the prompt does not name one."""
        candidates = [*filter(None, [self.scene_characters.get(scene)]), *self.default_characters]
        actions = {motion.action for motion in motions} - {"move"}
        capable = (name for name in candidates if actions <= self.characters[name].keys())
        return next(capable, candidates[0])

    def find_nearest_motion(self, character: str, motion: Motion) -> Motion:
        """Return the motion most similar to `motion` among those that the character can perform."""
        actions = self.characters[character]
        candidates = (motion.action, *self.action_fallbacks.get(motion.action, ()), *actions)
        action = next(name for name in candidates if name in actions)
        keeps_direction = f"{action} {motion.direction}" in self.verbs or (
            action in self.directed and motion.direction in ("left", "right")
        )
        return replace(motion, action=action, direction=motion.direction * keeps_direction)

    def supports_motions(self, character: str, motions: Sequence[Motion]) -> bool:
        """Return True if the character can perform every motion in the requested direction.

        Locomotion actions are interchangeable, so "a car runs to the left" is supported.
        """
        for motion in motions:
            nearest = self.find_nearest_motion(character, motion)
            same_action = nearest.action == motion.action or motion.action in TRAVEL_ACTIONS
            if not same_action or nearest.direction != motion.direction:
                return False
        return True

    def supports_sequence(self, motions: Sequence[Motion]) -> bool:
        """Return True if the model's training timelines allow these motions in this order."""
        return not any(motion.action in self.first_only for motion in motions[1:]) and not any(
            motion.action in self.last_only for motion in motions[:-1]
        )

    def write_caption(
        self, character: str, motions: Sequence[Motion], scene: str = "", night: bool = False
    ) -> str:
        """Write a caption in the style of the training data.

        Each motion must be a result of `find_nearest_motion`.
        """
        article = "an" if character[0] in "aeiou" and character != "ufo" else "a"
        actions = ", then ".join(map(self._format_motion, motions))
        scene = self.find_nearest_scene(character, motions, scene)
        scene_phrase = "" if night and self.night_is_scene else self.scenes.get(scene, "")
        return " ".join(filter(None, (article, character, actions, scene_phrase, _NIGHT * night)))

    def _format_motion(self, motion: Motion) -> str:
        verb = self.verbs.get(f"{motion.action} {motion.direction}")
        if verb is None:
            verb = self.verbs[motion.action]
            if motion.direction:
                verb += f" to the {motion.direction}"
        return f"{verb} {motion.speed}" if motion.speed and motion.action != "stand" else verb


@cache
def load_grammar(family: str) -> Grammar:
    """Load the grammar in `assets/<family>`."""
    fields = read_yaml(ASSETS / family / "grammar.yaml")
    common = fields.pop("common_actions")
    characters = {
        name: group["actions"] | {action: 0 for action in common if action not in group["actions"]}
        for group in fields.pop("groups")
        for name in group["characters"]
    }
    return Grammar(characters, **fields)


def get_grammar(model: str) -> Grammar:
    """Return the grammar of a built-in model's family, falling back to the `tiny` grammar."""
    family = model.partition("-")[0]
    return load_grammar(family if (ASSETS / family / "grammar.yaml").is_file() else "tiny")
