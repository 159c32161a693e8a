"""Tracks the character in a `toys` video by matching each frame against the sprite sheet."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track, render_pyramid
from demo_t2v.synthetic.scene import (
    CLASSIFIER_RESOLUTION,
    Floats,
    Scene,
    average_pool,
    preprocess_frames,
)
from demo_t2v.synthetic.template_matching import (
    compute_frame_features,
    compute_sprite_features,
    extract_windows,
    to_pixel_coordinates,
)
from demo_t2v.synthetic.toys.renderer import (
    CHARACTERS,
    SCENES,
    get_animation,
    get_loop_offsets,
    load_sprite,
    render_scene,
)

COARSE: Final = 16
"""Resolution of the coarse search, which tests every character."""
SEARCH_RADIUS: Final = {COARSE: 1, CLASSIFIER_RESOLUTION: 2}
"""Search radius in pixels around the estimated center, keyed by search resolution."""
SIZES: Final[Mapping[int, Sequence[float]]] = {
    COARSE: (0.4, 0.5, 0.6),
    CLASSIFIER_RESOLUTION: tuple(0.28 * 1.15**step for step in range(8)),  # 0.28 ... 0.74
}
WIDTHS: Final = (1.0, -1.0)
"""Horizontal scales of a sprite and its mirror image."""
NARROW: Final = (0.75, -0.75, 0.4, -0.4)
"""Additional horizontal scales for a character that is turning around."""
CANDIDATES: Final = 3
"""Number of characters that advance from the coarse search to the fine search."""

Pose = tuple[int, float, float, float]
"""Sprite index, size, angle and horizontal scale."""


@dataclass(frozen=True)
class CharacterMatch:
    """The best match between one character and a video of F frames."""

    figure: str
    track: Track
    share: NDArray[np.float64]
    """Fraction of each frame's foreground that the character explains, (F,). At most 1."""
    lost: NDArray[np.float64]
    """How much `share` drops if matching is restricted to the sprites of one animation loop.

    The shape is (F, L), where L is the number of loops.
    """


def identify_scene(frames: NDArray[np.uint8]) -> tuple[Scene, str, bool]:
    """Identify the scene of a uint8 RGB video (F, H, W, 3).

    Returns:
        The downscaled video with its background, the scene's name, and whether it is night.

    Raises:
        EvaluationError: If the video has an invalid shape or is smaller than 32x32.
    """
    pixels = preprocess_frames(frames)
    candidates = [(name, night) for name in SCENES for night in (False, True)]
    name, night = min(
        candidates,
        key=lambda scene: np.minimum(np.abs(pixels - _render_backdrop(*scene)), 0.2).mean(),
    )
    return Scene(pixels, _render_backdrop(name, night), name), name, night


def find_character(scene: Scene) -> CharacterMatch:
    """Find the character whose match score, summed over all frames, is the highest."""
    windows = extract_windows(
        compute_frame_features(scene, COARSE), scene.centers, SEARCH_RADIUS[COARSE]
    )
    coarse = {name: _score_poses(windows, name).max(2) for name in CHARACTERS}  # (F, V * V) each
    ranking = sorted(coarse, key=lambda name: -np.clip(coarse[name].max(1), 0, None).sum())
    features = compute_frame_features(scene, CLASSIFIER_RESOLUTION)
    matches = []
    for name in ranking[:CANDIDATES]:
        centers = _shift_centers(scene.centers, coarse[name].argmax(1), COARSE)
        matches.append(match_character(name, features, centers))
    return max(matches, key=lambda match: float(np.clip(match.share, 0, None).sum()))


def match_character(name: str, factors: Floats, centers: NDArray[np.float64]) -> CharacterMatch:
    """Find a character's best pose in each frame, near `centers` (F, 2) given as (y, x)."""
    scores = _score_poses(
        extract_windows(factors, centers, SEARCH_RADIUS[CLASSIFIER_RESOLUTION]), name
    )  # (F, V * V, P)
    poses = _list_poses(name, CLASSIFIER_RESOLUTION)
    per_pose = scores.max(1)  # (F, P)
    best = per_pose.max(1).astype(np.float64)
    per_loop = [
        per_pose[:, [first <= cell < first + length for cell, *_ in poses]].max(1)
        for loop, length in CHARACTERS[name].loops.items()
        for first in [get_loop_offsets()[name, loop]]
    ]
    shifts, indices = np.divmod(scores.reshape(len(factors), -1).argmax(1), len(poses))
    y, x = _shift_centers(centers, shifts, CLASSIFIER_RESOLUTION).T
    cells, sizes, angles, widths = map(np.array, zip(*(poses[i] for i in indices), strict=True))
    track = Track(x, y, sizes, angles, widths, cells)
    return CharacterMatch(name, track, best, best[:, None] - np.stack(per_loop, 1))


def _shift_centers(
    centers: NDArray[np.float64], shifts: NDArray[np.int64], resolution: int
) -> NDArray[np.float64]:
    """Move `centers` (F, 2) by `shifts` (F,), which are flat indices into the search window."""
    reach = SEARCH_RADIUS[resolution]
    offsets = np.stack(np.divmod(shifts, 2 * reach + 1), 1) - reach
    return np.asarray(
        (to_pixel_coordinates(centers, resolution) + offsets) / resolution, dtype=np.float64
    )


def _score_poses(windows: Floats, name: str) -> Floats:
    """Score every pose in every window: (F, V, V, N, N, 9) -> (F, V * V, P)."""
    (rows, columns), features = _compute_pose_features(name, windows.shape[3])
    cropped = windows[:, :, :, rows, columns].reshape(-1, features.shape[1])
    return (cropped @ features.T).reshape(len(windows), -1, len(features))


@cache
def _list_poses(name: str, resolution: int) -> Sequence[Pose]:
    """List a character's poses. The coarse search skips every other sprite of an animation loop."""
    character = CHARACTERS[name]
    step = 2 if resolution == COARSE else 1
    turning_loop = get_animation(character, "turn").loop
    poses = []
    for loop, length in character.loops.items():
        first = get_loop_offsets()[name, loop]
        widths = (*WIDTHS, *NARROW) if loop == turning_loop else WIDTHS
        tilts = {0.0} | {move.tilt for move in character.moves.values() if move.loop == loop}
        poses += [
            (cell, size, -np.sign(width) * tilt, width)
            for cell in range(first, first + length, step)
            for size in SIZES[resolution]
            for width in widths
            for tilt in sorted(tilts)
        ]
    return poses


@cache  # about 350 MB for all characters
def _compute_pose_features(name: str, resolution: int) -> tuple[tuple[slice, slice], Floats]:
    """Return the bounding box of all centered poses, and the features (P, h * w * 9) in that box.

    Features are zero outside the box, so cropping halves the cost without changing the scores.
    """
    sprites = [
        render_pyramid(load_sprite(cell), 0.5, 0.5, size, angle, 2 * CLASSIFIER_RESOLUTION, width)
        for cell, size, angle, width in _list_poses(name, resolution)
    ]
    features = compute_sprite_features(np.stack(sprites), resolution)
    features = features.reshape(len(sprites), resolution, resolution, -1)
    y, x = np.nonzero(features.any(0).any(-1))
    rows, columns = slice(y.min(), y.max() + 1), slice(x.min(), x.max() + 1)
    return (rows, columns), features[:, rows, columns].reshape(len(sprites), -1)


@cache
def _render_backdrop(scene: str, night: bool) -> Floats:
    """Render an empty scene: (N, N, 3) in [0, 1]."""
    return np.asarray(
        average_pool(
            render_scene(scene, night, 2 * CLASSIFIER_RESOLUTION)[None], CLASSIFIER_RESOLUTION
        )[0]
        / 255
    )
