"""Distribution-level statistics: Frechet distance, kernel distance and Inception Score.

These functions serve as `Metric.summary` for metrics that produce `StoredFeatures`. Videos from the
same prompt are correlated, so confidence intervals are computed by resampling whole prompts rather
than individual videos. Fixed classes are resampled within each prompt instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.evaluation.errors import TooFewVideosError
from demo_t2v.evaluation.measured_video import MeasuredVideo, StoredFeatures
from demo_t2v.evaluation.statistics import FIXED_CLASSES_NOTE, Estimate, compute_student_t_quantile

GROUPS: Final = 10
"""Number of groups into which the videos are split to estimate a confidence interval."""
T_QUANTILE: Final = 2.2622
"""97.5% quantile of Student's t with GROUPS - 1 degrees of freedom."""
SUBSETS: Final = 100
"""Number of pairs of random subsets over which the kernel distance is averaged."""
SUBSET_SIZE: Final = 1000
"""Number of feature vectors per subset, chosen to match published KID results."""
MIN_KERNEL_PROMPTS: Final = 4
"""Prompts per set that the kernel distance needs, so that half of them form a pair."""
SEED: Final = 2020
"""Seed that reproduces torch-fidelity's subsets and splits when each video has one frame."""
FRECHET: Final = {
    "covariance": "divisor N - 1, float64",
    "interval": f"delete-a-group jackknife, {GROUPS} groups of videos",
    "extrapolation": f"line over 1 / N of both sets, {GROUPS} groups of videos",
}
"""Settings of `compute_video_frechet_distance` that are recorded in result files."""
KERNEL: Final = {"kernel": "(x . y / D + 1)^3", "subsets": f"{SUBSETS}, of whole videos"}
"""Settings of `kernel_distance` that are recorded in result files."""
SPLITS: Final = {"splits": GROUPS, "interval": "Student's t over the splits"}
"""Settings of `inception_score` that are recorded in result files."""
_CHUNK_SIZE: Final = 1024  # vectors per read; a chunk always holds at least one whole video

Matrix = NDArray[np.float64]
Videos = Sequence[StoredFeatures]
Groups = list[list[MeasuredVideo]]


def compute_video_frechet_distance(
    metric: str, videos: Sequence[MeasuredVideo], real: Sequence[MeasuredVideo]
) -> Estimate:
    """Compute the Frechet distance between the features of generated and real videos.

    This is the squared distance between Gaussians fitted to the two feature sets (Dowson & Landau,
    "The Frechet distance between multivariate normal distributions", 1982, eq. 4; arXiv 1706.08500,
    eq. 6):

        d = |m1 - m2|^2 + tr(C1) + tr(C2) - 2 tr((C1 C2)^(1/2)).

    Raises TooFewVideosError if either set has fewer than two samples.
    """
    notes = []
    for label, rows in (("generated", videos), ("real", real)):
        features = _get_features(metric, rows)
        count = sum(item.shape[0] for item in features)
        if count < 2:
            raise TooFewVideosError(
                f"This metric requires at least 2 {label} samples, but got {count}."
            )
        width = features[0].shape[1]
        if len(features) <= width:  # count videos, not frames, as frames are correlated
            notes.append(
                f"only {len(features)} {label} videos for {width} feature dimensions, so the "
                "value is biased upward and its extrapolation is unreliable"
            )
    total = [_compute_moments(_get_features(metric, rows)) for rows in (videos, real)]
    value = _compute_frechet_from_moments(*total)
    extra = {"real videos": float(len(real))}
    design, prompts = videos[0].design, group_by_prompt(videos)
    units = (videos, real) if design.fixed_classes else (prompts, group_by_prompt(real))
    if min(map(len, units)) < 2 * GROUPS:
        unit = "videos" if design.fixed_classes else "distinct prompts"
        notes.append(f"a confidence interval requires at least {2 * GROUPS} {unit}")
        return Estimate(value, None, len(videos), extra, notes)
    if design.fixed_classes:
        groups = split_within_prompts(videos, GROUPS), split_within_prompts(real, GROUPS)
        notes.append(FIXED_CLASSES_NOTE)
    else:
        groups = split_in_pairs(videos, real, GROUPS)
        if len(videos) > 2 * len(prompts):
            notes.append(
                "if the prompts are the classes of the real videos, the interval and the "
                "extrapolation require a benchmark with fixed_classes=true"
            )
    left_out = [
        _compute_frechet_from_moments(
            total[0] - _compute_moments(_get_features(metric, first_set)),
            total[1] - _compute_moments(_get_features(metric, second_set)),
        )
        for first_set, second_set in zip(*groups, strict=True)
    ]
    interval, extrapolated = compute_jackknife_estimate(value, left_out)
    # Deleting a group must not change the content of one set relative to the other.
    if design.fixed_classes and any(len(prompt) % GROUPS for prompt in prompts):
        notes.append(f"no extrapolation because `repeats` is not a multiple of {GROUPS}")
    elif design.several_captions:
        notes.append("no extrapolation because the real videos have several captions each")
    else:
        extra["extrapolated to infinite N"] = extrapolated
    return Estimate(value, interval, len(videos), extra, notes)


def kernel_distance(
    metric: str, videos: Sequence[MeasuredVideo], real: Sequence[MeasuredVideo]
) -> Estimate:
    """Average the squared MMD over random subsets of the generated and real videos.

    The estimate is unbiased for any number of videos and can be negative. Each subset contains one
    video per prompt and at most half of the prompts.

    The confidence interval uses Student's t distribution. The variance of the estimate is the sum
    of the variance due to sampling the subsets and the variance due to sampling the prompts. The
    second term is the variance of the per-prompt contributions divided by the number of prompts,
    summed over the generated and real sets (Hoeffding, "A class of statistics with asymptotically
    normal distribution", 1948). The interval is conservative when the two distributions are equal.

    Raises TooFewVideosError if either set has fewer than 4 prompts.
    """
    video_sets = _group_by_prompt(metric, videos), _group_by_prompt(metric, real)
    num_prompts = min(map(len, video_sets))
    if num_prompts < MIN_KERNEL_PROMPTS:
        raise TooFewVideosError(
            f"This metric requires at least {MIN_KERNEL_PROMPTS} distinct prompts, but got "
            f"{num_prompts}."
        )
    frames = max(video.shape[0] for prompts in video_sets for prompt in prompts for video in prompt)
    size = max(2, min(SUBSET_SIZE // frames, num_prompts // 2))
    rng, repeats = np.random.RandomState(SEED), np.random.default_rng(SEED)
    values = []
    totals, uses = ([np.zeros(len(prompts)) for prompts in video_sets] for _ in range(2))
    for _ in range(SUBSETS):
        chosen = [rng.choice(len(prompts), size, replace=False) for prompts in video_sets]
        first_set, second_set = (
            [prompts[n][repeats.integers(len(prompts[n]))].read() for n in numbers]
            for prompts, numbers in zip(video_sets, chosen, strict=True)
        )
        value, *contributions = _compute_mmd_with_contributions(first_set, second_set)
        values.append(value)
        for total, use, numbers, item in zip(totals, uses, chosen, contributions, strict=True):
            total[numbers] += item
            use[numbers] += 1
    variance = np.var(values, ddof=1) / SUBSETS
    for total, use in zip(totals, uses, strict=True):
        variance += np.var(total[use > 0] / use[use > 0], ddof=1) / len(total)
    value, half_width = (
        float(np.mean(values)),
        compute_student_t_quantile(num_prompts - 1) * float(np.sqrt(variance)),
    )
    extra = {"real videos": float(len(real)), "videos of a subset": float(size)}
    notes: Sequence[str] = ()
    if videos[0].design.fixed_classes or len(videos) > 2 * len(video_sets[0]):
        notes = ["biased downward if the prompts are the classes of the real videos"]
    return Estimate(value, (value - half_width, value + half_width), len(videos), extra, notes)


def inception_score(
    metric: str, videos: Sequence[MeasuredVideo], _real: Sequence[MeasuredVideo] = ()
) -> Estimate:
    """Compute the Inception Score from the videos' logits, averaged over ten splits.

    All frames of a video go into the same split. The confidence interval is a Student's t interval
    over the scores of the splits. Videos that share a prompt make the splits correlated, so the
    interval is widened for a few duplicates, and omitted for repeats unless the prompts are fixed
    classes. Raises TooFewVideosError if there are fewer videos than splits.
    """

    def score(split: Sequence[MeasuredVideo]) -> float:
        parts = [features.read() for features in _get_features(metric, split)]
        return inception_score_from_logits(np.concatenate(parts))

    logits = _get_features(metric, videos)
    if len(logits) < GROUPS:
        raise TooFewVideosError(
            f"This metric requires at least {GROUPS} videos, but got {len(logits)}."
        )
    order = np.random.RandomState(SEED).permutation(len(logits))
    bounds = [number * len(logits) // GROUPS for number in range(GROUPS + 1)]
    scores = [score([videos[n] for n in order[start:stop]]) for start, stop in pairwise(bounds)]
    value = float(np.mean(scores))
    notes = []
    frames = sum(item.shape[0] for item in logits) // GROUPS
    if frames < 1000:
        notes.append(
            f"only {frames} frames per split, fewer than the number of classes, so the score is "
            "biased downward"
        )
    prompts = group_by_prompt(videos)
    if videos[0].design.fixed_classes:
        scores = [score(split) for split in split_within_prompts(videos, GROUPS)]
        design_effect = 1.0
        notes.append(FIXED_CLASSES_NOTE)
    elif len(videos) < 2 * len(prompts):  # at worst, the videos of a prompt are identical
        design_effect = sum(len(prompt) ** 2 for prompt in prompts) / len(videos)
    else:
        notes.append("no confidence interval because some videos share a prompt")
        return Estimate(value, None, len(logits), {}, notes)
    error = T_QUANTILE * float(np.std(scores, ddof=1)) / (GROUPS / design_effect) ** 0.5
    return Estimate(value, (max(1.0, value - error), value + error), len(logits), {}, notes)


def frechet_distance(
    mean: Matrix, covariance: Matrix, other_mean: Matrix, other_covariance: Matrix
) -> float:
    """Compute the Frechet distance between Gaussians with means (D,) and covariances (D, D).

    tr((C1 C2)^(1/2)) equals the sum of the singular values of F1^T F2, where C = F F^T. This
    identity also holds for singular covariances.
    """
    try:
        product = np.linalg.cholesky(covariance).T @ np.linalg.cholesky(other_covariance)
        root = np.sqrt(np.linalg.eigvalsh(product.T @ product).clip(0)).sum()
    except np.linalg.LinAlgError:  # slower, but accurate for singular values near 0
        product = _factorize_covariance(covariance).T @ _factorize_covariance(other_covariance)
        root = np.linalg.svd(product, compute_uv=False).sum()
    difference = mean - other_mean
    traces = np.trace(covariance) + np.trace(other_covariance)
    return float(difference @ difference + traces - 2 * root)


def compute_jackknife_estimate(
    value: float, left_out: Sequence[float]
) -> tuple[tuple[float, float], float]:
    """Compute a distance's 95% confidence interval and its extrapolation to infinite sample size.

    `left_out` holds GROUPS distances, each recomputed with one group of videos removed
    (delete-a-group jackknife). The interval uses Student's t distribution. We avoid the bootstrap
    because duplicated videos inflate the distance.

    The bias of the distance is proportional to 1 / N for N samples (arXiv 1911.07023, Section 4).
    To extrapolate, we fit a line in 1 / N through the full-sample distance and the mean of
    `left_out`, and evaluate the line at 1 / N = 0.
    """
    values = np.array(left_out)
    fraction = (len(values) - 1) / len(values)
    error = T_QUANTILE * np.sqrt(fraction * np.square(values - values.mean()).sum())
    extrapolated = (value - fraction * values.mean()) / (1 - fraction)
    return (max(0.0, float(value - error)), float(value + error)), float(extrapolated)


def _compute_mmd_with_contributions(
    first_set: Sequence[Matrix], second_set: Sequence[Matrix]
) -> tuple[float, Matrix, Matrix]:
    """Compute the unbiased squared MMD between two sets of videos with features (n, D) each.

    The kernel is (x . y / D + 1)^3 (arXiv 1801.01401, eq. 4 and Section 4). Pairs of vectors from
    the same video are excluded because they are not independent. Returns the estimate and
    the contribution of each video in either set.
    """
    cross = _polynomial_kernel(np.concatenate(first_set), np.concatenate(second_set))
    value, contributions = 0.0, []
    for videos, across in ((first_set, cross.mean(axis=1)), (second_set, cross.mean(axis=0))):
        vectors = np.concatenate(videos)
        owners = np.repeat(np.arange(len(videos)), [len(video) for video in videos])
        kernel, is_pair = _polynomial_kernel(vectors, vectors), owners[:, None] != owners
        value += kernel[is_pair].mean()
        terms = kernel.mean(axis=1, where=is_pair) - across
        contributions.append(2 * np.bincount(owners, terms) / np.bincount(owners))
    return float(value - 2 * cross.mean()), contributions[0], contributions[1]


def inception_score_from_logits(logits: Matrix) -> float:
    """Compute exp(E_x KL(p(y|x) || p(y))) from logits (N, C).

    The score ranges from 1, when all samples have the same class distribution, to C (arXiv
    1606.03498, Section 4).
    """
    logits = logits - logits.max(axis=1, keepdims=True)
    log_p = logits - np.log(np.exp(logits).sum(axis=1, keepdims=True))
    p = np.exp(log_p)
    # Classes with zero probability contribute nothing, since x log x tends to 0.
    log_mean = np.log(np.maximum(p.mean(axis=0), np.finfo(np.float64).tiny))
    return float(np.exp((p * (log_p - log_mean)).sum(axis=1).mean()))


def _get_features(metric: str, videos: Sequence[MeasuredVideo]) -> list[StoredFeatures]:
    return [row.findings[metric].value for row in videos]


def _group_by_prompt(metric: str, videos: Sequence[MeasuredVideo]) -> list[list[StoredFeatures]]:
    """Group the videos' features by prompt."""
    return [_get_features(metric, prompt) for prompt in group_by_prompt(videos)]


def _iter_chunks(videos: Videos) -> Iterator[Matrix]:
    """Yield the feature vectors in chunks of about `_CHUNK_SIZE`, without splitting a video."""
    size = max(1, _CHUNK_SIZE // max(video.shape[0] for video in videos))
    for start in range(0, len(videos), size):
        yield np.concatenate([video.read() for video in videos[start : start + size]])


def _compute_moments(videos: Videos) -> Matrix:
    """Sum (1, x)^T (1, x) over all vectors x (D,), giving a (D + 1, D + 1) matrix.

    The matrix holds the count, the sum and the second moments of the vectors. Adding two such
    matrices merges their feature sets, and subtracting one from another removes a subset.
    """
    with_ones = (np.pad(part, ((0, 0), (1, 0)), constant_values=1) for part in _iter_chunks(videos))
    return reduce(np.add, (part.T @ part for part in with_ones))


def _compute_frechet_from_moments(first: Matrix, second: Matrix) -> float:
    """Compute the Frechet distance between two sets from their moment matrices."""
    return frechet_distance(
        *_compute_mean_and_covariance(first), *_compute_mean_and_covariance(second)
    )


def _compute_mean_and_covariance(moments: Matrix) -> tuple[Matrix, Matrix]:
    """Return the mean (D,) and the unbiased covariance (D, D)."""
    count, total = moments[0, 0], moments[0, 1:]
    return total / count, (moments[1:, 1:] - np.outer(total, total) / count) / (count - 1)


def _factorize_covariance(covariance: Matrix) -> Matrix:
    """Return F (D, D) such that F F^T = C."""
    values, vectors = np.linalg.eigh(covariance)
    factor: Matrix = vectors * np.sqrt(np.maximum(values, 0))
    return factor


def _polynomial_kernel(first_set: Matrix, second_set: Matrix) -> Matrix:
    kernel: Matrix = (first_set @ second_set.T / first_set.shape[1] + 1) ** 3
    return kernel


def group_by_prompt(videos: Sequence[MeasuredVideo]) -> Groups:
    """Group the videos by prompt. A video without a prompt forms its own group."""
    groups: dict[str | int, list[MeasuredVideo]] = {}
    for index, video in enumerate(videos):
        groups.setdefault(video.prompt or index, []).append(video)
    return [*groups.values()]


def split_within_prompts(videos: Sequence[MeasuredVideo], count: int) -> Groups:
    """Split the videos into `count` groups that have equal fractions of every prompt.

    Real videos are sorted by path, so classes that are named in the paths are also split evenly.
    """
    ordered = [video for prompt in group_by_prompt(videos) for video in prompt]
    return [ordered[start::count] for start in range(count)]


def split_in_pairs(
    videos: Sequence[MeasuredVideo], real: Sequence[MeasuredVideo], count: int
) -> tuple[Groups, Groups]:
    """Split both sets into `count` groups of whole prompts.

    A real video joins the group of its caption. Deleting only one video of such a pair would add a
    difference in content, which the extrapolation would mistake for bias.
    """
    groups, unpaired = _split_between_prompts(videos, count), _split_between_prompts(real, count)
    indices = {video.prompt: index for index, group in enumerate(groups) for video in group}
    captions = [video.design.captions.get(video.name, "") for video in real]
    repeats, remainder = divmod(len(videos), len(real))
    has_duplicates = len({len(prompt) for prompt in group_by_prompt(videos)}) > 1
    is_mostly_distinct = len(real) / 2 < len(indices) < len(group_by_prompt(real))
    if has_duplicates and is_mostly_distinct and not remainder and not any(captions):
        captions = [video.prompt for video in videos[::repeats]]  # pair by position
    partners = {id(v): indices[c] for v, c in zip(real, captions, strict=True) if c}
    paired: Groups = [[] for _ in groups]
    for index, group in enumerate(unpaired):
        for video in group:
            paired[partners.get(id(video), index)].append(video)
    return groups, paired if all(paired) else unpaired


def _split_between_prompts(videos: Sequence[MeasuredVideo], count: int) -> Groups:
    """Split the prompts at random, in the same way for any two sets with equally many prompts."""
    prompts = group_by_prompt(videos)
    order = np.random.default_rng(0).permutation(len(prompts))
    return [
        [video for number in group for video in prompts[number]]
        for group in np.array_split(order, count)
    ]
