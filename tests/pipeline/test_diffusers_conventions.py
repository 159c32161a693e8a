"""Conventions of diffusers pipelines that `DemoPipeline` follows."""

import gc
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers.callbacks import SDCFGCutoffCallback

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.modular_blocks import DemoBlocks
from demo_t2v.inference.pipeline_calls import warn_about_negative_prompts
from demo_t2v.inference.runner import Runner
from demo_t2v.models.linear_autoencoder import LinearAutoencoder
from demo_t2v.pipeline import CALL_DEFAULTS, DemoPipeline
from helpers.loras import cpu_as_accelerator, denoise
from helpers.pipelines import changed, differ, load_saved
from helpers.sensitive_model import make_sensitive_pipeline

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    return make_sensitive_pipeline()


@pytest.mark.parametrize("options", [{"offload_type": "leaf_level"}, {"num_blocks_per_group": 1}])
@cpu_as_accelerator
def test_disk_offload_keeps_components_and_models_apart(
    pipeline: DemoPipeline, tmp_path: Path, options: dict[str, Any]
) -> None:
    options = options | {"offload_to_disk_path": tmp_path, "exclude_modules": "vae"}
    other = changed(make_sensitive_pipeline(), unet=None)
    other.motion_encoder.final_layer_norm.weight.data.zero_()
    other.enable_group_offload(CPU, **options)
    offloaded = make_sensitive_pipeline()
    offloaded.enable_group_offload(CPU, **options)
    assert not differ(denoise(offloaded), denoise(pipeline))
    assert len(list(tmp_path.iterdir())) == 5
    del other
    gc.collect()
    assert len(list(tmp_path.iterdir())) == 3


@cpu_as_accelerator
def test_cache_is_refused_if_offloading_groups_several_blocks(tiny_folder: Path) -> None:
    pipeline = load_saved(tiny_folder)
    pipeline.enable_group_offload(CPU, num_blocks_per_group=2)
    pipeline.enable_cache(CacheConfig())
    with pytest.raises(ValueError, match="num_blocks_per_group=1"):
        denoise(pipeline)


@pytest.mark.parametrize("options", [{}, {"window_frames": 1, "motion_prompt": "0: car; 1: fish"}])
def test_callback_reads_and_changes_the_guidance_scale(
    pipeline: DemoPipeline, options: dict[str, Any]
) -> None:
    seen = []

    def end_guidance(pipe: DemoPipeline, *_: Any) -> dict[str, Any]:
        seen.append((pipe.guidance_scale, pipe.do_classifier_free_guidance))
        pipe._guidance_scale = 0.0
        return {}

    options = options | {"guidance_scale": 5.0, "num_inference_steps": 2}
    latents = denoise(pipeline, callback_on_step_end=end_guidance, **options)
    assert seen == [(5.0, True), (0.0, False)]
    assert torch.equal(latents, denoise(pipeline, guidance_interval=(0.6, 1), **options))


def increase_guidance(pipe: DemoPipeline, *_: Any) -> dict[str, Any]:
    pipe._guidance_scale += 1
    return {}


def test_changed_guidance_scale_lasts_for_one_call(pipeline: DemoPipeline) -> None:
    for _ in range(2):
        denoise(pipeline, callback_on_step_end=increase_guidance)
        assert pipeline.guidance_scale == 4


@pytest.mark.parametrize("name", ["content_guidance_scale", "motion_guidance_scale"])
def test_changed_guidance_scale_keeps_a_separate_scale(pipeline: DemoPipeline, name: str) -> None:
    """Only the second of the three steps is guided."""
    options = {name: 7.0, "guidance_interval": (0.5, 0.8), "num_inference_steps": 3}
    found = denoise(pipeline, guidance_scale=2, callback_on_step_end=increase_guidance, **options)
    assert torch.equal(found, denoise(pipeline, guidance_scale=3, **options))
    assert differ(found, denoise(pipeline, guidance_scale=2, **options))


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({"attention_kwargs": {}}, "use `cross_attention_kwargs`"),
        ({"callback": print}, "use `callback_on_step_end`"),
        ({"num_images_per_prompt": 2}, "did you mean num_videos_per_prompt"),
        ({"clip_skip": 2}, "remove it"),
        ({"guidance_rescale": 0.7}, "`guidance_rescale`; remove it"),
        ({"cross_attention_kwargs": {"gligen": 1}}, "supports only `scale`"),
        ({"cross_attention_kwargs": {"scale": torch.nan}}, "`scale` must be finite"),
        ({"prompt_embeds": torch.zeros(1, 16, 24)}, "Create it with `encode_prompt`"),
        ({"callback_on_step_end": SDCFGCutoffCallback()}, "pass `guidance_interval`"),
        ({"callback_on_step_end": increase_guidance, "guidance_scale": 1}, "Start with a"),
    ],
)
def test_unsupported_argument_names_the_alternative(
    pipeline: DemoPipeline, options: dict[str, Any], hint: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=hint):
        denoise(pipeline, num_inference_steps=2, **options)


@pytest.mark.parametrize(
    ("negative", "scale", "warns"), [("car", 1, True), ("car", 2, False), ("snow", 1, False)]
)
def test_own_negative_prompt_without_cfg_warns(
    pipeline: DemoPipeline, caplog: pytest.LogCaptureFixture, negative: str, scale: int, warns: bool
) -> None:
    pipeline = changed(pipeline, negative_prompt="snow")
    denoise(pipeline, negative_prompt=negative, guidance_scale=scale)
    assert ("negative prompt has no effect" in caplog.text) == warns


@pytest.mark.parametrize(("content_scale", "warns"), [(None, True), (2, False)])
def test_content_guidance_alone_uses_the_negative_prompt(
    pipeline: DemoPipeline, caplog: pytest.LogCaptureFixture, content_scale: int | None, warns: bool
) -> None:
    config = InferenceConfig(
        device="cpu", negative_prompt="car", guidance_scale=1, content_guidance_scale=content_scale
    )
    runner = Runner(changed(pipeline), config)
    warn_about_negative_prompts(runner.pipeline, [Job("1", "a fish", 0, 0)], runner.config)
    assert ("negative prompt has no effect" in caplog.text) == warns


def test_unet_returns_a_tuple(pipeline: DemoPipeline) -> None:
    text = torch.randn(1, 5, 24)
    inputs = torch.randn(1, 4, 2, 4, 4), 10, text, text
    (sample,) = pipeline.unet(*inputs, return_dict=False)
    assert torch.equal(sample, pipeline.unet(*inputs).sample)


def test_text_encoders_load_without_a_scheduler(flat_folder: Path) -> None:
    encoders = load_saved(flat_folder, unet=None, vae=None, scheduler=None)
    assert encoders.encode_prompt("a fish")[0].motion.shape == (1, 16, 24)
    with pytest.raises(ValueError, match="load it with `unet` and `scheduler`"):
        encoders("a fish")


def test_derived_pipelines_inherit_all_defaults(pipeline: DemoPipeline, tmp_path: Path) -> None:
    defaults = dict(zip(CALL_DEFAULTS, (7, 2.0, "snow", (0.2, 0.9), 3), strict=True))
    original = changed(pipeline, vae=LinearAutoencoder(latent_channels=4), **defaults)
    assert DemoPipeline(**original.components).call_defaults == defaults
    assert DemoPipeline.from_pipe(original).call_defaults == defaults
    original.save_config(tmp_path)
    assert DemoBlocks().init_pipeline(str(tmp_path)).config.window_stride == 3


def test_base_model_in_diffusers_format_names_the_convert_command(tmp_path: Path) -> None:
    (tmp_path / "model_index.json").write_bytes(b'{"_class_name": "TextToVideoSDPipeline"}')
    with pytest.raises(UserError, match=r"demo-t2v convert .+ OUT"):
        DemoPipeline.from_pretrained(tmp_path)


def test_assigned_guidance_scale_takes_effect(pipeline) -> None:
    def set_scale(pipe: DemoPipeline, *_: Any) -> dict[str, Any]:
        pipe.guidance_scale += 1
        return {}

    assigned = make_sensitive_pipeline()
    for scale in (7, 4):
        assigned.guidance_scale = scale
        assert torch.equal(denoise(assigned), denoise(pipeline, guidance_scale=scale))
    expected = denoise(assigned, num_inference_steps=2, callback_on_step_end=increase_guidance)
    found = denoise(assigned, num_inference_steps=2, callback_on_step_end=set_scale)
    assert torch.equal(found, expected)
    assert assigned.config.guidance_scale == 4
    with pytest.raises(ValueError, match="guidance"):
        assigned.guidance_scale = torch.nan


def test_guidance_scale_of_a_subclass_does_not_replace_the_argument(pipeline) -> None:
    class Subclass(DemoPipeline):
        guidance_scale = 7.0

    latents = denoise(Subclass(**pipeline.components), guidance_scale=2)
    assert torch.equal(latents, denoise(pipeline, guidance_scale=2))


def test_custom_guider_needs_no_scales(pipeline) -> None:
    class Guider:
        uses_negative_prompt = True
        has_separate_scales = False
        __call__ = make_guidance(5).__call__

    warn_once.cache_clear()
    expected = denoise(pipeline, guidance_scale=5, num_inference_steps=2)
    options = {"guider": Guider(), "num_inference_steps": 2}
    assert torch.equal(denoise(pipeline, **options), expected)
    with pytest.raises(ValueError, match="with_scales"):
        denoise(pipeline, guidance_scale=2, callback_on_step_end=increase_guidance, **options)
