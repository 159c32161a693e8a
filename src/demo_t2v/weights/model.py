"""`ModelInfo`: a model's files, default settings and capabilities, available without loading it.

`ModelInfo` supports both DEMO models and the diffusers backbones in `backbones.specs`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeAlias

from demo_t2v.backbones.specs import (
    DEMO,
    LTX,
    LTX2,
    LTX_CONDITION,
    LTX_FAMILIES,
    SPECS,
    BackboneSpec,
    ModelDefaults,
    get_spec,
    get_spec_for_pipeline,
)
from demo_t2v.conditioning.speed import SpeedCalibration
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import (
    PRESETS,
    SET_BY_PRESET,
    SPACED_SCHEDULERS,
    TRANSFORMERS,
    Offload,
    Preset,
    ResolvedConfig,
)
from demo_t2v.core.devices import (
    get_device_name_and_memory,
    has_bfloat16_cpu,
    has_native_bfloat16,
    resolve_device,
)
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.extras import check_versions
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.diffusion.guidance import (
    NO_MOTION_BRANCH,
    make_guidance,
)
from demo_t2v.loaders.adapted import get_base_model_folder, read_adapted_defaults
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.fingerprint import compute_fingerprint
from demo_t2v.loaders.model_folder import get_pipeline_class_name
from demo_t2v.loaders.model_properties import ModelProperties
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.weights.checkpoint_defaults import (
    CheckpointDefaults,
    find_checkpoint_defaults,
    find_dev_defaults,
    find_lora_defaults,
    find_ltx_lora_defaults,
    is_distillation_lora,
)

if TYPE_CHECKING:
    from typing_extensions import TypeIs

    from demo_t2v.backbones.motion_prompts import MotionPromptMixin
    from demo_t2v.pipeline import DemoPipeline
    from demo_t2v.weights.custom_weights import ValidatedLora
    from demo_t2v.weights.single_file import TransformerFile

VideoPipeline: TypeAlias = "DemoPipeline | MotionPromptMixin"
"""A loaded pipeline of any supported model family."""
Dtype = Literal["auto", "float32", "bfloat16", "float16"]

_IGNORED_OPTIONS: Final = ("motion_strength", "decode_chunk_size")
"""Options that cause a warning rather than an error when the model does not support them."""
_MIN_LARGE_WIDTH: Final = 1024
"""Narrower denoisers are fast enough on a CPU to keep the precision of float32."""
_MAX_SHIFTED_STEPS: Final = 1e6
"""Shifted noise levels are 1 / (shift * steps) apart, which float32 must be able to resolve."""
_CONVERTER_FLOW_SHIFT: Final = 3.0
"""The flow shift that the diffusers conversion script writes for Wan models."""
_SCHEDULE_KEYS: Final = (
    *("use_dynamic_shifting", "shift_terminal", "stochastic_sampling"),
    *("use_karras_sigmas", "use_exponential_sigmas", "use_beta_sigmas"),
)
"""The scheduler settings with which an LTX-Video model defines its own sampling."""


@dataclass(frozen=True)
class ModelInfo:
    """A description of a model, read from its config files.

    Use `resolve` to look up a model by name.
    """

    index: Mapping[str, Any]
    """The contents of `model_index.json`."""
    denoiser: Mapping[str, Any]
    autoencoder: Mapping[str, Any]
    """The VAE config. The `denoiser` field holds the denoiser config."""
    name: str = ""
    folder: Path = Path()
    """The model folder. It is not set for a pipeline that was built in Python."""
    base: Path | None = None
    """For an adapted model, the folder of the base model, which holds the components."""
    scheduler: Mapping[str, Any] = field(default_factory=dict)
    """The scheduler config of a flow-matching model."""
    loras: Sequence[ValidatedLora] = ()
    """The LoRAs that `load` adds to a third-party backbone."""
    single_files: Mapping[str, TransformerFile] = field(default_factory=dict)
    """Single-file checkpoints that replace the model's transformer weights, by component name."""
    remote_sizes: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The tensor sizes of the components that have not been downloaded yet."""
    checkpoint_defaults: CheckpointDefaults | None = None
    """What a recognized checkpoint or LoRA changes in `defaults`. Pipelines do not store this."""
    has_merged_lora: bool = False
    """True if `name` is a LoRA or its run, and `folder` holds the base with the LoRA merged in."""

    @classmethod
    def read(cls, name: str, folder: Path, demo_only: bool = False) -> Self:
        """Read the configs in a model folder. Raises ModelError if the model is unsupported."""
        index = read_json_object(folder / MODEL_INDEX)
        check_pipeline_class(name, index, demo_only)
        if base := get_base_model_folder(folder, index):
            defaults = read_adapted_defaults(folder, index)
            index = read_json_object(base / MODEL_INDEX) | defaults
        spec = get_spec(index, name)
        unet, vae = (
            read_json_object((base or folder) / part / "config.json")
            for part in (spec.denoiser, "vae")
        )
        spec.check_denoiser(name, unet)
        scheduler_file = folder / "scheduler/scheduler_config.json"
        scheduler = read_json_object(scheduler_file) if spec.flow_matching else {}
        if spec is LTX and _needs_linear_quadratic_schedule(vae, scheduler):
            index = {**index, "_class_name": LTX_CONDITION.pipeline_class}
        recognized = find_checkpoint_defaults(index, name)
        return cls(index, unet, vae, name, folder, base, scheduler, checkpoint_defaults=recognized)

    def with_custom_weights(self, config: InferenceConfig) -> ModelInfo:
        """Return a copy of this object that uses the LoRAs and transformer files in `config`.

        The files are validated against the model first. A DEMO model gets only its LoRAs' defaults,
        because `DemoPipeline` loads LoRAs itself.

        Raises:
            UserError: If a file is missing or does not fit the model.
        """
        if not (config.loras or config.transformer_files):
            return self
        if self.is_demo:
            return replace(self, checkpoint_defaults=find_lora_defaults(config.loras))
        from demo_t2v.weights.custom_weights import find_custom_weights  # imports torch

        loras, files = find_custom_weights(self.name, self.folder, self.index, config)
        if self.spec.family == LTX.family:
            for file in files.values():
                self._check_ltx_vae(file)
        transformer = files.get(self.spec.denoiser)
        path = transformer.path if transformer else None
        recognized = find_checkpoint_defaults(self.index, self.name, path)
        if recognized is None and path and self.spec is LTX2:
            recognized = find_dev_defaults(path, self.denoiser, self.scheduler)
        if self.spec.family in LTX_FAMILIES:
            strengths = [(lora.file, lora.strength) for lora in loras]
            recognized = find_ltx_lora_defaults(strengths) or recognized
        return replace(self, loras=loras, single_files=files, checkpoint_defaults=recognized)

    def _check_ltx_vae(self, file: TransformerFile) -> None:
        if file.vae_width and file.vae_width != self.autoencoder["block_out_channels"][-1]:
            raise ModelError(
                f"{file.path} includes a different VAE than {self.name}. Set --model to the "
                "file's version of LTX-Video, or to version 0.9.5 for a later 2B file."
            )

    @property
    def public_name(self) -> str:
        """The name under which the model appears in text that users share."""
        built_in = (name for name, folder in BUILT_IN.items() if str(folder) == self.name)
        return next(built_in, None) or get_public_name(self.name)

    @property
    def components_folder(self) -> Path:
        """The folder that holds the model's components."""
        return self.base or self.folder

    @property
    def pipeline_class_name(self) -> str:
        """The name of the pipeline class."""
        return get_pipeline_class_name(self.index)

    @property
    def spec(self) -> BackboneSpec:
        """The spec of the model's pipeline class. Raises ModelError for an unsupported class."""
        return get_spec(self.index, self.name or "The model")

    @property
    def is_demo(self) -> bool:
        """True for a DEMO model. To test for a specific capability, use `spec` instead."""
        return self.spec is DEMO

    @property
    def is_distilled_ltx(self) -> bool:
        """True for LTX with distilled weights or with a distillation LoRA at any strength but 0."""
        if self.spec.family not in LTX_FAMILIES:
            return False
        has_lora = any(lora.strength and is_distillation_lora(lora.file) for lora in self.loras)
        return has_lora or self.defaults.guidance <= 1

    @property
    def has_motion(self) -> bool:
        """True if the model accepts motion prompts. False for a UNet without a motion branch."""
        return bool(self.denoiser.get("motion", True))

    @property
    def unsupported_options(self) -> Sequence[str]:
        """The `InferenceConfig` options that the model does not support."""
        options = self.spec.unsupported_options
        return options if self.has_motion else (*options, "motion_strength")

    @property
    def schedulers(self) -> Sequence[str]:
        """The names of the supported schedulers."""
        return self.spec.schedulers

    @property
    def size_multiple(self) -> int:
        """The required divisor of the video height and width, in pixels."""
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
    def accepts_image(self) -> bool:
        """True if the model accepts an input image."""
        return self.spec.supports_image(self.index)

    @cached_property
    def defaults(self) -> ModelDefaults:
        """The default generation settings. Raises ModelError if the config is invalid."""
        spec = self.spec
        try:
            defaults = spec.defaults(self.index, self.denoiser, self.autoencoder, self.scheduler)
        except (KeyError, TypeError, ValueError) as error:
            problem = f"missing key {error}" if isinstance(error, KeyError) else error
            raise ModelError(f"{self.name} has an invalid config ({problem}).") from None
        return self.checkpoint_defaults.apply(defaults) if self.checkpoint_defaults else defaults

    @cached_property
    def fingerprint(self) -> str:
        """A 16-digit hex hash of the model's files. Raises ModelError if a file is unreadable."""
        return compute_fingerprint(self.folder, self.base, self.single_files)

    @cached_property
    def speed_calibration(self) -> SpeedCalibration | None:
        """The model's speed calibration, if any. Raises SpeedError if the file is invalid."""
        return SpeedCalibration.read(self.components_folder)

    @cached_property
    def properties(self) -> ModelProperties:
        """The model's stored properties, or the defaults. Raises ModelError if they are invalid."""
        return ModelProperties.read(self.components_folder) or ModelProperties()

    def resolve_device(self, device: str, dtype: str) -> tuple[str, str]:
        """Return the device and the dtype on which the model runs with these options."""
        is_large = self.spec.width(self.denoiser) >= _MIN_LARGE_WIDTH
        return resolve_device_for(self.spec, device, dtype, is_large)

    def resolve_config(self, config: InferenceConfig) -> ResolvedConfig:
        """Fill the unset options of `config` from its preset and the model's defaults.

        Logs a warning for options that have no effect.

        Raises:
            ConfigError: If the model does not support the requested size, window, guidance or
                preset, if `config` sets any other unsupported option, or if the preset conflicts
                with an explicit option.
        """
        if isinstance(config, ResolvedConfig):
            return config
        check_options(self.spec, config)
        for key in self.unsupported_options:
            if _is_set(config, key):
                warn_once(f"`{key}` has no effect with this model.")
        defaults, preset = self.defaults, self._resolve_preset(config)
        values = {
            "height": defaults.side,
            "width": defaults.width or defaults.side,
            "num_frames": defaults.frames,
            "num_inference_steps": max(1, round(preset.steps * defaults.steps)),
            "scheduler": preset.scheduler,
            "guidance_scale": defaults.guidance,
            "guidance_interval": preset.guidance_interval or defaults.guidance_interval,
            "negative_prompt": defaults.negative_prompt,
        }
        changes = {key: value for key, value in values.items() if getattr(config, key) is None}
        changes["preset"] = None
        if self.spec.flow_matching and config.scheduler in SPACED_SCHEDULERS:
            changes["timestep_spacing"] = config.timestep_spacing or "trailing"
        elif config.timestep_spacing is not None:
            raise ConfigError(
                "The timestep spacing requires the scheduler euler or heun.",
                remedy="Pass one of them to --scheduler, or remove --timestep-spacing.",
            )
        if "fps" not in config.model_fields_set:
            changes["fps"] = defaults.fps
        resolved: ResolvedConfig = load(ResolvedConfig, None, (), config.model_dump() | changes)
        self._validate_config(resolved)
        return resolved.model_copy(update={"flow_shift": self._resolve_flow_shift(resolved)})

    def _resolve_flow_shift(self, config: ResolvedConfig) -> float | None:
        """Return the flow shift to apply, or None to keep the scheduler's value.

        The model's default shift is applied only if the scheduler still has the value that the
        diffusers conversion script writes. Any other value is assumed to have been tuned
        deliberately.
        """
        key = "shift" if "FlowMatch" in str(self.scheduler.get("_class_name")) else "flow_shift"
        stored, shift = self.scheduler.get(key), config.flow_shift
        if shift is None and stored == _CONVERTER_FLOW_SHIFT:
            shift = self.defaults.get_flow_shift(config.height, config.width)
        return None if shift == stored else shift

    def _resolve_preset(self, config: InferenceConfig) -> Preset:
        """Return the config's preset (`balanced` by default). Raises ConfigError on a conflict."""
        if config.preset is None:
            return PRESETS["balanced"]
        for key in SET_BY_PRESET:
            if getattr(config, key) is not None:
                raise ConfigError(
                    f"The preset `{config.preset}` already sets `{key}`. Remove one of the two "
                    "options."
                )
        if config.preset != "balanced" and self.defaults.guidance <= 1:
            if self.base is not None:  # a distilled LoRA needs the step count it was trained for
                raise ConfigError(
                    f"{config.model} is distilled for {self.defaults.steps} steps and does not "
                    f"support --preset {config.preset}. Remove the option."
                )
            return Preset(steps=PRESETS[config.preset].steps)
        return PRESETS[config.preset]

    def _validate_config(self, config: ResolvedConfig) -> None:
        """Raise ConfigError for an unsupported scheduler, size, window or guidance setting."""
        if config.scheduler not in (None, *self.schedulers):
            names = ", ".join(self.schedulers)
            raise ConfigError(
                f"{config.model} does not support the scheduler `{config.scheduler}`. Choose one "
                f"of: {names}."
            )
        for name, multiple, offset in (
            ("height", self.size_multiple, 0),
            ("width", self.size_multiple, 0),
            ("num_frames", self.frames_per_latent, 1),
        ):
            value = getattr(config, name)
            if (value - offset) % multiple:
                below = max((value - offset) // multiple, 1 - offset) * multiple + offset
                rule = f"a multiple of {multiple}" + (" plus 1" if offset else "")
                expected = f"{rule}, such as {below} or {below + multiple}"
                raise ConfigError(f"`{name}` must be {expected}, but got {value}.")
        if min(config.height, config.width) < self.spec.min_size:
            raise ConfigError(
                f"`height` and `width` must be at least {self.spec.min_size}, but got "
                f"{config.height}x{config.width}."
            )
        if config.num_frames < self.spec.min_seconds * config.fps:
            raise ConfigError(
                f"{self.spec.family} videos must be at least {self.spec.min_seconds} s long. "
                f"Increase `num_frames` ({config.num_frames}) or decrease `fps` ({config.fps})."
            )
        shift, steps = config.flow_shift or 1, config.num_inference_steps
        if max(shift, 1 / shift) * steps > _MAX_SHIFTED_STEPS:
            raise ConfigError(
                f"With `flow_shift` {shift:g}, the noise levels of {steps} steps are too close "
                "together. Use a shift between 1 and 20."
            )
        window = config.window_frames or self.defaults.frames
        if config.window_stride is not None and config.window_stride > window:
            raise ConfigError(
                f"`window_stride` must not exceed the window size of {window} frames, but got "
                f"{config.window_stride}."
            )
        if make_guidance(**config.guidance_kwargs).has_separate_scales and not self.has_motion:
            raise ConfigError(NO_MOTION_BRANCH)

    def load(
        self,
        device: str = "auto",
        dtype: Dtype = "auto",
        *,
        offload: Offload = "none",
        without: Sequence[str] = (),
        on_device: bool = True,
        vae_tiling: bool = False,
        fp8: bool = False,
    ) -> DemoPipeline:
        """Load the pipeline for inference.

        Args:
            device: The target device, as in `devices.resolve_device`.
            dtype: The precision, as in `resolve_device_for`.
            offload: Keep components (`model`), transformer blocks (`group`) or layers
                (`sequential`) in CPU memory until the GPU needs them.
            without: Components to skip.
            on_device: Whether to move the pipeline to the target device. If False, the pipeline
                stays on the CPU but uses the dtype selected for the target device.
            vae_tiling: Run the VAE of a third-party backbone in tiles.
            fp8: Store the unquantized transformers of a third-party backbone in fp8.

        Raises:
            UserError: If the model cannot be loaded or cannot run on the device.
        """
        _ = self.defaults  # fail early if the defaults are invalid
        device, precision = self.resolve_device(device, dtype)
        from demo_t2v.weights.loading import (  # imports torch and diffusers
            load_backbone,
            load_pipeline_folder,
            move_to_device,
        )

        pipeline: DemoPipeline
        if self.is_demo:
            pipeline = load_pipeline_folder(
                self.folder,
                self.base,
                self.pipeline_class_name,
                device,
                precision,
                offload,
                without,
            )
            pipeline._has_merged_lora = self.has_merged_lora
        else:
            pipeline = load_backbone(
                *(self.folder, self.pipeline_class_name, device, precision, offload, without),
                loras=self.loras,
                files=self.single_files,
                vae_tiling=vae_tiling,
                fp8=fp8,
            )
            pipeline.is_distilled = self.is_distilled_ltx
        if on_device:
            move_to_device(pipeline, device, offload)
        return pipeline


def _needs_linear_quadratic_schedule(vae: Mapping[str, Any], scheduler: Mapping[str, Any]) -> bool:
    """Return True for LTX-Video 0.9.5 or later if its scheduler spaces the noise levels evenly.

    diffusers' converter saves 0.9.5 as an `LTXPipeline`, but only `LTXConditionPipeline` computes
    its schedule. That class negates the prediction, which breaks `stochastic_sampling`.
    """
    has_own_schedule = scheduler.get("shift", 1) != 1 or any(map(scheduler.get, _SCHEDULE_KEYS))
    return "LTXVideo095DownBlock3D" in vae.get("down_block_types", ()) and not has_own_schedule


def resolve_device_for(
    spec: BackboneSpec, device: str, dtype: str, is_large: bool
) -> tuple[str, str]:
    """Call `resolve_device`, resolving `auto` to the dtype that suits the device and the model."""
    device, precision = resolve_device(device, dtype)
    if dtype == "auto" and device == "cpu" and is_large and has_bfloat16_cpu():
        return device, "bfloat16"
    if dtype == "auto" and precision == "float16":
        precision = spec.half_dtype
    if precision != "bfloat16" or has_native_bfloat16(device):
        return device, precision
    problem = f"{get_device_name_and_memory(device)[0]} has no fused attention in bfloat16"
    if dtype != "auto":
        warn_once(f"{problem}, so it needs far more memory than planned. Remove --dtype.")
        return device, precision
    inform(f"{problem}, so {spec.family} runs in {spec.dtype_without_bfloat16}.")
    return device, spec.dtype_without_bfloat16


def is_demo_pipeline(pipeline: VideoPipeline) -> TypeIs[DemoPipeline]:
    """Return True for a `DemoPipeline`, without importing its class."""
    return get_spec_for_pipeline(pipeline) is DEMO


def get_model_info(pipeline: VideoPipeline) -> ModelInfo:
    """Return the `ModelInfo` of a loaded pipeline."""
    if is_demo_pipeline(pipeline):
        index = {**pipeline.config, "_class_name": DEMO.pipeline_class}
        return ModelInfo(index, pipeline.unet.config, pipeline.vae.config)
    (denoiser, *_) = pipeline.transformers.values()
    scheduler = {**pipeline.scheduler.config, "_class_name": type(pipeline.scheduler).__name__}
    return ModelInfo(
        pipeline.model_index, denoiser.config, pipeline.vae.config, scheduler=scheduler
    )


def check_pipeline_class(
    name: str | Path,
    index: Mapping[str, Any],
    demo_only: bool = False,
    from_image: bool = False,
) -> None:
    """Raise ModelError if the pipeline class in a model's index is not supported.

    If `demo_only` is True, the model must also be a DEMO model. If `from_image` is True, it must
    support image-to-video generation.
    """
    spec = get_spec(index, name)
    if from_image and not spec.supports_image(index):
        raise ModelError(
            f"{name} does not support an input image. Remove `--image` or use an image-to-video "
            "model such as Wan-AI/Wan2.2-TI2V-5B-Diffusers."
        )
    if demo_only and spec is not DEMO:
        raise ModelError(f"{name} is a {spec.pipeline_class}, but a DEMO model is required.")
    check_versions(spec.family, spec.min_versions)


def check_options(spec: BackboneSpec, config: InferenceConfig) -> None:
    """Raise ConfigError if `config` sets an option that the backbone does not support."""
    if isinstance(config, ResolvedConfig):  # already checked before the defaults were filled in
        return
    for key in spec.unsupported_options:
        if _is_set(config, key) and key not in _IGNORED_OPTIONS:
            families = {s.family for s in SPECS.values() if key not in s.unsupported_options}
            raise ConfigError(
                f"{config.model} does not support `{key}`. Remove the option or use a "
                f"{' or '.join(sorted(families))} model."
            )
    if config.offload == "group" and spec.denoiser not in TRANSFORMERS:
        raise ConfigError(
            f"{config.model} does not support --offload group. Use --offload model or --offload "
            "sequential."
        )


def _is_set(config: InferenceConfig, key: str) -> bool:
    value = getattr(config, key)
    return value is not False and value != InferenceConfig.model_fields[key].default


def read_defaults(folder: Path) -> ModelDefaults:
    """Return the default settings of the DEMO model in `folder` without loading its weights."""
    return ModelInfo.read(str(folder), folder, demo_only=True).defaults


def read_negative_prompt(folder: Path) -> str:
    """Return the default negative prompt of the DEMO model in `folder`."""
    return read_defaults(folder).negative_prompt
