"""Tests for motion prompts, motion branch dropout and the motion losses of the `tiny` recipe."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from demo_t2v import config as configs
from demo_t2v.core.errors import ConfigError
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.captions import parse_motion_phrase
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.data.sources import open_clip_source
from demo_t2v.training.sample_videos import PreviewGenerator
from demo_t2v.training.tasks import make_task
from helpers.program import ROOT
from helpers.stages import DENOISER, load, prepared_task

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks")


def demo_task(stages: Path, *overrides: str) -> Any:
    """Create a task that fine-tunes the small DEMO model in `stages`, without dropout."""
    base = f"base={stages}/demo/final", "model={dropout: 0}", "p_zero=0"
    return prepared_task(load(stages, DENOISER, "motion-branch", *base, *overrides))


def tiny_recipe(*overrides: str) -> Any:
    file = ROOT / "configs/tiny/demo.yaml"
    return resolve_models(
        configs.load(AnyTrainConfig, file, ["train_dataset.clips=40", *overrides])
    )


def test_sharded_run_with_distractors_generates_previews(tmp_path: Path) -> None:
    keys = f"log_dir={tmp_path}", "preview_prompts=[a dog runs]", "num_inference_steps=1"
    config = tiny_recipe(*keys, "num_frames=2", "mixed_precision=no", "seed=5")
    assert config.p_distractor > 0
    previews = PreviewGenerator(make_task(config), config.model_copy(update={"fsdp": True}))
    with patch.object(
        DemoPipeline, "__call__", autospec=True, side_effect=DemoPipeline.__call__
    ) as generate:
        assert len([*previews.finish()]) == len([*tmp_path.glob("samples/*.mp4")]) == 2
    assert [call.kwargs["generator"].initial_seed() for call in generate.call_args_list] == [5, 5]


def motion_gradient(task: Any) -> float:
    """Return the total absolute gradient of the motion transformers and the motion encoder."""
    return sum(
        weight.grad.abs().sum().item()
        for name, weight in task.model.named_parameters()
        if "motion_" in name and weight.grad is not None
    )


def test_p_motion_off_changes_only_which_samples_use_the_branch(stages: Path) -> None:
    plain = demo_task(stages).batch(range(400))
    batch = demo_task(stages, "p_motion_off=0.3").batch(range(400))
    assert plain.motion_strength is None
    assert set(batch.motion_strength.tolist()) == {0, 1}
    assert batch.motion_strength.mean().item() == pytest.approx(0.7, abs=0.07)
    assert torch.equal(batch.has_motion_prompt, batch.motion_strength.bool())
    for name in ("latents", "noise", "timesteps", "content_ids", "motion_ids"):
        assert torch.equal(getattr(batch, name), getattr(plain, name)), name


def test_skipped_samples_match_motion_strength_zero(stages: Path) -> None:
    task = demo_task(stages, "p_motion_off=0.5")
    batch = task.batch(range(8))
    states = task.encode_text(batch, batch.motion_ids)
    inputs = batch.noise, batch.timesteps, states.content, states.motion
    with torch.no_grad():
        mixed, off, on = (
            task.unet(*inputs, motion_strength=strength).sample
            for strength in (batch.motion_strength, 0.0, 1.0)
        )
    active = batch.motion_strength.bool()
    assert 0 < active.sum() < 8
    assert not torch.equal(on, off)
    torch.testing.assert_close(mixed[active], on[active])
    torch.testing.assert_close(mixed[~active], off[~active])


@pytest.mark.parametrize(
    "lora", ["null", pytest.param("{target: all}", marks=pytest.mark.slow), "{target: network}"]
)
def test_skipped_samples_do_not_train_the_motion_branch(stages: Path, lora: str) -> None:
    task = demo_task(stages, "p_motion_off=1", f"lora={lora}")
    batch = task.batch(range(2))
    loss, metrics = task.loss(batch)
    loss.backward()
    assert metrics["text_motion"] == metrics["regularization"] == 0
    assert motion_gradient(task) == 0
    trainable = [weight for weight in task.model.parameters() if weight.requires_grad]
    assert any(weight.grad is not None and weight.grad.any() for weight in trainable)
    task.loss(replace(batch, motion_strength=torch.ones(2)))[0].backward()
    assert motion_gradient(task) > 0


def test_validation_always_uses_the_motion_branch(stages: Path) -> None:
    task = demo_task(stages, "p_motion_off=1", "validation_clips=1")
    assert task.held_out_batch(0).motion_strength.all()


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("model={motion: false}", "`p_motion_off`.* motion branch"),
        ("lora={target: motion}", "`p_motion_off`.*`lora.target: motion`"),
        ("freeze_unet=true", "`p_motion_off`.*`freeze_unet`"),
    ],
)
def test_p_motion_off_is_rejected_if_it_cannot_help(
    stages: Path, override: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        demo_task(stages, "p_motion_off=0.3", override)


@pytest.mark.parametrize("cached", [False, True])
def test_motion_phrases_work_with_mixed_datasets(
    stages: Path, tmp_path: Path, cached: bool
) -> None:
    data = "train_dataset=[{type: sprites, clips: 3}, {type: toys, clips: 3}]"
    latents = f"latents={tmp_path if cached else 'null'}"
    task = demo_task(stages, data, latents, "p_motion_phrase=1")
    expected = {}
    for dataset in task.config.datasets:
        for index in range(3):
            clip = open_clip_source(task.config, dataset).clip(index, 0)
            phrase = (
                clip.motions[0][1] if dataset.type == "toys" else parse_motion_phrase(clip.caption)
            )
            expected[clip.caption] = task.condition.tokenize([phrase])[0]
    batch = task.batch(range(6))
    captions = [task.samples.sample(number).caption for number in range(6)]
    assert set(captions) == expected.keys()
    for caption, ids in zip(captions, batch.motion_ids, strict=True):
        assert torch.equal(ids[0], expected[caption])
    assert task.loss(batch)[0].isfinite()


def test_toys_motion_phrase_falls_back_to_the_caption_without_a_motion_branch(stages: Path) -> None:
    overrides = "train_dataset={type: toys, clips: 2}", "latents=null", "p_motion_phrase=1"
    task = prepared_task(load(stages, DENOISER, "no-branch", *overrides))
    assert task.loss(task.batch(range(2)))[0].isfinite()


@pytest.mark.slow
def test_decomposed_captions_do_not_determine_the_motion_prompt() -> None:
    def clips(*overrides: str) -> list[Any]:
        config = tiny_recipe(*overrides)
        source = open_clip_source(config, config.train_dataset)
        return [source.clip(index, 0) for index in range(len(source))]

    def actions(text: str) -> set[str]:
        return {stem for stem in ("walk", "run", "jump", "sit", "danc") if stem in text.lower()}

    def agreement(sampled: list[Any]) -> float:
        pairs = [(actions(clip.caption), actions(str(clip.motions))) for clip in sampled]
        named = [bool(caption & motion) for caption, motion in pairs if caption and motion]
        assert len(named) > 10
        return sum(named) / len(named)

    people = "train_dataset.clips=200", "train_dataset.figures=[man]"
    assert agreement(clips(*people, "train_dataset.decomposed=false")) > 0.85
    assert agreement(clips(*people)) < 0.6


def test_text_motion_loss_works_with_rendered_latents() -> None:
    task = make_task(tiny_recipe("p_motion_off=0", "p_zero_motion=0", "p_zero_both=0"))
    flows = task.batch(range(6)).flow
    assert flows.shape == (6, 15, 2, 32, 32)
    assert flows.abs().max() > 0.5
    batch = task.batch(range(1))
    loss, metrics = task.loss(batch)
    assert metrics["text_motion"] != 0
    expected = metrics["diffusion"] + 0.1 * metrics["video_motion"] + 0.01 * metrics["text_motion"]
    assert loss.item() == pytest.approx(expected.item(), rel=1e-5)
    with pytest.raises(ConfigError, match="Set `regularization_weight: 0`"):
        make_task(tiny_recipe("regularization_weight=0.1"))


def test_distractor_changes_only_the_noise() -> None:
    plain, distracted = (
        make_task(tiny_recipe(f"p_distractor={p}", "p_pure_noise=0")).batch(range(3))
        for p in (0, 1)
    )
    assert torch.equal(plain.latents, distracted.latents)
    assert torch.equal(plain.timesteps, distracted.timesteps)
    assert not torch.equal(plain.noise, distracted.noise)
    with pytest.raises(ConfigError, match=r"`p_distractor`.*`decomposed"):
        make_task(tiny_recipe("train_dataset.decomposed=false"))


@pytest.mark.slow
@pytest.mark.parametrize("p_motion_off", [0, 1])
def test_pure_noise_removes_only_the_signal_that_the_prompts_determine(p_motion_off: int) -> None:
    options = "p_distractor=0", f"p_motion_off={p_motion_off}", "train_dataset.figures=[dog]"
    plain, pure = (
        make_task(tiny_recipe(f"p_pure_noise={p}", *options)).batch(range(24)) for p in (0, 1)
    )
    scheduler = make_task(tiny_recipe()).noise_scheduler
    assert pure.timesteps.tolist() == [999] * 24
    noisy = scheduler.add_noise(pure.latents, pure.noise, pure.timesteps)
    signal = noisy - scheduler.add_noise(0 * plain.latents, plain.noise, pure.timesteps)
    has_character, has_scene = (
        part.flatten(1).abs().amax(1) > 1e-3 for part in signal.split([4, 3], dim=1)
    )
    assert 2 <= has_scene.sum() <= 12  # 30% of the prompts leave the scene open
    if p_motion_off:
        is_timeline = (pure.motion_ids != pure.motion_ids[:, :1]).flatten(1).any(1)
        assert torch.equal(pure.motion_strength.bool(), is_timeline)
        assert not has_character[is_timeline].any()
        assert has_character[~is_timeline].float().mean() > 0.8
    else:
        assert has_character.sum() <= 1
