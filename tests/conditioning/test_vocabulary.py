"""What a model says to words that it never saw."""

import logging
from pathlib import Path

import pytest
import torch

from demo_t2v.conditioning.vocabulary import MAX_WORDS, Vocabulary, VocabularyError
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.tasks.pretrained import seen_words

SMALL = Vocabulary.of(["a car falls", "a frog falls", "a frog rises"], {"toad": "frog"})
assert SMALL is not None
SPRITES = Vocabulary.read(BUILT_IN["sprites"])
assert SPRITES is not None


@pytest.mark.parametrize(
    ("prompt", "line"),
    [
        ("A FROG falls!", ""),
        (
            "two toads rise",
            "never saw: two, toads, rise; the nearest prompt that it knows is 'a frog",
        ),
        ("the cars", "never saw: the, cars; the nearest prompt that it knows is 'a car falls'."),
        ("a toaster", "never saw: toaster; it knows prompts such as 'a car falls'."),
        ("北京", "never saw: 北京; it knows prompts such as 'a car falls'."),
        ("a toad's", "never saw: toad's; the nearest prompt that it knows is 'a frog falls'."),
        ("...", "finds no word in the prompt; it knows prompts such as 'a car falls'."),
        ("a 🐸 falls", "never saw: 🐸; the nearest prompt that it knows is 'a frog falls'."),
    ],
)
def test_a_prompt_is_described(prompt: str, line: str) -> None:
    found = SMALL.describe(prompt)
    assert found == "" if not line else found.startswith(f"the model {line}"), found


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
def test_the_built_in_model_suggests_something_near(prompt: str, thing: str) -> None:
    near, is_near = SPRITES.nearest(prompt)
    assert is_near
    assert thing in near
    assert SPRITES.unknown(near) == []


@pytest.mark.parametrize(
    ("prompt", "near"),
    [
        ("a dog runs to the right in the park", "a pig moves to the right on the grass"),
        ("A duck flying up quickly at night, 4k", "a duck moves up quickly at night"),
        ("a man walks to the left in a forest", "a ghost moves to the left on the grass"),
        ("a frog shrinks", "a frog shrinks in the sky"),
    ],
)
def test_thing_direction_speed_and_place_stay(prompt: str, near: str) -> None:
    assert SPRITES.nearest(prompt) == (near, True)


def test_prompts_beside_the_parts_are_near_too() -> None:
    both = SPRITES.join(SMALL).join(Vocabulary.of(["a dragon sneezes"]))
    assert both.nearest("two dragons")[0] == "a dragon sneezes"
    assert both.nearest("the pig bounces on sand")[0] == "a pig bounces on the sand"


def test_joined_ones_have_the_advice_of_the_second() -> None:
    first, second = (Vocabulary(["a"], [], note=note) for note in ("Write.", "Train."))
    assert first.join(second).note == "Train."


def test_a_long_list_of_prompts_gives_a_few_lines(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    vocabulary = Vocabulary(SMALL.words, SMALL.prompts)
    vocabulary.warn(["a car falls", *(f"word{letter}" for letter in "abcdefghij")] * 2)
    assert len(caplog.messages) == 6
    assert caplog.messages[-1].startswith("other prompts")


def test_motion_prompts_count_too(
    tiny_pipeline: DemoPipeline, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tiny_pipeline, "vocabulary", Vocabulary(SMALL.words, SMALL.prompts))
    monkeypatch.setattr(tiny_pipeline, "motion_words", {"hop": torch.zeros(1, 24)})
    tiny_pipeline.encode_prompt("a frog falls", "0: a frog jumps; 2: <hop>; 3: it jumps", fps=8)
    assert [line.partition(";")[0] for line in caplog.messages] == ["the model never saw: jumps"]


def test_it_is_stored_and_left_out_for_many_words(tmp_path: Path) -> None:
    SMALL.write(tmp_path)
    assert Vocabulary.read(tmp_path) == SMALL
    letters = "abcdefghij"
    many = (f"{a}{b}{c}{d}" for a in letters for b in letters for c in letters for d in letters)
    assert MAX_WORDS < 10**4
    assert Vocabulary.of(many) is None
    (tmp_path / "vocabulary.json").write_text("[]")
    with pytest.raises(VocabularyError, match=r"vocabulary.json: is no vocabulary"):
        Vocabulary.read(tmp_path)


def test_a_training_adds_its_captions(tmp_path: Path) -> None:
    (tmp_path / "captions.csv").write_text("videoid,name\n1,a dragon falls\n")
    data = {"type": "webvid", "csv_path": tmp_path / "captions.csv", "video_dir": tmp_path}
    needed = {"task": "denoiser", "log_dir": tmp_path, "num_steps": 1, "batch_size": 1, "lr": 1}
    folders = dict.fromkeys(("autoencoder", "clip"), tmp_path)
    config = DenoiserTrainConfig(**needed, **folders, train_dataset=data)
    alone = seen_words(config)
    assert alone is not None
    assert alone.words == ["a", "dragon", "falls"]
    both = seen_words(config.model_copy(update={"base": BUILT_IN["sprites"]}))
    assert both is not None
    assert both.unknown("a dragon and a duck") == []
    assert both.prompts[0] == "a dragon falls"
    unlimited = config.model_copy(update={"base": tmp_path})  # it may know any word
    assert seen_words(unlimited) is None


@pytest.mark.parametrize(
    ("prompt", "nearest"),
    [
        ("a puppy eats in the city at night", "a dog walks in the city at night"),
        ("a tractor drives left in the city", "a car drives to the left in the city"),
        ("a ninja jumps to the right", "a man jumps to the right"),
        ("a dragon explodes in the sky", "a dragon flies in the sky"),
        ("a dog barks loudly on the beach", "a dog walks on the beach"),
    ],
)
def test_the_nearest_prompt_about_toys_keeps_figure_direction_and_place(
    prompt: str, nearest: str
) -> None:
    vocabulary = Vocabulary.read(BUILT_IN["toys"])
    assert vocabulary is not None
    assert vocabulary.unknown(prompt)
    assert vocabulary.nearest(prompt) == (nearest, True)
    assert not vocabulary.unknown(nearest)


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
def test_known_words_that_no_clip_shows_together_are_named(
    prompt: str, apart: str, nearest: str
) -> None:
    vocabulary = Vocabulary.read(BUILT_IN["toys"])
    assert vocabulary is not None
    line = vocabulary.describe(prompt)
    if not apart:
        assert line == ""
    else:
        near = f"the nearest prompt that it knows is '{nearest}'"
        assert line.startswith(f"the model never saw together: {apart}; {near}")
