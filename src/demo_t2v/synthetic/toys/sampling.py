"""Samples random captioned clips of the `toys` dataset."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track
from demo_t2v.synthetic.toys.captions import CaptionWriter
from demo_t2v.synthetic.toys.renderer import (
    CHARACTERS,
    RIGID_ACTIONS,
    SCENES,
    SPEEDS,
    ActionSegment,
    Character,
    Direction,
    compute_track,
    get_default_scene,
    render_clip,
    render_scene,
)

_P_ACT_COUNTS: Final = (0.7, 0.27, 0.03)
"""Probabilities that a clip has one, two or three actions."""
_P_QUARTERS: Final = (0.15, 0.7, 0.15)
"""Probabilities that the next action starts 1/4, 1/2 or 3/4 of the way through the clip."""
FIRST_ONLY_ACTIONS: Final = ("fall", "land")
LAST_ONLY_ACTIONS: Final = ("rise", "nearer", "away")
"""Actions that may only start a clip, and actions that may only end a clip."""


@dataclass(frozen=True)
class ToyClip:
    """A captioned clip with its ground truth. `frames` is uint8 RGB of shape (F, H, W, 3)."""

    frames: NDArray[np.uint8]
    caption: str
    motions: tuple[tuple[int, str], ...]
    """Motion prompts as (first frame, text) pairs."""
    figure: str
    acts: tuple[ActionSegment, ...]
    scene: str
    night: bool
    truth: Track
    distractor: tuple[Track, str] | None = None
    """Track and scene of a second clip of the same character, used by the `p_distractor` option."""
    needs_motion_prompt: bool = False
    """See `CaptionedClip.needs_motion_prompt`."""

    def render_background(self, resolution: int) -> NDArray[np.float32]:
        """Render the scene without the character: (H, W, 3) in [0, 255]."""
        return render_scene(self.scene, self.night, resolution)


def is_held_out_pair(figure: str, action: str) -> bool:
    """Return True if a (character, action) pair is held out from training.

    About one pair in nine is held out, and only for actions that look the same for every character.
    Actions with dedicated sprites are always included in training. So are rising and landing,
    because users often request them.
    """
    if (
        action not in RIGID_ACTIONS
        or action in CHARACTERS[figure].moves
        or action in ("rise", "land")
    ):
        return False
    return (list(CHARACTERS).index(figure) + 2 * RIGID_ACTIONS.index(action)) % 5 == 0


def sample_toy_clip(
    rng: np.random.Generator,
    resolution: int = 128,
    frames: int = 16,
    still: bool = False,
    alone: bool = False,
    figures: Sequence[str] = (),
) -> ToyClip:
    """Sample a clip of a random character.

    The caption usually names the action. In some clips, only the motion prompts name the action. In
    a few clips, no prompt names an action, and the character performs its default action.

    Args:
        rng: Source of all randomness.
        resolution: Height and width in pixels.
        frames: Number of frames.
        still: Return one random frame of a 16-frame clip.
        alone: Render the character on a gray background, and always name the action in the caption.
        figures: Characters to sample from. Defaults to all of them.
    """
    length = 16 if still else frames
    names = oversample_characters(figures, people_weight=5)
    character = names[rng.integers(len(names))]
    acts = sample_action_segments(character, length, rng, _P_ACT_COUNTS, _P_QUARTERS)
    # A single random number selects which prompts name the action: none (below 0.04), only the
    # motion prompts (below 0.25), both the caption and separate motion prompts (below 0.5), or
    # otherwise a caption that also serves as the motion prompt.
    prompt_mode = 1.0 if alone else rng.random()
    if prompt_mode < 0.04:
        acts = (ActionSegment(next(iter(CHARACTERS[character].moves))),)
    named_scene = sample_scene(character, acts, rng) if rng.random() < 0.85 else ""
    scene, night = named_scene or get_default_scene(character, acts), bool(rng.random() < 0.2)
    track = compute_track(character, acts, length)
    if still:
        frame = int(rng.integers(length))
        track = track[frame : frame + 1]
        last = max(index for index, act in enumerate(acts) if act.start <= frame)
        acts = (replace(acts[last], start=0),)
    writer = CaptionWriter(rng)
    caption = writer.write_caption(
        character, acts if prompt_mode > 0.25 else (), named_scene, night
    )
    motions = tuple(
        (act.start, writer.write_motion_prompt(*swap_subject(character, act, names, rng)))
        for act in acts
    )
    return ToyClip(
        frames=render_clip(track, "" if alone else scene, night, resolution),
        caption=caption,
        motions=motions if 0.04 < prompt_mode < 0.5 else ((0, caption),),
        figure=character,
        acts=acts,
        scene=scene,
        night=night,
        truth=track,
    )


def oversample_characters(characters: Sequence[str], people_weight: int) -> list[str]:
    """Return the characters to sample from, repeating human characters to oversample them.

    Human characters have more poses to learn. If `characters` is empty, all characters are used.
    """
    names = list(characters or CHARACTERS)
    return names + (people_weight - 1) * [name for name in names if len(CHARACTERS[name].loops) > 4]


def sample_action_segments(
    character: str,
    frames: int,
    rng: np.random.Generator,
    p_counts: Sequence[float],
    p_quarters: Sequence[float],
) -> tuple[ActionSegment, ...]:
    """Sample one to three consecutive actions.

    `p_counts` are the probabilities of one, two and three actions. `p_quarters` are the
    probabilities that the next action starts 1/4, 1/2 or 3/4 of the way through the clip.
    """
    count = 1 + int(rng.choice(len(p_counts), p=p_counts)) if frames >= 8 else 1
    quarters = sorted(rng.choice([1, 2, 3], count - 1, replace=False, p=p_quarters))
    starts = [0, *(int(quarter) * frames // 4 for quarter in quarters)]
    return tuple(_sample_action(character, start, start == starts[-1], rng) for start in starts)


def swap_subject(
    figure: str, act: ActionSegment, names: list[str], rng: np.random.Generator
) -> tuple[str, ActionSegment]:
    """Return the character and action for a motion prompt, sometimes naming a different character.

    Naming a different character teaches the model that the motion prompt determines the action but
    not the character.
    """
    other = names[rng.integers(len(names))]
    if rng.random() < 0.3:
        if act.action in CHARACTERS[other].actions:
            return other, act
        if act.action == next(iter(CHARACTERS[figure].moves)):
            return other, replace(act, action=next(iter(CHARACTERS[other].moves)))
    return figure, act


def _sample_action(name: str, start: int, is_last: bool, rng: np.random.Generator) -> ActionSegment:
    """Sample an action that is not held out from training, favoring the character's default action.

    Only the first action may start in the sky, and only the last action may leave the character in
    the sky or at a different size. Without this restriction, the model would have to learn every
    action at many heights and sizes.
    """
    character = CHARACTERS[name]
    excluded = (FIRST_ONLY_ACTIONS if start else ()) + (() if is_last else LAST_ONLY_ACTIONS)
    allowed = [
        action
        for action in character.actions
        if not is_held_out_pair(name, action) and action not in excluded
    ]
    # Oversample actions that change the character's size or width or have their own sprites.
    allowed += [action for action in ("nearer", "away", "turn") if action in allowed]
    allowed += 2 * [action for action in allowed if _has_unique_sprites(character, action)]
    default_action = next(iter(character.moves))
    action = default_action if rng.random() < 0.2 else allowed[rng.integers(len(allowed))]
    direction = sample_direction(name, action, rng)
    speed = ""
    if is_traveling_action(name, action) and rng.random() < 0.3:
        speed = (SPEEDS[0], SPEEDS[2])[rng.integers(2)]
    return ActionSegment(action, direction, speed, start)


def _has_unique_sprites(figure: Character, action: str) -> bool:
    """Return True if the action has its own animation loop and is not the default action."""
    loops = [move.loop for move in figure.moves.values()]
    loop = figure.moves[action].loop if action in figure.moves else loops[0]
    return loop != loops[0] and loops.count(loop) == 1 and figure.loops[loop] > 1


def is_traveling_action(name: str, action: str) -> bool:
    """Return True if the action moves the character across the frame."""
    moves = CHARACTERS[name].moves
    return action in moves and moves[action].step > 0


def sample_direction(name: str, action: str, rng: np.random.Generator) -> Direction:
    """Sample a direction of travel, or return "" to leave the direction unspecified.

    Locomotion actions get a direction 50% of the time, and jumps get one 30% of the time.
    """
    is_traveling = is_traveling_action(name, action)
    if (is_traveling or action == "jump") and rng.random() < (0.5 if is_traveling else 0.3):
        return "left" if rng.integers(2) else "right"
    return ""


def sample_scene(name: str, acts: tuple[ActionSegment, ...], rng: np.random.Generator) -> str:
    """Sample a scene, with a bias toward scenes that suit the character."""
    habitat = CHARACTERS[name].place
    swims = habitat == "water" or any(act.action == "swim" for act in acts)
    if swims and rng.random() < 0.8:
        return "sea"
    if habitat == "air" and rng.random() < 0.25:
        return "sky"
    while True:
        scene = SCENES[rng.integers(len(SCENES))]
        if habitat != "ground" or scene not in ("sky", "sea", "space") or rng.random() < 0.4:
            return scene
