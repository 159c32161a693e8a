"""Distill a model into a few-step model that needs no CFG."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import warn_once
from demo_t2v.core.transfers import upload
from demo_t2v.diffusion.distillation import (
    compute_distillation_target,
    distillation_loss,
    get_next_alpha_bar,
    make_distilled_scheduler,
    solve_ode,
)
from demo_t2v.diffusion.guidance import Denoiser, make_guidance
from demo_t2v.diffusion.guided_denoiser import GuidedDenoiser
from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.loaders.adapted import write_adapted_index
from demo_t2v.loaders.lora.demo import write_lora
from demo_t2v.losses.motion import select_samples, video_motion_loss
from demo_t2v.losses.objective import DenoiserBatch, list_enabled_terms
from demo_t2v.models.text import TextEmbeddings
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import DenoiserTrainConfig, DistillationOptions
from demo_t2v.training.tasks.denoiser import DenoiserTask
from demo_t2v.training.tasks.pretrained import add_trainable_lora
from demo_t2v.weights.checkpoint_pipeline import describe_pipeline

_UNUSED_KEYS: Final = {
    "timestep_shift": "it trains on the fixed timesteps of the distilled model",
    "video_motion_space": "it always computes the video-motion loss on clean latents",
    "motion_lr": "it does not train the motion encoder",
}


class DistillationTask(DenoiserTask):
    """Trains a few-step student from a teacher model (see `demo_t2v.diffusion.distillation`).

    In a single training step, each clip goes through all of the student's denoising steps. The
    student's input is either the real clip with noise added or a point on the student's own
    trajectory from pure noise. Training on its own trajectory teaches the student to correct its
    errors (backward simulation, arXiv 2405.14867, sec. 4.5).

    The student learns appearance from the teacher. It learns motion both from the teacher and from
    the real clips, at noise levels where the motion is still visible. MCM (arXiv 2406.06890)
    separates appearance and motion in a similar way.

    Only the UNet is trained. The student shares the teacher's encoders.
    """

    def __init__(self, config: DenoiserTrainConfig, base_name: Path | None = None) -> None:
        assert config.distillation is not None
        assert config.base is not None
        self.options: DistillationOptions = config.distillation
        _warn_about_unused_keys(config)
        super().__init__(config, base_name)
        self.teacher = DemoPipeline.from_pretrained(config.base, dtype=torch.float32)
        self.teacher.unet.fused_kernels = config.fused_kernels
        for network in self.teacher.components.values():
            if isinstance(network, torch.nn.Module):
                network.requires_grad_(False).eval()
        self._negative_embeds: TextEmbeddings | None = None
        scale, defaults = self.options.guidance_scale, self.teacher.config
        self.guider = make_guidance(
            defaults.guidance_scale if scale is None else scale,
            guidance_interval=defaults.guidance_interval,
        )
        assert config.num_inference_steps is not None
        self.steps = steps = config.num_inference_steps
        noise = self.noise_scheduler.config
        try:
            self.scheduler = make_distilled_scheduler(
                noise, self.options.highest_noise_level, steps
            )
        except ValueError as error:
            raise ConfigError(f"Cannot use `base` as the teacher model: {error}") from None
        if steps * self.options.solver_steps > self.scheduler.config.num_train_timesteps:
            raise ConfigError(
                f"`num_inference_steps` ({steps}) times `solver_steps` "
                f"({self.options.solver_steps}) must not exceed the "
                f"{self.scheduler.config.num_train_timesteps} available timesteps."
            )
        self.scheduler.set_timesteps(steps)
        self.solver = make_scheduler("dpm++", self.scheduler.config)
        self.solver.set_timesteps(steps * self.options.solver_steps)

    def _freeze(self) -> None:
        """Freeze the motion encoder and add a LoRA to the UNet if one is configured."""
        if self.config.lora is not None:
            add_trainable_lora(self.unet, None, self.config.lora)
        if self.condition.motion_encoder is not None:
            self.condition.motion_encoder.requires_grad_(False)

    def loss(self, batch: DenoiserBatch) -> tuple[Tensor, dict[str, Tensor]]:
        """Average the distillation and motion losses over the student's steps.

        For samples that start from the real clip, the motion loss compares the predicted clean
        latents with the clip's latents (DEMO, eq. 7 to 9). At high noise levels, many motions are
        plausible, and a squared error would teach the student to predict their average. The motion
        loss is therefore weighted by alpha_bar, which is small at high noise levels.
        """
        batch = self.encode_batch_frames(batch)
        other, real, strength = self._sample_conditions(len(batch.latents))
        starts_real = upload(real, batch.latents.device)[:, None, None, None, None]
        states = self._encode_prompts(batch, other)
        teacher_fn = self._make_teacher_denoiser(states, strength)
        student_fn = self._make_student_denoiser(states, strength)
        latents, weight = batch.noise, self.config.video_motion_weight
        distillation_losses, motion_losses = [], []
        for step, timestep in enumerate(self.scheduler.timesteps):
            timesteps = upload(timestep, latents.device).expand(len(latents))
            noised = self.noise_scheduler.add_noise(batch.latents, batch.noise, timesteps)
            latents = torch.where(starts_real, noised, latents)
            prediction = student_fn(latents, timesteps).float()
            clean, _ = NoiseProcess(self.scheduler).recover_latents_and_noise(
                prediction, latents, timesteps
            )
            alpha_bar = self.scheduler.alphas_cumprod[timestep]
            with torch.no_grad():
                count = self.options.solver_steps
                solution = solve_ode(teacher_fn, latents, self.solver, step * count, count)
                alpha_bar_next = get_next_alpha_bar(self.scheduler, step)
                target = compute_distillation_target(latents, solution, alpha_bar, alpha_bar_next)
            distillation_losses.append(distillation_loss(clean, target, alpha_bar))
            if weight and real.any() and latents.shape[2] > 1:
                fraction, (predicted, expected) = select_samples(real, clean, batch.latents)
                motion_losses.append(alpha_bar * fraction * video_motion_loss(predicted, expected))
            latents = self.scheduler.step(prediction.detach(), timestep, latents).prev_sample
        loss = torch.stack(distillation_losses).mean()
        metrics = {f"step_{step}": value for step, value in enumerate(distillation_losses, start=1)}
        metrics["distillation"] = loss
        motion_loss = torch.stack(motion_losses).mean() if motion_losses else loss.new_zeros(())
        return loss + weight * motion_loss, metrics | {"video_motion": motion_loss}

    def _sample_conditions(self, count: int) -> tuple[Tensor, Tensor, float]:
        """Randomly choose the training conditions for one batch.

        Returns a mask (B,) of the samples that use another clip's motion prompt, a mask (B,) of the
        samples that start from the real clip, and the motion strength. The masks are on the CPU.
        """
        options = self.options
        uniform = torch.rand(count + 1, 2)
        other = uniform[:count, 0] < options.p_other_motion
        real = (uniform[:count, 1] < options.p_real) & ~other
        strength, (low, high) = 1.0, options.motion_strength
        if uniform[count, 0] < options.p_motion_strength:
            strength = low + (high - low) * uniform[count, 1].item()
        return other, real, strength

    @torch.no_grad()
    def _encode_prompts(self, batch: DenoiserBatch, other: Tensor) -> TextEmbeddings:
        """Encode the prompts. Samples selected by `other` use another clip's motion prompt."""
        ids = batch.motion_ids
        swapped = other.view(-1, *[1] * (ids.ndim - 1))
        ids = torch.where(swapped, ids.roll(1, dims=0), ids)
        return self.encode_text(batch, ids)

    def _make_student_denoiser(self, states: TextEmbeddings, strength: float) -> Denoiser:
        """Return the student's denoising function, which uses no guidance."""
        scale: float | Tensor = strength
        if strength == 0 and get_world_size() > 1:  # a scalar 0 would skip layers on this rank only
            scale = states.content.new_zeros(len(states.content))

        def predict(latents: Tensor, timestep: Tensor) -> Tensor:
            output = self._run_unet(latents, timestep, states, motion_strength=scale)
            prediction: Tensor = output.sample
            return prediction

        return predict

    def _make_teacher_denoiser(self, states: TextEmbeddings, strength: float) -> Denoiser:
        """Return the teacher's denoising function, which uses guidance."""
        device = states.content.device
        negative = self._encode_negative_prompt(device).repeat(len(states.content))
        unet = self.teacher.unet.to(device)  # the engine only moves trainable models
        timesteps = self.teacher.scheduler.config.num_train_timesteps
        return GuidedDenoiser(unet, timesteps, states, negative, self.guider, strength)

    @torch.no_grad()
    def _encode_negative_prompt(self, device: torch.device) -> TextEmbeddings:
        """Run the teacher's text encoders once, with the device and precision of a step."""
        if self._negative_embeds is None:
            teacher = self.teacher.to(device)
            self._negative_embeds = teacher.make_text_conditioner().encode_ids(self.null_ids)
            for network in (teacher.content_encoder, teacher.motion_encoder, teacher.vae):
                if network is not None:
                    network.cpu()
        return self._negative_embeds

    def build_pipeline(self) -> DemoPipeline:
        """Build the distilled pipeline.

        The UNet and the scheduler come from the student, and the text encoders and the VAE come
        from the teacher.
        """
        device = self.unet.device
        components = {**self.teacher.to(device).components, "unet": self.unet}
        pipeline = DemoPipeline(**components | self._get_pipeline_settings())
        pipeline.speed_calibration = self.teacher.speed_calibration
        pipeline.vocabulary = self.teacher.vocabulary
        pipeline.properties = self.teacher.properties
        return pipeline

    def describe_model(self) -> dict[str, Any]:
        """Return the metadata needed to rebuild the distilled pipeline from a checkpoint.

        All components except the UNet and the scheduler come from the teacher.
        """
        names = [name for name, component in self.teacher.components.items() if component]
        return describe_pipeline(
            self.unet,
            self.teacher.tokenizer,
            {name: ("base", name) for name in names if name != "scheduler"},
            self._get_pipeline_settings(),
            self.teacher.vocabulary,
            keeps_speed=True,
        )

    def _get_pipeline_settings(self) -> dict[str, Any]:
        return {
            "scheduler": self.scheduler,
            "num_inference_steps": self.steps,
            "guidance_scale": 1.0,
            "negative_prompt": self.negative_prompt,
            "window_stride": self.teacher.call_defaults.get("window_stride"),
        }

    def export(self, folder: Path) -> None:
        """Save the full pipeline. For a LoRA, save only the parts that differ from the teacher."""
        if self.config.lora is None:
            self.build_pipeline().save_pretrained(folder)
        else:
            assert self.config.base is not None
            record = self.describe_lora(self.config.num_steps)
            write_lora(folder / "unet", {"unet": self.unet}, metadata=record)
            self.scheduler.save_pretrained(folder / "scheduler")
            write_adapted_index(folder, self.config.base, self._get_pipeline_settings())


def _warn_about_unused_keys(config: DenoiserTrainConfig) -> None:
    """Warn about each key that the config changes, but distillation does not read."""
    changed = config.model_dump(include=set(_UNUSED_KEYS), exclude_defaults=True)
    reasons = {key: _UNUSED_KEYS[key] for key in changed}
    for term in list_enabled_terms(config):
        if term.weight_key in config.model_fields_set and not term.in_distillation:
            reasons[term.weight_key] = "it does not compute this loss"
    for key, reason in reasons.items():
        warn_once(f"Distillation ignores `{key}`, because {reason}. Remove this key.")
