"""Tests that an incomplete base model is reported with the missing file."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from helpers.damage import spoil
from helpers.stages import CLIP, DENOISER, load, prepared_task
from helpers.systems import path_pattern


@pytest.fixture
def base(flat_folder: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(flat_folder, tmp_path / "base"))


def task(folder: Path, *words: str) -> Any:
    """Create a task that loads all of its components from one model folder."""
    places = (f"{key}={folder}" for key in ("base", "clip", "autoencoder"))
    losses = ("video_motion_weight=0.1", "text_motion_weight=0", "regularization_weight=0")
    stage = {**DENOISER, "model": {}}
    return prepared_task(
        load(folder.parent, stage, "run", *places, "latents=null", *losses, *words)
    )


def drop(name: str) -> Callable[[Path], None]:
    def change(folder: Path) -> None:
        path = folder / name
        shutil.rmtree(path) if path.is_dir() else path.unlink()

    return change


def without_noise(folder: Path) -> None:
    settings = json.loads((folder / SCHEDULER).read_text("utf-8"))
    del settings["beta_end"]
    (folder / SCHEDULER).write_text(json.dumps(settings))


def lacking(part: str) -> Callable[[Path], None]:
    return lambda folder: spoil(folder, part, lambda tensors: tensors.popitem())


SCHEDULER = "scheduler/scheduler_config.json"


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (drop("tokenizer/tokenizer.json"), "{base}/tokenizer must contain either tokenizer.json"),
        (drop("tokenizer"), "`clip` from {base}: tokenizer/tokenizer_config.json is missing"),
        (drop("motion_encoder"), "missing from {base}/motion_encoder"),
        (drop("content_encoder/model.safetensors"), "{base}/content_encoder cannot be loaded"),
        (
            drop("content_encoder/config.json"),
            "`clip` from {base}: content_encoder/config.json is missing",
        ),
        (drop("unet/config.json"), "`base` from {base}: unet/config.json is missing"),
        (drop("unet/diffusion_pytorch_model.safetensors"), "{base}/unet cannot be loaded"),
        (drop(SCHEDULER), "{base}/" + SCHEDULER + " does not define prediction_type or beta_end"),
        (without_noise, "does not define beta_end"),
        (lacking("unet"), "{base}/unet: 1 tensors are missing"),
        (lacking("content_encoder"), "{base}/content_encoder: 1 tensors are missing"),
        (lacking("motion_encoder"), "{base}/motion_encoder: 1 tensors are missing"),
    ],
)
def test_missing_file_is_named_in_the_error(
    change: Callable[[Path], None], line: str, base: Path
) -> None:
    change(base)
    with pytest.raises((ValueError, OSError), match=path_pattern(line.format(base=base))) as error:
        task(base)
    assert "\n" not in str(error.value)


def test_incomplete_vae_is_detected_when_clips_are_encoded(base: Path) -> None:
    """The config can also supply a noise schedule that the base model lacks."""
    (base / SCHEDULER).unlink()
    trained = task(base, "prediction_type=epsilon", "beta_end=0.02")
    noise = trained.noise_scheduler.config
    assert (noise.prediction_type, noise.beta_end) == ("epsilon", 0.02)
    lacking("vae")(base)
    with pytest.raises(ModelError, match=path_pattern(f"{base}/vae: 1 tensors are missing")):
        trained.batch(range(2))
    drop("vae/diffusion_pytorch_model.safetensors")(base)
    with pytest.raises(ModelError, match=path_pattern(f"{base}/vae cannot be loaded")):
        trained.batch(range(2))


def test_clip_stage_rejects_an_incomplete_tokenizer(base: Path) -> None:
    (base / "tokenizer/tokenizer.json").unlink()
    with pytest.raises(ModelError, match=r"tokenizer must contain either tokenizer\.json"):
        prepared_task(load(base.parent, CLIP, "image", f"text={base}"))


def test_preprocessing_round_trips_and_is_required(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"preprocessor_config\.json"):
        ImagePreprocessing.read(tmp_path, 32)
    ImagePreprocessing.from_resolution(48).save(tmp_path)
    assert ImagePreprocessing.read(tmp_path, 32) == ImagePreprocessing.from_resolution(48)
