"""The tokenizer of the `clip` task, which is trained again at every start and on every rank."""

import pytest

from demo_t2v.core.messages import warn_once
from demo_t2v.training.data.stills import open_frame_samples
from demo_t2v.training.tasks import clip
from helpers import stages
from helpers.datasets import dataset

CAPTIONS = [f"A {word} moves" for word in ("cat", "CAR", "cab", "bus", "bug", "café", "cafè")]


@pytest.mark.parametrize(("limit", "size"), [(600, 529), (276, 524)])
def test_equally_frequent_words_always_get_the_same_ids(limit, size):
    first, *others = (clip.train_tokenizer(CAPTIONS, limit, 24).get_vocab() for _ in range(5))
    assert all(other == first for other in others)
    assert len(first) == size  # as in 0.13, whose checkpoints have one embedding per token


@pytest.mark.parametrize(
    ("kind", "ranks", "warns"), [("shards", 2, True), ("shards", 1, False), ("sprites", 2, False)]
)
def test_ranks_that_see_different_captions_get_a_warning(
    world, tmp_path, monkeypatch, caplog, kind, ranks, warns
):
    warn_once.cache_clear()
    monkeypatch.setattr(clip, "TOKENIZER_SAMPLES", 1)
    monkeypatch.setattr(clip, "get_world_size", lambda: ranks)
    config = stages.load(tmp_path, stages.CLIP | {"train_dataset": dataset(world, kind)}, "run")
    clip.build_tokenizer(config, config.model["text_config"], open_frame_samples(config))
    assert ("their token ids may differ" in caplog.text) == warns
