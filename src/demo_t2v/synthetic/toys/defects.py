"""Finds the frames of a `toys` video in which the character is duplicated or missing.

The classifier tolerates a few defective frames and a faint second character. This module applies a
stricter check: it renders the matched character for each frame and compares the rendering with the
frame. A character that enters or leaves through the edge of the frame is not a defect.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import render_pyramid
from demo_t2v.synthetic.scene import CLASSIFIER_RESOLUTION, Floats, Scene, average_pool
from demo_t2v.synthetic.template_matching import compute_frame_features
from demo_t2v.synthetic.toys.renderer import load_sprite
from demo_t2v.synthetic.toys.tracker import CharacterMatch, match_character

MIN_OPACITY: Final = 0.7
"""A character whose estimated opacity is below this threshold counts as missing."""
MIN_EXPLAINED: Final = 0.5
"""The character counts as missing if it explains less than this fraction of the foreground."""
MIN_INSIDE: Final = 0.15
"""Opacity is measured only if at least this fraction of the character is inside the frame."""
MAX_INSIDE_AT_EXIT: Final = 0.5
"""Threshold for deciding that a character has left the frame rather than vanished.

An absence is not a defect if at most this fraction of the character is inside the frame immediately
before and after the absence.
"""
MIN_CONTRAST: Final = 0.07
"""Minimum difference from the background for a pixel to count as foreground (colors in [0, 1])."""
MAX_STRAY_AREA: Final = 0.15
MAX_STRAY_ENERGY: Final = 0.04
"""Limits on the area and squared contrast of the foreground outside the character.

Both limits are relative to the character's own area and squared contrast. A frame that exceeds both
is considered to contain a duplicate character. For reference, a half-transparent copy has 25% of
the character's squared contrast.
"""
_EDGE_MARGIN: Final = 0.25
"""A character within this distance of the edge (a fraction of the frame size) counts as cropped."""

_Pose = tuple[int, float, float, float, float, float]


@dataclass(frozen=True)
class Defects:
    """Indices of the defective frames of a video. Truthy if any frame is defective."""

    doubled: tuple[int, ...] = ()
    """Frames that contain a stray shape, such as a second character, even if half-transparent."""
    missing: tuple[int, ...] = ()
    """Frames in which the character is absent or half-transparent."""

    def __bool__(self) -> bool:
        return bool(self.doubled or self.missing)


def find_defects(scene: Scene, match: CharacterMatch) -> Defects:
    """Find the frames of `scene` in which the matched character is duplicated or missing."""
    poses, explained = _refine_at_edges(scene, match)
    sprites = _render_poses(poses)  # (F, N, N, 4)
    alpha = sprites[..., 3]
    centered = _render_poses([(cell, 0.5, 0.5, *shape) for cell, _, _, *shape in poses])  # type: ignore[misc]
    area = centered[..., 3].sum((1, 2))
    inside = alpha.sum((1, 2)) / area

    # Estimate the opacity by least squares, as the factor that best scales the expected difference
    # from the background to the observed difference.
    expected = sprites[..., :3] - alpha[..., None] * scene.backdrop
    energy = (expected**2).sum((1, 2, 3))
    opacity = (expected * scene.difference).sum((1, 2, 3)) / (energy + 1e-6)
    present = (opacity >= MIN_OPACITY) & (inside >= MIN_INSIDE)
    # A faded character can be mistaken for a smaller opaque sprite. Such a match has a low score,
    # so check the score as well.
    present &= (explained >= MIN_EXPLAINED) | (inside <= MAX_INSIDE_AT_EXIT)

    stray = _find_stray_pixels(scene, alpha)
    stray_energy = (stray * (scene.difference**2).sum(-1)).sum((1, 2))
    doubled = stray.sum((1, 2)) > MAX_STRAY_AREA * area
    doubled &= stray_energy * inside >= MAX_STRAY_ENERGY * energy
    return Defects(tuple(np.flatnonzero(doubled).tolist()), _find_missing_frames(present, inside))


def _refine_at_edges(
    scene: Scene, match: CharacterMatch
) -> tuple[list[_Pose], NDArray[np.float64]]:
    """Return each frame's pose and score, extending the search outward if the character is cropped.

    The tracker searches around the centroid of the visible pixels. If the edge of the frame crops
    the character, this centroid is biased toward the center of the frame.
    """
    poses, best = list(match.track.iter_poses()), match.share.copy()
    outward = (scene.centers > 1 - _EDGE_MARGIN).astype(float) - (
        scene.centers < _EDGE_MARGIN
    )  # (F, 2)
    indices = np.flatnonzero(outward.any(1) & (best < 0.9))
    if not len(indices):
        return poses, best
    factors = compute_frame_features(scene, CLASSIFIER_RESOLUTION)[indices]
    for distance in (0, 4 / CLASSIFIER_RESOLUTION):
        centers = (scene.centers + distance * outward)[indices]
        retry = match_character(match.figure, factors, centers)
        for index, pose, score in zip(indices, retry.track.iter_poses(), retry.share, strict=True):
            if score > best[index]:
                poses[index], best[index] = pose, score
    return poses, best


def _render_poses(poses: list[_Pose]) -> Floats:
    """Render poses with premultiplied alpha: (F, N, N, 4) in [0, 1]."""
    sprites = [
        render_pyramid(load_sprite(int(cell)), x, y, size, angle, 2 * CLASSIFIER_RESOLUTION, width)
        for cell, x, y, size, angle, width in poses
    ]
    return average_pool(
        np.asarray(np.stack(sprites) / 255, dtype=np.float32), CLASSIFIER_RESOLUTION
    )


def _find_stray_pixels(scene: Scene, alpha: Floats) -> NDArray[np.bool_]:
    """Return the mask (F, N, N) of foreground pixels that are not next to the character."""
    contrast = np.abs(scene.difference).max(-1)
    noise = np.median(contrast, axis=(1, 2), keepdims=True)
    foreground = contrast > np.maximum(MIN_CONTRAST, 3 * noise)
    stray = foreground & ~_extract_neighborhoods(alpha > 0.1, 3).any((-1, -2))
    # A morphological opening removes the thin errors along the edges of the scenery.
    cores = np.asarray(sliding_window_view(stray, (2, 2), (1, 2)).all((-1, -2)))
    return np.asarray(_extract_neighborhoods(cores, 2).any((-1, -2)))


def _extract_neighborhoods(masks: NDArray[np.bool_], size: int) -> NDArray[np.bool_]:
    """Pad `masks` (F, H, W) by one pixel and return all windows of `size` x `size` pixels."""
    return sliding_window_view(np.pad(masks, ((0, 0), (1, 1), (1, 1))), (size, size), (1, 2))


def _find_missing_frames(present: NDArray[np.bool_], inside: Floats) -> tuple[int, ...]:
    """Return the frames in which the character is missing, excluding exits through an edge."""
    missing: list[int] = []
    for is_present, group in groupby(range(len(present)), key=lambda frame: present[frame]):
        if is_present:
            continue
        gap = list(group)
        neighbors = [index for index in (gap[0] - 1, gap[-1] + 1) if 0 <= index < len(present)]
        if not neighbors or (inside[neighbors] > MAX_INSIDE_AT_EXIT).any():
            missing += gap
    return tuple(missing)
