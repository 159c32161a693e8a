"""The built-in model of a command that names none."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from demo_t2v.conditioning.vocabulary import Vocabulary, tokens
from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import log_once
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.manifest import open_manifest
from demo_t2v.loaders.model_folder import BUILT_IN

_OTHER: Final = "sprites"


def select_default_model(config: InferenceConfig, jobs: Sequence[Job]) -> InferenceConfig:
    """The configuration with `toys`, where no model is named.

    It is `sprites` where that knows more of what the prompts say, for speeds, and for adapters and
    motion words, which were learned for it. A line says so where words remain that it does not
    know; the report of a run names the model in any case. A folder that has some of the videos goes
    on with their model.
    """
    if "model" in config.model_fields_set:
        return config
    prompts, why = list(dict.fromkeys(job.prompt for job in jobs)), ""
    toys, other = _vocabulary("toys"), _vocabulary(_OTHER)
    missing, unknown = toys.unknown(" ".join(prompts)), other.unknown(" ".join(prompts))
    if not unknown:
        missing += [word for prompt in prompts for word in (*toys.apart(prompt), *_ways(prompt))]
    if config.lora or config.motion_word:
        why = "adapters and motion words are for it"
    elif any(job.speed for job in jobs):
        why = "toys has no calibration of speeds"
    elif earlier := _earlier_model(config.out, prompts):
        return config.model_copy(update={"model": earlier})
    elif len(unknown) < len(missing):
        why = f"toys does not know: {', '.join(dict.fromkeys(missing[:8]))}"
    if why and unknown:
        log_once(f"the model is {_OTHER}: {why}; --model toys makes the others")
    return config.model_copy(update={"model": _OTHER if why else "toys"})


def _vocabulary(model: str) -> Vocabulary:
    """What a built-in model saw in training."""
    vocabulary = Vocabulary.read(BUILT_IN[model])
    assert vocabulary is not None
    return vocabulary


def _ways(prompt: str) -> list[str]:
    """The directions in a prompt that only `sprites` has: `toys` knows "up" from other phrases."""
    return [word for word in tokens(prompt) if word in ("up", "down")]


def _earlier_model(out: str, prompts: Sequence[str]) -> str | None:
    """The built-in model that made videos of these prompts in an output folder, if one did."""
    if "://" in out or not Path(out).is_dir():
        return None
    wanted = frozenset(prompts)
    with open_manifest(Path(out)) as manifest:
        made = {each.get("model") for each in manifest.entries() if each.get("prompt") in wanted}
    return next((model for model in (_OTHER, "toys") if model in made), None)
