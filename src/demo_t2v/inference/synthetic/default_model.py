"""Choose a built-in model for a prompt, and find the closest prompt that the model supports.

These functions are used only when the user does not specify a model. They work on the prompt text
alone and do not import torch. `inference.routing` applies them to the jobs of a command.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Final

from demo_t2v.conditioning.motion_segments import format_motion, get_segment_texts
from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.speed import NAMED_SPEEDS
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.core.messages import inform, quote_value, warn_once
from demo_t2v.inference.jobs import Job
from demo_t2v.loaders.base_model import find_base, find_built_in_base
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL, get_built_in_folder
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.synthetic.prompts.prompt_parser import Motion, parse_prompt
from demo_t2v.synthetic.prompts.substitution import PromptRewriter

FALLBACK_MODEL: Final = "sprites"
"""The model to use when the default model does not support a subject, motion or option."""
OTHER_MODELS_HINT: Final = (
    "The built-in models show only simple cartoons. The official model (Ryan-PR/DEMO), Wan and "
    "LTX accept any prompt, but need a download and, in practice, a GPU."
)
"""Follows the warnings about what a built-in model cannot show."""
_DEFAULT_FRAMES: Final = 16
_MAX_PROMPT_SHOWN: Final = 80


@dataclass(frozen=True)
class ModelChoice:
    """The name of a built-in model or the folder of a LoRA's base, and why it was chosen."""

    name: str
    reason: str = ""
    """The explanation shown to the user, if the choice needs one."""
    is_compromise: bool = False
    """Whether another built-in model would show some of the prompts better."""


@dataclass(frozen=True)
class SubstitutePrompts:
    """Replacements for the user's content prompt and motion prompt."""

    prompt: str
    motion: str | None
    changes: str = ""
    """Every replacement, such as `'a dog' instead of 'a wolf'`."""
    reasons: Sequence[str] = ()
    """Sentences that explain how the video will differ from the request."""
    info_command: str = ""
    """The command that lists the model's characters, if the prompts name none of them."""

    @property
    def differs(self) -> bool:
        """Whether the video will differ from the request, which mere rewording does not cause."""
        return bool(self.reasons or self.info_command)

    @property
    def message(self) -> str:
        """The CLI's line about the replacements and about what the video will lack."""
        return self.describe("Generating")

    def log(self, verb: str = "Generating") -> None:
        """Log the message, as a warning only if the video will differ from the request."""
        if line := self.describe(verb):
            (warn_once if self.differs else inform)(line)

    def describe(self, verb: str, character_list: str = "") -> str:
        """Word the message for a front end, or return "" if there is nothing to report.

        Args:
            verb: The word before the replacements, such as "Using".
            character_list: Where the user finds the known characters, instead of `info_command`.
        """
        sentences = [f"{verb} {self.changes}."] if self.changes else []
        if self.info_command:
            where = character_list or f"that `{self.info_command}` lists"
            sentences.append(f"Name one of the characters {where}.")
        return " ".join([*sentences, *self.reasons])


def route_prompt(
    prompt: str,
    motion: str | None = None,
    config: InferenceConfig | None = None,
    model: ModelChoice | None = None,
    motions: Sequence[str] | None = None,
) -> tuple[ModelChoice, SubstitutePrompts]:
    """Choose a built-in model, and replace the prompts with the closest ones that it supports.

    Args:
        prompt: The content prompt.
        motion: A motion prompt or timeline.
        config: The generation settings. The `model` field is ignored.
        model: The model, if it is already determined.
        motions: The motions that the chosen model must support. Defaults to `motion`.
    """
    model = model or choose_model(prompt, motion if motions is None else motions, config)
    return model, substitute_prompt(model.name, prompt, motion, config)


def choose_model(
    prompt: str, motion: str | Sequence[str] | None = None, config: InferenceConfig | None = None
) -> ModelChoice:
    """Choose the built-in model for a prompt.

    If `config` specifies a LoRA or motion token, its base model is chosen. Otherwise, the choice
    depends on the prompt's subject. For a subject that both the default model and `sprites` were
    trained on, the default model is preferred, unless the requested motion or option requires
    `sprites`.

    Args:
        prompt: The content prompt.
        motion: A motion prompt or timeline, or a sequence of them. The chosen model must support
            every item in a sequence.
        config: The generation settings. The `model` field is ignored.

    Returns:
        The model and the reason for choosing it.

    Raises:
        UserError: If the LoRA or motion token in `config` does not exist.
    """
    return choose_common_model([(prompt, motion)], config)


def choose_common_model(
    prompts: Iterable[tuple[str, str | Sequence[str] | None]], config: InferenceConfig | None = None
) -> ModelChoice:
    """Choose one built-in model for several (prompt, motion) pairs, as in `choose_model`.

    `sprites` is chosen only if it can show all of them and the default model cannot.
    """
    config = config or InferenceConfig()
    if base := choose_base_model(config):
        return base
    pairs = dict.fromkeys(
        (text, (m,) if isinstance(m, str) else (*(m or ()),)) for text, m in prompts
    )
    verdicts = [_compare_models(text, motions, config) for text, motions in pairs]
    limitation = next(filter(None, verdicts), "")
    if not limitation:
        return ModelChoice(DEFAULT_MODEL)
    if None in verdicts:
        return ModelChoice(
            DEFAULT_MODEL,
            f"Using {DEFAULT_MODEL} for all prompts, although it {limitation}. Generate such "
            f"prompts separately to use {FALLBACK_MODEL}.",
            is_compromise=True,
        )
    return ModelChoice(
        FALLBACK_MODEL, f"Using {FALLBACK_MODEL} because {DEFAULT_MODEL} {limitation}."
    )


def _compare_models(prompt: str, texts: Sequence[str], config: InferenceConfig) -> str | None:
    """Return what only `sprites` offers for a prompt, or None if `sprites` cannot show it."""
    motions = [parsed for text in texts if (parsed := _try_parse_motion(text, prompt, config))]
    content = parse_prompt(prompt)
    segments = [parse_prompt(text) for parsed in motions for text in get_segment_texts(parsed)]
    subject = next((part.subject.concept for part in (content, *segments) if part.subject), None)
    default = get_grammar(DEFAULT_MODEL)
    second = get_grammar(FALLBACK_MODEL)
    if subject is None or subject not in second.characters:
        return None
    if subject not in default.characters:
        return f"has no {subject}"
    wanted = [each for part in segments or [content] for each in part.motions]
    if not second.supports_motions(subject, wanted):
        return None
    timelines = [timeline for timeline in motions if isinstance(timeline, Timeline)]
    in_order = all(default.supports_sequence(_extract_motions(timeline)) for timeline in timelines)
    if not default.supports_motions(subject, wanted) or not in_order:
        return f"cannot show this motion for the {subject}"
    return "" if config.speed in (None, *NAMED_SPEEDS) else "has no speed calibration"


def choose_base_model(config: InferenceConfig) -> ModelChoice | None:
    """Return the base model of the LoRA or motion token in `config`, or None if there is neither.

    Raises ModelError if the base is a custom model that cannot be found.
    """
    if config.loras:
        weights_type, source = "LoRA", config.loras[0].source
    elif config.motion_word:
        weights_type, source = "motion token", config.motion_word[0]
    else:
        return None
    if (base := find_built_in_base(Path(source))) is None:
        from demo_t2v.loaders.lora.files import find_lora_file  # imports torch
        from demo_t2v.loaders.motion_tokens import find_motion_token_file

        find = find_lora_file if config.loras else find_motion_token_file
        base = find_base(find(source), weights_type)
    if base in (None, DEFAULT_MODEL):
        return ModelChoice(DEFAULT_MODEL)
    return ModelChoice(
        str(base), f"Using {base} because it is the base model of the {weights_type}."
    )


def substitute_prompt(
    model: str, prompt: str, motion: str | None = None, config: InferenceConfig | None = None
) -> SubstitutePrompts:
    """Replace unsupported prompts with the closest prompts that a built-in model was trained on.

    Args:
        model: The name of a built-in model. For any other model, the prompts are unchanged.
        prompt: The content prompt.
        motion: A motion prompt or timeline. Syntax errors are reported later by the pipeline.
        config: The generation settings. If a LoRA is set, the prompts are unchanged, because the
            LoRA may have learned new words.

    Returns:
        The prompts to use, with the changes and their effects on the video.
    """
    config = config or InferenceConfig()
    parsed = None if motion is None else _try_parse_motion(motion, prompt, config)
    if model not in BUILT_IN or config.lora is not None or (motion and parsed is None):
        return SubstitutePrompts(prompt, motion)
    result = _get_rewriter(model).rewrite(prompt, parsed, config.num_frames or _DEFAULT_FRAMES)
    option = "" if model == DEFAULT_MODEL else f" --model {model}"
    info_command = f"demo-t2v info{option}" if result.lacks_character else ""
    if not result.changed:
        return SubstitutePrompts(prompt, motion, "", result.reasons, info_command)
    changes = _describe_changes((prompt, motion), (result.prompt, result.motion), config)
    return SubstitutePrompts(result.prompt, result.motion, changes, result.reasons, info_command)


def describe_job_prompts(
    job: Job, config: InferenceConfig, substitute: SubstitutePrompts | None = None
) -> SubstitutePrompts:
    """Return the prompts that a job uses, with all changes, including an adverb for its speed.

    `substitute` is the result of `substitute_prompt`, if the job got one.
    """
    used = job.with_substitutes_applied
    changes = _describe_changes((job.prompt, job.motion), (used.prompt, used.motion), config)
    substitute = substitute or SubstitutePrompts(job.prompt, job.motion)
    return replace(substitute, prompt=used.prompt, motion=used.motion, changes=changes)


def _describe_changes(
    typed: tuple[str, str | None], used: tuple[str, str | None], config: InferenceConfig
) -> str:
    """Describe how a (prompt, motion) pair was rewritten, or return "" if it is unchanged."""
    pairs = [("", typed[0], used[0])]
    if typed[1] and used[1] and typed[1] != used[1]:
        before = _try_parse_motion(typed[1], typed[0], config) or typed[1]
        after = _try_parse_motion(used[1], used[0], config) or used[1]
        motions = [(format_motion(before), format_motion(after))]
        if max(map(len, motions[0])) > _MAX_PROMPT_SHOWN:  # truncation could hide the change
            motions = [*zip(get_segment_texts(before), get_segment_texts(after), strict=False)]
        pairs += [("the motion ", old, new) for old, new in dict.fromkeys(motions)]
    return ", and ".join(
        f"{label}{_quote_truncated(new)} instead of {_quote_truncated(old)}"
        for label, old, new in pairs
        if old != new
    )


def describe_limits(model: str, prompt: str) -> str:
    """Describe the parts of `prompt` that a built-in model ignores, such as colors and objects."""
    if get_built_in_folder(model) is None:
        return ""
    rewriter = _get_rewriter(model)
    return " ".join([*rewriter.describe_limits(prompt), *rewriter.describe_misread_nouns(prompt)])


def get_built_in_model_option(name: str) -> str:
    """Return the value of the `model` option that selects the built-in model `name`.

    This is normally the name itself. If a local folder has the same name, the path of the built-in
    model is returned instead.
    """
    return name if get_built_in_folder(name) else str(BUILT_IN.get(name, name))


def select_default_model(config: InferenceConfig) -> InferenceConfig:
    """Fill in `config.model` for a command without prompts, unless the user specified a model."""
    if "model" in config.model_fields_set:
        return config
    name = choose_common_model([], config).name
    return config.model_copy(update={"model": get_built_in_model_option(name)})


def _try_parse_motion(text: str, prompt: str, config: InferenceConfig) -> MotionPrompt | None:
    """Parse a motion prompt, or return None if it is invalid."""
    try:
        return parse_motion_prompt(text, config.fps, config.num_frames or _DEFAULT_FRAMES, prompt)
    except MotionPromptError:
        return None


def _extract_motions(timeline: Timeline) -> list[Motion]:
    return [motion for text in get_segment_texts(timeline) for motion in parse_prompt(text).motions]


@cache
def _get_rewriter(model: str) -> PromptRewriter:
    vocabulary = Vocabulary.read(BUILT_IN[model.removesuffix("-fast")])
    assert vocabulary is not None
    return PromptRewriter(model, get_grammar(model), vocabulary)


def _quote_truncated(text: str) -> str:
    return quote_value(text if len(text) <= _MAX_PROMPT_SHOWN else f"{text[:_MAX_PROMPT_SHOWN]}...")
