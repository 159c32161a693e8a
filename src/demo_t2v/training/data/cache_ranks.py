"""Coordinate the ranks of a run while its feature caches are checked and encoded."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from pathlib import Path

from demo_t2v.core.errors import CommandStopped
from demo_t2v.core.launch import (
    get_local_rank,
    get_local_world_size,
    get_rank,
    get_world_size,
    is_multi_node,
)
from demo_t2v.core.messages import inform
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.cache_staleness import CacheChecker
from demo_t2v.training.data.cache_writer import CacheWriter, OnClip
from demo_t2v.training.data.row_summaries import log_summaries_before_encoding
from demo_t2v.training.data.sources import log_bad_videos
from demo_t2v.training.distributed.store import STOPPED, RankMessages, get_node_name


def complete_caches_once_per_node(config: DenoiserTrainConfig, on_clip: OnClip | None) -> None:
    """Complete the cache of each dataset on local rank 0, while the node's other ranks wait."""
    messages = RankMessages()
    node_is_done = f"done/{get_node_name()}"
    if get_local_rank() != 0 and get_world_size() > 1:
        if not messages.receive(node_is_done):
            raise CommandStopped(STOPPED)
        return
    is_done = False
    try:
        _complete_caches(config, messages, on_clip)
        is_done = True
    finally:
        messages.send(node_is_done, is_done)


def _complete_caches(
    config: DenoiserTrainConfig, messages: RankMessages, on_clip: OnClip | None
) -> None:
    """Check the caches of all datasets, so that a refusal comes first, and then encode them."""
    configs = config.split_by_dataset()
    checkers = [_check_once(item, index, messages) for index, item in enumerate(configs)]
    log_summaries_before_encoding(config, checkers)
    for item, checker in zip(configs, checkers, strict=True):
        if checker.chunks.bad is not None and checker.stale_chunks:
            log_bad_videos(checker.chunks.bad)
        if get_local_world_size() > 1 and len(checker.stale_chunks) > 1:
            inform(
                "Only one process per node encodes the clips, so any other GPUs are idle. To use "
                "them, first run one `demo-t2v data encode` process per GPU, each with its own "
                "CUDA_VISIBLE_DEVICES."
            )
        CacheWriter(item, checker).write_missing_features(on_clip)


def _check_once(config: DenoiserTrainConfig, index: int, messages: RankMessages) -> CacheChecker:
    """Check a cache on rank 0. Other nodes skip the chunks whose files rank 0 found up to date."""
    assert config.latents is not None
    if not is_multi_node():
        return CacheChecker(config)
    topic = f"checked/{index}"
    if get_rank() == 0:
        checker = CacheChecker(config)
        stamps = _stamp_chunks(config.latents)
        for number in checker.stale_chunks:
            stamps.pop(str(number), None)
        messages.send(topic, stamps)
        return checker
    checked_stamps = messages.receive(topic)
    own_stamps = _stamp_chunks(config.latents)

    def is_checked(number: int) -> bool:
        key = str(number)
        return key in own_stamps and own_stamps[key] == checked_stamps.get(key)

    return CacheChecker(config, is_checked)


def _stamp_chunks(folder: Path) -> dict[str, int]:
    """Sum up each chunk's file times, which differ if a node has a cache of its own."""
    stamps = Counter[str]()
    for file in folder.glob("[0-9]*.*.safetensors"):
        with suppress(OSError, ValueError):
            number = int(file.name.partition(".")[0])
            stamps[str(number)] += file.stat().st_mtime_ns
    return dict(stamps)
