"""Generation jobs and their results. Each job describes one video and has its own seed."""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.limits import MAX_PROMPT_LENGTH, MAX_VIDEOS
from demo_t2v.core.messages import quote_value
from demo_t2v.data.file_types import TABLE_EXTENSIONS

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from demo_t2v.data.video.audio import Audio

STDIN_PATH: Final = Path("-")
PROMPT_FILE_EXTENSIONS: Final = (*sorted(TABLE_EXTENSIONS), ".md", ".txt")
"""File extensions that mark an argument as the path of a prompt file rather than a prompt."""

_SURROGATE: Final = re.compile("[\ud800-\udfff]")
"""Matches a lone UTF-16 surrogate, which cannot be encoded."""

Outcome = Literal["made", "failed"]
Texts = tuple[str, str | None, str | None, str | None]
Item = TypeVar("Item")


@dataclass(frozen=True)
class Job:
    """One video to generate.

    Attributes:
        id: The ID of the prompt, used as the prefix of the file name.
        prompt: The content prompt as the user typed it.
        repeat: The zero-based index of this video among those generated from the same prompt.
        seed: The seed of this video.
        motion: The motion prompt or timeline as one string, or None to use `prompt`.
        negative_prompt: The negative prompt, or None for the model's default.
        row_seed: The seed given in the prompt file, if any.
        speed: The requested speed, such as `1.4x`.
        image: The path of the conditioning image for image-to-video.
        image_hash: The hash of the conditioning image.
        size: Height and width in pixels, or None for the configured size.
        flow_shift: The flow shift for this size, or None for the configured shift.
        substitute: The content prompt passed to the model instead of `prompt`, if any.
        substitute_motion: The motion prompt passed to the model instead of `motion`, if any.
        is_numbered: Whether the ID is only the prompt's position, so that the job may reuse a video
            from another position. This field is not recorded.
    """

    id: str
    prompt: str
    repeat: int
    seed: int
    motion: str | None = None
    negative_prompt: str | None = None
    row_seed: int | None = None
    speed: str | None = None
    image: str | None = None
    image_hash: str | None = None
    size: tuple[int, int] | None = None
    flow_shift: float | None = None
    substitute: str | None = None
    substitute_motion: str | None = None
    is_numbered: bool = False

    def with_substitute(self, prompt: str, motion: str | None) -> Self:
        """Return a copy of the job with substitute prompts. The job's file name does not change."""
        return replace(
            self,
            substitute=None if prompt == self.prompt else prompt,
            substitute_motion=None if motion == self.motion else motion,
        )

    @property
    def with_substitutes_applied(self) -> Self:
        """A copy of the job with the original prompts replaced by their substitutes, if any."""
        if self.substitute is None and self.substitute_motion is None:
            return self
        prompt = self.substitute or self.prompt
        motion = self.substitute_motion or self.motion
        return replace(self, prompt=prompt, motion=motion, substitute=None, substitute_motion=None)

    @property
    def text_inputs(self) -> Texts:
        """A tuple of the job's prompt, motion prompt, negative prompt and speed."""
        job = self.with_substitutes_applied
        return job.prompt, job.motion, job.negative_prompt, job.speed

    @property
    def manifest_fields(self) -> dict[str, Any]:
        """The job's non-empty fields, in the form in which they are stored in the manifest."""
        fields = vars(self) | {"size": self.size and [*self.size], "is_numbered": None}
        fields["image"] = self.image and get_public_name(self.image)
        return {key: value for key, value in fields.items() if value not in ("", None)}


@dataclass(frozen=True)
class GeneratedVideo:
    """A generated video with RGB frames of shape (F, H, W, 3).

    `seconds` is the generation time of the batch divided by the batch size. `audio` is None unless
    the model generates audio.
    """

    job: Job
    frames: NDArray[np.uint8]
    seconds: float
    audio: Audio | None = None
    has_lost_audio: bool = False
    """True if the audio was invalid. The frames are still written, but the job fails."""


class PrecisionOverflowError(ArithmeticError):
    """Raised for NaN or infinite values that float32 may avoid."""

    problem: Final = "The model produced NaN or infinite values."

    def __str__(self) -> str:
        return f"{self.problem} Try --dtype float32 with a different --out."


@dataclass(frozen=True)
class JobFailure:
    """A failed job and the exception that caused the failure."""

    job: Job
    error: Exception

    @property
    def failure_record(self) -> dict[str, Any]:
        """The job's fields, plus a `reason` field with the error message on one line.

        The field `overflow` is added if float32 may avoid the failure.
        """
        reason = " ".join(str(self.error).split()) or type(self.error).__name__
        overflow = {"overflow": True} if isinstance(self.error, PrecisionOverflowError) else {}
        return {**self.job.manifest_fields, "reason": reason, **overflow}


def describe_job(job: Mapping[str, Any]) -> str:
    """Format a job's ID, repeat index and truncated prompt for logs and errors."""
    return (
        f"id {quote_value(job['id'])}, repeat {job['repeat']} ({quote_value(job['prompt'][:60])})"
    )


def split_batches(items: Sequence[Item], size: int) -> list[Sequence[Item]]:
    """Split `items` into batches of `size`. The last batch may be smaller."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def batch_by_resolution(jobs: Sequence[Job], size: int) -> list[Sequence[Job]]:
    """Split jobs into batches of at most `size` jobs that have the same resolution.

    Image-to-video jobs and text-to-video jobs never share a batch.
    """
    groups = groupby(jobs, lambda job: (job.size, job.image is None))
    return [batch for _, group in groups for batch in split_batches([*group], size)]


def fit_batch_size(jobs: Sequence[Job], size: int, processes: int) -> int:
    """Return `size`, or a smaller batch size if a process would otherwise get no batch."""
    while len(batch_by_resolution(jobs, size)) < min(processes, len(jobs)):
        size = min(size - 1, math.ceil(len(jobs) / processes))
    return size


def describe_batch_size(size: int, requested: int) -> str:
    """Return the message for a batch size that `fit_batch_size` has reduced."""
    return f"Using a batch size of {size} instead of {requested} to keep more processes busy."


class PromptRow(tuple[str, ...]):
    """A row of a prompt file, represented as an (id, prompt) or (id, prompt, motion) tuple.

    The row's seed, negative prompt and image are available as attributes. `is_numbered` is True if
    the row has no ID, so that its number serves as one.
    """

    seed: int | None
    negative_prompt: str | None
    image: str | None
    is_numbered: bool

    def __new__(
        cls,
        texts: Iterable[str],
        seed: int | None = None,
        negative_prompt: str | None = None,
        image: str | None = None,
        is_numbered: bool = False,
    ) -> Self:
        row = super().__new__(cls, texts)
        row.seed = seed
        row.negative_prompt = negative_prompt
        row.image = image
        row.is_numbered = is_numbered
        return row

    @property
    def motion(self) -> str | None:
        """The row's motion prompt, if it has one."""
        return self[2] if len(self) > 2 else None

    @property
    def without_motion(self) -> Self:
        """A copy of the row without its motion prompt."""
        return type(self)(self[:2], self.seed, self.negative_prompt, self.image, self.is_numbered)


def check_prompt(prompt: str, where: str = "The prompt") -> str:
    """Return the stripped prompt. Raises UserError if it is empty, too long or invalid."""
    prompt = prompt.strip()
    if not prompt:
        raise UserError(f"{where} is empty. Describe what the video should show.")
    check_text(prompt, where)
    return prompt


def check_text(text: str, where: str, longest: int = MAX_PROMPT_LENGTH) -> None:
    """Raise UserError if `text` is too long or is not valid Unicode."""
    if len(text) > longest:
        raise UserError(f"{where} has {len(text):,} characters, but the limit is {longest:,}.")
    if broken := _SURROGATE.search(text):
        raise UserError(
            f"{where} contains an unpaired Unicode surrogate at position {broken.start() + 1}."
        )


def derive_video_seed(seed: int, name: str, repeat: int) -> int:
    """Deterministically derive the seed of one video, in the range [0, 2^48)."""
    digest = hashlib.sha256(f"{seed}/{repeat}/{name}".encode("utf-8", "surrogatepass")).digest()
    return int.from_bytes(digest[:6], "big")


def check_video_count(prompts: int, repeat: int) -> None:
    """Raise UserError if `repeat` videos for each of `prompts` prompts exceed `MAX_VIDEOS`."""
    if prompts * repeat > MAX_VIDEOS:
        repeats = f" with {repeat:,} videos per prompt" if repeat > 1 else ""
        raise UserError(
            f"{MAX_VIDEOS // repeat + 1:,} or more prompts{repeats} exceed the limit of "
            f"{MAX_VIDEOS:,} videos per command. Split the prompt file"
            f"{' or lower --repeat' if repeats else ''}."
        )


def make_jobs(
    prompts: Iterable[tuple[str, ...]],
    repeat: int,
    seed: int,
    config: InferenceConfig | None = None,
) -> list[Job]:
    """Create jobs whose seeds are derived from their IDs, as grids and benchmarks need them.

    Args:
        prompts: (id, prompt) or (id, prompt, motion) tuples, or `PromptRow`s.
        repeat: The number of videos per prompt.
        seed: The base seed from which job seeds are derived. A row's own seed takes precedence.
        config: Supplies the speed, as well as defaults for each row's motion prompt, negative
            prompt and image.

    Returns:
        `repeat` jobs for each prompt, in order.

    Raises:
        UserError: If there are more than `MAX_VIDEOS` jobs, or `config` sets both `motion` and
            `motion_prompt`.
    """
    config = config or InferenceConfig()
    if config.motion and config.motion_prompt is not None:
        raise ConfigError("--motion and --motion-prompt cannot be combined. Remove one of them.")
    default_motion = join_motion_options(config.motion, config.motion_prompt)
    prompts = [*prompts]
    check_video_count(len(prompts), repeat)
    jobs = []
    for row in prompts:
        row = row if isinstance(row, PromptRow) else PromptRow(row)
        name, prompt = row[:2]
        base_seed = seed if row.seed is None else row.seed
        motion = row.motion or default_motion
        negative = row.negative_prompt or config.negative_prompt
        for index in range(repeat):
            job = Job(
                id=name,
                prompt=prompt,
                repeat=index,
                seed=derive_video_seed(base_seed, name, index),
                motion=motion,
                negative_prompt=negative,
                row_seed=row.seed,
                speed=config.speed,
                image=row.image or config.image,
            )
            jobs.append(job)
    return jobs


def make_prompt_jobs(prompt: str, config: InferenceConfig) -> list[Job]:
    """Create the jobs of a typed prompt. Repeat k gets the seed `config.seed + k`."""
    jobs = make_jobs([("1", prompt)], config.infer_dataset.repeat_times, config.seed, config)
    return [replace(job, seed=config.seed + job.repeat, is_numbered=True) for job in jobs]


def make_row_jobs(rows: Sequence[PromptRow], config: InferenceConfig) -> list[Job]:
    """Create the jobs of a prompt file. Repeat k of a row with its own seed gets `seed + k`."""
    numbered = {row[0] for row in rows if row.is_numbered}
    return [
        replace(
            job,
            seed=job.seed if job.row_seed is None else job.row_seed + job.repeat,
            is_numbered=job.id in numbered,
        )
        for job in make_jobs(rows, config.infer_dataset.repeat_times, config.seed, config)
    ]


def join_motion_options(motion: Sequence[str] | None, motion_prompt: str | None) -> str | None:
    """Combine the `motion` and `motion_prompt` options into one string."""
    if not motion:
        return motion_prompt
    return motion[0] if len(motion) == 1 else json.dumps(motion, ensure_ascii=False)
