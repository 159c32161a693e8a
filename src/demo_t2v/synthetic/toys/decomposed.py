"""Samples `toys` clips whose content prompt and motion prompt carry separate information.

If a caption names the action, a model can read the action from the content encoder and ignore the
motion branch. In these clips, the content prompt determines only the character and the scene, and
the motion prompt determines only the action. If the content prompt names no scene, the scene is
sampled at random, so a model trained on these clips generates different videos for different seeds.

In contrast, the direction of travel is not randomized when the prompt omits it. With random
directions, a model as small as `tiny` generates frames that disagree about the direction, so the
character is duplicated or reverses in the middle of the video.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from demo_t2v.synthetic.toys.captions import CaptionWriter
from demo_t2v.synthetic.toys.renderer import (
    CHARACTERS,
    ActionSegment,
    Direction,
    compute_track,
    get_default_scene,
    render_clip,
)
from demo_t2v.synthetic.toys.sampling import (
    ToyClip,
    is_held_out_pair,
    is_traveling_action,
    oversample_characters,
    sample_action_segments,
    sample_scene,
    swap_subject,
)

OPEN_SCENES: Final = {
    "park": ("park", "meadow", "beach", "mountains", "snow", "city"),
    "meadow": ("park", "meadow", "beach", "mountains", "snow", "city"),
    "city": ("city", "meadow", "mountains", "desert"),
    "sky": ("sky", "mountains", "meadow", "beach"),
    "space": ("space", "sky", "desert"),
    "sea": ("sea",),
}
"""The scenes to sample from when the content prompt does not name a scene.

The mapping is keyed by the character's default scene.
"""
P_OPEN_SCENE: Final = 0.3
P_DEFAULT_SCENE: Final = 0.5
"""Probability of using the character's default scene when the content prompt names a scene.

The frozen content encoder learned that "a dog" means "a dog in the park", so the UNet needs many
examples to tell these two prompts apart.
"""
P_NIGHT: Final = 0.2
P_NO_ACTION: Final = 0.03
"""Probability that the motion prompt names no action.

In that case, the character performs its default action.
"""
P_REVERSAL: Final = 0.07
"""Probability of forcing a change of direction, since reversals rarely occur by chance."""
P_KEEP_STILL: Final = 0.4
"""Probability of keeping a clip in which the character only stands or sits.

Such clips are undersampled because they are easy to learn.
"""
P_CAPTION: Final = 0.6
"""Probability of using a full caption as the motion prompt.

This matches inference without `motion_prompt`, where the caption serves as the motion prompt.
"""
_TIMING: Final = (0.7, 0.28, 0.02), (0.12, 0.76, 0.12)
"""The `p_counts` and `p_quarters` arguments of `sample_action_segments`."""
_BALANCED_TIMING: Final = (0.55, 0.43, 0.02), (0.12, 0.76, 0.12)
P_LEFT: Final = 0.55
"""With `balanced`, the probability that the first action goes left, if it can have a direction."""
P_EXTRA_JUMP: Final = 0.1
"""With `balanced`, the probability of replacing the first action with a jump.

Jumps come in three directions, all of which move the character on both axes.
"""
P_KEEP_IN_PLACE: Final = 0.35
"""With `balanced`, the probability of keeping a timeline whose first action cannot go left.

A character keeps facing the way it last traveled, so a timeline that starts to the left is the only
way to see most actions from the other side.
"""


def sample_decomposed_clip(
    rng: np.random.Generator,
    resolution: int = 128,
    frames: int = 16,
    figures: Sequence[str] = (),
    balanced: bool = False,
    p_open_scene: float | None = None,
) -> ToyClip:
    """Sample a clip whose caption does not reveal the character's action.

    The caption names either no action or an action that is sampled independently of the clip. Only
    the motion prompts in `motions` name the true action. With `balanced`, timelines are more
    frequent, and characters that can go left do so about as often as they go right.
    `p_open_scene` replaces `P_OPEN_SCENE`, the probability that the caption names no scene.
    """
    names = oversample_characters(figures, people_weight=3 if balanced else 4)
    sample_acts = _sample_balanced_actions if balanced else _sample_unbalanced_actions
    character = names[rng.integers(len(names))]
    has_action = rng.random() >= P_NO_ACTION
    default_act = ActionSegment(next(iter(CHARACTERS[character].moves)))
    acts = (
        _sample_visible_actions(character, frames, rng, sample_acts)
        if has_action
        else (default_act,)
    )

    scene = named_scene = sample_scene(character, acts, rng)
    if rng.random() < (P_OPEN_SCENE if p_open_scene is None else p_open_scene):
        scene, named_scene = str(rng.choice(OPEN_SCENES[get_default_scene(character, acts)])), ""
    elif rng.random() < P_DEFAULT_SCENE:
        scene = named_scene = get_default_scene(character, acts)
    night = bool(rng.random() < P_NIGHT)

    writer = CaptionWriter(rng)
    unrelated_acts = (
        sample_action_segments(character, frames, rng, *_TIMING) if rng.random() < 0.75 else ()
    )
    caption = writer.write_caption(character, unrelated_acts, named_scene, night)
    starts = [act.start for act in acts]
    # A caption with "..., then ..." has no frame number, so use it only if the action changes in
    # the middle of the clip.
    if len(acts) == 1:
        p_caption = P_CAPTION
    elif starts[1:] == [frames // 2]:
        p_caption = P_CAPTION / 2
    else:
        p_caption = 0.0
    if not has_action or rng.random() < p_caption:
        # The motion prompt often names a random scene, which forces the model to take the scene
        # from the content prompt.
        motion_scene = named_scene if rng.random() < 0.5 else sample_scene(character, acts, rng)
        motions = [writer.write_caption(character, acts if has_action else (), motion_scene, night)]
    else:
        motions = [
            writer.write_motion_prompt(*swap_subject(character, act, names, rng)) for act in acts
        ]

    track = compute_track(character, acts, frames)
    others = [name for name in OPEN_SCENES[get_default_scene(character, acts)] if name != scene]
    other_scene = named_scene or str(rng.choice(others or [scene]))
    other_track = compute_track(character, sample_acts(character, frames, rng), frames)
    is_plain = len(acts) == 1 and acts[0].direction != "left" and not acts[0].speed
    return ToyClip(
        frames=render_clip(track, scene, night, resolution),
        caption=caption,
        motions=tuple(zip(starts, motions, strict=False)),
        figure=character,
        acts=acts,
        scene=scene,
        night=night,
        truth=track,
        distractor=(other_track, other_scene),
        needs_motion_prompt=balanced and not is_plain,
    )


def _sample_unbalanced_actions(
    character: str, frames: int, rng: np.random.Generator
) -> tuple[ActionSegment, ...]:
    return sample_action_segments(character, frames, rng, *_TIMING)


def _sample_balanced_actions(
    character: str, frames: int, rng: np.random.Generator
) -> tuple[ActionSegment, ...]:
    """Sample a clip's actions, oversampling timelines, jumps and travel to the left."""
    p_counts, p_quarters = _BALANCED_TIMING
    only_count = np.eye(len(p_counts))[rng.choice(len(p_counts), p=p_counts)].tolist()
    while True:
        first, *rest = sample_action_segments(character, frames, rng, only_count, p_quarters)
        can_jump = "jump" in CHARACTERS[character].actions
        if can_jump and not is_held_out_pair(character, "jump") and rng.random() < P_EXTRA_JUMP:
            first = ActionSegment("jump")
        if first.action == "jump" or is_traveling_action(character, first.action):
            if rng.random() < P_LEFT:
                return replace(first, direction="left"), *rest
            return replace(first, direction="right" if rng.random() < 0.4 else ""), *rest
        if not rest or rng.random() < P_KEEP_IN_PLACE:
            return first, *rest


def _sample_visible_actions(
    character: str,
    frames: int,
    rng: np.random.Generator,
    sample_acts: Callable[[str, int, np.random.Generator], tuple[ActionSegment, ...]],
) -> tuple[ActionSegment, ...]:
    """Sample a clip's actions, oversampling direction reversals and undersampling static clips."""
    journeys = [
        action for action in CHARACTERS[character].moves if is_traveling_action(character, action)
    ]
    if journeys and frames >= 8 and rng.random() < P_REVERSAL:
        action = str(rng.choice([action for action in journeys if action != "swim"] or journeys))
        ways: list[Direction] = ["left", "right"]
        first = int(rng.integers(2))
        return ActionSegment(action, ways[first]), ActionSegment(
            action, ways[1 - first], start=frames // 2
        )
    while True:
        acts = sample_acts(character, frames, rng)
        if any(act.action not in ("stand", "sit") for act in acts) or rng.random() < P_KEEP_STILL:
            return acts
