"""Tests the synthetic dataset interface and the lookup of a model's dataset."""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.errors import UserError
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.synthetic import DATASET_NAMES
from demo_t2v.synthetic.dataset import (
    extract_motion_phrase,
    find_model_dataset,
    get_dataset,
)


@pytest.mark.parametrize("name", DATASET_NAMES)
def test_dataset_implements_the_interface(name):
    dataset = get_dataset(name)
    assert dataset.name == name
    clip = dataset.sample_clip(np.random.default_rng(1), 64, 8)
    assert clip.frames.shape == (8, 64, 64, 3)
    assert clip.motions[0][0] == 0
    assert (np.abs(clip.frames[0] - clip.render_background(64)) < 1).mean() > 0.7
    pair = dataset.sample_frame_pair(np.random.default_rng(1), 32, 8)
    channels = dataset.latent_channels
    assert pair.taught.shape == ((channels, 8, 8) if channels else (8, 8, 3))
    assert len(dataset.create_clip_source(3, seed=0, resolution=16, frames=2)) == 3
    assert set(dataset.get_common_words()) <= set(
        dataset.build_vocabulary(dataset.characters[:1]).words
    )


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("sprites", {"poses": 0.2}, "0faced6047c1"),
        ("toys", {}, "754f68fbe382"),
        ("toys", {"decomposed": True}, "ae1d92fa194a"),
    ],
)
def test_random_draws_are_unchanged(name, options, expected):
    """The released weights and users' feature caches depend on these exact draws."""
    source = get_dataset(name).create_clip_source(100, seed=3, resolution=8, frames=16, **options)
    clips = [source.clip(index, 0) for index in range(len(source))]
    texts = repr([(clip.caption, clip.motions) for clip in clips])
    assert hashlib.sha256(texts.encode()).hexdigest()[:12] == expected


def test_unknown_name_lists_the_datasets():
    with pytest.raises(UserError, match="Choose one of: sprites, toys"):
        get_dataset("webvid")


def test_motion_phrase_is_none_for_other_captions():
    assert extract_motion_phrase("a car falls quickly at night") == "falls quickly"
    assert extract_motion_phrase("a car at night") == ""
    assert extract_motion_phrase("waves crash on a beach") is None


def test_moves_in_place_only_without_a_traveling_motion():
    sprites = get_dataset("sprites")
    assert sprites.moves_in_place("A bell Swings")
    for prompt in ("a bell falls", "a bell swings, then moves left", "a bell"):
        assert not sprites.moves_in_place(prompt)


@pytest.mark.parametrize("model", BUILT_IN)
def test_built_in_models_have_a_dataset(model):
    expected = "sprites" if model.startswith("sprites") else "toys"
    assert find_model_dataset(BUILT_IN[model]).name == expected


@pytest.mark.parametrize("name", DATASET_NAMES)
def test_fine_tune_keeps_the_dataset_of_its_base(name, tmp_path: Path):
    dataset = get_dataset(name)
    own_captions = Vocabulary.from_captions(["my hamster nibbles a cucumber"])
    dataset.build_vocabulary(["dog"]).merge(own_captions).write(tmp_path)
    assert find_model_dataset(tmp_path) is dataset


@pytest.mark.parametrize("name", DATASET_NAMES)
def test_model_without_a_vocabulary_is_identified_by_its_tokenizer(name, tmp_path: Path):
    shutil.copytree(BUILT_IN[name] / "tokenizer", tmp_path / "tokenizer")
    assert find_model_dataset(tmp_path).name == name


def test_other_models_have_no_dataset(tmp_path: Path):
    assert find_model_dataset(tmp_path / "missing") is None
    Vocabulary.from_captions(["a dog runs in the park"]).write(tmp_path)
    words = [*get_dataset("toys").get_common_words(), *map(str, range(40_000))]
    (tmp_path / "tokenizer").mkdir()
    tokens = {f"{word}</w>": index for index, word in enumerate(words)}
    (tmp_path / "tokenizer" / "vocab.json").write_text(json.dumps(tokens))
    assert find_model_dataset(tmp_path) is None
