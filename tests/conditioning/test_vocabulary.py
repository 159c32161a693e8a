"""Warnings and suggestions for words that a model was not trained on."""

import json
import logging
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from demo_t2v.conditioning.vocabulary import MAX_WORDS, Vocabulary, VocabularyError
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.tasks.pretrained import build_vocabulary
from helpers import in_process
from helpers.variations import extended

SMALL = Vocabulary.from_captions(["a car falls", "a frog falls", "a frog rises"])
assert SMALL is not None
SMALL = replace(SMALL, similar={"toad": "frog"})
SPRITES = Vocabulary.read(BUILT_IN["sprites"])
assert SPRITES is not None
UNKNOWN = "The model was not trained on these words:"
CLOSEST = "The closest known prompt is"


@pytest.mark.parametrize(
    ("prompt", "line"),
    [
        ("A FROG falls!", ""),
        ("two toads rise", f"{UNKNOWN} two, toads, rise. {CLOSEST} 'a frog"),
        ("the cars", f"{UNKNOWN} the, cars. {CLOSEST} 'a car falls'."),
        ("a toaster", f"{UNKNOWN} toaster. Try a prompt such as 'a car falls'."),
        ("北京", f"{UNKNOWN} 北京. Try a prompt such as 'a car falls'."),
        ("a toad's", f"{UNKNOWN} toad's. {CLOSEST} 'a frog falls'."),
        ("...", "The prompt contains no words. Try a prompt such as 'a car falls'."),
        ("a 🐸 falls", f"{UNKNOWN} 🐸. {CLOSEST} 'a frog falls'."),
    ],
)
def test_describe_names_unknown_words(prompt: str, line: str) -> None:
    found = SMALL.format_warning(prompt)
    assert found == "" if not line else found.startswith(line), found


@pytest.mark.parametrize(
    ("prompt", "thing"),
    [
        ("a dog runs in the park", "pig moves"),
        ("a plane over the city", "airplane"),
        ("two ducks", "duck"),
        ("a spaceship", "rocket"),
        ("🐶 jumps", "pig bounces"),
    ],
)
def test_sprites_suggests_a_similar_prompt(prompt: str, thing: str) -> None:
    near, is_near = SPRITES.find_nearest_prompt(prompt)
    assert is_near
    assert thing in near
    assert SPRITES.find_unknown_words(near) == []


@pytest.mark.parametrize(
    ("prompt", "near"),
    [
        ("a dog runs to the right in the park", "a pig moves to the right on the grass"),
        ("A duck flying up quickly at night, 4k", "a duck moves up quickly at night"),
        ("a man walks to the left in a forest", "a ghost moves to the left on the grass"),
        ("a frog shrinks", "a frog shrinks in the sky"),
    ],
)
def test_suggestion_keeps_object_direction_speed_and_scene(prompt: str, near: str) -> None:
    assert SPRITES.find_nearest_prompt(prompt) == (near, True)


def test_stored_prompts_are_candidates_alongside_parts() -> None:
    both = SPRITES.merge(SMALL).merge(Vocabulary.from_captions(["a dragon sneezes"]))
    assert both.find_nearest_prompt("two dragons")[0] == "a dragon sneezes"
    assert both.find_nearest_prompt("the pig bounces on sand")[0] == "a pig bounces on the sand"


def test_join_keeps_the_second_note() -> None:
    first, second = (Vocabulary(["a"], [], note=note) for note in ("Write.", "Train."))
    assert first.merge(second).note == "Train."


def test_warnings_are_capped(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    vocabulary = Vocabulary(SMALL.words, SMALL.prompts)
    vocabulary.warn(["a car falls", *(f"word{letter}" for letter in "abcdefghij")] * 2)
    assert len(caplog.messages) == 6
    assert caplog.messages[-1].startswith("Other prompts")


def test_motion_prompts_are_checked(
    tiny_pipeline: DemoPipeline, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tiny_pipeline, "vocabulary", Vocabulary(SMALL.words, SMALL.prompts))
    monkeypatch.setattr(tiny_pipeline, "motion_words", {"hop": torch.zeros(1, 24)})
    tiny_pipeline.encode_prompt("a frog falls", "0: a frog jumps; 2: <hop>; 3: it jumps", fps=8)
    assert [line.partition(".")[0] for line in caplog.messages] == [f"{UNKNOWN} jumps"]


@pytest.mark.parametrize(
    ("command", "options", "warns"),
    [
        ("generate", "--model tiny --lora lora", False),
        extended("generate", "--model lora", False),
        extended("explain", "--model lora", False),
        ("generate", "--model tiny --lora lora --lora-strength 0", True),
    ],
)
@pytest.mark.slow
def test_only_a_video_without_a_lora_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, command: str, options: str, warns: bool
) -> None:
    pipeline = DemoPipeline.from_pretrained("tiny")
    add_lora(pipeline.unet, pipeline.motion_encoder, "all", rank=2)
    for name, weight in pipeline.unet.named_parameters():
        if "lora_B" in name:
            torch.nn.init.constant_(weight, 0.01)
    pipeline.save_lora_weights(tmp_path / "lora")
    words = (command, "a man does jumping jacks", "--steps", 1, "--frames", 4)
    done = in_process.run(tmp_path, *words, *options.split())
    assert done.returncode == 0, done.stderr
    assert ("not trained on" in caplog.text + done.stderr) == warns


def test_round_trip_size_limit_and_invalid_file(tmp_path: Path) -> None:
    SMALL.write(tmp_path)
    assert Vocabulary.read(tmp_path) == SMALL
    letters = "abcdefghij"
    many = (f"{a}{b}{c}{d}" for a in letters for b in letters for c in letters for d in letters)
    assert MAX_WORDS < 10**4
    assert Vocabulary.from_captions(many) is None
    (tmp_path / "vocabulary.json").write_text("[]")
    with pytest.raises(VocabularyError, match=r"vocabulary.json is not a valid vocabulary"):
        Vocabulary.read(tmp_path)


def test_training_adds_its_captions(tmp_path: Path) -> None:
    (tmp_path / "captions.csv").write_text("videoid,name\n1,a dragon falls\n")
    data = {"type": "webvid", "csv_path": tmp_path / "captions.csv", "video_dir": tmp_path}
    needed = {"task": "denoiser", "log_dir": tmp_path, "num_steps": 1, "batch_size": 1, "lr": 1}
    folders = dict.fromkeys(("autoencoder", "clip"), tmp_path)
    config = DenoiserTrainConfig(**needed, **folders, train_dataset=data)
    alone = build_vocabulary(config)
    assert alone is not None
    assert alone.words == ["a", "dragon", "falls"]
    both = build_vocabulary(config.model_copy(update={"base": BUILT_IN["sprites"]}))
    assert both is not None
    assert both.find_unknown_words("a dragon and a duck") == []
    assert both.prompts[0] == "a dragon falls"
    unlimited = config.model_copy(update={"base": tmp_path})  # a base without a vocabulary
    assert build_vocabulary(unlimited) is None


@pytest.mark.parametrize(
    ("prompt", "nearest"),
    [
        ("a puppy eats in the city at night", "a dog walks in the city at night"),
        ("a tractor drives left in the city", "a car drives to the left in the city"),
        ("a ninja jumps to the right", "a person jumps to the right"),
        ("a deer runs", "a horse runs"),
        ("a dragon explodes in the sky", "a dragon flies in the sky"),
        ("a dog barks loudly on the beach", "a dog walks on the beach"),
    ],
)
def test_toys_suggestion_keeps_character_direction_and_scene(prompt: str, nearest: str) -> None:
    vocabulary = Vocabulary.read(BUILT_IN["toys"])
    assert vocabulary is not None
    assert vocabulary.find_unknown_words(prompt)
    assert vocabulary.find_nearest_prompt(prompt) == (nearest, True)
    assert not vocabulary.find_unknown_words(nearest)


@pytest.mark.parametrize(
    ("prompt", "apart", "nearest"),
    [
        ("a car dances in the snow", "car, dances", "a car drives in the snow"),
        ("a cute penguin swims", "penguin, swims", "a penguin walks"),
        ("a dog and a cat run", "cat, dog", "a cat runs"),
        ("a car races to the left", "", ""),
        ("a cute puppy walks to the left, then jumps, cinematic", "", ""),
    ],
)
def test_unseen_combinations_are_reported(prompt: str, apart: str, nearest: str) -> None:
    vocabulary = Vocabulary.read(BUILT_IN["toys"])
    assert vocabulary is not None
    line = vocabulary.format_warning(prompt)
    if not apart:
        assert line == ""
    else:
        problem = f"The model was not trained on this combination: {apart}."
        assert line.startswith(f"{problem} {CLOSEST} '{nearest}'")


@pytest.mark.parametrize(
    ("model", "word"),
    [("tiny", "penguin"), ("tiny-0.6", "penguin"), ("toys", "penguin"), ("sprites", "carrot")],
)
def test_info_lists_the_words_of_a_built_in_model(tmp_path, model, word):
    done = in_process.run(tmp_path, "info", "--model", model, "--json")
    assert done.returncode == 0, done.stderr
    assert word in json.loads(done.stdout)["words"]
