"""A model: its files, the default settings of its videos, and what it can do.

Beside those of DEMO there are models of diffusers, to which this project gives motion prompts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from demo_t2v.backbones.specs import DEMO, SPECS, BackboneSpec, get_spec, spec_for_pipeline
from demo_t2v.backbones.specs import DIFFUSERS_MODELS as DIFFUSERS_MODELS
from demo_t2v.backbones.specs import ModelDefaults as ModelDefaults
from demo_t2v.backbones.specs import diffusers_defaults as diffusers_defaults
from demo_t2v.conditioning.speed import SpeedCalibration
from demo_t2v.config import ConfigError, InferenceConfig, load
from demo_t2v.config.inference import (
    PRESETS,
    SET_BY_PRESET,
    Preset,
    ResolvedConfig,
)
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.messages import log_once
from demo_t2v.diffusion.guidance import (
    NO_MOTION_BRANCH,
    make_guidance,
)
from demo_t2v.loaders.model_folder import (
    ModelError,
    adapted_defaults,
    base_folder,
    class_name,
)
from demo_t2v.model_zoo.fingerprint import fingerprint
from demo_t2v.model_zoo.readers import read_object

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline

Dtype = Literal["auto", "float32", "bfloat16", "float16"]

_IGNORED_OPTIONS: Final = ("motion_strength", "decode_chunk_size")
"""Options that only cause a warning when the model does not support them."""
_CONVERTER_FLOW_SHIFT: Final = 3.0
"""The flow shift that the diffusers conversion script writes for Wan models."""


@dataclass(frozen=True)
class ModelInfo:
    """A model by its configurations. `resolve` finds one by its name."""

    index: Mapping[str, Any]
    """What `model_index.json` says about it."""
    denoiser: Mapping[str, Any]
    autoencoder: Mapping[str, Any]
    """The configurations of these networks."""
    name: str = ""
    folder: Path = Path()
    """A pipeline that was made in Python has none."""
    base: Path | None = None
    """For an adapted model the folder of its base, which has its components."""
    scheduler: Mapping[str, Any] = field(default_factory=dict)
    """The configuration of the scheduler, for a model of `DIFFUSERS_MODELS`."""

    @classmethod
    def read(cls, name: str, folder: Path, demo_only: bool = False) -> Self:
        """The model in a folder, whose weights are not read. Raises ModelError, as `check_kind`."""
        index = read_object(folder / "model_index.json")
        check_kind(name, index, demo_only)
        if base := base_folder(folder, index):
            own = adapted_defaults(folder, index)
            index = read_object(base / "model_index.json") | own
        spec = get_spec(index, name)
        unet, vae = (
            read_object((base or folder) / part / "config.json") for part in (spec.denoiser, "vae")
        )
        spec.check_denoiser(name, unet)
        scheduler_file = folder / "scheduler/scheduler_config.json"
        scheduler = read_object(scheduler_file) if spec.flow_matching else {}
        return cls(index, unet, vae, name, folder, base, scheduler)

    @property
    def components(self) -> Path:
        """The folder of its components."""
        return self.base or self.folder

    @property
    def kind(self) -> str:
        """The class of its pipeline, in this package or in diffusers."""
        return class_name(self.index)

    @property
    def spec(self) -> BackboneSpec:
        """The spec of the model's pipeline class. Raises ModelError for an unsupported class."""
        return get_spec(self.index, self.name or "The model")

    @property
    def is_demo(self) -> bool:
        """True for a DEMO model. Prefer the fields of `spec` to branching on this."""
        return self.spec is DEMO

    @property
    def has_motion(self) -> bool:
        """True if the model accepts motion prompts; a DEMO base model does not."""
        return bool(self.denoiser.get("motion", True))

    @property
    def lacking(self) -> Sequence[str]:
        """The `InferenceConfig` options that the model does not support."""
        options = self.spec.unsupported_options
        return options if self.has_motion else (*options, "motion_strength")

    @property
    def schedulers(self) -> Sequence[str]:
        """The names of the supported schedulers."""
        return self.spec.schedulers

    @property
    def side_step(self) -> int:
        """The number of pixels that height and width must be a multiple of."""
        return self.spec.size_multiple(self.denoiser, self.autoencoder)

    @property
    def frames_per_latent(self) -> int:
        """Temporal compression ratio r of the VAE; `num_frames` must be r * k + 1."""
        return self.spec.temporal_ratio

    @property
    def needs_image(self) -> bool:
        """True if the model requires an input image."""
        return self.spec.requires_image

    @property
    def takes_image(self) -> bool:
        """True if the model accepts an input image."""
        return self.spec.supports_image(self.index)

    @cached_property
    def defaults(self) -> ModelDefaults:
        """The default generation settings. Raises ModelError if the config is invalid."""
        spec = self.spec
        try:
            return spec.defaults(self.index, self.denoiser, self.autoencoder)
        except (KeyError, TypeError, ValueError) as error:
            problem = f"missing key {error}" if isinstance(error, KeyError) else error
            raise ModelError(f"{self.name} has an invalid config ({problem}).") from None

    @cached_property
    def fingerprint(self) -> str:
        """Sixteen hexadecimal digits that identify the model's files. Raises ModelError."""
        return fingerprint(self.folder, self.base)

    @cached_property
    def speed_calibration(self) -> SpeedCalibration | None:
        """The calibration of `speed`, if the model has one. Raises SpeedError."""
        return SpeedCalibration.read(self.components)

    def complete(self, config: InferenceConfig) -> ResolvedConfig:
        """The configuration with the model's values, and those of its preset, for None.

        An option without an effect is logged. Raises ConfigError for sizes and windows that the
        model cannot have, for guidance of the motion without a motion branch, for other options
        that the model lacks, and for a preset that does not go with them or with the model.
        """
        if isinstance(config, ResolvedConfig):
            return config
        for key in self.lacking:
            if getattr(config, key) == InferenceConfig.model_fields[key].default:
                continue
            if key not in _IGNORED_OPTIONS:
                families = {s.family for s in SPECS.values() if key not in s.unsupported_options}
                raise ConfigError(
                    f"{config.model} does not support `{key}`. Remove the option or use a "
                    f"{' or '.join(sorted(families))} model."
                )
            log_once(f"{key}: has no effect with this model")
        own, preset = self.defaults, self._preset(config)
        values = {
            "height": own.side,
            "width": own.width or own.side,
            "num_frames": own.frames,
            "num_inference_steps": max(1, round(preset.steps * own.steps)),
            "scheduler": preset.scheduler,
            "guidance_scale": own.guidance,
            "guidance_interval": preset.guidance_interval or own.guidance_interval,
            "negative_prompt": own.negative_prompt,
        }
        changes = {key: value for key, value in values.items() if getattr(config, key) is None}
        changes["preset"] = None
        if "fps" not in config.model_fields_set:
            changes["fps"] = own.fps
        complete: ResolvedConfig = load(ResolvedConfig, None, (), config.model_dump() | changes)
        self._check(complete)
        return complete.model_copy(update={"flow_shift": self._flow_shift(complete)})

    def _flow_shift(self, config: ResolvedConfig) -> float | None:
        """The shift of the noise levels; None for that of the model's scheduler.

        A scheduler with another shift than all converted folders have keeps it.
        """
        key = "shift" if "FlowMatch" in str(self.scheduler.get("_class_name")) else "flow_shift"
        own, shift = self.scheduler.get(key), config.flow_shift
        if shift is None and own == _CONVERTER_FLOW_SHIFT:
            shift = self.defaults.flow_shift_at(config.height, config.width)
        return None if shift == own else shift

    def _preset(self, config: InferenceConfig) -> Preset:
        """The preset of a configuration, by default `balanced`. Raises ConfigError."""
        if config.preset is None:
            return PRESETS["balanced"]
        for key in SET_BY_PRESET:
            if getattr(config, key) is not None:
                raise ConfigError(
                    f"preset {config.preset} and {key} are both given: give one of them"
                )
        if config.preset != "balanced" and self.defaults.guidance <= 1:
            if self.base is not None:  # a distilled LoRA only works at its trained step count
                raise ConfigError(
                    f"{config.model} is distilled for {self.defaults.steps} steps and does not "
                    f"support --preset {config.preset}. Remove the option."
                )
            return Preset(steps=PRESETS[config.preset].steps)
        return PRESETS[config.preset]

    def _check(self, config: ResolvedConfig) -> None:
        """Raise ConfigError for sizes, windows and so on that the model cannot have."""
        if config.scheduler not in (None, *self.schedulers):
            names = ", ".join(self.schedulers)
            raise ConfigError(f"scheduler {config.scheduler}: {config.model} has {names}")
        for name, unit, first in (
            ("height", self.side_step, 0),
            ("width", self.side_step, 0),
            ("num_frames", self.frames_per_latent, 1),
        ):
            value = getattr(config, name)
            if (value - first) % unit:
                below = max((value - first) // unit, 1 - first) * unit + first
                right = (
                    f"a multiple of {unit}{' plus 1' * first}, such as {below} or {below + unit}"
                )
                raise ConfigError(f"{name} {value}: must be {right}")
        window = config.window_frames or self.defaults.frames
        if config.window_stride is not None and config.window_stride > window:
            raise ConfigError(
                f"window_stride: should be at most the window's {window} frames, "
                f"not {config.window_stride}"
            )
        if make_guidance(**config.guidance).separates and not self.has_motion:
            raise ConfigError(NO_MOTION_BRANCH)

    def load(
        self,
        device: str = "auto",
        dtype: Dtype = "auto",
        *,
        offload: Literal["none", "model", "sequential"] = "none",
        without: Sequence[str] = (),
        on_device: bool = True,
    ) -> DemoPipeline:
        """Load the model, ready to be called, in the precision that it runs in.

        `device` and `dtype` as for `devices.resolve_device`. `offload` keeps networks or single
        layers in the CPU's memory until a GPU needs them; `without` names components to leave out.
        Without `on_device` the model stays on the CPU, in the precision of the device. Raises
        UserError.
        """
        _ = self.defaults  # raises an error for unusable ones
        device, precision = resolve_device(device, dtype)
        if dtype == "auto" and precision == "float16":
            precision = self.spec.half_dtype
        from demo_t2v.model_zoo.loading import load_folder, place  # loads all libraries

        pipeline: DemoPipeline = load_folder(
            self.folder, self.base, self.kind, device, precision, offload, without
        )
        if on_device:
            place(pipeline, device, offload)
        return pipeline


def model_of(pipeline: Any) -> ModelInfo:
    """The model of a loaded pipeline."""
    if spec_for_pipeline(pipeline) is DEMO:
        index = {**pipeline.config, "_class_name": DEMO.pipeline_class}
        return ModelInfo(index, pipeline.unet.config, pipeline.vae.config)
    (denoiser, *_) = pipeline.transformers.values()
    scheduler = {**pipeline.scheduler.config, "_class_name": type(pipeline.scheduler).__name__}
    return ModelInfo(pipeline.index, denoiser.config, pipeline.vae.config, scheduler=scheduler)


def takes_image(index: Mapping[str, Any]) -> bool:
    """Whether videos of a model can start from a picture, by its index."""
    return get_spec(index).supports_image(index)


def check_kind(
    name: str | Path,
    index: Mapping[str, Any],
    demo_only: bool = False,
    from_image: bool = False,
) -> None:
    """Raise ModelError for a model whose index names a pipeline that is of no use here.

    `demo_only` also refuses those of `DIFFUSERS_MODELS`, which have no DEMO network, and
    `from_image` those whose videos cannot start from a picture.
    """
    spec = get_spec(index, name)
    if from_image and not spec.supports_image(index):
        raise ModelError(
            f"{name} does not support an input image. Remove `--image` or use an image-to-video "
            "model such as Wan-AI/Wan2.2-TI2V-5B-Diffusers."
        )
    if demo_only and spec is not DEMO:
        raise ModelError(f"{name} is a {spec.pipeline_class}, but a DEMO model is required.")


def read_defaults(folder: Path) -> ModelDefaults:
    """The default settings of the DEMO model in `folder`, without loading it. Raises ModelError."""
    return ModelInfo.read(str(folder), folder, demo_only=True).defaults


def read_negative_prompt(folder: Path) -> str:
    """The default negative prompt of the model in `folder`. Raises ModelError."""
    return read_defaults(folder).negative_prompt
