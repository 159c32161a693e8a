"""Tests for `vae_distillation`, which trains a VAE to match a given latent space."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import AutoencoderKL

from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.synthetic.toys.clips import ToyClips
from demo_t2v.training.tasks import make_task
from helpers.damage import spoil
from helpers.stages import AUTOENCODER, DENOISER, assert_same_weights, learn, load, run

pytestmark = pytest.mark.usefixtures("cached_loading")

BLOCKS = 4
STUDENT = {
    "task": "vae_distillation", "train": "decoder", "resolution": 64, "num_steps": 4,
    "batch_size": 4, "lr": 3e-3,
    "model": AUTOENCODER["model"] | {
        "down_block_types": ["DownEncoderBlock2D"] * BLOCKS,
        "up_block_types": ["UpDecoderBlock2D"] * BLOCKS, "block_out_channels": [8] * BLOCKS,
    },
}  # fmt: skip


def student(stages: Path, *overrides: str, log_dir: str = "student") -> Any:
    teacher = f"teacher={stages}/autoencoder/final"
    return load(stages, STUDENT, log_dir, teacher, *overrides)


@pytest.mark.slow
def test_decoder_and_encoder_are_trained_separately(stages: Path) -> None:
    words = "num_steps=12", "lr=1e-2"
    decoder = student(stages, *words, log_dir="decoder")
    on_decoder = "train=encoder", f"base={decoder.log_dir}/final", "model={}"
    encoder = student(stages, *words, *on_decoder, log_dir="encoder")
    for config in (decoder, encoder):
        initial = make_task(config).model.state_dict()
        learn(config, most=0.9)
        trained = AutoencoderKL.from_pretrained(config.log_dir / "final/vae").state_dict()
        for name, tensor in trained.items():
            in_encoder = name.startswith(("encoder", "quant_conv"))
            assert torch.equal(initial[name], tensor) != (in_encoder == (config is encoder)), name


def test_student_inherits_teacher_weights_and_scaling_factor(stages: Path) -> None:
    task = make_task(student(stages))
    teacher = AutoencoderKL.from_pretrained(stages / "autoencoder/final/vae")
    ours, theirs = task.model.state_dict(), teacher.state_dict()
    assert torch.equal(ours["decoder.conv_in.weight"], theirs["decoder.conv_in.weight"])
    assert task.model.config.scaling_factor == teacher.config.scaling_factor
    assert task.model.config.sample_size == 2 * teacher.config.sample_size


def test_latent_noise_is_relative_to_the_standard_deviation_of_the_latents(stages: Path) -> None:
    task = make_task(student(stages, "latent_noise=0.3"))
    task.model.register_to_config(scaling_factor=0.25)  # latents with a standard deviation of 4
    noise = task._add_noise_and_crop(torch.zeros(64, 4, 8, 8), task.batch(range(64)))
    assert noise.std((1, 2, 3)).max() == pytest.approx(1.2, rel=0.15)


def test_frames_match_across_resolutions_and_crops_contain_the_object(stages: Path) -> None:
    whole = make_task(student(stages)).batch(range(8))
    windows = make_task(student(stages, "crop=32", "crop_steps=2"))
    cut = windows.batch(range(8))
    small = torch.nn.functional.avg_pool2d(whole.large, 2)
    assert (small - whole.taught).abs().mean() < 0.05  # rendered separately
    assert whole.things.sum((1, 2, 3)).min() > 30
    for index, (y, x) in enumerate((cut.corners * 8).tolist()):
        window = whole.large[index, :, y : y + 32, x : x + 32]
        assert torch.equal(cut.large[index], window)
        seen = cut.things[index].sum() / whole.things[index].sum()
        assert seen > 0.4, index
    assert windows.batch(range(8, 12)).large.shape[-1] == 64  # after crop_steps


@pytest.mark.slow
def test_toys_latents_are_low_resolution_images(stages: Path) -> None:
    toys = "world=toys", "teacher=null", "model.latent_channels=7"
    batch = make_task(student(stages, *toys)).batch(range(6))
    colors, opacity, scene = batch.taught.split([3, 1, 3], dim=1)
    seen = torch.nn.functional.avg_pool2d(batch.large, 8)
    empty = opacity[:, 0] == 0
    assert 0.3 < empty.float().mean() < 0.95
    assert colors.abs().amax(1)[empty].max() == 0
    assert (scene / 1.5 - seen).abs().amax(1)[empty].max() < 0.02
    # Compositing the character over the scene reproduces the frame.
    whole = colors / 4.5 + scene / 1.5 * (1 - opacity / 3)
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
    for clip in make_task(denoiser).batch(range(4)).latents:  # shuffled
        assert (drawn - clip).abs().amax((1, 2, 3, 4)).min() < 0.01
        assert (drawn - clip).abs().amax((1, 2, 3, 4)).max() > 1
    small = "{type: toys, clips: 9, small_pictures: true}"
    for words, message in (
        (
            (f"autoencoder={stages}/autoencoder/final",),
            "7 latent channels.* 4",
        ),
        (("model.motion=true",), "regularization"),
        (
            (
                f"train_dataset=[{small}, {{type: toys, clips: 9}}]",
                "latents=null",
            ),
            "all datasets",
        ),
    ):
        with pytest.raises(ConfigError, match=f"`small_pictures: true`.*{message}"):
            run(load(stages, DENOISER, "toys-bad", *data, *folders, *words))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("teacher=null",), "teacher: This key is required"),
        (("world=toys",), "teacher: .*toys"),
    ],
)
def test_only_sprites_uses_a_teacher(stages: Path, words: tuple[str, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        student(stages, *words)


def test_resuming_during_the_crop_phase_requires_the_same_batch_size(
    stages: Path,
) -> None:
    words = "warmup_steps=0", "lr_schedule=constant", "crop=32", "crop_steps=2"
    run(student(stages, *words, "num_steps=3", log_dir="whole"))
    run(student(stages, *words, "num_steps=1", log_dir="parts"))
    with pytest.raises(ConfigError, match=r"`batch_size` cannot .* uses `crop`. Set it back to 4"):
        run(student(stages, *words, "num_steps=3", "batch_size=8", log_dir="parts"))
    run(student(stages, *words, "num_steps=3", log_dir="parts"))
    assert_same_weights(stages / "whole/final", stages / "parts/final")
    # Past the crop phase.
    run(student(stages, *words, "num_steps=4", "batch_size=2", log_dir="parts"))


@pytest.mark.parametrize(
    ("stage", "words", "message"),
    [
        (STUDENT, ("crop=20",), r"`crop` \(20\).* multiple .* \(8\)"),
        (STUDENT, ("crop=72",), r"`crop` \(72\) .* must not exceed `resolution` \(64\)"),
        (
            STUDENT,
            ("crop=32", "train=encoder"),
            "`crop`.* encoder",
        ),
        (STUDENT, ("resolution=128",), "16x16 latents, but the teacher .*8x8"),
        (STUDENT, ("model.colours=3",), "model"),
        (AUTOENCODER, ("crop=40",), r"`crop` \(40\) .* \(4\) and .* `resolution` \(32\)"),
        (AUTOENCODER, ("resolution=30",), r"`resolution` \(30\).* multiple .* \(4\)"),
    ],
)
def test_incompatible_sizes_are_rejected(
    stages: Path, stage: dict[str, Any], words: tuple[str, ...], message: str
) -> None:
    teacher = [f"teacher={stages}/autoencoder/final"] if stage is STUDENT else []
    with pytest.raises(ConfigError, match=message):
        make_task(load(stages, stage, "refused", *teacher, *words))
    assert not (stages / "refused").exists()


def test_teacher_with_a_missing_weight_is_rejected(stages: Path, tmp_path: Path) -> None:
    shutil.copytree(stages / "autoencoder/final", tmp_path / "teacher")
    spoil(tmp_path / "teacher", "vae", lambda tensors: tensors.pop("encoder.conv_in.weight"))
    with pytest.raises(ModelError, match=r"1 tensors are missing \(encoder\.conv_in\.weight"):
        make_task(student(stages, f"teacher={tmp_path}/teacher"))


def test_run_started_under_the_former_task_name_resumes(stages: Path) -> None:
    run(student(stages, "task=student", "num_steps=1", "warmup_steps=0", log_dir="renamed"))
    lines = run(student(stages, "num_steps=2", "warmup_steps=0", log_dir="renamed"))
    assert [line["step"] for line in lines] == [2]
