"""Tests for the denoiser task: config, batches and trainable parameters."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from diffusers import AutoencoderKL, DDIMScheduler, DPMSolverMultistepScheduler
from pydantic import TypeAdapter

from demo_t2v.core.errors import ConfigError
from demo_t2v.diffusion.schedulers import ModelScopeDDIMScheduler
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.captions import parse_motion_phrase
from demo_t2v.training import requirements
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig, resolve_models
from demo_t2v.training.tasks.denoiser import DenoiserTask
from demo_t2v.training.tasks.draws import Draws
from demo_t2v.training.tasks.pretrained import (
    get_sampling_defaults,
    get_unconditional_prompt,
    make_noise_scheduler,
)
from demo_t2v.training.trainer import train
from demo_t2v.weights.convert import download
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from demo_t2v.weights.model import read_defaults
from helpers.stages import DENOISER, load, prepared_task

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks")


@pytest.mark.slow
@pytest.mark.parametrize("cached", [True, False])
def test_content_embeddings_match_the_prompt_or_the_unconditional_prompt(
    stages: Path, cached: bool
) -> None:
    args = f"encode_text={cached}", "negative_prompt=a car spins", "p_zero=0.5", "batch_size=6"
    task = prepared_task(load(stages, DENOISER, "base", *args))
    batch = task.batch(range(6))
    dropped = (batch.content_ids == task.null_ids).all(1)
    assert dropped.any()
    assert not dropped.all()
    assert (batch.content is not None) is cached
    expected = task.condition.encode_ids(batch.content_ids).content
    tolerance = 2e-3 if cached else 1e-6  # cached states are in half precision
    assert torch.allclose(task.encode_content(batch), expected, atol=tolerance)


def test_dropped_prompts_become_the_unconditional_prompt(stages: Path) -> None:
    given = "p_zero=0.3", "p_zero_motion=0.2", "negative_prompt=a car spins"
    task = prepared_task(load(stages, DENOISER, "base", *given))
    batch = task.batch(range(1000))
    no_content, no_motion = (
        (ids == task.null_ids).all(1) for ids in (batch.content_ids, batch.motion_ids)
    )
    assert torch.equal(batch.has_motion_prompt, ~no_motion)
    found = [d.float().mean().item() for d in (no_content, no_motion, no_content & no_motion)]
    assert found == pytest.approx([0.3, 0.2, 0.06], abs=0.04)


def test_p_motion_phrase_sets_the_fraction_of_bare_phrases(stages: Path) -> None:
    share = "p_zero=0", "p_motion_phrase=0.3"
    task = prepared_task(load(stages, DENOISER, "base", *share))
    batch = task.batch(range(400))
    bare = (batch.content_ids != batch.motion_ids).any(1)
    assert abs(bare.float().mean().item() - 0.3) < 0.07
    args = task.condition.tokenizer.batch_decode(batch.motion_ids, skip_special_tokens=True)
    whole = task.condition.tokenizer.batch_decode(batch.content_ids, skip_special_tokens=True)
    for phrase, caption, short in zip(args, whole, bare.tolist(), strict=True):
        caption = caption.strip().replace(" ,", ",")
        read = phrase.strip().replace(" ,", ",")
        assert read == (parse_motion_phrase(caption) if short else caption)


@pytest.mark.parametrize(("predicts", "space"), [("epsilon", "eps"), ("v_prediction", "x0")])
def test_video_motion_space_defaults_to_match_the_prediction_type(
    stages: Path, predicts: str, space: str
) -> None:
    args = (
        f"prediction_type={predicts}",
        "model.motion=true",
        "model.dropout=0",
        "model.temporal=true",
    )
    losses = "text_motion_weight=0", "regularization_weight=0", "seed=4"
    terms = []
    for given in ((), (f"video_motion_space={space}",)):
        torch.manual_seed(0)
        task = prepared_task(load(stages, DENOISER, "space", *args, *losses, *given))
        terms.append(task.loss(task.batch(range(2)))[1]["video_motion"].item())
    assert terms[0] == pytest.approx(terms[1], rel=1e-5)
    other = "x0" if space == "eps" else "eps"
    torch.manual_seed(0)
    task = prepared_task(
        load(stages, DENOISER, "space", *args, *losses, f"video_motion_space={other}")
    )
    assert task.loss(task.batch(range(2)))[1]["video_motion"] != pytest.approx(terms[0], rel=0.01)


def test_unconditional_prompt_is_exported_and_inherited(stages: Path, tmp_path: Path) -> None:
    defaults = "negative_prompt=ugly", "guidance_interval=0.5-1"
    prepared_task(load(stages, DENOISER, "null", *defaults)).export(tmp_path)
    assert read_defaults(tmp_path).negative_prompt == "ugly"
    assert read_defaults(tmp_path).guidance_interval == (0.5, 1.0)
    base, adapter = f"base={tmp_path}", "lora={target: all}"
    for overrides, expected in (
        ((base,), "ugly"),
        ((base, "negative_prompt=''"), ""),
        ((f"base={stages}/base/final",), ""),
        ((), ""),
        ((base, adapter), "ugly"),
    ):
        assert get_unconditional_prompt(load(stages, DENOISER, "next", *overrides)) == expected, (
            overrides
        )
    with pytest.raises(
        ConfigError, match=r"`negative_prompt` .* base model's value \('ugly'\), but got 'static'"
    ):
        get_unconditional_prompt(
            load(stages, DENOISER, "next", base, adapter, "negative_prompt=static")
        )


def test_a_sample_is_the_same_in_any_batch(stages: Path) -> None:
    task, plain = (
        prepared_task(load(stages, DENOISER, "base", "p_zero=0.5", f"noise_strength={strength}"))
        for strength in (0.5, 0)
    )
    whole, odd = task.batch(range(10, 16)), task.batch(range(11, 16, 2))
    for name in ("latents", "noise", "timesteps", "content_ids", "motion_ids", "has_motion_prompt"):
        assert torch.equal(getattr(whole, name)[1::2], getattr(odd, name)), name
    # Offset noise is constant within a frame.
    difference = whole.noise - plain.batch(range(10, 16)).noise  # (B, C, F, h, w)
    assert difference.std(dim=(3, 4)).max() < 1e-6
    assert 0.35 < difference.std() < 0.65


def test_timestep_shift_favors_high_noise(stages: Path) -> None:
    task = prepared_task(load(stages, DENOISER, "base", "timestep_shift=3"))
    # 3 * 0.25 / 1.5 and 3 * 0.5 / 2
    uniform = torch.tensor([0.0, 0.25, 0.5, 0.9999])
    assert task.compute_timesteps(uniform).tolist() == [0, 500, 750, 999]


def test_frozen_parameters_are_not_trained(stages: Path) -> None:
    overrides = f"base={stages}/base/final", "model={motion: true}", "freeze_unet=true"
    task = prepared_task(load(stages, DENOISER, "frozen", *overrides, "stop_grad_index=1"))
    trained = {name for name, weight in task.model.named_parameters() if weight.requires_grad}
    unet = {name for name in trained if name.startswith("unet.")}
    assert unet
    assert all(".motion_attentions." in name for name in unet)
    # Of the encoder's two layers, the first is below stop_grad_index and the last is unused.
    assert trained == unet
    (group,) = task.parameter_groups()
    assert len(group["params"]) == len(trained)
    whole = prepared_task(load(stages, DENOISER, "whole", *overrides))
    assert whole.condition.motion_encoder.final_layer_norm.weight.requires_grad
    assert [group.get("rate") for group in whole.parameter_groups()] == [None, "motion_lr"]


@pytest.mark.parametrize(
    ("index", "rate", "warns"),
    [(0, 0.1, False), (1, 0.1, True), (10, 0.1, True), (1, "null", False)],
)
def test_rate_of_a_frozen_motion_encoder_gets_a_warning(stages, caplog, index, rate, warns):
    overrides = "model={motion: true}", f"stop_grad_index={index}", f"motion_lr={rate}"
    prepared_task(load(stages, DENOISER, "rate", f"base={stages}/base/final", *overrides))
    assert ("`motion_lr` has no effect" in caplog.text) == warns


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (("freeze_unet=true",), "`freeze_unet` leaves nothing to train"),
        (("stills=true", "model={motion: true}"), "`video_motion_weight` must be 0"),
        (("model={block_out_channels: [16]}",), "does not match the weights .* size mismatch"),
        (
            ("pretrained_motion_encoder=/nowhere", "model={motion: true}"),
            "nowhere.motion_encoder does not exist. Set `pretrained_motion_encoder`",
        ),
    ],
)
def test_configs_incompatible_with_the_base_are_rejected(
    stages: Path, overrides: tuple[str, ...], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        prepared_task(load(stages, DENOISER, "nothing", f"base={stages}/base/final", *overrides))


def test_vae_with_other_latent_channels_is_rejected(stages: Path, tmp_path: Path) -> None:
    other = AutoencoderKL.load_config(stages / "autoencoder/final/vae") | {"latent_channels": 2}
    AutoencoderKL.from_config(other).save_pretrained(tmp_path / "vae")
    args = f"autoencoder={tmp_path}", f"latents={tmp_path}/latents", "train_dataset.clips=1"
    with pytest.raises(ConfigError, match=r"`autoencoder` has 2 latent channels, but .* 4"):
        prepared_task(load(stages, DENOISER, "fit", f"base={stages}/base/final", *args))


def test_noise_schedule_is_inherited_from_the_base(stages: Path, tmp_path: Path) -> None:
    new = DENOISER | {"train_dataset": {"type": "sprites", "clips": 1}}
    assert noise(load(stages, new, "new")) == ("v_prediction", 0.012)
    base = tmp_path / "base"
    shutil.copytree(stages / "base/final", base)
    file = base / "scheduler/scheduler_config.json"
    other = {"prediction_type": "epsilon", "beta_end": 0.04}
    file.write_text(json.dumps(json.loads(file.read_text("utf-8")) | other))
    on = f"base={base}"
    assert noise(load(stages, new, "new", on)) == ("epsilon", 0.04)
    assert noise(load(stages, new, "new", on, "beta_end=0.02")) == ("epsilon", 0.02)
    adapter = (on, "lora={target: all}")
    assert noise(load(stages, new, "new", *adapter, "beta_end=0.04")) == ("epsilon", 0.04)
    with pytest.raises(ConfigError, match=r"a LoRA, `beta_end` must .*\(0\.04\), but got 0\.02"):
        noise(load(stages, new, "new", *adapter, "beta_end=0.02"))


@pytest.mark.parametrize(
    "kind", [DDIMScheduler, ModelScopeDDIMScheduler, DPMSolverMultistepScheduler]
)
def test_exported_model_keeps_the_base_scheduler(stages: Path, tmp_path: Path, kind: Any) -> None:
    spacing = {"timestep_spacing": "leading", "steps_offset": 1, "prediction_type": "epsilon"}
    scheduler = kind.from_config(make_modelscope_scheduler().config, **spacing)
    networks = dict.fromkeys(("unet", "vae", "content_encoder", "motion_encoder", "tokenizer"))
    DemoPipeline(**networks, scheduler=scheduler).save_pretrained(tmp_path)
    config = load(stages, DENOISER, "sampler", f"base={tmp_path}", "beta_end=0.02")
    sampler = get_sampling_defaults(config, make_noise_scheduler(config))["scheduler"]
    assert type(sampler) is kind
    known = {"beta_end": 0.02, "beta_start": 0.00085, "clip_sample": False, **spacing}
    found = {key: sampler.config[key] for key in known if key in scheduler.config}
    assert found == {key: known[key] for key in found}
    assert {"beta_end", "prediction_type", "steps_offset"} <= found.keys()


def noise(config: Any) -> tuple[str, float]:
    scheduler_config = make_noise_scheduler(config).config
    return scheduler_config.prediction_type, scheduler_config.beta_end


def test_only_motion_losses_with_a_weight_are_computed(stages: Path) -> None:
    overrides = f"base={stages}/base/final", "model={motion: true}", "text_motion_weight=0"
    weights = "video_motion_weight=0.3", "regularization_weight=0.7"
    task = prepared_task(load(stages, DENOISER, "losses", *overrides, *weights))
    loss, figures = task.loss(task.batch(range(2)))
    assert figures.keys() == {"diffusion", "video_motion", "regularization"}
    total = figures["diffusion"] + 0.3 * figures["video_motion"] + 0.7 * figures["regularization"]
    assert loss.item() == pytest.approx(total.item(), rel=1e-5)
    base = prepared_task(load(stages, DENOISER, "base"))
    assert base.loss(base.batch(range(2)))[1].keys() == {"diffusion"}


def test_frame_interval_passes_frame_indices(stages: Path) -> None:
    keys = "frame_interval=2", "text_motion_weight=0", "model={motion: true, frame_embedding: true}"
    overrides = f"base={stages}/base/final", *keys, "batch_size=6"
    task = prepared_task(load(stages, DENOISER, "seconds", *overrides))
    batch = task.batch(range(6))
    assert {*map(tuple, batch.places.tolist())} == {(0, 2), (1, 3)}
    for latents, places, number in zip(batch.latents, batch.places, range(6), strict=True):
        assert torch.equal(latents, task.samples.sample(number).latents[:, places])
    assert task.loss(batch)[0].isfinite()
    for wrong, message in (
        (
            "frame_interval=3",
            r"`frame_interval` \(3\) is too large: .* fewer than 2 of the 4 frames",
        ),
        (
            "text_motion_weight=0.1",
            "`text_motion_weight` cannot be .* needs optical flow between consecutive",
        ),
    ):
        with pytest.raises(ConfigError, match=f"^{message}"):
            prepared_task(load(stages, DENOISER, "wrong", *overrides, wrong))


def test_image_denoiser_trains_on_stills_and_initializes_the_video_model(stages: Path) -> None:
    still = (
        "stills=true",
        "model.temporal=false",
        "batch_size=6",
        "p_zero=0",
        "num_steps=1",
        "warmup_steps=0",
    )
    task = prepared_task(load(stages, DENOISER, "stills", *still))
    batch = task.batch(range(24, 30))
    frames = batch.latents
    assert frames.shape == (6, 4, 1, 8, 8)
    assert batch.places is not None
    assert batch.places.unique().numel() > 1
    for frame, place, number in zip(frames, batch.places, range(24, 30), strict=True):
        assert torch.equal(frame, task.samples.sample(number).latents[:, place])
    for _ in train(task, load(stages, DENOISER, "stills", *still)):
        pass
    on_stills = f"base={stages}/stills/final"
    for separate in (on_stills, "model={motion: true}"), ("model.temporal=false",):
        with pytest.raises(ConfigError, match=r"^`model.temporal` is false .* `temporal: true`"):
            prepared_task(load(stages, DENOISER, "separate", *separate))
    overrides = on_stills, "model={temporal: true}"
    base = prepared_task(load(stages, DENOISER, "on-stills", *overrides)).unet
    assert base.config.temporal is True
    learned = task.unet.state_dict()
    for name, tensor in base.state_dict().items():
        assert ("temp" in name or "transformer_in" in name) == (name not in learned), name
        if name in learned:
            assert torch.equal(tensor, learned[name]), name


def test_training_continues_from_a_smaller_network_in_half_precision(
    stages: Path, tmp_path: Path
) -> None:
    half = DemoPipeline.from_pretrained(stages / "demo/final", dtype=torch.float16)
    half.save_pretrained(tmp_path)
    sizes = "model={frame_embedding: true}", "num_frames=2"
    data = f"latents={stages}/two", "train_dataset.clips=1"
    task = prepared_task(load(stages, DENOISER, "more", f"base={tmp_path}", *sizes, *data))
    assert (task.unet.config.motion, task.unet.config.sample_frames) == (True, 2)
    for network, trained in (
        (task.unet, half.unet.state_dict()),
        (task.condition.motion_encoder, half.motion_encoder.state_dict()),
    ):
        assert {weight.dtype for weight in network.parameters()} == {torch.float32}
        for name, tensor in network.state_dict().items():
            assert name.startswith("place_embedding.") == (name not in trained), name
            if name in trained:
                assert torch.equal(tensor.half(), trained[name]), name


NEEDED: dict[str, Any] = {"task": "denoiser", "log_dir": "a", "autoencoder": "b", "clip": "c"}
NEEDED |= {"num_steps": 1, "batch_size": 1, "lr": 1, "train_dataset": {"type": "sprites"}}


@pytest.mark.parametrize(
    ("keys", "rates"),
    [
        ({"p_zero": 0.1}, (0, 0, 0.1)),
        ({"p_zero": 0.2, "p_zero_motion": 0}, (0.2, 0, 0)),
        ({"p_zero": 0.2, "p_zero_motion": 0.3, "p_zero_both": 0.1}, (0.126, 0.216, 0.154)),
        ({"p_zero": 0.1, "p_zero_content": 0.2, "p_zero_motion": 0.3}, (0.126, 0.216, 0.154)),
        ({"p_zero": 0.1, "p_zero_content": 0.2}, (0.18, 0, 0.1)),
    ],
)
def test_prompt_dropout_matches_the_reported_rates(
    keys: dict[str, float], rates: tuple[float, float, float]
) -> None:
    """The rates are for the content prompt only, the motion prompt only, and both."""
    config = TypeAdapter(AnyTrainConfig).validate_python(NEEDED | keys)
    assert config.compute_dropout_fractions() == pytest.approx(rates)
    task: Any = SimpleNamespace(config=config)
    content, motion = DenoiserTask._sample_prompt_dropout(task, Draws(*torch.rand(6, 100_000)))
    drawn = [(content & ~motion), (motion & ~content), (content & motion)]
    assert [each.float().mean().item() for each in drawn] == pytest.approx(rates, abs=0.01)


def test_resolution_defaults_to_the_base(flat_folder: Path) -> None:
    needed = NEEDED | {"base": flat_folder}
    assert resolve_models(DenoiserTrainConfig(**needed)).resolution == 32
    assert resolve_models(DenoiserTrainConfig(**needed, resolution=64)).resolution == 64
    assert resolve_models(DenoiserTrainConfig(**NEEDED)).resolution == 64


@pytest.mark.parametrize(
    ("package", "keys", "message"),
    [
        (
            "bitsandbytes",
            {"optimizer": "adamw8bit"},
            "pip install bitsandbytes`.*`optimizer: adamw`",
        ),
        ("torchvision", {"flow": "raft"}, "set `flow: lucas_kanade`"),
        ("deepspeed", {"deepspeed_config": "zero.json"}, "`deepspeed_config(: |=)null`"),
    ],
)
def test_missing_package_error_includes_a_fix(
    monkeypatch: pytest.MonkeyPatch, package: str, keys: dict[str, Any], message: str
) -> None:
    found = {"bitsandbytes", "torchvision", "deepspeed"} - {package}
    monkeypatch.setattr(requirements, "find_spec", lambda name: name in found or None)
    with pytest.raises(ConfigError, match=message):
        requirements.check_requirements(DenoiserTrainConfig(**NEEDED, **keys))


def test_missing_official_files_resolve_to_the_download_cache(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    here = tmp_path / "demo.pth"
    here.touch()
    cached = {"VQGAN_autoencoder.pth": "/cache/VQGAN_autoencoder.pth"}
    monkeypatch.setattr(download, "try_to_load_from_cache", lambda _, name: cached.get(name))
    files = f"{here},models/modelscopet2v/VQGAN_autoencoder.pth,models/other.bin"
    assert (
        download.resolve_official_paths(files)
        == f"{here},/cache/VQGAN_autoencoder.pth,models/other.bin"
    )
