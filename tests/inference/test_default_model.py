"""The built-in model of a command that names none."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.messages import log_once
from demo_t2v.inference.default_model import select_default_model
from demo_t2v.inference.jobs import make_jobs


def chosen(out: Path, *prompts: str, **options: Any) -> str:
    """The model for these prompts and options."""
    config = load(InferenceConfig, None, (), {"out": str(out), **options})
    jobs = make_jobs([(str(number), text) for number, text in enumerate(prompts)], 1, 0, config)
    return select_default_model(config, jobs).model


@pytest.mark.parametrize(
    ("prompts", "unknown"),  # to `toys`
    [
        (["a dog runs in the park"], ""),
        (["a car moves to the left at night"], ""),  # sprites knows it, too
        (["a cute puppy, cinematic, 4k"], ""),
        (["a unicorn sings"], ""),  # nobody knows it
        (["a carrot falls"], "carrot"),
        (["a carrot bounces in Rome"], "carrot, rome"),
        (["a frog falls", "a rocket falls quickly at night"], "frog, rocket, falls"),
        (["a car moves up"], "up"),
    ],
)
def test_a_prompt_is_for_the_model_that_knows_its_words(
    tmp_path: Path, prompts: list[str], unknown: str, caplog: pytest.LogCaptureFixture
) -> None:
    log_once.cache_clear()
    with caplog.at_level(logging.WARNING):
        assert chosen(tmp_path, *prompts) == ("sprites" if unknown else "toys")
    line = f"the model is sprites: toys does not know: {unknown}; "
    assert line in caplog.text if unknown == "carrot, rome" else not caplog.text


def test_a_named_model_stays_and_what_was_learned_for_sprites_goes_on(tmp_path: Path) -> None:
    dog = "a dog runs in the park"
    assert chosen(tmp_path, dog, model="sprites-fast") == "sprites-fast"
    assert chosen(tmp_path, dog, speed="3px") == "sprites"
    assert chosen(tmp_path, dog, lora="mine.safetensors") == "sprites"
    assert chosen(tmp_path, dog, motion_word=("hop.safetensors",)) == "sprites"


def test_a_folder_goes_on_with_the_model_of_its_videos(tmp_path: Path) -> None:
    """Other prompts are free: one video of `sprites` does not decide about all later ones."""
    dog, frog = "a dog runs in the park", "a frog falls"
    for model, prompt in (("sprites", dog), ("toys", frog)):
        out = tmp_path / model
        out.mkdir()
        entry = {"file": "1.mp4", "id": "1", "prompt": prompt, "model": model}
        (out / "manifest.jsonl").write_text(json.dumps(entry) + "\n")
        assert chosen(out, prompt) == chosen(out, prompt, "a cat") == model
    assert chosen(tmp_path / "sprites", "a cat walks") == "toys"
    assert chosen(tmp_path / "toys", "a carrot falls") == "sprites"
