"""Tests for the random samples of each training task, and for what its model receives."""

from collections.abc import Callable
from dataclasses import is_dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from PIL import Image

from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.losses.objective import Needs, list_enabled_terms
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.data.features import list_required_features
from demo_t2v.training.data.samples import derive_sample_seed
from demo_t2v.training.data.sources import derive_epoch_seed
from demo_t2v.training.distributed.model_weights import enable_gradient_checkpointing
from demo_t2v.training.tasks.autoencoder import crop_around_objects
from demo_t2v.training.trainer import train
from helpers.numbered_videos import write_numbered
from helpers.short_runs import RUNS, SPRITES, Keys, build_task, make_config, write_inputs

pytestmark = pytest.mark.usefixtures("quick_models")

Make = Callable[..., Any]
FRAMES = {"train_dataset": SPRITES | {"clips": 16}}
CROPS = {"crop": 8, "crop_steps": 9}


@pytest.fixture(scope="module")
def make(world: Path, tmp_path_factory: pytest.TempPathFactory) -> Make:
    """A function that creates the task of one of the `RUNS`, with some keys changed."""
    inputs = write_inputs(world)
    return lambda name, keys: build_task(
        make_config(RUNS[name] | keys, inputs, tmp_path_factory.mktemp("run")), inputs
    )


@pytest.mark.parametrize(
    ("name", "keys", "fields"),
    [
        ("motion", FRAMES, ["latents", "noise", "timesteps"]),
        ("motion", {"sample_latents": True, "encode_in_step": True}, ["posterior_noise"]),
        ("no_motion", {"stills": True, "num_frames": 4}, ["places"]),
        ("autoencoder", {}, [...]),
        ("autoencoder", FRAMES, [...]),
        ("autoencoder", CROPS, [...]),
        ("autoencoder", CROPS | {"train_dataset": SPRITES | {"clips": 1}}, [...]),
        ("vae_distillation", CROPS, ["large"]),
        ("decoder", {}, ["frames", "noise"]),
        ("clip", {}, [1]),
        ("motion_encoder", {}, [1]),
        ("motion_token", {}, ["noise", "timesteps"]),
    ],
)
def test_samples_differ_between_ranks_steps_and_seeds(
    make: Make, name: str, keys: Keys, fields: list[Any]
) -> None:
    """`fields` has the attribute names or indices of the random tensors in a batch."""
    task = make(name, keys)
    indices = range(6), range(0, 6, 2), range(1, 6, 2), range(6, 12, 2)
    batches = [*map(task.batch, indices), make(name, keys | {"seed": 1}).batch(indices[1])]
    for field in fields:
        whole, rank_0, rank_1, next_step, other_seed = (
            getattr(batch, field) if is_dataclass(batch) else batch[field] for batch in batches
        )
        assert not torch.equal(rank_0, rank_1), field
        assert not torch.equal(rank_0, next_step), field
        assert not torch.equal(rank_0, other_seed), field
        if (name, field) != ("decoder", "noise"):  # this noise is sampled per micro-batch
            assert torch.equal(rank_1, whole[1::2]), field


@pytest.mark.parametrize("derive", [derive_sample_seed, derive_epoch_seed])
def test_derived_seeds_do_not_collide(derive: Callable[[int, int], int]) -> None:
    """A sum, a product or a concatenation of the two numbers would give duplicates."""
    assert len({derive(seed, index) for seed in range(12) for index in range(12)}) == 144


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"autoencoder": "@other"}, {"latents"}),
        ({"clip": "@other"}, {"content"}),  # the tokenizer and the image encoder are the same
        ({"flow_downscale": 2}, {"flow"}),
        ({"flow_resolution": 8}, {"flow"}),
        ({"flow": "raft"}, {"flow"}),
        ({"base": "@other", "text_motion_weight": 0.5}, set()),
    ],
)
def test_key_invalidates_only_its_cached_features(
    world: Path, keys: Keys, expected: set[str]
) -> None:
    inputs = write_inputs(world)
    shared = RUNS["motion"] | {"autoencoder": "@motion", "clip": "@motion", "encode_text": True}
    shared |= {"text_motion_weight": 0.1, "regularization_weight": 0.1, "flow_resolution": 16}

    def list_cache_keys(changes: Keys) -> set[tuple[str, str]]:
        features = list_required_features(make_config(shared | changes, inputs, inputs))
        return {(feature.name, feature.depends_on) for feature in features}

    assert {name for name, _ in list_cache_keys({}) - list_cache_keys(keys)} == expected


def test_seed_selects_the_initial_weights(make: Make) -> None:
    first, second = (make("autoencoder", {"seed": seed}).model.encoder for seed in (0, 1))
    assert not torch.equal(first.conv_in.weight, second.conv_in.weight)


def test_each_channel_and_frame_has_its_own_noise_offset(make: Make) -> None:
    plain, offset = (make("motion", {"noise_strength": s}).batch(range(8)).noise for s in (0, 1))
    offsets = (offset - plain)[..., 0, 0]  # (B, C, F)
    assert [offsets.var(dim).mean().item() for dim in range(3)] == pytest.approx([1] * 3, abs=0.6)


def test_unet_receives_the_frame_indices(make: Make) -> None:
    task = make("no_motion", {"frame_interval": 2, "num_frames": 4})
    seen = {}
    task.unet.register_forward_pre_hook(lambda *call: seen.update(call[2]), with_kwargs=True)
    batch = task.batch(range(4))
    task.loss(batch)
    assert torch.equal(seen["places"], batch.places)


@pytest.mark.parametrize("encode_in_step", [False, True])
def test_frame_interval_keeps_one_frame_of_images_and_short_clips(
    make: Make, tmp_path: Path, encode_in_step: bool
) -> None:
    Image.new("RGB", (16, 16)).save(tmp_path / "image.png")
    write_numbered(tmp_path / "short.mp4", 2, rate=3)
    write_numbered(tmp_path / "long.mp4", 6, rate=3)
    for name in ("image", "short", "long"):
        (tmp_path / f"{name}.txt").write_text(name)
    dataset = {"type": "folder", "folder": str(tmp_path), "frame_buckets": [2, 6]}
    keys = {"train_dataset": dataset, "frame_interval": 3, "num_frames": 6, "batch_size": 1}
    task = make("motion", keys | {"encode_in_step": encode_in_step})
    lengths = {}
    for number in range(3):
        batch = task.batch(range(number, number + 1))
        lengths[task.samples.sample(number).caption] = batch.noise.shape[2]
        assert task.loss(batch)[0].isfinite()
    assert lengths == {"image": 1, "short": 1, "long": 2}


def test_gradient_checkpointing_keeps_the_gradients_of_the_official_recipe(make: Make) -> None:
    """The attention maps need gradients, although the first layers are frozen."""
    keys = {"freeze_unet": True, "text_motion_weight": 1, "model": {"dropout": 0.3}}
    task = make("motion", keys)
    task.model.train()
    batch = task.batch(range(2))
    trained = [weight for weight in task.model.parameters() if weight.requires_grad]

    def compute_gradients() -> torch.Tensor:
        torch.manual_seed(0)
        task.model.zero_grad(set_to_none=False)
        task.loss(batch)[0].backward()
        return torch.cat([weight.grad.flatten() for weight in trained])

    expected = compute_gradients()
    enable_gradient_checkpointing(task.model)
    torch.testing.assert_close(compute_gradients(), expected)
    del task.objective.weights[list_enabled_terms(task.config, Needs.ATTENTION_MAPS)[0]]
    assert not torch.allclose(compute_gradients(), expected, atol=1e-4)


def test_dropout_is_off_only_during_validation(make: Make) -> None:
    task = make("no_motion", {"validation_clips": 1, "log_interval": 1, "num_steps": 2})
    modes = set()
    task.unet.register_forward_pre_hook(
        lambda unet, _: modes.add((unet.training, torch.is_grad_enabled()))
    )
    list(train(task, task.config))
    assert modes == {(True, True), (False, False)}


def test_distillation_never_pairs_a_real_clip_with_another_motion_prompt(make: Make) -> None:
    task = make("distill_motion", {"distillation.p_real": 1, "distillation.p_other_motion": 1})
    batch = task.batch(range(2))
    assert task.loss(batch)[1] == task.loss(replace(batch, latents=-batch.latents))[1]


def test_teacher_and_distilled_model_use_the_same_motion_strength(make: Make) -> None:
    keys = {"distillation.p_motion_strength": 1, "distillation.motion_strength": (0.7, 0.75)}
    task = make("distill_motion", keys)
    strengths = []
    for unet in (task.unet, task.teacher.unet):
        unet.register_forward_pre_hook(
            lambda *call: strengths.append(call[2]["motion_strength"]), with_kwargs=True
        )
    task.loss(task.batch(range(2)))
    distilled, teacher = strengths
    assert 0.7 < distilled == teacher < 0.75


@pytest.mark.parametrize(("scale", "expected"), [(None, 4), (2.5, 2.5)])
def test_teacher_guides_away_from_the_negative_prompt(
    make: Make, scale: float | None, expected: float
) -> None:
    keys = {"distillation.guidance_scale": scale, "negative_prompt": "a fish"}
    task = make("distill_no_motion", keys)
    latents = torch.randn(1, *task.latent_shape)
    timestep = torch.tensor(500)
    with torch.no_grad():
        text = task.condition.encode_ids(task.condition.tokenize(["a car falls"]))
        negative = task.condition.encode_ids(task.condition.tokenize(["a fish"]))
        conditional = task.teacher.unet(latents, timestep, text.content).sample
        unconditional = task.teacher.unet(latents, timestep, negative.content).sample
        guided = task._make_teacher_denoiser(text, 1.0)(latents, timestep)
    ratio = (guided - unconditional).norm() / (conditional - unconditional).norm()
    assert ratio.item() == pytest.approx(expected, rel=0.02)


def test_teacher_keeps_its_default_guidance(make: Make, world: Path, tmp_path: Path) -> None:
    teacher = DemoPipeline.from_pretrained(write_inputs(world) / "no_motion")
    teacher.register_to_config(guidance_scale=2.5, guidance_interval=(0.25, 0.75))
    teacher.save_pretrained(tmp_path)
    task = make("distill_no_motion", {"base": str(tmp_path)})
    assert task.guider == make_guidance(2.5, guidance_interval=(0.25, 0.75))


def test_distillation_warns_about_unused_keys(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    make("distill_motion", {"timestep_shift": 1})
    assert "ignores" not in caplog.text
    keys = {"timestep_shift": 3, "video_motion_space": "eps", "motion_lr": 1e-4}
    make("distill_motion", keys)
    assert all(f"Distillation ignores `{key}`" in caplog.text for key in keys)


def test_crops_contain_an_object_off_the_diagonal() -> None:
    pixels = torch.zeros(8, 3, 32, 32)
    pixels[..., 8, 24] = 1
    clip: Any = SimpleNamespace(truth=SimpleNamespace(x=[0.75], y=[0.25]))
    crops = crop_around_objects(pixels, [clip] * 8, 8, range(8))
    assert crops.flatten(1).any(1).all()
    assert len(crops.unique(dim=0)) > 1


def test_validation_noise_does_not_depend_on_the_seed(make):
    keys = FRAMES | {"validation_clips": 1, "sample_latents": True}
    tasks = [make("motion", keys | {"seed": seed}) for seed in (0, 1)]
    first, second = (task.held_out_batch(0) for task in tasks)
    assert torch.equal(first.noise, second.noise)
    assert torch.equal(first.latents, second.latents)
    assert torch.equal(first.noise[:1], tasks[0].batch(range(1)).noise)
    assert not torch.equal(first.noise[:1], tasks[1].batch(range(1)).noise)
