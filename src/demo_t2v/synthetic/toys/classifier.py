"""Classifies the character, actions and scene of a `toys` video by template matching."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track
from demo_t2v.synthetic.toys.defects import Defects, find_defects
from demo_t2v.synthetic.toys.renderer import (
    CHARACTERS,
    GRID,
    SPEEDS,
    ActionSegment,
    Direction,
    compute_track,
    get_loop_offsets,
)
from demo_t2v.synthetic.toys.sampling import is_traveling_action
from demo_t2v.synthetic.toys.tracker import CharacterMatch, find_character, identify_scene

MIN_EXPLAINED: Final = 0.6
"""Minimum fraction of a frame's foreground that the matched sprite must explain.

Below this threshold, the character is not considered visible in the frame.
"""
MIN_VISIBLE_FRAMES: Final = 0.8
"""Minimum fraction of the frames in which the character must be visible."""
TOLERANCE: Final = np.array([0.02, 0.02, 0.08])
"""The errors in x, y and log size that each count as one unit of deviation."""
EXPLAINED_TOLERANCE: Final = 0.05
"""Scale of the penalty for an action whose sprites do not fit the video.

Matching only the sprites of that action lowers the explained fraction of the foreground. A drop of
this size adds 1 to the squared error.
"""
POSE_PENALTY: Final = 4.0
"""Squared-error penalty for a frame in which the character has the wrong direction or tilt."""
TIE_MARGIN: Final = 0.5
"""Actions whose deviation is within this margin of the best match count as a tie."""
_MIN_SEPARATION: Final = 1.5
"""Minimum deviation between two actions' ideal tracks for the actions to be distinguishable."""


@dataclass(frozen=True)
class RecognizedAction:
    """The action recognized in one segment of a video."""

    act: ActionSegment
    """The best-matching action, with its direction and speed."""
    deviation: float
    """RMS distance between the track and the best-matching action, in units of `TOLERANCE`."""
    alike: frozenset[str]
    """The best-matching action and all actions that match about equally well."""


@dataclass(frozen=True)
class ToyClassification:
    """The classifier's result for a video of F frames."""

    figure: str | None
    """The character, or None if no character is recognized."""
    acts: Sequence[RecognizedAction]
    """The action recognized in each segment. Empty if no character is recognized."""
    scene: str
    night: bool
    share: NDArray[np.float64]
    """Fraction (F,) of each frame's foreground explained by the match, in (-inf, 1]."""
    track: Track | None = None
    """Track of the best-matching character. `classify_toys` always sets this field."""
    defects: Defects | None = None
    """Frames with a duplicated or missing character. None if `strict` is False."""


def classify_toys(
    frames: NDArray[np.uint8], starts: Sequence[int] = (0,), *, strict: bool = False
) -> ToyClassification:
    """Recognize the character, actions and scene of a video.

    Args:
        frames: RGB video, (F, H, W, 3).
        starts: First frame of each segment. One action is recognized per segment.
        strict: Check each frame for a duplicated or missing character, and reject in-place actions
            if the character moves across the frame. Without this option, a driving car also matches
            "stand", for example.

    Raises:
        EvaluationError: If the video has an invalid shape or is smaller than 32x32.
    """
    scene, name, night = identify_scene(frames)
    match = find_character(scene)
    defects = find_defects(scene, match) if strict else None
    if (match.share >= MIN_EXPLAINED).mean() < MIN_VISIBLE_FRAMES:
        return ToyClassification(None, [], name, night, match.share, match.track, defects)
    segments = pairwise((*starts, len(frames)))
    acts = [classify_action(match, start, end, strict=strict) for start, end in segments]
    return ToyClassification(match.figure, acts, name, night, match.share, match.track, defects)


def classify_action(
    match: CharacterMatch, start: int, end: int, *, strict: bool = False
) -> RecognizedAction:
    """Find the action that best matches a character's track in frames [start, end)."""
    track = match.track[start:end]
    deviations = _measure_deviations(match.figure, track, match.lost[start:end], strict)
    best = min(deviations, key=lambda act: deviations[act])
    limit = deviations[best] + TIE_MARGIN
    alike = frozenset(act.action for act, deviation in deviations.items() if deviation <= limit)
    return RecognizedAction(
        replace(best, direction=_estimate_direction(track), start=start), deviations[best], alike
    )


def are_distinguishable(character: str, first: str, second: str) -> bool:
    """Return True if the strict classifier can tell two actions apart from position and pose alone.

    For example, position and pose do not distinguish a walk from a slow run.
    """
    return second in _find_distinct_actions(character, first) and first in _find_distinct_actions(
        character, second
    )


@cache
def _find_distinct_actions(character: str, action: str) -> frozenset[str]:
    """Return the actions that are easy to tell apart from `action` in an ideal 16-frame clip."""
    track = compute_track(character, [ActionSegment(action)])
    same_sprites = np.zeros((len(track), len(CHARACTERS[character].loops)))
    deviations = _measure_deviations(character, track, same_sprites, strict=True)
    similar = {act.action for act, deviation in deviations.items() if deviation < _MIN_SEPARATION}
    return frozenset(CHARACTERS[character].actions) - similar


def _measure_deviations(
    character: str, track: Track, lost: NDArray[np.float64], strict: bool
) -> dict[ActionSegment, float]:
    """Return the RMS distance between `track` and the template of each action.

    `lost` is described in `CharacterMatch`.
    """
    path = _normalize_path(track)
    deviations: dict[ActionSegment, float] = {}
    for act, template in _build_action_templates(character, len(track)):
        if (
            strict
            and act.direction
            and not (is_traveling_action(character, act.action) or act.action == "jump")
        ):
            continue
        error = ((path - _normalize_path(template)) ** 2).sum(1)
        loops = _map_sprites_to_loops(character)[template.cell]
        error = error + lost[np.arange(len(lost)), loops] / EXPLAINED_TOLERANCE
        error = error + POSE_PENALTY * (np.sign(track.width) != np.sign(template.width))
        error = error + POSE_PENALTY * (_is_tilted(track) != _is_tilted(template))
        deviations[act] = min(float(np.sqrt(error.mean())), deviations.get(act, np.inf))
    return deviations


def _is_tilted(track: Track) -> NDArray[np.bool_]:
    """Return True if an animal's tilt is large enough to indicate sitting rather than dancing."""
    return np.asarray(np.abs(track.angle) > 18)


def _normalize_path(track: Track) -> NDArray[np.float64]:
    """Return the zero-mean position and log size (F, 3), in units of `TOLERANCE`."""
    path = np.stack([track.x, track.y, np.log(track.size)], 1) / TOLERANCE
    return np.asarray(path - path.mean(0))


@cache
def _map_sprites_to_loops(character: str) -> NDArray[np.int64]:
    """Map each sprite index to its animation loop, or to -1 if it belongs to another character."""
    indices = np.full(sum(sum(spec.loops.values()) for spec in CHARACTERS.values()), -1)
    for index, (loop, length) in enumerate(CHARACTERS[character].loops.items()):
        first = get_loop_offsets()[character, loop]
        indices[first : first + length] = index
    return indices


@cache
def _build_action_templates(character: str, frames: int) -> Sequence[tuple[ActionSegment, Track]]:
    """Return ideal tracks for a character's actions, in both directions and at all speeds."""
    tracks = []
    for action in CHARACTERS[character].actions:
        for speed in SPEEDS:
            for direction in ("", "left", "right"):
                act = ActionSegment(action, direction, speed)
                track = compute_track(character, [act], frames)
                tracks += (
                    [(act, track)] if direction else [(act, track), (act, _mirror_track(track))]
                )
    return tracks


def _mirror_track(track: Track) -> Track:
    return replace(track, x=1 - track.x, width=-track.width)


def _estimate_direction(track: Track) -> Direction:
    """Return the direction of travel, or "" if the character barely moves.

    The threshold for movement is set below the speed of the slowest characters, which travel half a
    `GRID` unit per frame.
    """
    velocity = (track.x[-1] - track.x[0]) / max(1, len(track) - 1) / GRID
    if abs(velocity) < 0.3:
        return ""
    return "left" if velocity < 0 else "right"
