"""Helpers that let the runner call DEMO pipelines and diffusers pipelines in the same way."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch
from einops import rearrange
from numpy.typing import NDArray
from torch import Tensor, nn

from demo_t2v.backbones.specs import LTX2, get_spec_for_pipeline
from demo_t2v.conditioning.pipeline_inputs import (
    GUIDANCE_OPTION,
    value_or_default,
    warn_about_unused_negatives,
)
from demo_t2v.config import InferenceConfig
from demo_t2v.config.execution import get_features, is_available
from demo_t2v.config.inference import TRANSFORMERS, LoraOptions, ResolvedConfig, get_flag
from demo_t2v.core.errors import ConfigError, MotionPromptError
from demo_t2v.core.messages import quote_value, warn_once
from demo_t2v.data.video.audio import Audio
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.diffusion.schedulers import make_flow_scheduler, make_scheduler, set_timesteps
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.prompt_embeds import get_prompt_arguments
from demo_t2v.models.fused_kernels import set_fused_kernels
from demo_t2v.weights.model import VideoPipeline, get_model_info, is_demo_pipeline

if TYPE_CHECKING:
    from demo_t2v.backbones.motion_prompts import MotionPromptMixin
    from demo_t2v.pipeline import DemoPipeline

_MAX_DISTILLED_STEPS: Final = 8
"""If a LoRA is used with at most this many steps, it is assumed to be a few-step LoRA."""


def get_calls(pipeline: VideoPipeline) -> DemoCalls | BackboneCalls:
    """Return the operations that depend on the pipeline's model family."""
    return DemoCalls(pipeline) if is_demo_pipeline(pipeline) else BackboneCalls(pipeline)


@dataclass(frozen=True)
class DemoCalls:
    """Operates a `DemoPipeline`, whose latents the runner decodes in chunks."""

    pipeline: DemoPipeline

    def configure_pipeline(self, config: ResolvedConfig) -> None:
        """Apply the options shared by all videos in a run. Raises UserError for invalid options."""
        self.configure_scheduler_and_cache(config)
        if self.pipeline.content_encoder is not None:
            for source in config.motion_word or ():
                self.pipeline.load_motion_token(source)

    def compile_denoisers(self) -> None:
        """Compile the UNet, if it is loaded."""
        _compile([self.pipeline.unet])

    def configure_scheduler_and_cache(self, config: InferenceConfig) -> None:
        """Apply the scheduler and the step cache. If no scheduler is set, keep the current one."""
        pipeline = self.pipeline
        if config.scheduler is not None:
            try:
                pipeline.scheduler = make_scheduler(config.scheduler, pipeline.scheduler.config)
            except ValueError as error:
                raise ConfigError(str(error)) from None
        if config.cache is None:
            pipeline.disable_cache()
        else:
            pipeline.enable_cache(CacheConfig(config.cache, config.cache_interval))

    def configure_kernels(self, config: InferenceConfig) -> None:
        """Apply the option for the fused kernels. The models check their device and layers."""
        is_possible = is_available("fused_kernels", get_features(config))
        models = self.pipeline.unet, self.pipeline.vae
        set_fused_kernels(models, config.fused_kernels if is_possible else False)

    def has_used_kernels(self) -> bool:
        """Return True if the UNet has run with the fused kernels in the running call."""
        call = self.pipeline.call_state
        return call is not None and call.has_used_kernels

    def check_steps(self, config: ResolvedConfig) -> None:
        """Raise ConfigError if the scheduler or step cache does not support the step count."""
        steps = config.num_inference_steps
        try:
            self.pipeline.check_cache(steps)
            set_timesteps(self.pipeline.scheduler, steps)
        except ValueError as error:
            raise ConfigError(" ".join(str(error).split())) from None

    def check_motion_prompt_lengths(self, jobs: Iterable[Job], config: ResolvedConfig) -> None:
        """Accept any length, because the motion prompt has its own encoder."""

    def get_pipeline_arguments(self, config: ResolvedConfig) -> dict[str, Any]:
        """Return the call arguments that are specific to DEMO."""
        return {
            "window_frames": config.window_frames,
            "window_stride": config.window_stride,
            "motion_strength": config.motion_strength,
            "output_type": "latent",
        }

    def get_audio(self, output: object) -> list[Audio]:
        """Return no audio tracks."""
        return []

    def iter_output_frames(self, output: Tensor, chunk: int) -> Iterator[NDArray[np.float32]]:
        """Yield all frames (H, W, 3) in [0, 1], decoding `chunk` latent frames at a time."""
        frames = rearrange(output, "b c f h w -> 1 c (b f) h w")
        for latents in torch.split(frames, chunk, dim=2):
            yield from self.pipeline.decode_latents(latents).flatten(0, 1).cpu().numpy()

    def offload_after_decoding(self) -> None:
        """Move the VAE off the device, if the model is offloaded."""
        self.pipeline.maybe_free_model_hooks()


@dataclass(frozen=True)
class BackboneCalls:
    """Operates a Wan or LTX pipeline, which decodes its own videos."""

    pipeline: MotionPromptMixin

    def configure_pipeline(self, config: ResolvedConfig) -> None:
        """Apply the options shared by all videos in a run. Raises UserError for invalid options."""
        self.configure_scheduler_and_cache(config)

    def compile_denoisers(self) -> None:
        """Compile the transformers."""
        _compile(self.pipeline.transformers.values())

    def configure_scheduler_and_cache(self, config: InferenceConfig) -> None:
        """Apply the scheduler option, if it is set. These models have no step cache."""
        if config.scheduler is not None:
            self.pipeline.scheduler = make_flow_scheduler(
                config.scheduler, self.pipeline.scheduler, config.timestep_spacing
            )

    def configure_kernels(self, config: InferenceConfig) -> None:
        """Do nothing, because these models have no fused kernels."""

    def has_used_kernels(self) -> bool:
        """Return False, because these models have no fused kernels."""
        return False

    def check_steps(self, config: ResolvedConfig) -> None:
        """Warn if the steps do not suit the LoRAs or a distilled model."""
        warn_about_lora_schedule(self.pipeline, config)
        warn_about_distilled_schedule(self.pipeline, config)

    def check_motion_prompt_lengths(self, jobs: Iterable[Job], config: ResolvedConfig) -> None:
        """Raise MotionPromptError if a motion prompt is too long for the text encoder."""
        parameters = inspect.signature(self.pipeline.__call__).parameters
        defaults = {"max_sequence_length": parameters["max_sequence_length"].default}
        for job in {job.text_inputs: job for job in jobs}.values():
            arguments = defaults | get_prompt_arguments([job], config, {}, None)
            arguments["num_frames"] = config.num_frames
            try:
                self.pipeline.build_weighted_texts(
                    arguments, arguments["motion_prompt"], config.motion_crossfade
                )
            except MotionPromptError as error:
                source = f"id {quote_value(job.id)}: " if job.motion else ""
                raise type(error)(f"{source}{error.problem}", remedy=error.remedy) from None

    def get_pipeline_arguments(self, config: ResolvedConfig) -> dict[str, Any]:
        """Return the call arguments that are specific to this backbone."""
        arguments: dict[str, Any] = {"fps": config.fps, "output_type": "np"}
        if config.flow_shift is not None:
            arguments["flow_shift"] = config.flow_shift
        defaults = get_model_info(self.pipeline).defaults
        guidance = make_guidance(**config.guidance_kwargs)
        if defaults.guidance_2 and config.guidance_scale == defaults.guidance:
            if guidance.has_separate_scales:  # these apply to both experts
                arguments["content_guidance_scale"] = config.content_guidance_scale
                arguments["motion_guidance_scale"] = config.motion_guidance_scale
            if guidance.has_separate_scales or guidance.content.value == defaults.guidance:
                arguments["guidance_scale_2"] = defaults.guidance_2
        if self.pipeline.vae.config.get("timestep_conditioning"):  # LTX-Video 0.9.1 and later
            arguments |= {"decode_timestep": 0.05, "decode_noise_scale": 0.025}
        return arguments | dict(self.pipeline.get_call_arguments(config))

    def get_audio(self, output: Any) -> list[Audio]:
        """Return the audio track of each video in a pipeline output, if the model has audio."""
        if not get_spec_for_pipeline(self.pipeline).has_audio:
            return []
        sample_rate = self.pipeline.components["vocoder"].config.output_sampling_rate
        return [Audio(samples, sample_rate) for samples in output.audio.float().cpu().numpy()]

    def iter_output_frames(self, output: Any, chunk: int) -> Iterator[NDArray[np.float32]]:
        """Yield all frames (H, W, 3) in [0, 1], which the pipeline has already decoded."""
        for video in output:
            yield from video

    def offload_after_decoding(self) -> None:
        """Do nothing, because the pipeline has already offloaded its VAE."""


def _compile(networks: Iterable[nn.Module | None]) -> None:
    from demo_t2v.core.compiler import compile_blocks

    for network in filter(None, networks):
        compile_blocks(network)


def load_demo_loras(pipeline: DemoPipeline, loras: Sequence[LoraOptions]) -> None:
    """Load LoRAs into a `DemoPipeline`, and activate all of them at their strengths."""
    strengths = {}
    for number, lora in enumerate(loras):
        name = f"lora_{number}" if number else "lora"
        pipeline.load_lora_weights(lora.source, name)
        if name in pipeline.list_lora_names():  # it may adapt only components that are not loaded
            strengths[name] = lora.strength
    if strengths:
        pipeline.set_adapters(list(strengths), list(strengths.values()))


def warn_about_negative_prompts(
    pipeline: VideoPipeline,
    jobs: Sequence[Job],
    config: ResolvedConfig,
    notify: Callable[[str], object] = warn_once,
    guidance_option: str = GUIDANCE_OPTION,
) -> None:
    """Warn if the user has set a negative prompt but CFG is disabled."""
    if make_guidance(**config.guidance_kwargs).uses_negative_prompt:
        return
    negatives = [value_or_default(job.negative_prompt, config.negative_prompt) for job in jobs]
    warn_about_unused_negatives(
        negatives, get_model_info(pipeline).defaults.negative_prompt, notify, guidance_option
    )


def warn_about_lora_schedule(
    pipeline: MotionPromptMixin,
    config: ResolvedConfig,
    notify: Callable[[str], object] = warn_once,
    name_option: Callable[[str], str] = get_flag,
) -> None:
    """Warn if the noise schedule is a poor match for the loaded LoRAs.

    A few-step LoRA expects specific noise levels, and a LoRA for the low-noise expert has no effect
    if the schedule never reaches that expert.
    """
    if not config.loras or "scheduler" in get_spec_for_pipeline(pipeline).unsupported_options:
        return
    steps = config.num_inference_steps
    if config.scheduler is None and steps <= _MAX_DISTILLED_STEPS:
        notify(
            "Few-step LoRAs such as Wan2.2-Lightning were distilled with Euler steps at evenly "
            "spaced noise levels, unlike this model's scheduler. "
            f"Set {name_option('scheduler')} to euler."
        )
    high, low = ({*getattr(getattr(pipeline, n, None), "peft_config", ())} for n in TRANSFORMERS)
    if (boundary := pipeline.config.get("boundary_ratio")) and low - high:
        with pipeline.override_flow_shift(config.flow_shift):
            scheduler = pipeline.scheduler
            scheduler.set_timesteps(steps)
        if scheduler.timesteps.min() >= boundary * scheduler.config.num_train_timesteps:
            notify(
                "The low-noise LoRA has no effect, because every step uses the high-noise expert. "
                f"Increase {name_option('num_inference_steps')} or lower "
                f"{name_option('flow_shift')}."
            )


def warn_about_distilled_schedule(
    pipeline: MotionPromptMixin,
    config: ResolvedConfig,
    notify: Callable[[str], object] = warn_once,
    name_option: Callable[[str], str] = get_flag,
) -> None:
    """Warn if the number of steps replaces the noise schedule of a distilled LTX-2."""
    defaults = get_model_info(pipeline).defaults
    if get_spec_for_pipeline(pipeline) is not LTX2 or defaults.guidance > 1:  # not distilled
        return
    # A `dev` file may have replaced the distilled transformer.
    if pipeline.is_distilled and config.num_inference_steps != defaults.steps:
        notify(
            "With this number of steps, LTX-2 does not use the noise schedule that it was "
            f"distilled for. Set {name_option('num_inference_steps')} to {defaults.steps}."
        )


def get_callback_tensor_names(pipeline: VideoPipeline) -> list[str]:
    """Return the names of the tensors to pass to the step callback.

    All pipelines provide `latents`. DEMO pipelines also provide `clean`.
    """
    return [name for name in ("latents", "clean") if name in pipeline._callback_tensor_inputs]
