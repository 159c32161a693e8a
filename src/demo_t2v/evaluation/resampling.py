"""Split videos into the groups that confidence intervals and extrapolations are based on."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from demo_t2v.evaluation.measured_video import MeasuredVideo

Groups = list[list[MeasuredVideo]]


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
