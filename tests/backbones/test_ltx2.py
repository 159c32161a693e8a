"""LTX-2 motion pipelines, compared with the diffusers pipelines on tiny random models."""

from functools import cache
from typing import Any

import diffusers
import pytest
import torch
from accelerate import cpu_offload
from diffusers.pipelines.ltx2.utils import DISTILLED_SIGMA_VALUES
from PIL import Image
from torch import Tensor

from demo_t2v.core.errors import MotionPromptError
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.motion_pipelines import LTX2MotionPipeline
from helpers.tiny_ltx2 import ltx2_components, ltx2_scheduler
from helpers.variations import slow_except

VERSIONS = ("2.0", "2.3", "2.5")
RED, BLUE = (Image.new("RGB", (64, 64), color) for color in ("red", "blue"))
SWITCH = [(0, "sleeps"), (17, "barks")]
CUTS = (3, 18)
"""The first latent frame and the first audio token from frame 17 (0.71 s) onward."""
LOCAL = {"guidance_rescale": 0, "audio_guidance_rescale": 0}
"""Disables rescaling, which depends on the statistics of the whole video."""


@cache
def components(version: str, local: bool = False) -> dict[str, Any]:
    """Create shared components. `local` disables all attention layers that mix points in time."""
    parts = ltx2_components(version)
    for name, weight in parts["transformer"].named_parameters():
        if local and ".to_out." in name and "attn2" not in name:
            weight.data.zero_()
    return parts


def generate(pipeline: Any, prompt: Any, **options: Any) -> list[Tensor]:
    """Return the video and audio latents, which both have time as dimension 2."""
    defaults = {
        "negative_prompt": "bad",
        "num_frames": 33,
        "height": 64,
        "width": 64,
        "num_inference_steps": 2,
        "max_sequence_length": 16,
        "spatio_temporal_guidance_blocks": [1],
        "output_type": "latent",
        "generator": torch.Generator().manual_seed(0),
    }
    pipeline.set_progress_bar_config(disable=True)
    return [*pipeline(prompt=prompt, return_dict=False, **defaults | options)]


def make_pipelines(version: str, image: bool = False, local: bool = False) -> tuple[Any, Any]:
    """Return the motion pipeline and the diffusers pipeline, which share their components."""
    parts = components(version, local)
    if image:
        ours = LTX2MotionPipeline(**parts).as_image_to_video()
        return ours, diffusers.LTX2ImageToVideoPipeline(**parts)
    return LTX2MotionPipeline(**parts), diffusers.LTX2Pipeline(**parts)


@pytest.mark.parametrize("image", [False, True])
@pytest.mark.parametrize("version", slow_except(VERSIONS, "2.0", "2.5"))
def test_one_segment_equals_diffusers_bit_for_bit(version: str, image: bool) -> None:
    ours, theirs = make_pipelines(version, image)
    options = {"output_type": "pt", "num_frames": 9} | ({"image": RED} if image else {})
    expected = generate(theirs, "a dog barks", **options)
    for actual in (
        generate(ours, "a dog barks", **options),
        generate(ours, "a dog", motion_prompt=[(0, "barks")], **options),
    ):
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "options"),
    [
        *((version, {}) for version in VERSIONS),
        ("2.3", {"image": RED}),
        ("2.3", {"guidance_scale": 1, "audio_guidance_scale": 1}),
    ],
)
def test_each_segment_equals_diffusers_for_its_own_text(
    version: str, options: dict[str, Any]
) -> None:
    ours, theirs = make_pipelines(version, "image" in options, local=True)
    actual = generate(ours, "a dog", motion_prompt=SWITCH, **LOCAL, **options)
    first, second = (generate(theirs, f"a dog {text}", **LOCAL, **options) for _, text in SWITCH)
    for both, sleeps, barks, cut in zip(actual, first, second, CUTS, strict=True):
        expected = torch.cat([sleeps[:, :, :cut], barks[:, :, cut:]], dim=2)
        torch.testing.assert_close(both, expected, rtol=0, atol=1e-4)
        differences = (sleeps - barks).abs().transpose(0, 2).flatten(1).amax(1)
        assert differences[1:].min() > 1e-3  # the first latent frame may be the image


def test_timestamps_and_audio_follow_the_frame_rate() -> None:
    ours, theirs = make_pipelines("2.0", local=True)
    actual = generate(ours, "a dog", motion_prompt="0: sleeps; 1s: barks", fps=17, **LOCAL)
    sleeps, barks = (
        generate(theirs, f"a dog {text}", frame_rate=17, **LOCAL) for _, text in SWITCH
    )
    for both, first, second, cut in zip(actual, sleeps, barks, (3, 26), strict=True):
        expected = torch.cat([first[:, :, :cut], second[:, :, cut:]], dim=2)
        torch.testing.assert_close(both, expected, rtol=0, atol=1e-4)


def test_each_audio_token_lies_within_its_latent_frame() -> None:
    pipeline, _ = make_pipelines("2.0")
    transformer, latents = pipeline.transformer, pipeline.locate_audio_tokens(126, 24.0)
    starts, ends = transformer.rope.prepare_video_coords(1, 16, 1, 1, "cpu", 24.0)[0, 0, latents].T
    middles = transformer.audio_rope.prepare_audio_coords(1, 126, "cpu")[0, 0].mean(-1)
    assert ((starts <= middles + 1e-6) & (middles < ends)).all()


def test_crossfade_mixes_the_attention_outputs() -> None:
    pipeline, _ = make_pipelines("2.0")
    outputs: list[Tensor] = []
    layer = pipeline.transformer.transformer_blocks[0].attn2

    def attend(motion: Any, **options: Any) -> Tensor:
        outputs.clear()
        with layer.register_forward_hook(lambda *call: outputs.append(call[2])):
            generate(pipeline, "a dog", motion_prompt=motion, **options)
        return outputs[0][1].unflatten(0, (5, -1))  # the first pass, without the negative prompt

    # The latent frames are centered on frames 0, 5, 13, 21 and 29.
    weights = torch.tensor([0, 0, 4.5 / 16, 12.5 / 16, 1])[:, None, None]
    expected = torch.lerp(attend("sleeps"), attend("barks"), weights)
    torch.testing.assert_close(attend(SWITCH, motion_crossfade=16), expected)


@pytest.mark.parametrize(("version", "projections"), [("2.0", 3), ("2.3", 6), ("2.5", 3)])
def test_texts_are_projected_once_unless_the_timestep_modulates_them(
    version: str, projections: int
) -> None:
    pipeline, _ = make_pipelines(version)
    timeline = "0: sits; 9: barks; 17: runs; 25: sits"
    results, counts, calls = [], [], list[None]()
    layer = pipeline.transformer.transformer_blocks[0].audio_attn2.to_k
    with layer.register_forward_hook(lambda *_: calls.append(None)):
        for use_cache in (None, False):
            calls.clear()
            options = {"motion_prompt": timeline, "cache_text_projections": use_cache}
            results.append(generate(pipeline, "a dog", **options))
            counts.append(len(calls) - 2)  # the negative prompt is projected in both steps
    assert counts == [projections, 18]  # three texts, three passes and two steps
    torch.testing.assert_close(*results, rtol=0, atol=1e-5)


def test_each_video_in_a_batch_has_its_own_timeline_and_image() -> None:
    pipeline, _ = make_pipelines("2.3", image=True)
    prompts, images = ["a dog", "a big cat"], [RED, BLUE]
    motions = ["sits", "0: sits; 9: runs; 25: jumps"]
    generators = [torch.Generator().manual_seed(seed) for seed in range(4)]
    options = {"image": images, "num_videos_per_prompt": 2, "generator": generators}
    batch = generate(pipeline, prompts, motion_prompt=motions, **options)
    for row in (1, 2):
        options = {"image": images[row // 2], "generator": [torch.Generator().manual_seed(row)]}
        alone = generate(pipeline, prompts[row // 2], motion_prompt=motions[row // 2], **options)
        torch.testing.assert_close([part[row, None] for part in batch], alone, rtol=0, atol=1e-4)


def test_distilled_equals_the_diffusers_recipe() -> None:
    ours, _ = make_pipelines("2.3")
    theirs = diffusers.LTX2Pipeline(**components("2.3") | {"scheduler": ltx2_scheduler(True)})
    unguided = {"guidance_scale": 1, "stg_scale": 0, "modality_scale": 1, "guidance_rescale": 0}
    unguided |= {f"audio_{name}": value for name, value in unguided.items()}
    expected = generate(theirs, "a dog", sigmas=DISTILLED_SIGMA_VALUES, **unguided)
    torch.testing.assert_close(generate(ours, "a dog", distilled=True), expected, rtol=0, atol=0)
    assert ours.scheduler.config.use_dynamic_shifting


def test_guider_replaces_the_default_scale() -> None:
    ours, theirs = make_pipelines("2.0")
    expected = generate(theirs, "a dog", guidance_scale=5.5)
    torch.testing.assert_close(
        generate(ours, "a dog", guider=make_guidance(5.5)), expected, rtol=0, atol=0
    )


def test_timeline_leaves_no_trace_after_an_error() -> None:
    pipeline, _ = make_pipelines("2.3")
    expected = generate(pipeline, "a dog")
    with pytest.raises(ZeroDivisionError):
        generate(pipeline, "a dog", motion_prompt=SWITCH, callback_on_step_end=lambda *_: 1 / 0)
    torch.testing.assert_close(generate(pipeline, "a dog"), expected, rtol=0, atol=0)


def test_timeline_rejects_context_parallelism(monkeypatch: pytest.MonkeyPatch) -> None:
    pipeline, _ = make_pipelines("2.0")
    monkeypatch.setattr(pipeline.transformer, "_parallel_config", object())
    with pytest.raises(ValueError, match="does not support context parallelism"):
        generate(pipeline, "a dog", motion_prompt=SWITCH)


def test_timeline_works_with_sequential_offloading() -> None:
    parts = ltx2_components("2.3")
    pipeline = LTX2MotionPipeline(**parts)
    expected = generate(pipeline, "a dog", motion_prompt=SWITCH, cache_text_projections=False)
    for name in ("text_encoder", "connectors", "transformer"):
        cpu_offload(parts[name], torch.device("cpu"))
    actual = generate(pipeline, "a dog", motion_prompt=SWITCH)  # the cache is off by default
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def test_timeline_refines_existing_latents() -> None:
    pipeline, _ = make_pipelines("2.0")
    video, audio = generate(pipeline, "a dog", motion_prompt=SWITCH)
    options = {"motion_prompt": SWITCH, "latents": video, "audio_latents": audio}
    inferred = generate(pipeline, "a dog", num_frames=None, **options)
    torch.testing.assert_close(inferred, generate(pipeline, "a dog", **options), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"motion_guidance_scale": 7}, ValueError, "does not support separate content and motion"),
        ({"guider": make_guidance(3, 5)}, ValueError, "does not support separate content"),
        ({"guider": make_guidance(3, guidance_interval=(0.5, 1))}, ValueError, "intervals"),
        ({"prompt_embeds": torch.ones(1, 16, 32)}, ValueError, "Pass `prompt` instead"),
        ({"enable_prompt_enhancement": True}, ValueError, "Call `enhance_prompt` first"),
        ({"motion_prompt": "0: sits; 10: runs; 12: sits"}, MotionPromptError, "too short"),
        ({"motion_prompt": "barks and barks and barks"}, MotionPromptError, "at most 15"),
        ({"distilled": True, "sigmas": [1.0, 0.5]}, ValueError, "`distilled`"),
        ({"motion_promt": "barks"}, TypeError, "did you mean motion_prompt"),
    ],
)
def test_invalid_arguments_are_rejected(
    options: dict[str, Any], error: type[Exception], message: str
) -> None:
    pipeline, _ = make_pipelines("2.0")
    with pytest.raises(error, match=message):
        generate(pipeline, "a dog", **{"motion_prompt": SWITCH} | options)
