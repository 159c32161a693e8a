"""Tests for `DemoPipeline` behavior that does not depend on trained weights."""

import json
import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import diffusers
import numpy as np
import pytest
import torch
from diffusers.callbacks import PipelineCallback
from torch import Tensor, nn

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.modular_blocks import DemoBlocks
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.model import get_model_info, read_defaults
from demo_t2v.weights.resolve import load_pipeline
from helpers.pipelines import (
    changed,
    differ,
    latents_of,
    load_saved,
    seeded,
)
from helpers.sensitive_model import make_sensitive_pipeline
from helpers.tiny_networks import without_motion

PROMPTS = ["a car falls", "the fish grows"]


@contextmanager
def inputs_of(module: nn.Module) -> Iterator[list[Tensor]]:
    """Record the first argument of every call to `module`."""
    seen: list[Tensor] = []
    hook = module.register_forward_pre_hook(lambda _, args: seen.append(args[0]))
    yield seen
    hook.remove()


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    return make_sensitive_pipeline()


@pytest.fixture(scope="module")
def base_pipeline(pipeline: DemoPipeline) -> DemoPipeline:
    """The same pipeline without DEMO's motion encoder and motion transformers."""
    return changed(pipeline, unet=without_motion(pipeline.unet), motion_encoder=None)


@torch.no_grad()
def test_output_types_are_consistent(pipeline: DemoPipeline) -> None:
    def call(**options: Any) -> Any:
        return pipeline(PROMPTS, generator=seeded(0, 1), **options)

    frames = call().frames
    assert (frames.dtype, frames.shape) == (np.float32, (2, 4, 32, 32, 3))
    assert 0 <= frames.min() < frames.max() <= 1
    tensor = call(output_type="pt").frames
    assert np.array_equal(tensor.numpy(), frames.transpose(0, 1, 4, 2, 3))
    latents = call(output_type="latent").frames
    assert latents.shape == (2, 4, 4, 4, 4)
    assert np.array_equal(pipeline.decode_latents(latents).numpy(), frames)
    (videos,) = call(output_type="pil", return_dict=False)
    assert [len(video) for video in videos] == [4, 4]
    assert np.array_equal(np.asarray(videos[1][2]), (frames[1, 2] * 255).round().astype(np.uint8))


def test_output_has_the_requested_size(pipeline: DemoPipeline) -> None:
    frames = pipeline("a car", num_frames=3, height=16, width=48, generator=seeded(0)).frames
    assert frames.shape == (1, 3, 16, 48, 3)


def test_saved_pipeline_keeps_its_defaults(
    pipeline: DemoPipeline, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    defaults = {"negative_prompt": "snow", "guidance_interval": (0.0, 0.6), "guidance_scale": 4.0}
    defaults["num_inference_steps"] = 2  # at the noise levels 0.999 and 0.499
    expected = latents_of(pipeline, PROMPTS, **defaults)
    configured = changed(pipeline, **defaults)
    assert torch.equal(latents_of(configured, PROMPTS), expected)
    configured.save_pretrained(tmp_path)
    capfd.readouterr()
    loaded = load_pipeline(str(tmp_path), "cpu")
    assert capfd.readouterr().err == ""
    again = DemoPipeline(**loaded.components)
    for one in (loaded, again):
        assert {name: one.config[name] for name in defaults} == defaults
    assert get_model_info(loaded).defaults == read_defaults(tmp_path)
    assert torch.equal(latents_of(loaded, PROMPTS), expected)
    for option in ({"negative_prompt": ""}, {"guidance_interval": (0.0, 1.0)}):
        assert differ(latents_of(loaded, PROMPTS, **option), expected)
    # The padding and truncation used during a call must not leak into the saved tokenizer.
    saved = json.loads((tmp_path / "tokenizer" / "tokenizer.json").read_text(encoding="utf-8"))
    assert (saved["truncation"], saved["padding"]) == (None, None)
    # Older model folders lack these two defaults.
    file = tmp_path / "model_index.json"
    index = json.loads(file.read_text("utf-8"))
    del index["negative_prompt"], index["guidance_interval"]
    file.write_text(json.dumps(index))
    older = get_model_info(load_saved(tmp_path)).defaults
    assert older == read_defaults(tmp_path)
    assert (older.negative_prompt, older.guidance_interval) == ("", (0.0, 1.0))


def test_pipeline_runs_in_half_precision(flat_folder: Path) -> None:
    loaded = load_saved(flat_folder, dtype=torch.bfloat16)
    assert loaded.unet.dtype == loaded.vae.dtype == torch.bfloat16
    frames = loaded("a car falls", num_inference_steps=1).frames
    assert frames.dtype == np.float32
    assert np.isfinite(frames).all()


def test_base_pipeline_matches_zero_motion_strength(
    pipeline: DemoPipeline, base_pipeline: DemoPipeline, tmp_path: Path
) -> None:
    """The base pipeline is saved and loaded without a motion encoder."""
    base_pipeline.save_pretrained(tmp_path)
    loaded = load_saved(tmp_path)
    assert loaded.motion_encoder is None
    assert not (tmp_path / "motion_encoder").exists()
    latents = latents_of(loaded)
    with pytest.raises(ValueError, match="`motion_prompt`"):
        latents_of(base_pipeline, motion_prompt="snow")
    assert torch.equal(latents_of(pipeline, motion_strength=0.0), latents)
    assert differ(latents_of(pipeline), latents)
    for scales in ({"motion_guidance_scale": 5.0}, {"bypass_guidance_scale": 1.0}):
        with pytest.raises(ValueError, match="The model has no motion branch"):
            latents_of(base_pipeline, **scales)


def test_from_pipe_keeps_motion_tokens_and_vocabulary(pipeline: DemoPipeline) -> None:
    source = changed(pipeline)
    source.motion_words = {"hop": torch.ones(1, 24)}
    source.vocabulary = Vocabulary(["a", "car", "falls"], ["a car falls"])
    other = DemoPipeline.from_pipe(source)
    assert other.motion_words == source.motion_words
    assert other.vocabulary == source.vocabulary


def test_seed_determines_the_video(pipeline: DemoPipeline) -> None:
    first = latents_of(pipeline, generator=seeded(5)[0])
    assert torch.equal(latents_of(pipeline, generator=seeded(5)), first)
    assert differ(latents_of(pipeline, generator=seeded(6)), first)
    noise = torch.randn(1, 4, 4, 4, 4, generator=seeded(5)[0])
    assert torch.equal(latents_of(pipeline, latents=noise), first)


def test_each_video_gets_the_noise_of_its_generator(pipeline: DemoPipeline) -> None:
    found = pipeline.prepare_latents(2, 3, 16, 48, generator=seeded(7, 0))
    expected = [torch.randn(4, 3, 2, 6, generator=generator) for generator in seeded(7, 0)]
    assert torch.equal(found, torch.stack(expected))


@pytest.mark.parametrize(
    "scales",
    [
        {"guidance_scale": 0},
        {"content_guidance_scale": 0},
        {"motion_guidance_scale": 0},
        {"content_guidance_scale": 2, "motion_guidance_scale": 5, "bypass_guidance_scale": 0.7},
    ],
)
def test_guidance_arguments_equal_a_guider(pipeline: DemoPipeline, scales: dict[str, Any]) -> None:
    found = latents_of(pipeline, **scales)
    guider = make_guidance(**{"guidance_scale": 3} | scales)
    assert torch.equal(found, latents_of(pipeline, guider=guider))
    assert differ(found, latents_of(pipeline))


@pytest.mark.parametrize(
    ("name", "calls"), [("EulerAncestralDiscreteScheduler", 2), ("HeunDiscreteScheduler", 3)]
)
def test_diffusers_schedulers_are_supported(
    pipeline: DemoPipeline, name: str, calls: int, capfd: pytest.CaptureFixture[str]
) -> None:
    """Videos are independent of their batch, and the progress bar completes."""
    scheduler = getattr(diffusers, name).from_config(pipeline.scheduler.config)
    pipeline = changed(pipeline, scheduler=scheduler, num_inference_steps=2)
    pipeline.set_progress_bar_config(disable=False)
    with inputs_of(pipeline.unet) as seen:
        latents = latents_of(pipeline, PROMPTS, motion_prompt=["x", "y"])
    assert len(seen) == calls
    written = capfd.readouterr().err
    assert f"0/{calls}" in written
    assert f"{calls}/{calls}" in written
    alone = latents_of(pipeline, PROMPTS[1], motion_prompt="y", generator=seeded(1))
    torch.testing.assert_close(latents[1:], alone, rtol=1e-4, atol=1e-4)
    assert differ(latents[:1], alone)


def test_eta_adds_reproducible_noise(pipeline: DemoPipeline) -> None:
    noisy = latents_of(pipeline, eta=1.0)
    assert differ(noisy, latents_of(pipeline, eta=0.0))
    assert torch.equal(latents_of(pipeline, eta=1.0), noisy)


def test_custom_timesteps_are_used(pipeline: DemoPipeline) -> None:
    scheduler = diffusers.EulerDiscreteScheduler.from_config(pipeline.scheduler.config)
    pipeline = changed(pipeline, scheduler=scheduler)
    latents_of(pipeline, timesteps=[900, 20])
    assert pipeline.scheduler.timesteps.tolist() == [900, 20]


@torch.no_grad()
def test_chunked_decoding_matches_full_decoding(pipeline: DemoPipeline) -> None:
    expected = pipeline(PROMPTS, generator=seeded(0, 1)).frames
    for chunk, batches in ((1, [1] * 8), (3, [3, 3, 2]), (100, [8])):
        with inputs_of(pipeline.vae.decoder) as seen:
            frames = pipeline(PROMPTS, generator=seeded(0, 1), decode_chunk_size=chunk).frames
        assert [len(batch) for batch in seen] == batches
        np.testing.assert_allclose(frames, expected, rtol=0, atol=1e-5)


def test_callback_receives_the_tensors_of_each_step(
    tiny_pipeline: DemoPipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The `clean` tensor matches the scheduler's estimate of the denoised latents."""

    class Watch(PipelineCallback):
        tensor_inputs = ("latents", "clean")

        def callback_fn(self, pipeline: Any, step: int, timestep: Any, tensors: Any) -> Any:
            steps.append((step, int(timestep), pipeline.num_timesteps))
            seen.append((tensors["latents"], tensors["clean"]))
            return {}

    def step(*inputs: Any, **options: Any) -> Any:
        output = original(*inputs, **options)
        scheduler_outputs.append((output.prev_sample, output.pred_original_sample))
        return output

    steps, seen, scheduler_outputs = [], [], []
    expected = latents_of(tiny_pipeline)
    original = tiny_pipeline.scheduler.step
    monkeypatch.setattr(tiny_pipeline.scheduler, "step", step)
    assert torch.equal(latents_of(tiny_pipeline, callback_on_step_end=Watch()), expected)
    assert steps == [(0, 667, 3), (1, 334, 3), (2, 1, 3)]
    torch.testing.assert_close(seen, scheduler_outputs)


def test_callback_can_replace_latents_and_interrupt(pipeline: DemoPipeline) -> None:
    def stop(pipeline: DemoPipeline, step: int, _: Tensor, tensors: dict[str, Tensor]) -> dict:
        pipeline._interrupt = step == 1
        return {"latents": tensors["latents"] * 0 + step}

    with inputs_of(pipeline.unet) as seen:
        stopped = latents_of(pipeline, callback_on_step_end=stop, num_inference_steps=4)
        assert torch.equal(stopped, torch.ones(1, 4, 4, 4, 4))
        assert pipeline.interrupt
        assert len(seen) == 2
        latents_of(pipeline, num_inference_steps=2)
        assert len(seen) == 4  # the next call runs all of its steps


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"height": 40}, "`height` ... 32 or 48 ... 40"),
        ({"width": 0}, "`width` ... 16 or 32 ... got 0"),
        ({"num_frames": 0}, "`num_frames` ... got 0"),
        ({"num_inference_steps": 0}, "`num_inference_steps` ... got 0"),
        ({"num_videos_per_prompt": 0}, "`num_videos_per_prompt` ... got 0"),
        ({"motion_prompt": ["a", "b"]}, "`motion_prompt` ... length 2 ... prompts is 1"),
        ({"motion_prompt": [(0, "a"), (9, "b")]}, "frame 9 ... last frame"),
        ({"negative_prompt": ["a", "b"]}, "`negative_prompt` ... length 2 ... prompts is 1"),
        ({"generator": 3}, "torch.Generator().manual_seed(3)"),
        ({"generator": seeded(1, 2)}, "`generator` ... length 2 ... videos is 1"),
        (
            {"num_videos_per_prompt": 2, "generator": seeded(1)},
            "`generator` ... length 1 ... videos is 2",
        ),
        ({"prompt": []}, "`prompt` ... `prompt_embeds`"),
        ({"latents": torch.zeros(1, 4, 4, 4, 8)}, "must have shape (1, 4, 4, 4, 4)"),
        ({"output_type": "gif"}, "'latent' ... 'gif'"),
        ({"callback_on_step_end_tensor_inputs": ["vae"]}, "'clean' ... 'vae'"),
        (
            {"timesteps": [9], "num_inference_steps": 1},
            "either `timesteps` or `num_inference_steps`",
        ),
        ({"motion_strength": math.nan}, "`motion_strength` ... nan"),
        (
            {"motion_prompt": "0: a; 2: b", "motion_crossfade": math.nan},
            "`motion_crossfade` must be finite",
        ),
        ({"motion_prompt": "0: a; 0.2s: b", "fps": 0}, "'0.2s' requires a positive `fps`"),
    ],
)
def test_invalid_arguments_raise_a_one_line_error(
    tiny_pipeline: DemoPipeline, options: dict[str, Any], message: str
) -> None:
    parts = ".*".join(map(re.escape, message.split(" ... ")))
    line = rf"^.*{parts}.*\Z"
    with inputs_of(tiny_pipeline.unet) as seen, pytest.raises(ValueError, match=line):
        tiny_pipeline(**{"prompt": "a car", **options})
    assert not seen


def test_latent_output_does_not_need_a_vae(pipeline: DemoPipeline) -> None:
    without = changed(pipeline, vae=None)
    assert torch.equal(latents_of(without), latents_of(pipeline))
    with pytest.raises(ValueError, match=r"has no VAE. Pass `output_type='latent'`"):
        without("a car")


def test_modular_pipeline_matches_the_standard_one(pipeline: DemoPipeline, tmp_path: Path) -> None:
    pipeline.save_pretrained(tmp_path)
    modular = DemoBlocks().init_pipeline(str(tmp_path))
    modular.load_components(dtype=torch.float32)
    options = {"prompt": PROMPTS, "output_type": "latent", "generator": seeded(0, 1)}
    assert torch.equal(modular(**options, output="videos"), latents_of(pipeline, PROMPTS))


def test_all_components_load_in_float32_by_default(pipeline: DemoPipeline, tmp_path: Path) -> None:
    deepcopy(pipeline).to(torch.float16).save_pretrained(tmp_path, True, "fp16")
    parts = load_saved(tmp_path).components.values()
    assert {part.dtype for part in parts if isinstance(part, nn.Module)} == {torch.float32}


@pytest.mark.parametrize(
    ("scales", "batches"),
    [
        ({"guidance_scale": 1.0}, [2]),
        ({"guidance_scale": 1.1}, [4]),
        ({"motion_guidance_scale": 5.0, "bypass_guidance_scale": 0.5}, [6, 2]),
        # The noise levels are 0.999, 0.749, 0.499 and 0.249.
        ({"num_inference_steps": 4, "guidance_interval": (0.499, 0.75)}, [2, 4, 4, 2]),
    ],
)
def test_guidance_settings_determine_unet_batch_sizes(
    pipeline: DemoPipeline, scales: dict[str, Any], batches: list[int]
) -> None:
    with inputs_of(pipeline.unet) as seen:
        latents_of(pipeline, PROMPTS, **scales)
    assert [len(latents) for latents in seen] == batches


@torch.no_grad()
def test_guidance_combines_the_predictions_of_each_prompt(pipeline: DemoPipeline) -> None:
    positive, negative = pipeline.encode_prompt("a car falls", negative_prompt="snow")
    noise, timestep = torch.randn(1, 4, 4, 4, 4), torch.tensor(500)

    def predict(content: Any, motion: Any, strength: float = 0.7) -> Tensor:
        states = replace(motion, content=content.content)
        denoise = pipeline.prepare_denoiser(states, None, make_guidance(1.0), strength)
        return denoise(noise, timestep)

    neither, both = predict(negative, negative), predict(positive, positive)
    content, bypass = predict(positive, negative), predict(positive, positive, strength=0.0)
    expected = neither + 2 * (content - neither) + 4 * (both - content) + 3 * (both - bypass)
    guider = make_guidance(2.0, motion_guidance_scale=4.0, bypass_guidance_scale=3.0)
    guided = pipeline.prepare_denoiser(positive, negative, guider, 0.7)(noise, timestep)
    torch.testing.assert_close(guided, expected, rtol=1e-4, atol=1e-4)
    predictions = [neither, both, content, bypass]
    assert all(
        differ(one, other) for one, other in product(predictions, predictions) if one is not other
    )


def test_each_encoder_receives_the_correct_prompts(pipeline: DemoPipeline) -> None:
    states, negatives = pipeline.encode_prompt(PROMPTS, ["rises", "falls"], ["snow", "a pear"])
    (content, none), (motion, _), (negative, _) = (
        pipeline.encode_prompt(texts) for texts in (PROMPTS, ["rises", "falls"], ["snow", "a pear"])
    )
    assert none is None
    found = [states.content, states.motion, negatives.content, negatives.motion]
    expected = [content.content, motion.motion, negative.content, negative.motion]
    torch.testing.assert_close(found, expected)
    assert torch.equal(states.eot_index, motion.eot_index)
    assert differ(content.content, content.motion)  # the encoders do not share weights


@pytest.mark.parametrize("scale", [1.0, 3.0])
def test_prompt_embeds_match_text_prompts(pipeline: DemoPipeline, scale: float) -> None:
    """This also holds without text encoders and with several videos per prompt."""
    texts = {"prompt": PROMPTS, "motion_prompt": ["rises", "falls"]}
    texts["negative_prompt"] = ["snow", "a pear"]
    options = {"guidance_scale": scale, "output_type": "latent"}
    repeated = {name: [text for text in texts[name] for _ in range(3)] for name in texts}
    expected = pipeline(**repeated, generator=seeded(*range(6)), **options).frames
    options["num_videos_per_prompt"] = 3
    found = pipeline(**texts, generator=seeded(*range(6)), **options).frames
    assert torch.equal(found, expected)
    states, negatives = pipeline.encode_prompt(*texts.values())
    without = changed(pipeline, content_encoder=None, motion_encoder=None)
    embeds = {"prompt_embeds": states, "negative_prompt_embeds": negatives if scale > 1 else None}
    found = without(**embeds, generator=seeded(*range(6)), **options).frames
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    with pytest.raises(ValueError, match=r"has no text encoders. Pass `prompt_embeds`"):
        without(PROMPTS)


def test_timeline_timestamps_use_the_fps_argument(pipeline: DemoPipeline) -> None:
    frames = latents_of(pipeline, motion_prompt="0: rises; 2: falls")
    seconds = "0s: rises; 0.5s: falls"
    assert torch.equal(latents_of(pipeline, motion_prompt=seconds, fps=4), frames)
    assert differ(latents_of(pipeline, motion_prompt=seconds, fps=2), frames)


def test_conflicting_prompt_arguments_are_rejected(pipeline: DemoPipeline) -> None:
    states, negatives = pipeline.encode_prompt(PROMPTS, negative_prompt="")
    embeds = {"prompt_embeds": states, "negative_prompt_embeds": negatives}
    half = negatives.map(lambda tensor: tensor[:1])
    wrong: list[tuple[dict[str, Any], str]] = [
        ({**embeds, "prompt": PROMPTS}, "cannot be combined with `prompt`"),
        ({**embeds, "motion_prompt": PROMPTS}, "cannot be combined with `prompt`, `motion_prompt`"),
        ({**embeds, "negative_prompt": "snow"}, "cannot be combined with .* `negative_prompt`"),
        ({"prompt_embeds": states}, "`negative_prompt_embeds` must be passed"),
        ({**embeds, "negative_prompt_embeds": half}, "length 1, but the number of prompts is 2"),
        (
            {"prompt": PROMPTS, "negative_prompt_embeds": negatives},
            "can only be used with `prompt_embeds`",
        ),
        ({}, "Provide either `prompt` or `prompt_embeds`"),
    ]
    for options, message in wrong:
        with pytest.raises(ValueError, match=rf"^.*{message}.*\Z"):
            pipeline(**options)


def test_decoding_keeps_a_graph_only_for_latents_that_need_it(tiny_folder) -> None:
    pipeline = DemoPipeline.from_pretrained(tiny_folder)
    latents = torch.randn(1, pipeline.unet.config.in_channels, 2, 4, 4)
    assert not pipeline.decode_latents(latents).requires_grad
    assert pipeline.decode_latents(latents.requires_grad_()).requires_grad
    with torch.no_grad():
        assert not pipeline.decode_latents(latents).requires_grad
    pipeline.vae.train()
    assert pipeline.decode_latents(latents.detach()).requires_grad
