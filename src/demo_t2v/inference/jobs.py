"""Prompts from files, and jobs: one video each, with a seed of its own."""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar

from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.config.inference import MAX_PROMPT_LENGTH, MAX_VIDEOS
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import quoted
from demo_t2v.data.file_types import TABLES

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

STANDARD_INPUT: Final = Path("-")
FILES: Final = (*sorted(TABLES), ".md", ".txt")
"""Endings of files of prompts. A prompt does not end so."""

_HALF: Final = re.compile("[\ud800-\udfff]")
"""Half of a character, as UTF-16 has them."""

Outcome = Literal["made", "failed"]
Texts = tuple[str, str | None, str | None, str | None]
Item = TypeVar("Item")
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Job:
    """One video to be made. `repeat` counts from 0; `seed` is this sample's own.

    `motion` is its motion prompt or timeline as one text (None: the prompt). `negative_prompt` is
    the model's own if it is None. `row_seed` is the seed in a row of a file, of which `seed` is
    made. `image` is the path of the picture that the video starts from, and `image_hash` its hash.
    `size` is the video's height and width in pixels (None: those of the configuration).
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
    substitute: str | None = None
    substitute_motion: str | None = None

    def with_substitute(self, prompt: str, motion: str | None) -> Self:
        """Return a job that is generated from these prompts but named after the typed ones."""
        return replace(
            self,
            substitute=None if prompt == self.prompt else prompt,
            substitute_motion=None if motion == self.motion else motion,
        )

    @property
    def effective(self) -> Self:
        """The job as the model sees it, with the substitutes in place of the typed prompts."""
        if self.substitute is None and self.substitute_motion is None:
            return self
        prompt, motion = self.substitute or self.prompt, self.substitute_motion or self.motion
        return replace(self, prompt=prompt, motion=motion, substitute=None, substitute_motion=None)

    @property
    def texts(self) -> Texts:
        """What the text encoders read depends on these."""
        job = self.effective
        return job.prompt, job.motion, job.negative_prompt, job.speed

    @property
    def entry(self) -> dict[str, Any]:
        """Its fields, for the manifest."""
        return {key: value for key, value in asdict(self).items() if value not in ("", None)}


@dataclass(frozen=True)
class Video:
    """A finished video: RGB frames (F, H, W, 3).

    `seconds` are those of its batch, divided by the number of videos.
    """

    job: Job
    frames: NDArray[np.uint8]
    seconds: float


@dataclass(frozen=True)
class Failure:
    """A job that cannot be done, and why."""

    job: Job
    error: Exception

    @property
    def entry(self) -> dict[str, Any]:
        """The job's fields and the `reason`, as one line of text."""
        reason = " ".join(str(self.error).split()) or type(self.error).__name__
        return {**self.job.entry, "reason": reason}


def describe(job: Mapping[str, Any]) -> str:
    """A job in a message: id, repeat, and the beginning of the prompt."""
    return f"id {quoted(job['id'])}, repeat {job['repeat']} ({quoted(job['prompt'][:60])})"


def split_batches(items: Sequence[Item], size: int) -> list[Sequence[Item]]:
    """The items in batches of `size`; the last batch has the rest."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def batches_of_one_size(jobs: Sequence[Job], size: int) -> list[Sequence[Job]]:
    """The jobs in batches of at most `size`, whose videos can be made together."""
    groups = groupby(jobs, lambda job: (job.size, job.image is None))
    return [batch for _, group in groups for batch in split_batches([*group], size)]


class PromptRow(tuple[str, ...]):
    """(id, prompt) or (id, prompt, motion), with the seed and what else the row has."""

    seed: int | None
    negative_prompt: str | None
    image: str | None

    def __new__(
        cls,
        texts: Iterable[str],
        seed: int | None = None,
        negative_prompt: str | None = None,
        image: str | None = None,
    ) -> Self:
        row = super().__new__(cls, texts)
        row.seed, row.negative_prompt, row.image = seed, negative_prompt, image
        return row

    @property
    def without_motion(self) -> Self:
        """The row without its motion prompt."""
        return type(self)(self[:2], self.seed, self.negative_prompt, self.image)


def check_prompt(prompt: str, where: str = "the prompt") -> str:
    """The prompt without outer spaces. Raises UserError if it is empty, too long or invalid."""
    prompt = prompt.strip()
    if not prompt:
        raise UserError(f"{where} is empty; write what the video shows")
    check_text(prompt, where)
    return prompt


def check_text(text: str, where: str, longest: int = MAX_PROMPT_LENGTH) -> None:
    """Raise UserError for a text that is too long or has half a character."""
    if len(text) > longest:
        raise UserError(f"{where} has {len(text):,} characters; write at most {longest:,}")
    if broken := _HALF.search(text):
        raise UserError(f"{where} has half a character at position {broken.start() + 1}")


def video_seed(seed: int, name: str, repeat: int) -> int:
    """The seed of one sample, in [0, 2^48). It depends on these arguments only."""
    digest = hashlib.sha256(f"{seed}/{repeat}/{name}".encode("utf-8", "surrogatepass")).digest()
    return int.from_bytes(digest[:6], "big")


def make_jobs(
    prompts: Iterable[tuple[str, ...]],
    repeat: int,
    seed: int,
    config: InferenceConfig | None = None,
) -> list[Job]:
    """`repeat` jobs for each (id, prompt) or (id, prompt, motion).

    Their seeds come from `seed`, or from the one that a `PromptRow` has. `config` has their speed,
    and motion prompt, negative prompt and picture of rows without one. Raises UserError for more
    than `MAX_VIDEOS`, and for a configuration with two motion prompts.
    """
    config = config or InferenceConfig()
    if config.motion and config.motion_prompt is not None:
        raise ConfigError("motion and motion_prompt are both given: give one of them")
    usual_motion = motion_text(config.motion, config.motion_prompt)
    prompts = [*prompts]
    if len(prompts) * repeat > MAX_VIDEOS:
        problem = f"{len(prompts):,} prompts with {repeat:,} videos each are too many"
        raise UserError(f"{problem}; make at most {MAX_VIDEOS:,} videos at a time")
    jobs = []
    for row in prompts:
        row = row if isinstance(row, PromptRow) else PromptRow(row)
        name, prompt, motion = (*row, "")[:3]
        first = seed if row.seed is None else row.seed
        motion = motion or usual_motion
        negative = row.negative_prompt or config.negative_prompt
        for index in range(repeat):
            drawn = video_seed(first, name, index)
            texts = motion, negative, row.seed, config.speed, row.image or config.image
            jobs.append(Job(name, prompt, index, drawn, *texts))
    return jobs


def motion_text(motion: Sequence[str] | None, motion_prompt: str | None) -> str | None:
    """The motion prompt of a configuration's `motion` or `motion_prompt` as one text."""
    if not motion:
        return motion_prompt
    return motion[0] if len(motion) == 1 else json.dumps(motion, ensure_ascii=False)
