"""How much a text encoder's state changes with each part of speech: DEMO's pilot study.

The prompts of a group differ in the word of one part of speech. The sensitivity to this part is the
distance between the states of two prompts, averaged over the pairs of a group and over groups
(arXiv 2410.24219, Figure 1). A state is that of the [eot] token in the last but one layer after the
final layer norm, which conditions the denoiser.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cosine_similarity
from transformers import CLIPTextModel

from demo_t2v.core.atomic_io import digest
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.evaluation.results import package_versions, write_json
from demo_t2v.evaluation.statistics import Estimate, estimate_mean
from demo_t2v.evaluation.word_lists import WordLists
from demo_t2v.loaders.model_folder import (
    TEXT_ENCODER,
    component_folder,
    load_network,
    network_files,
)
from demo_t2v.model_zoo.memory import DENOISING
from demo_t2v.model_zoo.resolve import resolve, resolve_component
from demo_t2v.models.text import TextConditioner
from demo_t2v.training.data.features import load_tokenizer


@dataclass(frozen=True)
class Encoders:
    """The text encoders of a model, or that of a CLIP."""

    name: str
    fingerprint: str
    conditioner: TextConditioner

    @classmethod
    def of_model(cls, name: str) -> Self:
        """Content and motion encoder of a model. Raises model_folder.ModelError."""
        model = resolve(name, demo_only=True)
        pipeline = model.load("cpu", "float32", without=DENOISING)
        return cls(name, model.fingerprint, pipeline.text_conditioner())

    @classmethod
    def of_clip(cls, name: str) -> Self:
        """The text encoder of a CLIP in transformers' layout, a folder or a hub repository.

        The tokenizer is in the folder, or in `tokenizer` below it. Raises ModelError, ConfigError,
        ConnectionError.
        """
        folder = resolve_component(name, *TEXT_ENCODER)
        silence_library_logs()
        encoder: CLIPTextModel = load_network(CLIPTextModel, folder, dtype=torch.float32)
        tokenizer = load_tokenizer(component_folder(folder, "tokenizer"))
        weights = " ".join(digest(file)[:16] for file in network_files(folder))
        return cls(name, weights, TextConditioner(tokenizer, encoder, None))

    @torch.no_grad()
    def states(self, prompts: Sequence[str]) -> dict[str, Tensor]:
        """The [eot] states (B, D) of B prompts in float64, by the encoder's name."""
        states = self.conditioner(prompts)
        at = torch.arange(len(prompts)), states.eot_index.cpu()
        if states.motion is None:
            return {self.name: states.content.double()[at]}
        return {
            f"{self.name}: content encoder": states.content.double()[at],
            f"{self.name}: motion encoder": states.motion.double()[at],
        }


@dataclass(frozen=True)
class Sensitivity:
    """The sensitivity of one encoder to one part of speech, over groups."""

    encoder: str
    part: str
    describes: str
    """`content` or `motion`."""
    cosine: Estimate
    """1 - cosine of the angle between two states."""
    relative_l2: Estimate
    """Length of the difference of two states, divided by their mean length."""


def measure_sensitivity(
    encoders: Sequence[Encoders],
    lists: WordLists,
    *,
    groups: int,
    seed: int = 0,
    on_group: Callable[[], None] | None = None,
) -> list[Sensitivity]:
    """The sensitivity of all encoders to all parts of speech.

    The encoders read the same groups, over which intervals are. `on_group` is called after each
    group of each model.
    """
    found = []
    for model in encoders:
        for part in lists.parts:
            distances: dict[str, list[dict[str, float]]] = {}
            for prompts in lists.draw_groups(part, groups, seed):
                for name, states in model.states(prompts).items():
                    distances.setdefault(name, []).append(mean_distances(states))
                if on_group:
                    on_group()
            describes = "content" if part in lists.content else "motion"
            for name, rows in distances.items():
                cosine, relative_l2 = (
                    estimate_mean(np.array([row[key] for row in rows]))
                    for key in ("cosine", "relative_l2")
                )
                found.append(Sensitivity(name, part, describes, cosine, relative_l2))
    return found


def save_sensitivities(
    found: Sequence[Sensitivity],
    encoders: Sequence[Encoders],
    words: str,
    lists: WordLists,
    seed: int,
    file: Path,
) -> None:
    """Write sensitivities and all that they depend on as JSON, atomically. Raises OSError.

    `words` is the name or the file of `lists`.
    """
    tree = {
        "words": words,
        "word_lists": lists.model_dump(),
        "seed": seed,
        "fingerprints": {each.name: each.fingerprint for each in encoders},
        "state": "[eot], last but one layer after the final layer norm",
        "sensitivities": [asdict(each) for each in found],
        "versions": package_versions(),
    }
    write_json(tree, file)


def mean_distances(states: Tensor) -> dict[str, float]:
    """Means over the pairs of states (P, D), P > 1, of the distances of `Sensitivity`."""
    first, second = (states[rows] for rows in torch.triu_indices(len(states), len(states), 1))
    lengths = (first.norm(dim=1) + second.norm(dim=1)) / 2
    return {
        "cosine": float((1 - cosine_similarity(first, second)).mean()),
        "relative_l2": float(((first - second).norm(dim=1) / lengths).mean()),
    }
