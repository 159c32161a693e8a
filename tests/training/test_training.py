"""Tests that run each training stage at small scale, on real clips and files."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import AutoencoderKL
from safetensors.torch import load_file
from transformers import CLIPModel, CLIPTextModel, CLIPTokenizer

from demo_t2v import config as configs
from demo_t2v.core.errors import ConfigError
from demo_t2v.models.autoencoder import encode_clips as to_latents
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip
from demo_t2v.synthetic.toys import renderer as toys
from demo_t2v.synthetic.toys import sampling as drawing
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.data.feature_cache import cache_clip_features
from demo_t2v.training.distributed.model_weights import to_device
from demo_t2v.training.optimizers import compute_lr_multiplier
from demo_t2v.training.tasks.pretrained import get_sampling_defaults, make_noise_scheduler
from helpers.program import ROOT
from helpers.published_layout import NEGATIVE_PROMPT
from helpers.stages import (
    AUTOENCODER,
    CLIP,
    DENOISER,
    TOWER,
    assert_same_weights,
    learn,
    load,
    metrics,
    prepared_task,
    run,
    weights,
)

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks", "few_captions")
STAGES = {"autoencoder": AUTOENCODER, "clip": CLIP, "base": DENOISER, "demo": DENOISER}


def test_every_stage_writes_its_outputs(stages: Path) -> None:
    for name, stage in STAGES.items():
        files = {file.name for file in (stages / name).iterdir()}
        assert files == {"checkpoints", "final", "metrics.jsonl"}
        lines = metrics(stages / name)
        assert [line["step"] for line in lines] == list(range(1, stage["num_steps"] + 1))
        assert all(np.isfinite(value) for line in lines for value in line.values())


def test_vae_scales_latents_to_unit_variance(stages: Path) -> None:
    vae = AutoencoderKL.from_pretrained(stages / "autoencoder/final/vae")
    assert vae.config.sample_size == 32
    clips = cache_clip_features(load(stages, DENOISER, "base"))
    latents = torch.stack([clips[index][1]["latents"] for index in range(len(clips))])
    assert 0.5 < latents.float().std() < 2


def test_first_vae_steps_train_on_crops_around_the_object(tmp_path: Path) -> None:
    words = "crop=16", "crop_steps=3", "batch_size=8"
    task = prepared_task(load(tmp_path, AUTOENCODER, "squares", *words))
    squares, whole = task.batch(range(16, 24)), task.batch(range(24, 32))
    assert squares.shape == (8, 3, 16, 16)
    assert whole.shape == (8, 3, 32, 32)
    # A crop around the object has a higher variance than the full frame.
    frames, crops = task.batch(range(24, 72)), task.batch(range(48))
    assert crops.std(dim=(2, 3)).mean() > 1.2 * frames.std(dim=(2, 3)).mean()


def test_clip_stage_exports_encoder_and_tokenizer(stages: Path) -> None:
    final = stages / "clip/final"
    tokenizer = CLIPTokenizer.from_pretrained(final / "tokenizer")
    encoder = CLIPTextModel.from_pretrained(final / "content_encoder")
    assert encoder.config.vocab_size == len(tokenizer)
    assert encoder.config.eos_token_id == tokenizer.eos_token_id != 2
    whole = load_file(final / "clip/model.safetensors")
    for name, tensor in encoder.state_dict().items():
        matches = [w for key, w in whole.items() if key in (name, f"text_model.{name}")]
        assert any(torch.equal(tensor, match) for match in matches), name


def test_vae_improves_within_twelve_steps(tmp_path: Path) -> None:
    learn(load(tmp_path, AUTOENCODER, "autoencoder"), most=0.8)


def test_image_encoder_trains_against_a_frozen_text_encoder(stages: Path) -> None:
    sizes = {"model": {"vision_config": CLIP["model"]["vision_config"]}, "lr": 1e-2}
    config = load(stages, CLIP | sizes, "image", f"text={stages}/clip/final", "num_steps=12")
    ids = learn(config).tokenize(["a car falls"])
    final = config.log_dir / "final"
    assert_same_weights(final / "content_encoder", stages / "clip/final/content_encoder")
    model = CLIPModel.from_pretrained(final / "clip")
    states = model.text_model(input_ids=ids).pooler_output
    assert torch.allclose(model.get_text_features(input_ids=ids).pooler_output, states)


def test_motion_encoder_learns_to_predict_clips(stages: Path) -> None:
    sizes = {"resolution": 8, "num_steps": 8, "batch_size": 16, "lr": 1e-2}
    stage = {"task": "motion_encoder", "clip": f"{stages}/clip/final"} | sizes
    config = load(stages, stage, "motion-encoder")
    task = learn(config)
    shallow = prepared_task(load(stages, stage, "shallow", "model={num_hidden_layers: 1}"))
    assert len(shallow.encoder.encoder.layers) == 1
    ids, pixels = task.batch(range(3))
    for number, clip_pixels in enumerate(pixels):
        clip = sample_sprite_clip(np.random.default_rng([config.seed, number]), 8, 4)
        tokens = task.condition.tokenize([clip.caption])[0]
        assert torch.equal(tokens[: ids.shape[1]], ids[number])  # shared padding is trimmed
        assert int(task.condition.find_eot_index(tokens[None])) < ids.shape[1]
        expected = torch.from_numpy(clip.frames).permute(0, 3, 1, 2).float() / 127.5 - 1
        assert torch.equal(clip_pixels.view(4, 3, 8, 8), expected)
    start = f"base={stages}/base/final", f"pretrained_motion_encoder={config.log_dir}/final"
    demo = prepared_task(load(stages, DENOISER, "own", *start, "model={motion: true}"))
    learned = load_file(config.log_dir / "final/motion_encoder/model.safetensors")
    initial = demo.condition.motion_encoder.state_dict()
    for name, tensor in learned.items():
        assert torch.equal(initial[name.removeprefix("text_model.")], tensor), name


def test_toys_text_encoder_trains_without_clip(stages: Path, tmp_path: Path) -> None:
    sizes = TOWER | {"max_position_embeddings": 24}
    stage = {"task": "motion_encoder", "world": "toys", "resolution": 8, "model": sizes}
    stage |= {"num_steps": 8, "batch_size": 16, "lr": 1e-2}
    config = load(tmp_path, stage, "text")
    _, pixels = learn(config).batch(range(3))
    for number, row in enumerate(pixels):
        rng = np.random.default_rng([config.seed, number])
        clip = drawing.sample_toy_clip(rng, 8, config.num_frames, alone=True)
        scene = toys.render_scene(clip.scene, clip.night, 8)
        expected = np.concatenate([clip.frames, scene[None]]).transpose(0, 3, 1, 2) / 127.5 - 1
        assert np.allclose(row.numpy(), expected.ravel(), atol=1e-6)
    paths = f"clip={config.log_dir}/final", f"latents={tmp_path}/latents", "regularization_weight=0"
    demo = prepared_task(load(stages, DENOISER, "toys", *paths, "model.motion=true"))
    content, motion = demo.condition.content_encoder, demo.condition.motion_encoder
    for name, tensor in content.state_dict().items():
        assert torch.equal(motion.state_dict()[name], tensor), name
    with pytest.raises(ConfigError, match=r"^`model.max_position_embeddings` is required"):
        prepared_task(load(tmp_path, stage | {"model": TOWER}, "none"))


@pytest.mark.parametrize("world", ["sprites", pytest.param("toys", marks=pytest.mark.slow)])
def test_latents_have_unit_variance(tmp_path: Path, world: str) -> None:
    stage = AUTOENCODER | {"world": world, "batch_size": 16, "num_steps": 2}
    config = load(tmp_path, stage, "autoencoder")
    run(config)
    vae = AutoencoderKL.from_pretrained(config.log_dir / "final/vae")
    pixels = prepared_task(config).batch(range(2 * 16, 3 * 16))
    latents = to_latents(vae, ((pixels + 1) * 127.5).round().byte().permute(0, 2, 3, 1)[:, None])
    assert latents.std().item() == pytest.approx(1, rel=1e-3)


@pytest.mark.slow
def test_decoder_finetuning_trains_on_denoised_latents(
    stages: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = f"{stages}/demo/final"
    stage = {"task": "vae_decoder_finetune", "base": base, "resolution": 32}
    stage |= {"thing_weight": 2, "lr": 1e-3}
    config = load(stages, stage | {"num_steps": 3, "batch_size": 2}, "finish")
    task = prepared_task(config)
    batch = replace(task.batch(range(2)), first_step=task.steps - 1)
    assert batch.frames.shape == (2, 4, 32, 32, 3)
    with torch.no_grad():
        result = task._noise_and_denoise(batch)
        clean = to_latents(task.model, batch.frames)
    assert 0 < (result - clean).square().mean() < (batch.noise - clean).square().mean()

    # With perfect latents, the loss is the decoder's weighted smooth L1 error.
    monkeypatch.setattr(task, "_noise_and_denoise", lambda _: clean)
    rebuilt = task.model.decode(clean[:, :, 2] / task.model.config.scaling_factor).sample
    total = weight = 0.0
    for clip, frame in enumerate(batch.frames[:, 2]):
        figure = (frame - batch.scenes[clip]).abs().amax(-1) > 0.08 * 255
        error = (rebuilt[clip] - (frame.permute(2, 0, 1) / 127.5 - 1)).abs()
        error = torch.where(error < 0.1, 5 * error**2, error - 0.05).mean(0)
        total += (error.sum() + error[figure].sum()).item()
        weight += 32 * 32 + figure.sum().item()
    assert task.loss(replace(batch, first_frame=2))[0].item() == pytest.approx(total / weight)

    run(config)
    before = load_file(f"{base}/vae/diffusion_pytorch_model.safetensors")
    after = load_file(config.log_dir / "final/vae/diffusion_pytorch_model.safetensors")
    changed = {
        name.partition(".")[0] for name in after if not torch.equal(before[name], after[name])
    }
    assert changed == {"decoder", "post_quant_conv"}


def test_demo_starts_as_copies_of_the_base(stages: Path) -> None:
    base = DemoUNet.from_pretrained(stages / "base/final/unet")
    config = load(stages, DENOISER, "fresh", f"base={stages}/base/final", "model={motion: true}")
    task = prepared_task(config)
    assert task.unet.config.motion is True
    state = task.unet.state_dict()
    for name, tensor in base.state_dict().items():
        assert torch.equal(state[name], tensor), name
        if ".attentions." in name:
            assert torch.equal(state[name.replace("attentions", "motion_attentions")], tensor), name
    content, motion = task.condition.content_encoder, task.condition.motion_encoder
    assert motion is not content
    theirs = content.state_dict()
    for name, weight in motion.named_parameters():
        assert torch.equal(weight, theirs[name])
        assert weight.requires_grad == (".layers.1." not in name)  # the last layer is unused
    assert not any(weight.requires_grad for weight in content.parameters())


def test_demo_trains_the_motion_encoder_and_freezes_the_content_encoder(stages: Path) -> None:
    content, final = stages / "clip/final/content_encoder", stages / "demo/final"
    assert_same_weights(final / "content_encoder", content)
    before, moved = weights(content), weights(final / "motion_encoder")
    steps = [(moved[name] - before[name]).abs().max().item() for name in before]
    assert 0 < max(steps) < 1e-3  # a few steps at the lower motion_lr


@pytest.mark.parametrize(("stage", "motion"), [("base", False), ("demo", True)])
def test_exported_folder_loads_as_a_pipeline(stages: Path, stage: str, motion: bool) -> None:
    pipeline = DemoPipeline.from_pretrained(stages / stage / "final")
    pipeline.set_progress_bar_config(disable=True)
    assert pipeline.unet.config.motion is motion
    assert (pipeline.motion_encoder is not None) is motion
    assert pipeline.scheduler.config.prediction_type == "v_prediction"
    frames = pipeline("a car falls in the snow", num_inference_steps=1).frames
    assert frames.shape == (1, 4, 32, 32, 3)
    assert np.isfinite(frames).all()


def test_sampling_defaults_are_inherited_unless_overridden(stages: Path, tmp_path: Path) -> None:
    def defaults(*words: str) -> tuple[object, ...]:
        config = load(stages, DENOISER, "defaults", *words)
        result = get_sampling_defaults(config, make_noise_scheduler(config))
        interval = result["guidance_interval"]
        return result["num_inference_steps"], result["guidance_scale"], tuple(interval)

    base = tmp_path / "base"
    shutil.copytree(stages / "base/final", base)
    file = base / "model_index.json"
    index = json.loads(file.read_text(encoding="utf-8"))
    index |= {"num_inference_steps": 7, "guidance_scale": 3.5, "guidance_interval": [0.25, 0.75]}
    file.write_text(json.dumps(index), encoding="utf-8")
    assert defaults() == (20, 4.0, (0.0, 1.0))
    assert defaults(f"base={base}") == (7, 3.5, (0.25, 0.75))
    words = "num_inference_steps=9", "guidance_interval=[0.5, 1]"
    assert defaults(f"base={base}", *words) == (9, 3.5, (0.5, 1.0))


def test_the_shipped_stages_load() -> None:
    files = [file for file in ROOT.glob("configs/sprites/*.yaml") if file.stem != "recipe"]
    assert files
    for file in files:
        assert configs.load(AnyTrainConfig, file).log_dir == Path("runs/sprites") / file.stem


def test_full_size_config_loads() -> None:
    config = configs.load(AnyTrainConfig, ROOT / "configs/train.yaml")
    assert config.train_dataset.type == "webvid"
    assert config.deepspeed_config is not None
    assert (ROOT / config.deepspeed_config).is_file()
    assert (config.p_zero, config.p_zero_motion) == (0.1, 0)
    assert (config.noise_strength, config.stop_grad_index) == (0, 10)
    assert (config.video_motion_space, config.flow) == ("eps", "raft")
    assert (config.weight_decay, config.betas, config.eps) == (0, (0.9, 0.999), 1e-8)
    assert config.train_dataset.repeat_frames
    peak, floor = config.lr, config.lr * config.lr_floor
    assert (peak, floor) == pytest.approx((5e-5, 1e-5))
    assert [compute_lr_multiplier(config, step) for step in (0, 2000, 4000)] == pytest.approx(
        [0.2, 1, 0.2]
    )
    assert config.negative_prompt == NEGATIVE_PROMPT


def test_official_key_names_are_aliases(tmp_path: Path) -> None:
    plain = load(tmp_path, DENOISER, "run")
    words = "max_frames=8", "ddim_timesteps=30", "guide_scale=3"
    named = {"num_frames": 8, "num_inference_steps": 30, "guidance_scale": 3.0}
    assert load(tmp_path, DENOISER, "run", *words) == plain.model_copy(update=named)
    with pytest.raises(ConfigError, match="max_frames and num_frames set the same option"):
        load(tmp_path, DENOISER, "run", "max_frames=8", "num_frames=8")


@pytest.mark.parametrize(
    ("stage", "word", "message"),
    [
        (
            CLIP,
            "resolution=64",
            r"`resolution` \(64\) must equal `vision_config.image_size` \(32\)",
        ),
        (
            DENOISER | {"train_dataset": {"type": "webvid", "csv_path": "a.csv", "video_dir": "b"}},
            "p_motion_phrase=0.1",
            "`p_motion_phrase`.* sprites",
        ),
    ],
)
def test_invalid_configs_are_rejected(
    tmp_path: Path, stage: dict[str, Any], word: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        prepared_task(load(tmp_path, stage, "unfit", word))


@pytest.mark.parametrize(
    ("stage", "name", "alias"),
    [("decoder", "vae_distillation", "student"), ("finish", "vae_decoder_finetune", "decoder")],
)
def test_former_task_names_are_silent_aliases(
    stage: str, name: str, alias: str, caplog: pytest.LogCaptureFixture
) -> None:
    file = ROOT / f"configs/toys/{stage}.yaml"
    config = configs.load(AnyTrainConfig, file)
    assert config.task == name
    assert configs.load(AnyTrainConfig, file, [f"task={alias}"]) == config
    assert caplog.messages == []


def test_decoder_finetuning_moves_the_frozen_models_to_the_batch_device(stages: Path) -> None:
    """The engine moves only the VAE. The meta device stands in for a GPU."""
    stage = {"task": "vae_decoder_finetune", "base": f"{stages}/demo/final", "lr": 1e-3}
    task = prepared_task(load(stages, stage | {"num_steps": 1, "batch_size": 1}, "device"))
    task.model.to("meta")
    batch = replace(task.batch(range(1)), first_step=task.steps)
    task._noise_and_denoise(to_device(batch, torch.device("meta")))
    for name in ("unet", "content_encoder", "motion_encoder"):
        assert task.pipeline.components[name].device.type == "meta", name
