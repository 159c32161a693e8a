"""Motion prompts for diffusers' own pipelines of Wan and LTX-Video, from a text or a picture.

These models read one text, and were never trained for two. Here the text of each latent frame is
the content prompt followed by that frame's motion prompt, and guidance compares the complete text
with the content prompt alone. The denoising loop, and all else, is diffusers' own.
"""

from __future__ import annotations

import inspect
import math
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, ClassVar, Final

import torch
from diffusers.callbacks import MultiPipelineCallbacks, PipelineCallback
from torch import Tensor

from demo_t2v.backbones.guided_transformer import GuidedTransformer, TextInputs
from demo_t2v.backbones.specs import frame_rate
from demo_t2v.conditioning.blend import MotionPromptError
from demo_t2v.conditioning.motion_text import MotionPrompts, as_motion_prompts
from demo_t2v.conditioning.pipeline_inputs import (
    as_list,
    check_arguments,
    check_length,
    with_any_argument,
)
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.core.atomic_io import make_readable
from demo_t2v.diffusion.guidance import (
    NEGATIVES,
    PROMPTS,
    Condition,
    ContentMotionGuidance,
    make_guidance,
)
from demo_t2v.diffusion.schedulers import flow_shift_option
from demo_t2v.loaders.pipeline_folder import DownloadMixin
from demo_t2v.models.text import warn_of_cut

WeightedTexts = tuple[list[str], Tensor]
"""Texts and their weights (N, T): the same in all latent frames, or those of each."""

_ARGUMENTS: Final = {
    "encoder_hidden_states": "prompt_embeds",
    "encoder_attention_mask": "prompt_attention_mask",
    "encoder_hidden_states_image": "image_embeds",
}
"""Arguments of a transformer, and their names in the call of its pipeline."""
_PICTURES: Final = ("image", "last_image")
_REFUSED: Final = {
    "prompt_embeds": "give a prompt",
    "prompt_attention_mask": "give a prompt",
    "negative_prompt_embeds": "give a negative_prompt",
    "negative_prompt_attention_mask": "give a negative_prompt",
    "guidance_rescale": "leave it out",
}
"""Arguments of diffusers that motion prompts have no use for, and what to do instead."""
_WORD_AT_END: Final = re.compile(r"[0-9A-Za-z\u00c0-\u0dff]+$")
"""In scripts with spaces between words; a Chinese text can be cut anywhere."""


class MotionPromptMixin(DownloadMixin):
    """Motion prompts, and guidance scales of content and motion, for a pipeline of diffusers.

    A subclass says how the model encodes texts and how many frames are one latent frame.
    """

    diffusers_class: ClassVar[str]
    """The pipeline of diffusers that reads what this one saves."""
    picture_class: ClassVar[Any] = None
    """The class for videos of the same networks that start from a picture, if that is another."""
    speed_calibration = None
    config: Any
    tokenizer: Any
    scheduler: Any

    @staticmethod
    def clean_text(text: str) -> str:
        """A text as the pipeline gives it to the tokenizer."""
        return text

    @property
    def index(self) -> dict[str, Any]:
        """What the index of the model's folder says about it."""
        return {**self.config, "_class_name": self.diffusers_class}

    @property
    def transformers(self) -> dict[str, Any]:
        """Its transformers by their names; Wan 2.2 A14B has two."""
        networks = {name: getattr(self, name, None) for name in ("transformer", "transformer_2")}
        return {
            name: network.transformer if isinstance(network, GuidedTransformer) else network
            for name, network in networks.items()
            if network is not None
        }

    @property
    def frames_per_latent(self) -> int:
        """Frames of the video in a latent frame; the first one has a single frame."""
        raise NotImplementedError

    def count_latents(self, num_frames: int) -> int:
        """Latent frames of a video for which `num_frames` are requested."""
        raise NotImplementedError

    def encode_texts(self, texts: list[str], length: int) -> TextInputs:
        """The transformer's arguments for T texts: states (T, L, D), and a mask (T, L) if any."""
        raise NotImplementedError

    def for_pictures(self) -> Any:
        """A pipeline with the same networks whose videos start from a picture."""
        if self.picture_class is None:
            return self
        names = "boundary_ratio", "expand_timesteps"
        settings = {name: self.config[name] for name in names if name in self.config}
        pipeline = self.picture_class(**self.components, **settings)  # type: ignore[attr-defined]
        shared = "_all_hooks", "_offload_device", "_offload_gpu_id", "_progress_bar_config"
        vars(pipeline).update({name: vars(self)[name] for name in shared if name in vars(self)})
        return pipeline

    def encode_pictures(self, _first: list[Any], _last: list[Any] | None, /) -> TextInputs:
        """The transformer's arguments for the pictures of each video, beside the latents."""
        return {}

    @contextmanager
    def guided(
        self,
        inputs: Mapping[Condition, TextInputs],
        guiders: Mapping[str, ContentMotionGuidance],
        length: int,
    ) -> Iterator[None]:
        """Within the block, calls of its transformers return guided predictions."""
        try:
            for name, network in self.transformers.items():
                vars(self)[name] = GuidedTransformer(network, inputs, guiders[name], length)
            yield
        finally:
            self._restore_transformers()

    @contextmanager
    def scheduled(self, **options: Any) -> Iterator[None]:
        """Within the block, its scheduler has these options."""
        own = self.scheduler
        self.scheduler = type(own).from_config(own.config, **options)
        try:
            yield
        finally:
            self.scheduler = own

    def shifted(self, flow_shift: float | None) -> AbstractContextManager[None]:
        """Within the block, its scheduler has this shift, or its own for None. Raises ValueError.

        `from_config` of the scheduler with `shift` or `flow_shift` changes it for all calls.
        """
        if flow_shift is None:
            return nullcontext()
        if not 0 < flow_shift < math.inf:
            raise ValueError(f"flow_shift {flow_shift}: must be above 0")
        return self.scheduled(**{flow_shift_option(self.scheduler): flow_shift})

    def _restore_transformers(self) -> None:
        vars(self).update(self.transformers)

    def maybe_free_model_hooks(self) -> None:
        """As in diffusers, whose calls end with it: it offloads the transformers themselves."""
        self._restore_transformers()
        super().maybe_free_model_hooks()  # type: ignore[misc]

    def to_json_file(self, json_file_path: str | Path) -> None:
        """Write the index, with diffusers' class."""
        super().to_json_file(json_file_path)  # type: ignore[misc]
        file = Path(json_file_path)
        text = file.read_text(encoding="utf-8")
        file.write_text(text.replace(type(self).__name__, self.diffusers_class), encoding="utf-8")
        make_readable(file.parent.glob("*/*.safetensors"))  # they are there before the index

    def texts(
        self,
        given: Mapping[str, Any],
        motion_prompt: MotionPrompts | None,
        crossfade: float = 0.0,
        fps: float | None = None,
    ) -> dict[Condition, list[WeightedTexts]]:
        """The texts of each video under each condition, for the given arguments of a call.

        Raises ValueError, MotionPromptError.
        """
        prompts, num_frames = as_list(given["prompt"]), given["num_frames"]
        length = given["max_sequence_length"]
        negatives = given["negative_prompt"] or ""
        if isinstance(negatives, str):
            negatives = [negatives] * len(prompts)
        motions: list[MotionPrompt] = [""] * len(prompts)
        if motion_prompt is not None:
            motions = as_motion_prompts(motion_prompt, fps, num_frames, prompts)
        check_length(len(prompts), "motion_prompt", motions)
        check_length(len(prompts), "negative_prompt", negatives)
        # The default motion prompt of a DemoPipeline is the prompt, which is here already.
        moving = [
            self.weigh_texts("" if motion == prompt else motion, num_frames, crossfade)
            for prompt, motion in zip(prompts, motions, strict=True)
        ]
        contents = [
            self.cut_prompt(prompt, own, length)
            for prompt, (own, _) in zip(prompts, moving, strict=True)
        ]
        negatives = [self.cut_prompt(negative, [""], length) for negative in negatives]
        complete = [
            ([f"{content} {text}".strip() for text in own], weights)
            for content, (own, weights) in zip(contents, moving, strict=True)
        ]
        return {
            PROMPTS: complete,
            Condition(content=True, motion=False): [_one_text(text) for text in contents],
            Condition(content=False, motion=True): moving,
            NEGATIVES: [_one_text(text) for text in negatives],
        }

    def cut_prompt(self, prompt: str, motions: Sequence[str], length: int) -> str:
        """The words of a prompt that fit before each of the motion prompts in `length` tokens.

        What is left out is logged. Raises MotionPromptError for a motion prompt that is too long
        by itself.
        """
        prompt = self.clean_text(prompt)

        def tokenize(text: str) -> Any:
            return self.tokenizer(
                text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
            )

        length -= self.tokenizer.num_special_tokens_to_add()
        used, longest = max(
            (len(tokenize(self.clean_text(text)).input_ids), text) for text in motions
        )
        if used > length:
            raise MotionPromptError(
                f"motion prompt {textwrap.shorten(longest, 60)!r}: has {used} tokens, and the "
                f"model reads {length}; shorten it"
            )
        room, content = length - used, prompt
        while len(tokens := tokenize(content).offset_mapping) > room:
            cut, _ = tokens[room]
            word = _WORD_AT_END.search(content, 0, cut + 1)
            content = content[: word.start() if word else cut].rstrip()
        if content != prompt:
            warn_of_cut(room, prompt, prompt[len(content) :].strip())
        return content

    def weigh_texts(self, motion: MotionPrompt, num_frames: int, crossfade: float) -> WeightedTexts:
        """The texts of a motion prompt, and their weights. Raises MotionPromptError."""
        if isinstance(motion, str):
            return _one_text(motion)
        timeline = motion if isinstance(motion, Timeline) else Timeline((0,), (motion,))
        latents = self.count_latents(num_frames)
        return timeline.latent_weights(latents, self.frames_per_latent, crossfade)

    def encode_videos(
        self, videos: Sequence[WeightedTexts], length: int, copies: int
    ) -> TextInputs:
        """The arguments for `copies` of each video: the sums of its texts' states."""
        texts = list(dict.fromkeys(text for own, _ in videos for text in own))
        encoded = self.encode_texts(texts, length)
        frames = max(len(weights) for _, weights in videos)
        rows = torch.zeros(len(videos), frames, len(texts))
        for row, (own, weights) in zip(rows, videos, strict=True):
            columns = torch.tensor([texts.index(text) for text in own])
            row.index_add_(1, columns, weights.expand(frames, -1))
        if torch.equal(rows, rows[:, :1].expand_as(rows)):
            rows = rows[:, :1]
        states = encoded["encoder_hidden_states"]
        mixed = {"encoder_hidden_states": torch.tensordot(rows.to(states), states, dims=1)}
        if (mask := encoded.get("encoder_attention_mask")) is not None:
            used = torch.tensordot(rows.to(mask.device).abs(), mask.float(), dims=1)
            mixed["encoder_attention_mask"] = used > 0
        return {
            name: value.flatten(1, 2).repeat_interleave(copies, 0) for name, value in mixed.items()
        }


def with_motion_prompts(call: Callable[..., Any]) -> Callable[..., Any]:
    """The call of a pipeline of diffusers with the motion arguments of `DemoPipeline`.

    `motion_prompt` is a text, a blend or a timeline, or one for each prompt. `image` and
    `last_image`, where the pipeline has them, are a picture, or a list with one for each prompt.
    The frames of a timeline and of `motion_crossfade` are those of the video, which has `fps`
    frames a second (default: the model's own). `guider` replaces `guidance_scale` and the scales of
    content and motion, and `flow_shift` the shift in the configuration of the scheduler. Without
    one of these arguments the call is diffusers' own. It raises MotionPromptError, and ValueError
    for arguments that do not go together.
    """
    signature = inspect.signature(call)

    @torch.no_grad()
    def motion_call(
        self: MotionPromptMixin,
        *args: Any,
        motion_prompt: MotionPrompts | None = None,
        motion_crossfade: float = 0.0,
        content_guidance_scale: float | None = None,
        motion_guidance_scale: float | None = None,
        guider: ContentMotionGuidance | None = None,
        flow_shift: float | None = None,
        fps: float | None = None,
        **options: Any,
    ) -> Any:
        check_arguments(options, complete)
        bound = signature.bind(self, *args, **options)
        given = bound.arguments
        fps = fps or given.get("frame_rate") or frame_rate(self.index)
        if "frame_rate" in signature.parameters:  # LTX-Video
            given["frame_rate"] = fps
        if motion_prompt is None:
            separates = (content_guidance_scale, motion_guidance_scale) != (None, None)
            if separates or (guider is not None and guider.separates):
                raise ValueError("guidance of content and motion: needs a motion_prompt")
            if guider is not None and guider == make_guidance(guider.content.value):
                given["guidance_scale"], guider = guider.content.value, None
            if guider is None and not _has_lists(given):
                with self.shifted(flow_shift):
                    return call(**given)
        bound.apply_defaults()
        given = bound.arguments
        check_motion_arguments(given)
        scales = content_guidance_scale, motion_guidance_scale
        first = guider or make_guidance(given["guidance_scale"], *scales)
        if first.bypass.value:
            raise ValueError("bypass_guidance_scale: the model has no motion branch")
        second, scale_2 = first, given.get("guidance_scale_2")
        if scale_2 is not None:
            second, given["guidance_scale_2"] = make_guidance(scale_2, *scales), 1.0
        length, copies = given["max_sequence_length"], given["num_videos_per_prompt"]
        inputs = {
            condition: self.encode_videos(videos, length, copies)
            for condition, videos in self.texts(given, motion_prompt, motion_crossfade, fps).items()
            if condition in (*first.conditions, *second.conditions)
        }
        if _has_lists(given):
            count = len(as_list(given["prompt"]))
            for name in _PICTURES:
                check_length(count, name, value := given.get(name))
                if value is not None:
                    each = value if isinstance(value, list) else [value] * count
                    given[name] = [picture for picture in each for _ in range(copies)]
            pictures = self.encode_pictures(given["image"], given.get("last_image"))
            inputs = {condition: texts | pictures for condition, texts in inputs.items()}
            given |= {_ARGUMENTS[name]: value[:1] for name, value in pictures.items()}
        given |= {"prompt": None, "negative_prompt": None, "num_videos_per_prompt": 1}
        # The loop has the complete texts, which callbacks may change.
        for name in ("encoder_hidden_states", "encoder_attention_mask"):
            if name in inputs[PROMPTS]:
                given[_ARGUMENTS[name]] = inputs[PROMPTS].pop(name)
        given["guidance_scale"] = 1.0  # the loop makes one prediction, which is guided
        guiders = {"transformer": first, "transformer_2": second}
        with self.shifted(flow_shift), self.guided(inputs, guiders, length):
            return call(**given)

    own = inspect.signature(motion_call).parameters.values()
    parameters = [*signature.parameters.values()]
    parameters += [each for each in own if each.kind is each.KEYWORD_ONLY]
    complete = inspect.Signature(parameters)
    motion_call.__signature__ = with_any_argument(complete)  # type: ignore[attr-defined]
    return motion_call


def _has_lists(given: Mapping[str, Any]) -> bool:
    """Whether the videos of a call have pictures of their own, which diffusers does not know."""
    return any(isinstance(given.get(name), list) for name in _PICTURES)


def check_motion_arguments(given: Mapping[str, Any]) -> None:
    """Raise ValueError for arguments of diffusers that a call with motion prompts cannot use."""
    for name, right in _REFUSED.items():
        value = given.get(name)
        if isinstance(value, Tensor) or value:
            raise ValueError(f"{name}: has no use with a motion_prompt or a guider; {right}")
    if given["prompt"] is None:
        raise ValueError("prompt: none given")
    callback = given["callback_on_step_end"]
    tensors = given["callback_on_step_end_tensor_inputs"]
    if isinstance(callback, PipelineCallback | MultiPipelineCallbacks):
        tensors = callback.tensor_inputs
    if "negative_prompt_embeds" in tensors:
        raise ValueError(
            "callback_on_step_end_tensor_inputs: negative_prompt_embeds has no use with a "
            "motion_prompt or a guider; leave it out"
        )


def _one_text(text: str) -> WeightedTexts:
    """A text for all latent frames."""
    return [text], torch.ones(1, 1)
