"""The tokenizer of the `clip` task, which is trained again at every start and on every rank."""

import pytest

from demo_t2v.training.data import samples
from demo_t2v.training.tasks import clip
from helpers import stages
from helpers.datasets import dataset

CAPTIONS = [f"A {word} moves" for word in ("cat", "CAR", "cab", "bus", "bug", "café", "cafè")]


@pytest.mark.parametrize(("limit", "size"), [(600, 529), (276, 524)])
def test_equally_frequent_words_always_get_the_same_ids(limit, size):
    first, *others = (clip.train_tokenizer(CAPTIONS, limit, 24).get_vocab() for _ in range(5))
    assert all(other == first for other in others)
    assert len(first) == size  # as in 0.13, whose checkpoints have one embedding per token


def test_all_ranks_train_the_tokenizer_of_a_single_process(world, tmp_path, monkeypatch):
    monkeypatch.setattr(clip, "TOKENIZER_SAMPLES", 4)
    keys = {"train_dataset": dataset(world, "shards"), "batch_size": 2}
    config = stages.load(tmp_path, stages.CLIP | keys, "run")
    vocabularies = []
    for rank, ranks in ((0, 1), (0, 2), (1, 2)):
        for module in (clip, samples):
            monkeypatch.setattr(module, "get_world_size", lambda ranks=ranks: ranks)
        monkeypatch.setattr(samples, "get_rank", lambda rank=rank: rank)
        vocabularies.append(clip.ClipTask(config).tokenizer.get_vocab())
    assert vocabularies[0] == vocabularies[1] == vocabularies[2]
    monkeypatch.setattr(clip, "TOKENIZER_SAMPLES", 1)  # the choice of samples does matter
    assert clip.ClipTask(config).tokenizer.get_vocab() != vocabularies[0]
