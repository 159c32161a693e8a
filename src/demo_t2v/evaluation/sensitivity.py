"""Sensitivity of text encoders to each part of speech, following DEMO's pilot study.

The prompts in a group differ in only one word, which belongs to the part of speech being tested.
Sensitivity is the distance between two prompt embeddings, averaged over all pairs in a group and
then over all groups (arXiv 2410.24219, Figure 1).

A prompt's embedding is the hidden state of its [eot] token in the penultimate layer, with the final
layer norm applied. The penultimate layer is used because its output conditions the denoiser.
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

from demo_t2v.backbones.activations import DENOISING_COMPONENTS
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.evaluation.results import get_package_versions, keep_other_results, write_json
from demo_t2v.evaluation.statistics import Estimate, estimate_mean
from demo_t2v.evaluation.word_lists import WordLists
from demo_t2v.loaders.components import TEXT_ENCODER, load_component
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.models.text import TextConditioner
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.weights.resolve import resolve, resolve_component


@dataclass(frozen=True)
class TextEncoders:
    """The text encoders of a DEMO model, or the text encoder of a CLIP model."""

    name: str
    fingerprint: str
    conditioner: TextConditioner

    @classmethod
    def from_model(cls, name: str) -> Self:
        """Load a DEMO model's content and motion encoders. Raises ModelError on failure."""
        model = resolve(name, demo_only=True)
        pipeline = model.load("cpu", "float32", without=DENOISING_COMPONENTS)
        return cls(name, model.fingerprint, pipeline.make_text_conditioner())

    @classmethod
    def from_clip(cls, name: str) -> Self:
        """Load the text encoder of a transformers CLIP model from a folder or Hub repository.

        The tokenizer must be in the same folder or in its `tokenizer` subfolder. Raises ModelError,
        ConfigError or ConnectionError on failure.
        """
        folder = resolve_component(name, *TEXT_ENCODER)
        silence_library_logs()
        encoder: CLIPTextModel = load_component(CLIPTextModel, folder, dtype=torch.float32)
        tokenizer = load_tokenizer(get_component_folder(folder, "tokenizer"))
        weights = " ".join(hash_path(file)[:16] for file in list_component_weight_files(folder))
        return cls(name, weights, TextConditioner(tokenizer, encoder, None))

    @torch.no_grad()
    def encode_prompts(self, prompts: Sequence[str]) -> dict[str, Tensor]:
        """Return the float64 [eot] embeddings (B, D) of the prompts, keyed by encoder name."""
        embeddings = self.conditioner(prompts)
        eot = torch.arange(len(prompts)), embeddings.eot_index.cpu()
        if embeddings.motion is None:
            return {self.name: embeddings.content.cpu().double()[eot]}
        return {
            f"{self.name}: content encoder": embeddings.content.cpu().double()[eot],
            f"{self.name}: motion encoder": embeddings.motion.cpu().double()[eot],
        }


@dataclass(frozen=True)
class Sensitivity:
    """The sensitivity of one encoder to one part of speech, averaged over prompt groups."""

    encoder: str
    part: str
    describes: str
    """What the part of speech describes: `content` or `motion`."""
    cosine: Estimate
    """Cosine distance (1 - cosine similarity) between two embeddings."""
    relative_l2: Estimate
    """L2 distance between two embeddings, divided by their mean norm."""


def measure_sensitivity(
    encoders: Sequence[TextEncoders],
    lists: WordLists,
    *,
    groups: int,
    seed: int = 0,
    on_group: Callable[[], None] | None = None,
) -> list[Sensitivity]:
    """Measure the sensitivity of every encoder to every part of speech.

    All encoders see the same prompt groups, and confidence intervals are computed over the groups.
    `on_group` is called each time a model finishes a group.
    """
    results = []
    for model in encoders:
        for part in lists.parts:
            distances: dict[str, list[dict[str, float]]] = {}
            for prompts in lists.sample_groups(part, groups, seed):
                for name, embeddings in model.encode_prompts(prompts).items():
                    distances.setdefault(name, []).append(
                        compute_mean_pairwise_distances(embeddings)
                    )
                if on_group:
                    on_group()
            describes = "content" if part in lists.content else "motion"
            for name, rows in distances.items():
                cosine, relative_l2 = (
                    estimate_mean(np.array([row[key] for row in rows])).clip_interval(0.0)
                    for key in ("cosine", "relative_l2")
                )
                results.append(Sensitivity(name, part, describes, cosine, relative_l2))
    return results


def save_sensitivities(
    found: Sequence[Sensitivity],
    encoders: Sequence[TextEncoders],
    words: str,
    lists: WordLists,
    seed: int,
    file: Path,
) -> None:
    """Write the sensitivities and their settings to a JSON file atomically.

    `words` identifies the source of `lists`, and is either the name of a built-in word list or a
    file path. Raises OSError if the file cannot be written.
    """
    tree = {
        "words": words,
        "word_lists": lists.model_dump(),
        "seed": seed,
        "fingerprints": {item.name: item.fingerprint for item in encoders},
        "state": "[eot], last but one layer after the final layer norm",
        "sensitivities": [asdict(item) for item in found],
        "versions": get_package_versions(),
    }
    keep_other_results(tree, file)
    write_json(tree, file)


def compute_mean_pairwise_distances(states: Tensor) -> dict[str, float]:
    """Average the cosine and relative L2 distances over all pairs of embeddings (P, D).

    P must be at least 2.
    """
    first, second = (states[rows] for rows in torch.triu_indices(len(states), len(states), 1))
    mean_norms = (first.norm(dim=1) + second.norm(dim=1)) / 2
    return {
        "cosine": float((1 - cosine_similarity(first, second)).mean()),
        "relative_l2": float(((first - second).norm(dim=1) / mean_norms).mean()),
    }
