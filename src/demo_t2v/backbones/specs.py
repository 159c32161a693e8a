"""Define a `BackboneSpec` for each supported pipeline class, without importing torch.

To add a backbone, write its motion pipeline (see `wan.py`), export it from
`demo_t2v.motion_pipelines` and add a record to `SPECS`.

Wan's default settings come from `generate.py`, `wan/configs` and the READMEs of
github.com/Wan-Video/Wan2.1 and Wan2.2. The diffusers checkpoints do not store these settings,
apart from a flow shift written by the conversion script. LTX-2's default settings come from
`ltx_pipelines/utils/constants.py` in github.com/Lightricks/LTX-2.
"""

# ruff: noqa: RUF001  (Chinese commas)
from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, get_args

from demo_t2v.backbones import activations
from demo_t2v.backbones.activations import BatchSpec, ComponentInfos
from demo_t2v.config.inference import SchedulerName, select_options
from demo_t2v.config.schema import ModelFeature
from demo_t2v.core.errors import ModelError
from demo_t2v.core.shell import join_command
from demo_t2v.diffusion.guidance import ALL_NOISE_LEVELS, GuidanceScale, Interval
from demo_t2v.loaders.model_folder import get_pipeline_class_name

Config = Mapping[str, Any]
"""The contents of `model_index.json` or of a component's `config.json`."""

_WAN_NEGATIVE_PROMPT: Final = (
    "色调艳丽，过曝，静态，细节模糊不清，字幕，风格，作品，画作，画面，静止，整体发灰，"
    "最差质量，低质量，JPEG压缩残留，丑陋的，残缺的，多余的手指，画得不好的手部，"
    "画得不好的脸部，畸形的，毁容的，形态畸形的肢体，手指融合，静止不动的画面，杂乱的背景，"
    "三条腿，背景人很多，倒着走"
)
"""Wan's default negative prompt, in Chinese. It lists defects such as overexposure, static scenes,
blur, subtitles and deformed hands.
"""
_CAMERA_SHAKE: Final = "镜头晃动，"
"""The text that Wan 2.1 I2V prepends to the negative prompt."""
_LTX_NEGATIVE_PROMPT: Final = "worst quality, inconsistent motion, blurry, jittery, distorted"
"""The negative prompt from `ltx_video/inference.py` in github.com/Lightricks/LTX-Video."""
_LTX2_NEGATIVE_PROMPT: Final = (
    "blurry, out of focus, overexposed, underexposed, low contrast, washed out colors, excessive "
    "noise, grainy texture, poor lighting, flickering, motion blur, distorted proportions, "
    "unnatural skin tones, deformed facial features, asymmetrical face, missing facial features, "
    "extra limbs, disfigured hands, wrong hand count, artifacts around text, inconsistent "
    "perspective, camera shake, incorrect depth of field, background too sharp, background "
    "clutter, distracting reflections, harsh shadows, inconsistent lighting direction, color "
    "banding, cartoonish rendering, 3D CGI look, unrealistic materials, uncanny valley effect, "
    "incorrect ethnicity, wrong gender, exaggerated expressions, wrong gaze direction, mismatched "
    "lip sync, silent or muted audio, distorted voice, robotic voice, echo, background noise, "
    "off-sync audio, incorrect dialogue, added dialogue, repetitive speech, jittery movement, "
    "awkward pauses, incorrect timing, unnatural transitions, inconsistent framing, tilted "
    "camera, flat lighting, inconsistent tone, cinematic oversaturation, stylized filters, or AI "
    "artifacts."
)
"""A copy of `DEFAULT_NEGATIVE_PROMPT` from `diffusers.pipelines.ltx2.utils`. The constant is copied
because that module imports torch.
"""
_WAN_1_3B_WIDTH: Final = 1536
"""Hidden size of the Wan 2.1 1.3B transformer (5,120 in the 14B model)."""


@dataclass(frozen=True)
class ModelDefaults:
    """A model's default generation settings. Sizes are in pixels."""

    steps: int
    guidance: float
    guidance_interval: Interval
    negative_prompt: str
    frames: int
    side: int
    """The video height. If `width` is None, the video is square and this value is also its width.
    """
    width: int | None = None
    fps: int = 8
    guidance_2: float | None = None
    """Guidance scale of the second transformer, if it differs from `guidance`."""
    flow_shift: float | None = None
    """Flow-matching timestep shift, or None if the model has no configurable shift."""
    flow_shift_480p: float | None = None
    """Flow shift at 480p, if it differs from `flow_shift`."""

    def get_flow_shift(self, height: int, width: int) -> float | None:
        """Return the flow shift for 480x832 or 720x1280, whichever is closer in pixel count."""
        is_small = height * width < (480 * 832 + 720 * 1280) / 2
        return self.flow_shift_480p if is_small and self.flow_shift_480p else self.flow_shift


def _get_hidden_size(transformer: Config) -> int:
    return int(transformer["num_attention_heads"] * transformer["attention_head_dim"])


@dataclass(frozen=True, kw_only=True)
class BackboneSpec:
    """Describes one pipeline class: its components, defaults, constraints and memory use.

    Properties that vary between checkpoints of the same class are stored as functions that take the
    checkpoint's configs.
    """

    pipeline_class: str
    """The class name in `model_index.json`."""
    other_classes: tuple[str, ...] = ()
    """Other pipeline classes whose checkpoints have the same components."""
    family: str
    """The model family name shown in messages."""
    motion_pipeline: str | None
    """Name of the subclass in `demo_t2v.motion_pipelines`, or None for `DemoPipeline`."""
    min_versions: tuple[tuple[str, str], ...] = ()
    """Minimum package versions for this backbone, if they exceed this package's own requirements.
    """

    # Components
    denoiser: str
    """Name of the denoiser component, or of the first denoiser if there are two."""
    denoiser_class: str
    networks: tuple[str, ...]
    """Names of all components that may have weights."""
    unused_components: tuple[str, ...] = ()
    """Optional components that the CLI neither downloads nor loads."""
    has_audio: bool = False
    """True if the pipeline also returns `audio`, at the sample rate of its `vocoder`."""
    has_motion_encoder: bool = False
    """True if the motion prompt has its own text encoder. If False, the motion prompt is appended
    to the content prompt and both are encoded together.
    """
    width: Callable[[Config], int] = _get_hidden_size
    """Returns the largest number of channels in the denoiser, given its config."""
    float32_components: tuple[str, ...] = ()
    """Components that stay in float32 regardless of `--dtype`."""
    half_dtype: str = "bfloat16"
    """The 16-bit dtype that `--dtype auto` selects on a GPU."""
    dtype_without_bfloat16: str = "float32"
    """What `--dtype auto` selects instead of bfloat16 on a GPU that lacks it. This is float16 only
    if the model is known not to overflow in it."""

    # Default settings
    defaults: Callable[[Config, Config, Config, Config], ModelDefaults]
    """Returns the default settings, given `model_index.json` and the denoiser, VAE and scheduler
    configs.
    """
    fps: Callable[[Config], int]
    """Returns the training frame rate, given `model_index.json`."""

    # Constraints
    size_multiple: Callable[[Config, Config], int]
    """Returns the required divisor of the height and width, given the denoiser and VAE configs."""
    min_size: int = 0
    """The minimum height and width in pixels. Set only if the minimum exceeds `size_multiple`."""
    min_seconds: float = 0.0
    """The minimum duration of a video, in seconds."""
    temporal_ratio: int
    """Temporal compression ratio r of the VAE; `num_frames` must be r * k + 1."""
    supports_image: Callable[[Config], bool]
    """Returns True if the model supports image-to-video generation, given `model_index.json`."""
    requires_image: bool = False
    unsupported_options: tuple[str, ...]
    """`InferenceConfig` options that this backbone does not support."""
    flow_matching: bool = True
    schedulers: tuple[str, ...] = ("dpm++", "unipc", "euler", "heun")
    """Valid values of `--scheduler`."""
    check_denoiser: Callable[[str, Config], None] = lambda _name, _denoiser: None
    """Takes a model name and a denoiser config, and raises ModelError if the CLI cannot run the
    model.
    """

    # Memory
    decodes_in_chunks: bool = False
    """True if the video can be decoded in chunks. If False, a single pipeline call encodes the
    prompts, denoises the latents and decodes the whole video.
    """
    activation_bytes: Callable[[ComponentInfos, BatchSpec, int], dict[str, int]]
    """Estimates each component's activation memory in bytes, given the decode chunk size."""


def _list_options_requiring(*features: ModelFeature) -> tuple[str, ...]:
    return select_options(lambda option: option.requires in features)


def _get_demo_defaults(
    index: Config, unet: Config, vae: Config, _scheduler: Config
) -> ModelDefaults:
    negative_prompt = index.get("negative_prompt", "")
    if not isinstance(negative_prompt, str):
        raise TypeError(f"`negative_prompt` must be a string, but got {negative_prompt!r}.")
    low, high = index.get("guidance_interval", ALL_NOISE_LEVELS)
    return ModelDefaults(
        steps=int(index["num_inference_steps"]),
        guidance=float(index["guidance_scale"]),
        guidance_interval=GuidanceScale(1.0, (float(low), float(high))).interval,
        negative_prompt=negative_prompt,
        frames=int(unet["sample_frames"]),
        side=int(unet["sample_size"]) * 2 ** (len(vae["block_out_channels"]) - 1),
    )


def _get_demo_size_multiple(unet: Config, vae: Config) -> int:
    levels = len(unet["block_out_channels"]) + len(vae["block_out_channels"])
    return int(unet.get("patch_size", 1) * 2 ** (levels - 2))


_WAN_CALL_DEFAULTS: Final = ModelDefaults(
    steps=50,
    guidance=5.0,
    guidance_interval=ALL_NOISE_LEVELS,
    negative_prompt="",
    frames=81,
    side=480,
    width=832,
)
_LTX_CALL_DEFAULTS: Final = replace(
    _WAN_CALL_DEFAULTS, guidance=3.0, frames=161, side=512, width=704
)


def _is_wan_ti2v(index: Config) -> bool:
    """Return True for Wan 2.2 TI2V-5B, the only model that sets `expand_timesteps`."""
    return bool(index.get("expand_timesteps"))


def _get_wan_fps(index: Config) -> int:
    return 24 if _is_wan_ti2v(index) else 16


def _get_wan_defaults(index: Config, transformer: Config, *_configs: Config) -> ModelDefaults:
    defaults = replace(
        _WAN_CALL_DEFAULTS, negative_prompt=_WAN_NEGATIVE_PROMPT, fps=_get_wan_fps(index)
    )
    from_image = get_spec(index).requires_image
    if _is_wan_ti2v(index):
        return replace(defaults, frames=121, side=704, width=1280, flow_shift=5.0)
    if index.get("boundary_ratio"):  # Wan 2.2 A14B
        defaults = replace(defaults, steps=40, side=720, width=1280)
        if from_image:
            return replace(defaults, guidance=3.5, flow_shift=5.0)
        return replace(defaults, guidance=4.0, guidance_2=3.0, flow_shift=12.0)
    if from_image:
        negative = _CAMERA_SHAKE + _WAN_NEGATIVE_PROMPT
        defaults = replace(defaults, steps=40, negative_prompt=negative, flow_shift_480p=3.0)
    elif transformer and _get_hidden_size(transformer) <= _WAN_1_3B_WIDTH:
        return replace(defaults, guidance=6.0, flow_shift=8.0)
    return replace(defaults, flow_shift=5.0)


def _get_wan_size_multiple(transformer: Config, vae: Config) -> int:
    factor = vae.get("scale_factor_spatial", 8)  # not stored in Wan 2.1 configs
    return max(16, int(factor * transformer["patch_size"][1]))


def _check_wan_denoiser(name: str, transformer: Config) -> None:
    if transformer.get("pos_embed_seq_len"):  # Wan 2.1 FLF2V
        raise ModelError(
            f"{name} interpolates between two images, which the CLI does not support. In Python, "
            "pass `image` and `last_image` to WanImageToVideoMotionPipeline."
        )


def is_ltx_2_0(transformer: Config) -> bool:
    """Return True for LTX-2.0, which unlike later versions does not modulate cross-attention."""
    return not transformer.get("cross_attn_mod")


def is_distilled_ltx2(scheduler: Config) -> bool:
    """Return True for a distilled LTX-2, whose dynamic shift diffusers' converter turns off."""
    return scheduler.get("base_shift") == 0.95 and not scheduler.get("use_dynamic_shifting")


def _get_ltx2_defaults(
    _index: Config, transformer: Config, _vae: Config, scheduler: Config
) -> ModelDefaults:
    distilled = is_distilled_ltx2(scheduler)
    full_steps = 40 if is_ltx_2_0(transformer) else 30
    return ModelDefaults(
        steps=8 if distilled else full_steps,
        guidance=1.0 if distilled else 3.0,
        guidance_interval=ALL_NOISE_LEVELS,
        negative_prompt=_LTX2_NEGATIVE_PROMPT,
        frames=121,
        side=512,
        width=768,
        fps=24,
    )


DEMO: Final = BackboneSpec(
    pipeline_class="DemoPipeline",
    family="DEMO",
    motion_pipeline=None,
    denoiser="unet",
    denoiser_class="DemoUNet",
    networks=(*activations.TEXT_COMPONENTS, *activations.DENOISING_COMPONENTS),
    has_motion_encoder=True,
    width=lambda unet: max(unet["block_out_channels"]),
    half_dtype="float16",
    defaults=_get_demo_defaults,
    fps=lambda _index: 8,
    size_multiple=_get_demo_size_multiple,
    temporal_ratio=1,
    supports_image=lambda _index: False,
    unsupported_options=_list_options_requiring("flow_schedule", "transformer"),
    flow_matching=False,
    schedulers=get_args(SchedulerName),
    decodes_in_chunks=True,
    activation_bytes=activations.estimate_demo_activations,
)
WAN: Final = BackboneSpec(
    pipeline_class="WanPipeline",
    family="Wan",
    motion_pipeline="WanMotionPipeline",
    denoiser="transformer",
    denoiser_class="WanTransformer3DModel",
    networks=("text_encoder", "image_encoder", "transformer", "transformer_2", "vae"),
    dtype_without_bfloat16="float16",
    float32_components=("vae",),  # as in the official code; half precision loses detail
    defaults=_get_wan_defaults,
    fps=_get_wan_fps,
    size_multiple=_get_wan_size_multiple,
    temporal_ratio=4,
    supports_image=_is_wan_ti2v,
    unsupported_options=_list_options_requiring("demo"),
    check_denoiser=_check_wan_denoiser,
    activation_bytes=activations.estimate_wan_activations,
)
WAN_IMAGE_TO_VIDEO: Final = replace(
    WAN,
    pipeline_class="WanImageToVideoPipeline",
    motion_pipeline="WanImageToVideoMotionPipeline",
    supports_image=lambda _index: True,
    requires_image=True,
)
LTX: Final = BackboneSpec(
    pipeline_class="LTXPipeline",
    family="LTX-Video",
    motion_pipeline="LTXMotionPipeline",
    denoiser="transformer",
    denoiser_class="LTXVideoTransformer3DModel",
    networks=("text_encoder", "transformer", "vae"),
    float32_components=("vae",),
    defaults=lambda index, *_configs: replace(
        _LTX_CALL_DEFAULTS, negative_prompt=_LTX_NEGATIVE_PROMPT, fps=get_frame_rate(index)
    ),
    fps=lambda _index: 25,
    size_multiple=lambda _transformer, _vae: 32,
    temporal_ratio=8,
    supports_image=lambda _index: True,
    # The LTX pipelines compute their own noise levels.
    unsupported_options=_list_options_requiring("demo", "flow_schedule", "scheduler"),
    activation_bytes=activations.estimate_ltx_activations,
)
LTX_CONDITION: Final = replace(  # LTX-Video 0.9.5 and later
    LTX, pipeline_class="LTXConditionPipeline", motion_pipeline="LTXConditionMotionPipeline"
)
LTX2: Final = BackboneSpec(
    pipeline_class="LTX2Pipeline",
    other_classes=("LTX2ImageToVideoPipeline",),
    family="LTX-2",
    motion_pipeline="LTX2MotionPipeline",
    min_versions=(("diffusers", "0.42"), ("transformers", "5.10")),
    denoiser="transformer",
    denoiser_class="LTX2VideoTransformer3DModel",
    networks=("text_encoder", "connectors", "transformer", "vae", "audio_vae", "vocoder"),
    unused_components=("prompt_enhancer", "processor", "duration_head", "diffusion_decoder"),
    float32_components=("vocoder",),  # as in the official code
    has_audio=True,
    defaults=_get_ltx2_defaults,
    fps=lambda _index: 24,
    size_multiple=lambda _transformer, _vae: 32,
    min_size=64,  # the VAE's reflection padding needs at least 2x2 latents
    min_seconds=0.04,  # one audio latent
    temporal_ratio=8,
    supports_image=lambda _index: True,
    # LTX-2 combines its own guidance terms inside the diffusers denoising loop.
    unsupported_options=(*LTX.unsupported_options, *_list_options_requiring("guider")),
    activation_bytes=activations.estimate_ltx2_activations,
)
SPECS: Final[Mapping[str, BackboneSpec]] = {
    spec.pipeline_class: spec for spec in (DEMO, WAN, WAN_IMAGE_TO_VIDEO, LTX, LTX_CONDITION, LTX2)
}
"""The supported backbones by pipeline class."""
LTX_FAMILIES: Final = (LTX.family, LTX2.family)


def get_spec(index: Config, name: object = "The model") -> BackboneSpec:
    """Return the `BackboneSpec` for the pipeline class named in `model_index.json`.

    Raises:
        ModelError: If the class is not supported. The message refers to the model as `name`.
    """
    kind = get_pipeline_class_name(index)
    for spec in SPECS.values():
        if kind in (spec.pipeline_class, *spec.other_classes):
            return spec
    hint = f"Supported classes are {', '.join(SPECS)}."
    if kind == "TextToVideoSDPipeline":
        command = join_command(["demo-t2v", "convert", str(name), "FOLDER"])
        hint = f"Convert it first with `{command}`."
    elif kind.startswith("LTX"):  # such as a latent upsampler
        hint = "Use a text-to-video model: LTX-Video 0.9.0 to 0.9.8, or LTX-2."
    raise ModelError(f"{name} uses an unsupported pipeline class: {kind}. {hint}")


def get_spec_for_pipeline(pipeline: object) -> BackboneSpec:
    """Return the spec of a loaded pipeline, or raise ModelError if its class is not supported."""
    if hasattr(pipeline, "content_encoder"):  # DemoPipeline or a subclass
        return DEMO
    return get_spec({"_class_name": getattr(pipeline, "diffusers_class", type(pipeline).__name__)})


def get_spec_for_components(networks: ComponentInfos) -> BackboneSpec:
    """Return the first spec whose denoiser class is among `networks`.

    Raises:
        ModelError: If `networks` contains no supported denoiser.
    """
    kinds = [network.kind for network in networks.values()]
    for spec in SPECS.values():
        if spec.denoiser_class in kinds:
            return spec
    raise ModelError(
        f"Cannot estimate memory usage because none of the model's components ({', '.join(kinds)}) "
        "is a supported denoiser."
    )


def get_frame_rate(index: Config) -> int:
    """Return the frame rate that a model was trained at."""
    return get_spec(index).fps(index)


def get_motion_pipeline_name(kind: str) -> str | None:
    """Return the name of the motion pipeline that extends the diffusers class `kind`."""
    return get_spec({"_class_name": kind}).motion_pipeline
