"""Requests of the page's form: their limits, checks, and command lines."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from typing import Any, Final, Literal, get_args

from demo_t2v.conditioning.blend import MotionPromptError
from demo_t2v.conditioning.motion_text import log_once, read_motion
from demo_t2v.conditioning.speed import SpeedCalibration
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import (
    PRESETS,
    CacheName,
    PresetName,
    flag,
    label,
)
from demo_t2v.core.messages import printable
from demo_t2v.data.video.images import read_picture
from demo_t2v.inference.grid import Grid
from demo_t2v.inference.pictures import fitted_size
from demo_t2v.model_zoo.model import ModelInfo, model_of
from demo_t2v.web.fields import (
    RANDOM_SEED,
    Bound,
    Choice,
    Field,
    NoiseLevels,
    Picture,
    RequestError,
    Seed,
)

Tab = Literal["generate", "compare", "decompose", "grid", "attention"]
TABS: Final[tuple[Tab, ...]] = get_args(Tab)
"""The tabs that make videos."""

PROMPT_LENGTH: Final = 300
"""Characters; CLIP reads the first 75 tokens."""
MOTION_LENGTH: Final = 6 * PROMPT_LENGTH
"""Characters of a motion prompt, which may be a timeline of several motions."""
MAX_VIDEOS: Final = 4
GRID_SIDE: Final = 3
"""The most rows, and the most columns, of a grid."""
_MARKUP: Final = re.compile(r"<\s*[a-z/!?]", re.IGNORECASE)
_UNPRINTABLE: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f\ud800-\udfff]")
_AMBIGUOUS: Final = re.compile(r"\W|.*=|.*\.\w+$")
"""Prompts such as `--steps`, `~/x`, `steps=3` and `x.yaml`."""
SETTINGS: Final = (
    *("seed", "repeat_times", "num_inference_steps", "num_frames", "width", "height", "fps"),
    "guidance_scale",
)
"""The fields that all tabs have."""
ADVANCED: Final = (
    "image",
    "scheduler",
    "flow_shift",
    "guidance_interval",
    "cache",
    "cache_interval",
)
"""The picture that a video starts from, and the fields of the advanced settings."""
GUIDED: Final = ("content_guidance_scale", "motion_guidance_scale")
"""The handles that are the guidance scale where they are not set."""
SAMPLING: Final = ("num_inference_steps", "scheduler", "guidance_interval")
"""The fields that a preset sets."""


@dataclass(frozen=True)
class Limits:
    """The form of a model: its fields by the names of their options, in their order."""

    fields: Mapping[str, Field]
    """`SETTINGS`, `ADVANCED`, and the handles, which only the tab `decompose` has."""
    presets: Mapping[PresetName, tuple[Any, ...]]
    """The values of `SAMPLING` by preset; a model for few steps without guidance has none."""
    tabs: Collection[Tab] = TABS
    """The tabs that the model has."""
    hidden: Collection[str] = ()
    """Names of fields that the model does not need."""
    frames_per_latent: int = 1

    @classmethod
    def of(cls, pipeline: Any, config: InferenceConfig) -> Limits:
        """The fields for a model: up to twice its frames and its side.

        At first they have the values of `config`, or those of the model.
        """
        model = model_of(pipeline)
        usual, latent, given = model.defaults, model.frames_per_latent, config.model_fields_set
        fields: dict[str, Field] = {
            "seed": Seed(0, 2**53 - 1, config.seed if "seed" in given else RANDOM_SEED),
            "repeat_times": Bound(1, MAX_VIDEOS, config.infer_dataset.repeat_times),
            "num_inference_steps": Bound(1, max(100, 2 * usual.steps), usual.steps),
            "num_frames": Bound(1 + latent, 2 * usual.frames, usual.frames, latent),
            "width": _pixels(usual.width or usual.side, model.side_step),
            "height": _pixels(usual.side, model.side_step),
            "fps": Bound(1, 30, config.fps if "fps" in given else usual.fps),
            "guidance_scale": Bound(1, 20, usual.guidance, 0.5),
            "image": Picture(model.needs_image),
            "scheduler": Choice(tuple(model.schedulers), config.scheduler, "model's own"),
            "flow_shift": Bound(0, 20, config.flow_shift or 0, 0.5),
            "guidance_interval": NoiseLevels(usual.guidance_interval),
            "cache": Choice(get_args(CacheName), config.cache, "none"),
            "cache_interval": Bound(1, max(8, config.cache_interval), config.cache_interval),
            "motion_strength": Bound(0, 3, config.motion_strength, 0.1),
            "motion_crossfade": Bound(0, usual.frames // 2, config.motion_crossfade),
            "content_guidance_scale": Bound(0, 20, usual.guidance, 0.5),
            "motion_guidance_scale": Bound(0, 20, usual.guidance, 0.5),
            "bypass_guidance_scale": Bound(0, 5, config.bypass_guidance_scale, 0.1),
        }
        if pipeline.speed_calibration is not None:
            fields["speed"] = _speed_factors(pipeline.speed_calibration)
        has_presets = usual.guidance > 1 and "preset" not in model.lacking
        return cls(
            fields,
            presets={name: _sampling(model, name) for name in PRESETS if has_presets},
            tabs=_tabs(model),
            hidden=[*model.lacking, *([] if model.takes_image else ["image"])],
            frames_per_latent=latent,
        )

    @property
    def handles(self) -> list[str]:
        """The names of the fields that only the tab `decompose` has."""
        return [name for name in self.fields if name not in (*SETTINGS, *ADVANCED)]

    def values(self, **others: Any) -> list[Any]:
        """The form's values of all fields: the first ones, or `others` by name.

        A guidance scale among `others` is that of `GUIDED`, too.
        """
        if "guidance_scale" in others:
            others = dict.fromkeys(GUIDED, others["guidance_scale"]) | others
        return [field.shown(others.get(name, field.start)) for name, field in self.fields.items()]

    def form(self, request: GenerationRequest) -> tuple[Any, ...]:
        """The values of the form that make a request, as `read_form` takes them."""
        return (request.prompt, request.motion_prompt, *self.values(**request.options))

    def picture_size(self, image: str) -> list[int]:
        """Width and height of the video of a picture, as `generate --image` has them."""
        width, height = (self.fields[name] for name in ("width", "height"))
        assert isinstance(width, Bound)
        size = read_picture(Path(image)).size
        sides = fitted_size(size[0] / size[1], int(width.start * height.start), int(width.step))
        return [min(side, int(width.high)) for side in reversed(sides)]

    def preset_values(self, preset: PresetName) -> list[Any]:
        """The form's values of `SAMPLING` for a preset."""
        values = zip(SAMPLING, self.presets[preset], strict=True)
        return [self.fields[name].shown(value) for name, value in values]

    def preset(self, *values: Any) -> PresetName | None:
        """The preset that has the form's values of `SAMPLING`, if one has."""
        return next((name for name in self.presets if self.preset_values(name) == [*values]), None)

    def preset_of(self, request: GenerationRequest) -> PresetName | None:
        """The preset that a request has, if it has one."""
        values = dict(zip(self.fields, self.form(request)[2:], strict=True))
        return self.preset(*(values[name] for name in SAMPLING))

    def read_form(
        self,
        tab: Tab,
        prompt: Any,
        motion_prompt: Any,
        *others: Any,
        motion_words: Collection[str] = (),
        notify: Callable[[str], object] = log_once,
    ) -> GenerationRequest:
        """The request of a form's values, `others` in the order of `fields`.

        Motion prompt and handles apply to the tab `decompose` only, the number of videos to the
        tab `generate` only. The tab `grid` has up to GRID_SIDE prompts, and as many motion prompts,
        one a line.

        Motion prompts may have the loaded `motion_words` as `<name>`, other tags are refused.
        `notify` is that of `read_motion`. Raises RequestError.
        """
        values = {
            name: field.check(label(option_key(name)), value)
            for (name, field), value in zip(self.fields.items(), others, strict=True)
        }
        if tab != "generate":
            values["repeat_times"] = 1
        others_of_tab = (*ADVANCED, *self.handles) if tab == "decompose" else ADVANCED
        unset = {name: field.start for name, field in self.fields.items()}
        unset |= dict.fromkeys(GUIDED, values["guidance_scale"])
        options = {name: values[name] for name in SETTINGS} | {
            name: values[name] for name in others_of_tab if values[name] != unset[name]
        }
        motion = ""
        if tab == "grid":
            content = _read_lines("content prompt", prompt)
            motion = _read_lines("motion prompt", motion_prompt, motion_words)
        else:
            content = _read_text("prompt", prompt)
            if not content:
                raise RequestError("Describe what the video should show, or select an example.")
        if tab == "decompose":
            motion = _read_text("motion prompt", motion_prompt, motion_words)
        for number, text in enumerate(motion.splitlines() if tab == "grid" else [motion], start=1):
            try:
                motion_prompt = read_motion(
                    text,
                    options["fps"],
                    options["num_frames"],
                    None if tab == "grid" else content,
                    notify,
                )
                self._check_timeline(motion_prompt, options)
            except MotionPromptError as error:
                where = f"motion prompt {number}: " if tab == "grid" else ""
                raise RequestError(f"{where}{error}") from None
        return GenerationRequest(tab, content, motion, options)

    def _check_timeline(self, motion: MotionPrompt, options: Mapping[str, Any]) -> None:
        """Raise MotionPromptError for a timeline that does not fit the frames."""
        if isinstance(motion, Timeline):
            latents = (options["num_frames"] - 1) // self.frames_per_latent + 1
            crossfade = options.get("motion_crossfade", 0.0)
            motion.latent_weights(latents, self.frames_per_latent, crossfade)


def _tabs(model: ModelInfo) -> Collection[Tab]:
    """Some tabs need motion prompts, and some of these a motion branch."""
    if not model.has_motion:
        return TABS[:1]
    return ("generate", "decompose", "grid") if "motion_strength" in model.lacking else TABS


def _sampling(model: ModelInfo, preset: PresetName) -> tuple[Any, ...]:
    """The values of `SAMPLING` that a preset has for a model."""
    config = model.complete(InferenceConfig(preset=preset))
    return tuple(getattr(config, name) for name in SAMPLING)


def _pixels(side: int, step: int) -> Bound:
    """The bound of a height or width whose default is `side`."""
    return Bound(min(2 * step, side), 2 * side, side, step)


def _speed_factors(calibration: SpeedCalibration) -> Bound:
    """The bound of `speed`, as a factor of the usual one."""
    low, high = calibration.factors[0], calibration.factors[-1]
    return Bound(math.ceil(low * 20) / 20, math.floor(high * 20) / 20, start=1.0, step=0.05)


def option_key(name: str) -> str:
    """The dotted key of the option that a field of the form sets."""
    return "infer_dataset.repeat_times" if name == "repeat_times" else name


@dataclass(frozen=True)
class GenerationRequest:
    """The checked values of the form.

    The motion prompt may have any form of `conditioning.motion_text`; empty is the prompt. A grid
    has its prompts and its motion prompts one a line.
    """

    tab: Tab
    prompt: str
    motion_prompt: str
    options: Mapping[str, Any]
    """By name: `SETTINGS`, and of the other fields those that are not at their start."""

    @property
    def seed(self) -> int:
        """The seed of its first video."""
        return int(self.options["seed"])

    @property
    def handles(self) -> dict[str, float]:
        """The options of the tab `decompose` that are set, by name."""
        others = (*SETTINGS, *ADVANCED)
        return {name: value for name, value in self.options.items() if name not in others}

    @property
    def grid(self) -> Grid | None:
        """The grid of the tab `grid`; its ids are those that `demo-t2v grid` gives texts."""
        if self.tab != "grid":
            return None
        columns, rows = (
            [(str(number), line) for number, line in enumerate(text.splitlines(), start=1)]
            for text in (self.prompt, self.motion_prompt)
        )
        return Grid(columns, rows)

    @property
    def texts(self) -> tuple[str, ...]:
        """The prompt, and the motion prompt or timeline if there is one."""
        return (self.prompt, self.motion_prompt) if self.motion_prompt else (self.prompt,)

    @property
    def strengths(self) -> list[float]:
        """The motion strengths of its variants; a comparison has two."""
        return [0.0, 1.0] if self.tab == "compare" else [self.options.get("motion_strength", 1.0)]

    def config(self, base: InferenceConfig, strength: float) -> InferenceConfig:
        """`base`, which has the model and the device, with this request's settings."""
        options = self._options() | {"motion_strength": strength}
        del options["repeat_times"]
        return base.model_copy(update=options)

    def _options(self) -> dict[str, Any]:
        """The options with the text of a speed in place of its factor."""
        speed = {"speed": f"{self.options['speed']:g}x"} if "speed" in self.options else {}
        return {**self.options, **speed}

    def command(self, base: InferenceConfig) -> str:
        """Shell command lines that make the same videos, one for each motion strength."""
        return "\n".join(
            " ".join(map(_quote, self._words(base, strength))) for strength in self.strengths
        )

    def _words(self, base: InferenceConfig, strength: float) -> Iterator[str]:
        options, grid = self._options(), self.grid
        if grid:
            yield from ("demo-t2v", "grid")
            yield from (f"--content={_as_text(text)}" for _, text in grid.columns)
            yield from (f"--motion={_as_text(text)}" for _, text in grid.rows)
            del options["repeat_times"]
        else:
            yield from ("demo-t2v", "generate", _as_text(self.prompt))
            options["motion_prompt"] = self.motion_prompt or None
        if image := options.get("image"):
            options["image"] = Path(image).name  # the visitor's file, and not the server's
        if strength != 1:
            options["motion_strength"] = strength
        if self.tab == "compare":  # both videos have the same file name
            options["out"] = f"outputs/motion-{strength:g}"
        default = InferenceConfig()
        for name in ("model", "lora", *ADVANCED, "device", "dtype", "motion_word"):
            if (value := getattr(base, name)) != getattr(default, name):
                options.setdefault(name, value)
        for name in dict.fromkeys((*SETTINGS, "motion_prompt", *options)):
            yield from _flag_words(name, options.get(name))


def _as_text(prompt: str) -> str:
    """The prompt behind a space where it looks like an option, a key or a file, so that the program
    takes it for a text. Spaces round a prompt do not count.
    """
    return f" {prompt}" if _AMBIGUOUS.match(prompt) else prompt


def _quote(word: str) -> str:
    """The word as bash and zsh read it. Signs that turn the direction of a text are escaped."""
    if printable(word) == word:
        return shlex.quote(word)
    escaped = (
        "".join(f"\\{byte:03o}" for byte in sign.encode())
        if sign in "\\'" or printable(sign) != sign
        else sign
        for sign in word
    )
    return f"$'{''.join(escaped)}'"


def _flag_words(name: str, value: Any) -> Iterator[str]:
    """An option's words on the command line: `--steps 7`, `--cache=deep`; none for None."""
    words = flag(option_key(name))
    match value:
        case None:
            pass
        case int():
            yield from (words, str(value))
        case float():
            yield from (words, f"{value:g}")
        case (float(low), float(high)):
            yield f"{words}={low:g}-{high:g}"
        case str():
            yield f"{words}={value}"
        case _:
            yield from (f"{words}={text}" for text in value)


def _read_lines(name: str, text: Any, motion_words: Collection[str] | None = None) -> str:
    """The lines of the text that are not empty, 1 to GRID_SIDE. Raises RequestError."""
    lines = [line for line in str(text or "").splitlines() if line.strip()]
    if not 1 <= len(lines) <= GRID_SIDE:
        raise RequestError(f"{len(lines)} {name}s: write 1 to {GRID_SIDE}, one a line.")
    return "\n".join(
        _read_text(f"{name} {number}", line, motion_words)
        for number, line in enumerate(lines, start=1)
    )


def _read_text(name: str, text: Any, motion_words: Collection[str] | None = None) -> str:
    """The text without tags except `motion_words`, which is None for a content prompt.

    A content prompt is on one line. Raises RequestError.
    """
    lines = [" ".join(line.split()) for line in str(text or "").splitlines()]
    between, longest = (" ", PROMPT_LENGTH) if motion_words is None else ("\n", MOTION_LENGTH)
    read = between.join(filter(None, lines))
    if len(read) > longest:
        raise RequestError(f"The {name} is longer than {longest} characters: shorten it.")
    if _UNPRINTABLE.search(read):
        raise RequestError(f"The {name} contains characters that cannot be printed.")
    without = reduce(lambda rest, word: rest.replace(f"<{word}>", ""), motion_words or (), read)
    if _MARKUP.search(without):
        raise RequestError(f"The {name} contains a tag; write it without < and >.")
    return read
