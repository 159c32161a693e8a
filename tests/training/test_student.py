"""An autoencoder for larger frames learns to share the latents of a smaller one."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import AutoencoderKL

from demo_t2v.config import ConfigError
from demo_t2v.loaders.model_folder import ModelError
from demo_t2v.synthetic.toys.clips import ToyClips
from demo_t2v.training.tasks import make_task
from helpers.damage import spoil
from helpers.stages import AUTOENCODER, DENOISER, assert_same_weights, learn, load, run

BLOCKS = 4
STUDENT = {
    "task": "student", "train": "decoder", "resolution": 64, "num_steps": 4, "batch_size": 4,
    "lr": 3e-3,
    "model": AUTOENCODER["model"] | {
        "down_block_types": ["DownEncoderBlock2D"] * BLOCKS,
        "up_block_types": ["UpDecoderBlock2D"] * BLOCKS, "block_out_channels": [8] * BLOCKS,
    },
}  # fmt: skip


def student(stages: Path, *overrides: str, log_dir: str = "student") -> Any:
    teacher = f"teacher={stages}/autoencoder/final"
    return load(stages, STUDENT, log_dir, teacher, *overrides)


def test_the_decoder_learns_and_then_the_encoder(stages: Path) -> None:
    words = "num_steps=12", "lr=1e-2"
    decoder = student(stages, *words, log_dir="decoder")
    on_decoder = "train=encoder", f"base={decoder.log_dir}/final", "model={}"
    encoder = student(stages, *words, *on_decoder, log_dir="encoder")
    for config in (decoder, encoder):
        begun = make_task(config).model.state_dict()
        learn(config, most=0.9)
        trained = AutoencoderKL.from_pretrained(config.log_dir / "final/vae").state_dict()
        for name, tensor in trained.items():
            in_encoder = name.startswith(("encoder", "quant_conv"))
            assert torch.equal(begun[name], tensor) != (in_encoder == (config is encoder)), name


def test_the_student_starts_from_the_teacher_and_has_its_scale(stages: Path) -> None:
    task = make_task(student(stages))
    teacher = AutoencoderKL.from_pretrained(stages / "autoencoder/final/vae")
    ours, theirs = task.model.state_dict(), teacher.state_dict()
    assert torch.equal(ours["decoder.conv_in.weight"], theirs["decoder.conv_in.weight"])
    assert task.model.config.scaling_factor == teacher.config.scaling_factor
    assert task.model.config.sample_size == 2 * teacher.config.sample_size


def test_a_frame_is_the_same_in_both_sizes_and_windows_show_the_thing(stages: Path) -> None:
    whole = make_task(student(stages)).batch(range(8))
    windows = make_task(student(stages, "crop=32", "crop_steps=2"))
    cut = windows.batch(range(8))
    small = torch.nn.functional.avg_pool2d(whole.large, 2)
    assert (small - whole.taught).abs().mean() < 0.05  # they are drawn apart
    assert whole.things.sum((1, 2, 3)).min() > 30
    for index, (y, x) in enumerate((cut.corners * 8).tolist()):
        window = whole.large[index, :, y : y + 32, x : x + 32]
        assert torch.equal(cut.large[index], window)
        seen = cut.things[index].sum() / whole.things[index].sum()
        assert seen > 0.4, index
    assert windows.batch(range(8, 12)).large.shape[-1] == 64  # after crop_steps


def test_the_latents_of_the_toys_are_small_pictures(stages: Path) -> None:
    toys = "world=toys", "teacher=null", "model.latent_channels=7"
    batch = make_task(student(stages, *toys)).batch(range(6))
    colours, opacity, scene = batch.taught.split([3, 1, 3], dim=1)
    seen = torch.nn.functional.avg_pool2d(batch.large, 8)
    empty = opacity[:, 0] == 0
    assert 0.3 < empty.float().mean() < 0.95
    assert colours.abs().amax(1)[empty].max() == 0
    assert (scene / 1.5 - seen).abs().amax(1)[empty].max() < 0.02
    # What is behind the figure, and the figure against grey, are the frame.
    whole = colours / 4.5 + scene / 1.5 * (1 - opacity / 3)
    assert (whole - seen).abs().mean() < 0.02
    words = *toys, "num_steps=12", "lr=1e-2"
    for half in ("decoder", "encoder"):
        learn(student(stages, *words, f"train={half}", log_dir=f"toys-{half}"))
    data = "train_dataset={type: toys, clips: 12, small_pictures: true}", "resolution=64"
    folders = f"autoencoder={stages}/toys-decoder/final", f"latents={stages}/toys-latents"
    denoiser = load(stages, DENOISER, "toys-denoiser", *data, *folders)
    run(denoiser)
    source = ToyClips(12, 0, 64, 4, small_pictures=8)
    drawn = torch.stack([torch.from_numpy(source.clip(n, 0).latents) for n in range(12)])
    for clip in make_task(denoiser).batch(range(4)).latents:  # in another order
        assert (drawn - clip).abs().amax((1, 2, 3, 4)).min() < 0.01
        assert (drawn - clip).abs().amax((1, 2, 3, 4)).max() > 1
    small = "{type: toys, clips: 9, small_pictures: true}"
    for words, message in (
        ((f"autoencoder={stages}/autoencoder/final",), r"needs latents of 7 channels; .* has 4"),
        (("model.motion=true",), "there are no whole frames; write text_motion_weight: 0"),
        (
            (
                f"train_dataset=[{small}, {{type: toys, clips: 9}}]",
                "latents=null",
            ),
            "set it for all data sets",
        ),
    ):
        with pytest.raises(ConfigError, match=f"small_pictures: {message}"):
            run(load(stages, DENOISER, "toys-bad", *data, *folders, *words))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("teacher=null",), "teacher: is missing: the folder of a trained autoencoder"),
        (("world=toys",), "teacher: the latents of the world toys are small pictures"),
    ],
)
def test_only_the_sprite_world_has_a_teacher(
    stages: Path, words: tuple[str, ...], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        student(stages, *words)


def test_a_stopped_run_on_windows_keeps_its_batch_size_and_ends_as_a_whole_one(
    stages: Path,
) -> None:
    words = "warmup_steps=0", "lr_schedule=constant", "crop=32", "crop_steps=2"
    run(student(stages, *words, "num_steps=3", log_dir="whole"))
    run(student(stages, *words, "num_steps=1", log_dir="parts"))
    with pytest.raises(ConfigError, match=r"batch_size: this training began with 4, and keeps it"):
        run(student(stages, *words, "num_steps=3", "batch_size=8", log_dir="parts"))
    run(student(stages, *words, "num_steps=3", log_dir="parts"))
    assert_same_weights(stages / "whole/final", stages / "parts/final")
    run(student(stages, *words, "num_steps=4", "batch_size=2", log_dir="parts"))  # on whole frames


@pytest.mark.parametrize(
    ("stage", "words", "message"),
    [
        (STUDENT, ("crop=20",), "crop: 20 should be a multiple of 8"),
        (STUDENT, ("crop=72",), "crop: 72 .* at most 64"),
        (STUDENT, ("crop=32", "train=encoder"), "crop: an encoder needs full frames"),
        (STUDENT, ("resolution=128",), "16x16, its teacher .* 8x8"),
        (STUDENT, ("model.colours=3",), "model"),
        (AUTOENCODER, ("crop=40",), "crop: 40 .* multiple of 4, .* and at most 32"),
        (AUTOENCODER, ("resolution=30",), "resolution: 30 should be a multiple of 4"),
    ],
)
def test_sizes_that_do_not_fit_are_refused(
    stages: Path, stage: dict[str, Any], words: tuple[str, ...], message: str
) -> None:
    teacher = [f"teacher={stages}/autoencoder/final"] if stage is STUDENT else []
    with pytest.raises(ConfigError, match=message):
        make_task(load(stages, stage, "refused", *teacher, *words))


def test_a_teacher_with_a_missing_weight_is_refused(stages: Path, tmp_path: Path) -> None:
    shutil.copytree(stages / "autoencoder/final", tmp_path / "teacher")
    spoil(tmp_path / "teacher", "vae", lambda tensors: tensors.pop("encoder.conv_in.weight"))
    with pytest.raises(ModelError, match=r"1 tensors are missing, encoder\.conv_in\.weight"):
        make_task(student(stages, f"teacher={tmp_path}/teacher"))
