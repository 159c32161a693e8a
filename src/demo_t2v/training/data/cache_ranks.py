"""Check a feature cache on rank 0, and share the result with the other nodes."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from pathlib import Path

from demo_t2v.core.launch import (
    get_rank,
    is_multi_node,
)
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.cache_writer import CacheWriter
from demo_t2v.training.distributed.store import RankMessages


def check_once(config: DenoiserTrainConfig, index: int, messages: RankMessages) -> CacheWriter:
    """Check a cache on rank 0. Other nodes skip the chunks whose files rank 0 found up to date."""
    assert config.latents is not None
    folder, topic = config.latents, f"checked/{index}"
    if get_rank() != 0 and is_multi_node():
        checked, stamps = messages.receive(topic), _stamp_chunks(folder)
        return CacheWriter(config, lambda n: checked.get(str(n), False) == stamps.get(str(n)))
    cache = CacheWriter(config)
    if is_multi_node():
        incomplete = {*map(str, cache.incomplete)}
        messages.send(
            topic, {n: s for n, s in _stamp_chunks(folder).items() if n not in incomplete}
        )
    return cache


def _stamp_chunks(folder: Path) -> dict[str, int]:
    """Sum up each chunk's file times, which differ if a node has a cache of its own."""
    stamps = Counter[str]()
    for file in folder.glob("[0-9]*.*.safetensors"):
        with suppress(OSError, ValueError):
            stamps[str(int(file.name.partition(".")[0]))] += file.stat().st_mtime_ns
    return stamps
