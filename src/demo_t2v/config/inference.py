"""The options of inference, each declared once.

The command line's flags, the page's form, the YAML keys and the table of the documentation derive
from `InferenceConfig`. Names are diffusers'; those of the paper's release are aliases.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field
from pydantic.fields import FieldInfo

from demo_t2v.config.schema import Aliases, Option, StrictConfig, fields_of
from demo_t2v.config.values import ALL_NOISE_LEVELS as ALL_NOISE_LEVELS
from demo_t2v.config.values import (
    MAX_MOTION_PROMPT_LENGTH,
    Interval,
    as_list,
    check_device,
    check_motion,
    drawn_seed,
    motion_text,
    motion_texts,
    parse_size,
)
from demo_t2v.config.yaml_text import OptionalPath, PathOrName, none_if_off

_log = logging.getLogger(__name__)

MAX_PROMPT_LENGTH: Final = 10_000
"""Characters in a prompt; CLIP's text encoder reads 77 tokens of it, some 300 characters."""
MAX_VIDEOS: Final = 1_000_000
"""Videos of one call; the largest benchmarks have 50,000."""
_PRECISIONS: Final = {"fp32": "float32", "fp16": "float16", "half": "float16", "bf16": "bfloat16"}
"""Other names of precisions, as in trainings."""


Side = Annotated[int, Field(ge=8, le=8192)]
"""Height or width of a video in pixels."""
SchedulerName = Literal["dpm++", "ddim", "unipc", "euler", "euler_a", "heun", "lcm", "ddpm"]
"""Names of `demo_t2v.diffusion.schedulers.make_scheduler`."""
CacheName = Literal["deep", "forecast"]
"""Names of `demo_t2v.diffusion.caching.CacheConfig`."""
PresetName = Literal["fast", "balanced", "best"]


@dataclass(frozen=True)
class Preset:
    """A choice between speed and quality, relative to the model's own defaults.

    None means the value of the model.
    """

    steps: float = 1.0
    """Number of steps as a multiple of the model's own."""
    scheduler: SchedulerName | None = None
    guidance_interval: Interval | None = None


PRESETS: Final[Mapping[PresetName, Preset]] = {
    "fast": Preset(steps=0.5, scheduler="dpm++", guidance_interval=(0.5, 1.0)),
    "balanced": Preset(),
    "best": Preset(steps=2.0, guidance_interval=ALL_NOISE_LEVELS),
}
SET_BY_PRESET: Final = (
    "num_inference_steps",
    "scheduler",
    "guidance_interval",
    "content_guidance_interval",
    "motion_guidance_interval",
)
"""The options that a preset sets, and the two intervals that replace `guidance_interval`."""


class InferDataset(StrictConfig):
    """The file of prompts, with the columns `id,prompt`: CSV, JSON lines or Parquet.

    The keys are those of the release.
    """

    type: Literal["csv"] = "csv"
    csv_path: Annotated[
        OptionalPath,
        Option(
            "File with id,prompt: CSV, JSON lines or Parquet.",
            "prompts",
            "FILE|-",
            section="Prompts, model and files",
        ),
    ] = None
    repeat_times: Annotated[
        int,
        Field(ge=1, le=MAX_VIDEOS),
        Option("Videos for each prompt.", "repeat", label="Videos"),
    ] = 1


class InferenceConfig(StrictConfig):
    """The options of `demo-t2v generate`. None selects the model's default."""

    prompt: str | None = None
    """What the video shows, where there is no list of prompts."""
    infer_dataset: InferDataset = InferDataset()
    """The list of prompts."""
    image: Annotated[
        PathOrName | None,
        BeforeValidator(none_if_off),
        Option("Picture that the video starts from, for models that take one.", metavar="FILE"),
    ] = None
    model: Annotated[
        PathOrName,
        Option(
            "Model: built in, a folder, or a hub repository (default: `sprites`; `web` takes "
            "`toys`, and so do `generate` and `grid` for what `sprites` lacks).",
            metavar="NAME|FOLDER|HUB_ID",
        ),
        Aliases("pretrained"),
    ] = "sprites"
    lora: Annotated[
        PathOrName | None,
        BeforeValidator(none_if_off),
        Option("Adapter for the model.", metavar="FILE|FOLDER|HUB_ID", shapes_video=True),
    ] = None
    lora_strength: Annotated[
        float,
        Field(allow_inf_nan=False),
        Option("Strength of the adapter: 0 is none, 1 as trained."),
    ] = 1.0
    motion_word: Annotated[
        Annotated[tuple[PathOrName, ...], BeforeValidator(as_list)] | None,
        Option(
            "Motion word, read as `<name>` in motion prompts. Repeatable.",
            metavar="FILE|FOLDER|HUB_ID",
            shapes_video=True,
        ),
    ] = None
    out: Annotated[
        PathOrName, Option("Output folder; with Ray also a URL of fsspec.", metavar="DIR|URL")
    ] = "outputs"
    seed: Annotated[
        int,
        Field(ge=0, lt=2**63),
        BeforeValidator(drawn_seed),
        Option("Seed; -1 draws one. Each video's own seed comes from it.", shapes_video=True),
        Aliases("inference_seed"),
    ] = 0
    preset: Annotated[
        PresetName | None,
        Option(
            "Speed or quality: sets steps, scheduler and guidance interval.",
            section="Steps and guidance",
        ),
    ] = None
    scheduler: Annotated[
        SchedulerName | None, Option("Sampler of the noise process.", shapes_video=True)
    ] = None
    flow_shift: Annotated[
        Annotated[float, Field(gt=0, allow_inf_nan=False)] | None,
        Option(
            "Shift of Wan's noise levels: more gives more steps to high noise.", shapes_video=True
        ),
    ] = None
    num_inference_steps: Annotated[
        Annotated[int, Field(ge=1, le=1000)] | None,
        Option("Denoising steps.", "steps", shapes_video=True),
        Aliases("ddim_timesteps"),
    ] = None
    guidance_scale: Annotated[
        Annotated[float, Field(ge=0)] | None,
        Option("Guidance scale; 1 or less is no guidance.", "guidance", shapes_video=True),
        Aliases("guide_scale"),
    ] = None
    content_guidance_scale: Annotated[
        Annotated[float, Field(ge=0)] | None,
        Option(
            "Guidance scale of the content prompt (default: that of both).",
            "content-guidance",
            shapes_video=True,
        ),
    ] = None
    motion_guidance_scale: Annotated[
        Annotated[float, Field(ge=0)] | None,
        Option(
            "Guidance scale of the motion prompt (default: that of both).",
            "motion-guidance",
            shapes_video=True,
        ),
    ] = None
    bypass_guidance_scale: Annotated[
        float,
        Field(ge=0),
        Option(
            "Guidance away from the network without its motion branch.",
            "bypass-guidance",
            shapes_video=True,
        ),
    ] = 0.0
    guidance_order: Annotated[
        Literal["content", "motion"],
        Option("The prompt that is guided first, where the scales differ.", shapes_video=True),
    ] = "content"
    guidance_interval: Annotated[
        Interval | None,
        Option("Noise levels of content and motion guidance.", metavar="LOW-HIGH"),
    ] = None
    content_guidance_interval: Annotated[
        Interval | None,
        Option(
            "Noise levels of content guidance (default: those of both).",
            metavar="LOW-HIGH",
            shapes_video=True,
        ),
    ] = None
    motion_guidance_interval: Annotated[
        Interval | None,
        Option(
            "Noise levels of motion guidance (default: those of both).",
            metavar="LOW-HIGH",
            shapes_video=True,
        ),
    ] = None
    bypass_guidance_interval: Annotated[
        Interval,
        Option("Noise levels of bypass guidance.", metavar="LOW-HIGH", shapes_video=True),
    ] = ALL_NOISE_LEVELS
    negative_prompt: Annotated[
        Annotated[str, Field(max_length=MAX_PROMPT_LENGTH)] | None,
        Option("Prompt of both encoders on the unconditional side.", "negative", shapes_video=True),
    ] = None
    motion_prompt: Annotated[
        Annotated[str, Field(max_length=MAX_MOTION_PROMPT_LENGTH), BeforeValidator(motion_text)]
        | None,
        Option(
            "Prompt for the motion encoder, or a timeline (default: PROMPT).",
            shapes_video=True,
            section="Motion",
        ),
    ] = None
    motion: Annotated[
        Annotated[tuple[str, ...], BeforeValidator(motion_texts), AfterValidator(check_motion)]
        | None,
        Option(
            "Motion prompt from a frame or time on, the first from 0: `0: rises`, `0.5s: falls`. "
            "Repeatable.",
            metavar="FRAME: PROMPT",
            shapes_video=True,
        ),
    ] = None
    motion_crossfade: Annotated[
        float,
        Field(ge=0),
        Option("Frames of the cross-fade between two motion prompts.", shapes_video=True),
    ] = 0.0
    motion_strength: Annotated[
        float,
        Field(ge=0),
        Option(
            "Scale of the motion branch: 0 is the base network, 1 as trained.", shapes_video=True
        ),
    ] = 1.0
    speed: Annotated[
        str | None,
        Option(
            "Speed of the motion: pixels a frame (2.5px), frame sides a second (0.25sides/s), "
            "or times the usual speed (1.4x).",
            metavar="SPEED",
            shapes_video=True,
        ),
    ] = None
    num_frames: Annotated[
        Annotated[int, Field(ge=1, le=256)] | None,
        Option("Frames in a video.", "frames", shapes_video=True, section="Size and format"),
        Aliases("max_frames"),
    ] = None
    window_frames: Annotated[
        Annotated[int, Field(ge=1, le=256)] | None,
        Option("Frames that the network denoises at once (default: MODEL's).", shapes_video=True),
    ] = None
    window_stride: Annotated[
        Annotated[int, Field(ge=1, le=256)] | None,
        Option("Frames from one window to the next (default: half a window).", shapes_video=True),
    ] = None
    height: Annotated[Side | None, Option("Height in pixels.", shapes_video=True)] = None
    width: Annotated[Side | None, Option("Width in pixels.", shapes_video=True)] = None
    fps: Annotated[
        int,
        Field(ge=1, le=120),
        Option("Frames per second of the file.", shapes_video=True, label="Frames per second"),
    ] = 8
    format: Annotated[
        Literal["mp4", "webm", "gif", "png"],
        Option("File format; png is a folder of frames.", shapes_video=True),
    ] = "mp4"
    batch_size: Annotated[
        int, Field(ge=1), Option("Videos at a time.", section="Time and memory")
    ] = 4
    decode_chunk_size: Annotated[
        int, Field(ge=1), Option("Frames decoded at a time.", "decode-batch"), Aliases("decoder_bs")
    ] = 16
    cache: Annotated[
        CacheName | None,
        BeforeValidator(none_if_off),
        Option("Features that neighbouring steps reuse (default: none).", shapes_video=True),
    ] = None
    cache_interval: Annotated[
        int, Field(ge=1), Option("Steps from one that computes all features to the next.")
    ] = 2
    device: Annotated[
        str,
        AfterValidator(check_device),
        Option("Device: auto, cpu, or an accelerator as cuda, cuda:1, mps, xpu.", metavar="NAME"),
    ] = "auto"
    dtype: Annotated[
        Literal["auto", "float32", "bfloat16", "float16"],
        BeforeValidator(lambda name: _PRECISIONS.get(str(name).lower(), name)),
        Option("Precision; auto is float16 on an accelerator.", shapes_video=True),
    ] = "auto"
    offload: Annotated[
        Literal["none", "model", "sequential"],
        Option("Networks (model) or layers (sequential) that wait in the CPU's memory."),
    ] = "none"
    max_memory: Annotated[
        Annotated[int, BeforeValidator(parse_size), Field(gt=0)] | None,
        Option("Limit of the device's memory, such as 8GB.", metavar="SIZE"),
    ] = None
    compile: Annotated[
        bool,
        Option("Compile the blocks of the denoiser: a slow first step, then faster ones."),
    ] = False
    engine: Annotated[
        Literal["local", "ray"],
        Option("What starts the processes: a launcher (local), or a Ray cluster."),
    ] = "local"
    workers: Annotated[
        Annotated[int, Field(ge=1)] | None,
        Option("Actors on Ray (default: one for each GPU, or for each CPU)."),
    ] = None
    deepspeed_config: Annotated[
        OptionalPath,
        Option("DeepSpeed's JSON (configs/deepspeed/inference*.json).", metavar="FILE"),
    ] = None

    pairs: ClassVar = {"resolution": ("height", "width")}
    rivals: ClassVar = {
        "prompt": ("infer_dataset.csv_path",),
        "infer_dataset.csv_path": ("prompt",),
        "motion": ("motion_prompt",),
        "motion_prompt": ("motion",),
        "preset": SET_BY_PRESET,
        **dict.fromkeys(SET_BY_PRESET, ("preset",)),
    }

    @property
    def guidance(self) -> dict[str, Any]:
        """The arguments of `demo_t2v.diffusion.guidance.make_guidance`, those that are not None."""
        keys = (key for key in type(self).model_fields if "guidance_" in key)
        return {key: value for key in keys if (value := getattr(self, key)) is not None}


class ResolvedConfig(InferenceConfig):
    """The options of a run, of which none is left to the model's defaults.

    `model_zoo.model.ModelInfo.complete` makes it. The fields are those of `InferenceConfig`. A
    `flow_shift` of None is that of the model's own scheduler.
    """

    if TYPE_CHECKING:
        num_inference_steps: int
        guidance_scale: float
        guidance_interval: Interval
        negative_prompt: str
        num_frames: int
        height: int
        width: int


def schema_options(schema: type[BaseModel]) -> dict[str, tuple[FieldInfo, Option]]:
    """The options of a schema by dotted key, in its order."""
    return {
        key: (field, option)
        for key, field in fields_of(schema)
        for option in field.metadata
        if isinstance(option, Option)
    }


def inference_options() -> dict[str, tuple[FieldInfo, Option]]:
    """The options of `InferenceConfig` by dotted key, in the order of the schema."""
    return schema_options(InferenceConfig)


def flag(key: str) -> str:
    """The command line's flag of an option, such as `--steps` of `num_inference_steps`."""
    _, option = inference_options()[key]
    return f"--{option.flag or key.replace('_', '-')}"


def label(key: str) -> str:
    """The page's name of an option, such as `Steps` of `num_inference_steps`."""
    _, option = inference_options()[key]
    return option.label or flag(key).removeprefix("--").replace("-", " ").capitalize()


def video_settings(config: InferenceConfig) -> dict[str, Any]:
    """The options that shape a video, as JSON values for the manifest.

    `guidance_interval` is the value of the intervals of content and motion that are None.
    """
    shaping = {key for key, (_, option) in inference_options().items() if option.shapes_video}
    if config.lora is not None:
        shaping.add("lora_strength")
    if config.cache is not None:
        shaping.add("cache_interval")
    settings = config.model_dump(mode="json", include=shaping)
    for key in ("content_guidance_interval", "motion_guidance_interval"):
        settings[key] = settings[key] or list(config.guidance_interval or ALL_NOISE_LEVELS)
    return settings
