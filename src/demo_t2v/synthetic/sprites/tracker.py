"""Tracks the object in a `sprites` video by matching each frame against the sprite sheet."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.scene import (
    CLASSIFIER_RESOLUTION,
    Floats,
    Scene,
    average_pool,
    expand_background,
)
from demo_t2v.synthetic.sprites.renderer import OBJECTS, Trajectory, render_sprite
from demo_t2v.synthetic.template_matching import (
    compute_frame_features,
    compute_sprite_features,
    extract_windows,
    to_pixel_coordinates,
)

COARSE: Final = 16
"""Resolution of the coarse search, which tests every object."""
FINE: Final = CLASSIFIER_RESOLUTION
"""Resolution of the fine search, which tests only the best candidates from the coarse search."""
SIZES: Final = tuple(0.21 * 1.15**step for step in range(9))  # 0.21 ... 0.64
ANGLES: Final = {COARSE: tuple(range(0, 360, 24)), FINE: tuple(range(0, 360, 15))}
SHIFTS: Final = {COARSE: 1, FINE: 2}  # search radius in pixels around the estimated center
CANDIDATES: Final = 4
ANGLE_STEP_COST: Final = 0.05  # penalty for a 45-degree rotation between two frames
SIZE_STEP_COST: Final = 0.02  # penalty for a size change of one grid step
_DELTAS: Final = np.diag([0.01, 0.01, 0.01, 4.0])  # finite differences in x, y, size and angle


MatchedPath = tuple[Trajectory, NDArray[np.float64]]
"""A trajectory, and the fraction (at most 1) of each frame's foreground that it explains, (F,)."""


@dataclass(frozen=True)
class ObjectMatch:
    """Template-matching scores for every pose of one object, over a video of F frames."""

    scene: Scene
    thing: str
    centres: NDArray[np.float64]
    """The center (y, x) of each frame's search grid as fractions of the frame size, (F, 2)."""
    shares: Floats
    """The fraction of the foreground that each pose explains, of shape (F, V, V, A, S).

    The poses cover a V x V grid of shifts, A angles and S sizes.
    """

    @cached_property
    def best_path(self) -> MatchedPath:
        """The most likely path, interpolated between grid points."""
        return self._refine_path(_find_viterbi_path(self.shares.max((1, 2)).astype(np.float64)))

    @cached_property
    def fitted_path(self) -> MatchedPath:
        """The most likely path, refined by fitting it to the pixels."""
        return self.fit(self.best_path[0])

    def fit(self, track: Trajectory) -> MatchedPath:
        """Fit a trajectory to the pixels with two Gauss-Newton steps per frame."""
        poses = np.stack([track.x, track.y, track.size, track.angle], 1)  # (F, 4)
        difference = self.scene.difference.astype(np.float64)
        residual = difference - self._render_differences(poses)  # (F, N, N, 3)
        for _ in range(2):
            near = (poses[:, None] + _DELTAS).reshape(-1, 4)  # (F * 4, 4)
            sprites = self._render_differences(near).reshape(
                -1, 4, *residual.shape[1:]
            )  # (F, 4, N, N, 3)
            jacobian = sprites - difference[:, None] + residual[:, None]
            trial = poses + np.stack([*map(_solve_gauss_newton_step, jacobian, residual)]) @ _DELTAS
            trial_residual = difference - self._render_differences(trial)
            better = _sum_of_squares(trial_residual) < _sum_of_squares(residual)
            poses[better], residual[better] = trial[better], trial_residual[better]
        shares = (_sum_of_squares(difference) - _sum_of_squares(residual)) / self.scene.energy
        return Trajectory(*poses.T), shares

    def _render_differences(self, poses: NDArray[np.float64]) -> NDArray[np.float64]:
        """Render poses and return the difference between each rendering and the background.

        Each row of `poses` (P, 4) holds x, y, size and angle. The result is S = P - a B (see
        `template_matching`), with shape (P, N, N, 3).
        """
        rendered = _render_poses(
            self.thing, [(x, y, max(size, 0.05), turn) for x, y, size, turn in poses]
        )
        sprites = (
            average_pool(rendered.astype(np.float32), CLASSIFIER_RESOLUTION).astype(np.float64)
            / 255
        )
        return np.asarray(
            sprites[..., :3] - sprites[..., 3:] * expand_background(self.scene.backdrop)
        )

    def find_path_near_angles(self, angles: NDArray[np.float64]) -> MatchedPath:
        """Find the best path within one grid step (15 degrees) of the given angles (F,)."""
        count, _, _, steps, sizes = self.shares.shape
        near = np.rint(angles / (360 / steps)).astype(np.int64)[:, None] + (-1, 0, 1)  # (F, 3)
        near %= steps
        shares = np.take_along_axis(self.shares.max((1, 2)), near[..., None], 1)  # (F, 3, S)
        step, size = np.divmod(shares.reshape(count, -1).argmax(1), sizes)
        return self._refine_path(np.stack([near[np.arange(count), step], size], 1))

    def _refine_path(self, poses: NDArray[np.int64]) -> MatchedPath:
        """Find the best shift for each frame's angle and size indices (F, 2), and return the path.

        Along each axis, the optimum is refined by fitting a parabola through the neighboring grid
        points.
        """
        count, window, _, angles, _ = self.shares.shape
        frame = np.arange(count)
        shifts = self.shares[frame, :, :, poses[:, 0], poses[:, 1]].reshape(count, -1).argmax(1)
        index = np.stack(
            [*np.divmod(shifts, window), poses[:, 0], poses[:, 1]], 1
        )  # y, x, angle, size
        share = self.shares[(frame, *index.T)].astype(np.float64)
        offset, peak = np.zeros((count, 4)), share.copy()
        limits = np.array(self.shares.shape[1:])
        inside = (index > 0) & (index < limits - 1)  # has two neighbors
        inside[:, 2] = True  # angles wrap around
        for axis, step in enumerate(np.eye(4, dtype=np.int64)):
            before, after = (
                self.shares[(frame, *((index + delta) % limits).T)] for delta in (-step, step)
            )
            curvature = np.maximum(2 * share - before - after, 1e-6)
            shift = np.clip((after - before) / (2 * curvature), -0.5, 0.5)
            offset[:, axis] = np.where(inside[:, axis], shift, 0)
            peak += 0.5 * curvature * offset[:, axis] ** 2
        y, x = (
            (to_pixel_coordinates(self.centres, FINE) + index[:, :2] - SHIFTS[FINE] + offset[:, :2])
            / FINE
        ).T
        turn = np.unwrap((index[:, 2] + offset[:, 2]) * (360 / angles), period=360)
        turn -= 360 * np.rint(turn[0] / 360)
        size = SIZES[0] * (SIZES[1] / SIZES[0]) ** (index[:, 3] + offset[:, 3])
        return Trajectory(x, y, size, turn), np.minimum(peak, 1.0)


def find_objects(scene: Scene) -> tuple[ObjectMatch, ObjectMatch]:
    """Find the two objects whose match scores, summed over all frames, are the highest."""
    windows = extract_windows(compute_frame_features(scene, COARSE), scene.centers, SHIFTS[COARSE])
    coarse = np.stack(
        [_score_poses(windows, object_name).max((3, 4)) for object_name in OBJECTS]
    )  # (T, F, V, V)
    features = compute_frame_features(scene, FINE)
    matches = []
    for index in np.argsort(-_sum_positive_scores(coarse.max((2, 3))))[:CANDIDATES]:
        centers = _find_best_centers(coarse[index], scene.centers)
        shares = _score_poses(extract_windows(features, centers, SHIFTS[FINE]), OBJECTS[index])
        matches.append(ObjectMatch(scene, OBJECTS[index], centers, shares))
    matches.sort(key=lambda match: -_sum_positive_scores(match.best_path[1]))
    first, second = sorted(
        matches[:2], key=lambda match: -_sum_positive_scores(match.fitted_path[1])
    )
    return first, second


def _sum_positive_scores(shares: NDArray[Any]) -> NDArray[np.float64]:
    """Sum the positive match scores over the last axis."""
    return np.asarray(np.clip(shares, 0, None).sum(-1), dtype=np.float64)


@cache
def _compute_pose_features(thing: str, side: int) -> Floats:
    """Compute the features of an object's centered poses: (A * S, side * side * 9)."""
    poses = _render_poses(
        thing, [(0.5, 0.5, size, angle) for angle in ANGLES[side] for size in SIZES]
    )
    return compute_sprite_features(poses, side)


def _render_poses(
    thing: str, poses: Iterable[tuple[float, float, float, float]]
) -> NDArray[np.uint8]:
    """Render (x, y, size, angle) poses as premultiplied RGBA: (P, H, W, 4)."""
    return np.stack([render_sprite(thing, *pose, 2 * CLASSIFIER_RESOLUTION) for pose in poses])


def _solve_gauss_newton_step(
    jacobian: NDArray[np.float64], residual: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Solve for a step (4,) in units of `_DELTAS`, given a Jacobian of shape (4, N, N, 3)."""
    jacobian = np.ascontiguousarray(jacobian.reshape(len(jacobian), -1).T)
    normal = jacobian.T @ jacobian
    normal += np.diag(0.01 * normal.diagonal() + 1e-6)
    return np.asarray(np.clip(np.linalg.solve(normal, jacobian.T @ residual.ravel()), -4, 4))


def _sum_of_squares(pixels: NDArray[np.float64]) -> NDArray[np.float64]:
    """Compute the sum of squares of each frame: (F, N, N, 3) -> (F,)."""
    return np.asarray((pixels**2).sum((1, 2, 3)))


def _score_poses(windows: Floats, thing: str) -> Floats:
    """Score every pose in every window: (F, V, V, N, N, 9) -> (F, V, V, A, S)."""
    resolution = windows.shape[3]
    features = _compute_pose_features(thing, resolution)
    scores = windows.reshape(-1, features.shape[1]) @ features.T
    return scores.reshape(*windows.shape[:3], len(ANGLES[resolution]), len(SIZES))


def _find_best_centers(shares: Floats, centres: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return each frame's best center (F, 2) according to the coarse search scores (F, V, V)."""
    best = shares.reshape(len(shares), -1).argmax(1)
    shift = np.stack(np.divmod(best, shares.shape[1]), 1) - SHIFTS[COARSE]
    return np.asarray((to_pixel_coordinates(centres, COARSE) + shift) / COARSE, dtype=np.float64)


def _find_viterbi_path(shares: NDArray[np.float64]) -> NDArray[np.int64]:
    """Find the most likely sequence of angle and size indices (F, 2) with the Viterbi algorithm.

    The sequence maximizes the sum of the scores (F, A, S) minus the transition costs.
    """
    count, angles, sizes = shares.shape
    cost = _compute_transition_costs(angles, sizes)
    flat = np.clip(shares.reshape(count, -1), -1, None)
    total, predecessors = flat[0], []
    for frame in flat[1:]:
        scores = total[:, None] - cost  # (from, to)
        predecessors.append(scores.argmax(0))
        total = scores.max(0) + frame
    path = [int(total.argmax())]
    for best in reversed(predecessors):
        path.append(int(best[path[-1]]))
    return np.stack(np.divmod(np.array(path[::-1]), sizes), 1)


@cache
def _compute_transition_costs(angles: int, sizes: int) -> NDArray[np.float64]:
    """Return the transition costs between all A * S poses: (A * S, A * S)."""
    a, s = (grid.ravel() for grid in np.indices((angles, sizes)))
    turn = np.abs(a[:, None] - a)
    turn = np.minimum(turn, angles - turn) * (360 / angles)
    cost = ANGLE_STEP_COST * (turn / 45) ** 2 + SIZE_STEP_COST * (s[:, None] - s) ** 2
    return np.asarray(cost)
