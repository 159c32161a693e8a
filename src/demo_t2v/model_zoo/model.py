"""A model: its files, the default settings of its videos, and what it can do.

Beside those of DEMO there are models of diffusers, to which this project gives motion prompts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self, get_args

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
    SchedulerName,
)
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.messages import log_once
from demo_t2v.diffusion.guidance import (
    ALL_NOISE_LEVELS,
    NO_MOTION_BRANCH,
    Scale,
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

_ONLY_OF_DEMO: Final = (
    "lora",
    "motion_word",
    "preset",
    "cache",
    "bypass_guidance_scale",
    "motion_strength",
    "speed",
    "window_frames",
    "window_stride",
    "decode_chunk_size",
    "deepspeed_config",
)
"""Options of `InferenceConfig` that need a DEMO model."""
_LEFT_OUT: Final = ("motion_strength", "decode_chunk_size")
"""Those of them that a model without a use for them leaves out; the others are errors."""
_ONLY_OF_WAN: Final = ("flow_shift", "scheduler")
"""Options that LTX-Video has no use for: its pipelines set the noise levels themselves."""
_FLOW_SCHEDULERS: Final = ("dpm++", "unipc", "euler", "heun")
"""Names of `demo_t2v.diffusion.schedulers.make_flow_scheduler`."""
_CONVERTED: Final = 3.0
"""The flow shift that diffusers' converter writes into the folders of Wan models."""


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
        is_demo = class_name(index) not in DIFFUSERS_MODELS
        unet, vae = (
            read_object((base or folder) / part / "config.json")
            for part in ("unet" if is_demo else "transformer", "vae")
        )
        if unet.get("pos_embed_seq_len"):  # Wan 2.1 FLF2V
            raise ModelError(
                f"{name}: makes videos between two pictures; in Python, "
                "WanImageToVideoMotionPipeline takes them as image and last_image"
            )
        scheduler = {} if is_demo else read_object(folder / "scheduler/scheduler_config.json")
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
    def is_demo(self) -> bool:
        """Whether it has a DEMO network; else it is one of `DIFFUSERS_MODELS`."""
        return self.kind not in DIFFUSERS_MODELS

    @property
    def has_motion(self) -> bool:
        """Whether it takes motion prompts."""
        return not self.is_demo or bool(self.denoiser.get("motion", True))

    @property
    def lacking(self) -> Sequence[str]:
        """Options of `InferenceConfig` that it has no use for."""
        if self.is_demo:
            return ("flow_shift",) if self.has_motion else ("flow_shift", "motion_strength")
        return _ONLY_OF_DEMO if self.defaults.flow_shift else (*_ONLY_OF_DEMO, *_ONLY_OF_WAN)

    @property
    def schedulers(self) -> Sequence[str]:
        """The names of the schedulers that it can have."""
        return get_args(SchedulerName) if self.is_demo else _FLOW_SCHEDULERS

    @property
    def side_step(self) -> int:
        """Height and width in pixels are multiples of this."""
        if self.kind.startswith("LTX"):
            return 32
        if not self.is_demo:  # the configuration of Wan 2.1 lacks the factor
            factor = self.autoencoder.get("scale_factor_spatial", 8)
            return max(16, int(factor * self.denoiser["patch_size"][1]))
        levels = (len(part["block_out_channels"]) for part in (self.denoiser, self.autoencoder))
        return int(self.denoiser.get("patch_size", 1) * 2 ** (sum(levels) - 2))

    @property
    def frames_per_latent(self) -> int:
        """Frames that it makes as one. Videos have 1 frame and a multiple of this."""
        if self.is_demo:
            return 1
        return 8 if self.kind.startswith("LTX") else 4

    @property
    def needs_image(self) -> bool:
        """Whether all of its videos start from a picture."""
        return self.kind == "WanImageToVideoPipeline"

    @property
    def takes_image(self) -> bool:
        """Whether its videos can start from a picture."""
        return takes_image(self.index)

    @cached_property
    def defaults(self) -> ModelDefaults:
        """The default settings of its videos. Raises ModelError."""
        index = self.index
        if not self.is_demo:
            return diffusers_defaults(index, self.denoiser)
        negative_prompt = index.get("negative_prompt", "")
        if not isinstance(negative_prompt, str):
            raise ModelError(
                f"{self.name}: negative_prompt should be a text, not {negative_prompt!r}"
            )
        try:
            low, high = index.get("guidance_interval", ALL_NOISE_LEVELS)
            return ModelDefaults(
                steps=int(index["num_inference_steps"]),
                guidance=float(index["guidance_scale"]),
                guidance_interval=Scale(1.0, (float(low), float(high))).interval,
                negative_prompt=negative_prompt,
                frames=int(self.denoiser["sample_frames"]),
                side=int(self.denoiser["sample_size"])
                * 2 ** (len(self.autoencoder["block_out_channels"]) - 1),
            )
        except (KeyError, TypeError, ValueError) as error:
            raise ModelError(f"{self.name}: its configuration has no usable {error}") from None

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
            if key not in _LEFT_OUT:
                owner = "Wan has" if key in _ONLY_OF_WAN else "a DEMO model has"
                raise ConfigError(f"{key}: {config.model} has none, {owner}; leave it out")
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
        if shift is None and own == _CONVERTED:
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
            raise ConfigError(
                f"preset {config.preset}: {config.model} is made for {self.defaults.steps} steps "
                "without guidance; leave preset out"
            )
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
        if not self.is_demo and dtype == "auto" and precision == "float16":
            precision = "bfloat16"  # in which these models were trained
        from demo_t2v.model_zoo.loading import load_folder, place  # loads all libraries

        pipeline: DemoPipeline = load_folder(
            self.folder, self.base, self.kind, device, precision, offload, without
        )
        if on_device:
            place(pipeline, device, offload)
        return pipeline


def model_of(pipeline: Any) -> ModelInfo:
    """The model of a loaded pipeline."""
    if hasattr(pipeline, "unet"):
        return ModelInfo(pipeline.config, pipeline.unet.config, pipeline.vae.config)
    (denoiser, *_) = pipeline.transformers.values()
    scheduler = {**pipeline.scheduler.config, "_class_name": type(pipeline.scheduler).__name__}
    return ModelInfo(pipeline.index, denoiser.config, pipeline.vae.config, scheduler=scheduler)


def takes_image(index: Mapping[str, Any]) -> bool:
    """Whether videos of a model can start from a picture, by its index."""
    is_ti2v = bool(index.get("expand_timesteps"))  # Wan 2.2 TI2V-5B
    kind = class_name(index)
    return kind == "WanImageToVideoPipeline" or kind.startswith("LTX") or is_ti2v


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
    if from_image and not takes_image(index):
        raise ModelError(
            f"image: {name} starts from no picture; use a model that does, such as "
            "Wan-AI/Wan2.2-TI2V-5B-Diffusers, or leave it out"
        )
    kind = class_name(index)
    *names, last = DIFFUSERS_MODELS
    needed = f"a DemoPipeline, {', '.join(names)} or {last} is needed"
    if kind == "TextToVideoSDPipeline":
        needed = f"`demo-t2v convert {name} FOLDER` makes a model folder of it"
    elif demo_only and kind in DIFFUSERS_MODELS:
        needed = "a DEMO model is needed here"
    elif kind in ("DemoPipeline", *DIFFUSERS_MODELS):
        return
    elif kind.startswith("LTX"):  # its upscaler, and LTX-2
        needed = "of LTX-Video, the text-to-video models 0.9.0 to 0.9.8 work"
    raise ModelError(f"{name}: holds a {kind}; {needed}")


def read_defaults(folder: Path) -> ModelDefaults:
    """The default settings of the DEMO model in `folder`, without loading it. Raises ModelError."""
    return ModelInfo.read(str(folder), folder, demo_only=True).defaults


def read_negative_prompt(folder: Path) -> str:
    """The default negative prompt of the model in `folder`. Raises ModelError."""
    return read_defaults(folder).negative_prompt
