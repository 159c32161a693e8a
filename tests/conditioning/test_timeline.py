"""Tests for the frame weights, embeddings and validation of timelines and blends."""

from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v.conditioning.blend import Blend
from demo_t2v.conditioning.motion_text import as_motion_prompts
from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.memory import MemoryPlan
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.pipelines import changed, differ, latents_of, load_saved
from helpers.sensitive_model import make_sensitive_pipeline, save_sensitive_model
from helpers.tiny_networks import without_motion

RISES, FALLS = "a car moves up", "a fish falls"
RAMP = f"{FALLS}:1->0 + {RISES}:0->1"


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    return make_sensitive_pipeline()


def latents(pipeline: DemoPipeline, motion_prompt: Any, **options: Any) -> torch.Tensor:
    """Generate a batch of two videos from a list of two motion prompts."""
    return latents_of(pipeline, ["a car", "a pear"], motion_prompt=motion_prompt, **options)


@pytest.mark.parametrize("crossfade", [0, 1])
def test_without_a_cross_fade_each_frame_has_one_prompt(crossfade: int) -> None:
    weights = Timeline((0, 2, 5), ("a", "b", "c")).compute_frame_weights(6, crossfade)
    assert weights.tolist() == [[1, 0, 0]] * 2 + [[0, 1, 0]] * 3 + [[0, 0, 1]]


def test_cross_fade_is_linear_and_centered() -> None:
    weights = Timeline((0, 4), ("a", "b")).compute_frame_weights(8, crossfade=4)
    second = [0, 0, 0.125, 0.375, 0.625, 0.875, 1, 1]
    assert weights[:, 1].tolist() == second
    assert weights[:, 0].tolist() == [1 - share for share in second]


@given(st.lists(st.integers(1, 9), min_size=1, max_size=5), st.floats(0, 9))
def test_frame_weights_are_nonnegative_and_sum_to_one(lengths: list[int], width: float) -> None:
    starts = [sum(lengths[:number]) for number in range(len(lengths))]
    crossfade = min(width, *lengths) if len(lengths) > 1 else width
    weights = Timeline(tuple(starts), ("x",) * len(starts)).compute_frame_weights(
        sum(lengths), crossfade
    )
    assert weights.shape == (sum(lengths), len(lengths))
    assert torch.allclose(weights.sum(dim=1), torch.ones(sum(lengths)))
    assert weights.min() >= -1e-6


def test_timeline_must_fit_the_clip() -> None:
    timeline = Timeline((0, 16), ("rises", "falls"))
    with pytest.raises(
        MotionPromptError, match=r"frame 16 is past the end of the video\. The last"
    ):
        timeline.compute_frame_weights(16)
    with pytest.raises(MotionPromptError, match="the segment at frame 16 is only 4 frames long"):
        timeline.compute_frame_weights(20, crossfade=5)


def test_single_prompt_with_weight_1_is_a_plain_prompt(pipeline: DemoPipeline) -> None:
    assert as_motion_prompts([f"{FALLS}:1", Blend((FALLS,), (1,))]) == [FALLS, FALLS]
    assert as_motion_prompts([(0, f"{FALLS}:1")]) == [FALLS]
    assert as_motion_prompts(Timeline((0,), (FALLS,))) == [FALLS]
    assert as_motion_prompts(Blend(("a:0.5",), (1.0,))) == ["a:0.5"]
    plain = latents(pipeline, [RISES, FALLS])
    same = latents(pipeline, [[(0, RISES), (2, RISES)], [(0, FALLS), (3, FALLS)]])
    torch.testing.assert_close(same, plain, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("guidance_scale", [1.0, 3.0])
def test_timeline_affects_only_its_video_in_the_batch(
    pipeline: DemoPipeline, guidance_scale: float
) -> None:
    options = {"guidance_scale": guidance_scale, "negative_prompt": "snow"}
    timeline = [(0, RISES), (2, FALLS)]
    plain = latents(pipeline, [RISES, FALLS], **options)
    turns = latents(pipeline, [timeline, FALLS], **options)
    assert differ(turns[0], plain[0])
    torch.testing.assert_close(turns[1], plain[1], atol=1e-4, rtol=1e-4)
    faded = latents(pipeline, [timeline, FALLS], motion_crossfade=2, **options)
    assert differ(faded[0], turns[0])


def test_timeline_produces_per_frame_embeddings(pipeline: DemoPipeline) -> None:
    timeline = [(0, RISES), (2, FALLS)]
    states, negatives = pipeline.encode_prompt("a car", [timeline], "snow", num_frames=4)
    alone, _ = pipeline.encode_prompt(["a car", "a car"], [RISES, FALLS])
    rises, falls = alone.motion
    torch.testing.assert_close(states.motion, torch.stack([rises, rises, falls, falls])[None])
    assert states.eot_index[0].tolist() == alone.eot_index[[0, 0, 1, 1]].tolist()
    assert negatives.motion.ndim == 3
    states, _ = pipeline.encode_prompt("a car", RAMP, num_frames=4)
    expected = [(1 - time) * falls + time * rises for time in (0, 1 / 3, 2 / 3, 1)]
    torch.testing.assert_close(states.motion[0], torch.stack(expected))
    with pytest.raises(
        ValueError, match="`prompt_embeds` was encoded for 4 frames, but `num_frames` is 6"
    ):
        pipeline(prompt_embeds=states, num_frames=6, guidance_scale=1)


def test_constant_blend_produces_shared_embeddings(pipeline: DemoPipeline) -> None:
    alone, _ = pipeline.encode_prompt(["a car", "a car"], [RISES, FALLS])
    texts = [f"{RISES}:0.25 + {FALLS}:0.75", RISES, Blend((FALLS, RISES), (2, -1))]
    states, _ = pipeline.encode_prompt(["a car"] * 3, texts)
    rises, falls = alone.motion
    expected = torch.stack([0.25 * rises + 0.75 * falls, rises, 2 * falls - rises])
    torch.testing.assert_close(states.motion, expected)
    assert states.eot_index.tolist() == alone.eot_index[[1, 0, 1]].tolist()


def test_encoding_without_a_unet_requires_num_frames(flat_folder: Path) -> None:
    encoders = load_saved(flat_folder, unet=None, vae=None)
    assert encoders.encode_prompt("a car", RAMP, num_frames=4)[0].eot_index.shape == (1, 4)
    with pytest.raises(ValueError, match="`num_frames` is required because this pipeline has no"):
        encoders.encode_prompt("a car", RAMP)


def test_base_model_rejects_motion_prompts(pipeline: DemoPipeline) -> None:
    base = changed(pipeline, unet=without_motion(pipeline.unet), motion_encoder=None)
    for motion in (RISES, [(0, RISES), (2, FALLS)], f"{RISES}:0.5 + {FALLS}:0.5"):
        with pytest.raises(MotionPromptError, match="has no motion branch"):
            latents(base, [motion, FALLS])


@pytest.mark.parametrize("scale", [None, 4])
def test_precomputed_embeddings_keep_their_motion_prompts(tmp_path: Path, scale) -> None:
    """A content prompt is never parsed as a blend, even if another job has a motion prompt."""
    model = resolve(str(save_sensitive_model(tmp_path)))
    config = InferenceConfig(
        device="cpu",
        guidance_scale=None if scale is None else 1,  # the motion scale alone must enable CFG
        motion_guidance_scale=scale,
        num_inference_steps=2,
        motion=(f"0: {RISES}", f"2: {RAMP}"),
    )
    prompts = [("a", "a car"), ("b", "a pear", "it grows"), ("c", "a pear:1 + a fish:1", RAMP)]
    jobs = make_jobs(prompts, repeat=1, seed=1)
    complete = load_runner(model, config)
    lean = load_runner(model, config, MemoryPlan(16, drop_text=True), jobs)
    expected = complete.denoise(jobs).latents
    control = complete.denoise(make_jobs([("a", "a car", RISES)], repeat=1, seed=1)).latents
    error = (lean.denoise(jobs).latents - expected).abs().max()
    assert error < 0.01 * (control - expected[:1]).abs().max()


def test_cli_accepts_a_timeline_with_a_cross_fade(tmp_path: Path, flat_folder: Path) -> None:
    args = ("generate", "a car", "--model", flat_folder, "--steps", "1", "--motion", "0: rises")
    args += ("--motion", "0.25s: falls:0.5 + spins:0.5", "--motion-crossfade", "2")
    done = in_process.run(tmp_path, *args)
    assert done.returncode == 0, done.stderr
    (entry,) = read_manifest(tmp_path / "outputs").values()
    assert entry["settings"]["motion"] == ["0: rises", "0.25s: falls:0.5 + spins:0.5"]
    assert entry["settings"]["motion_crossfade"] == 2
