"""A model that the web UI has loaded."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.diffusion.schedulers import make_scheduler, set_timesteps
from demo_t2v.inference.placement import Placement
from demo_t2v.inference.prompt_embeds import check_separate_guidance
from demo_t2v.inference.request import build_manifest_settings
from demo_t2v.inference.synthetic.limits import convert_speed_to_adverb
from demo_t2v.web.error_messages import show_setting_errors
from demo_t2v.web.fields import RequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.request import GenerationRequest
from demo_t2v.weights.model import ModelInfo, VideoPipeline


@dataclass(frozen=True)
class ServedModel:
    """A loaded pipeline with its description, base config, form and default scheduler."""

    pipeline: VideoPipeline
    info: ModelInfo
    config: InferenceConfig
    limits: FormSpec
    scheduler: Any
    placement: Placement = field(default_factory=Placement)

    @classmethod
    def from_pipeline(
        cls, pipeline: VideoPipeline, info: ModelInfo, config: InferenceConfig
    ) -> ServedModel:
        """Wrap a pipeline, saving its current scheduler as the model's default scheduler."""
        has_adverbs = info.properties.grammar is not None and info.has_motion
        limits = FormSpec.from_pipeline(pipeline, config, has_adverbs, info.checkpoint_defaults)
        return cls(pipeline, info, config, limits, pipeline.scheduler)

    @property
    def vocabulary(self) -> Vocabulary | None:
        """The model's training vocabulary, if it has one."""
        return getattr(self.pipeline, "vocabulary", None)

    @property
    def has_lora(self) -> bool:
        """True if the model uses a LoRA, which may have learned words outside the vocabulary."""
        return self.info.has_merged_lora or any(lora.strength for lora in self.config.loras)

    def check_request(self, request: GenerationRequest) -> None:
        """Raise RequestError if the model cannot generate a request, without using the pipeline."""
        strength = request.motion_strengths[-1]
        jobs = request.make_jobs(self.config, strength)
        public = self.config.model_copy(update={"model": self.info.public_name})
        with show_setting_errors():
            config = self.info.resolve_config(request.to_config(public, strength))
            convert_speed_to_adverb(jobs, self.info, config, lambda _: None)
            check_separate_guidance(jobs, config, self.info)
        if not self.info.is_demo:
            return
        try:
            scheduler = self.scheduler
            if config.scheduler is not None:
                scheduler = make_scheduler(config.scheduler, scheduler.config)
                set_timesteps(scheduler, config.num_inference_steps)
            if config.cache is not None:
                cache = CacheConfig(config.cache, config.cache_interval)
                cache.check(scheduler, config.num_inference_steps)
        except ValueError as error:
            raise RequestError(" ".join(str(error).split())) from None

    @cached_property
    def weight_settings(self) -> Mapping[str, Any]:
        """The manifest settings that identify the loaded LoRAs and other weight files.

        The first access hashes these files and the model, so it should follow loading.
        """
        _ = self.info.fingerprint
        settings = build_manifest_settings(self.config, self.info)
        names = [name for name in settings if name.startswith("lora") or name.endswith("_hash")]
        return {name: settings[name] for name in names}
