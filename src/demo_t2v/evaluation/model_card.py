"""Writes a model's card: README.md with front matter, in the format of the Hugging Face hub.

Its contents come from the model's files and the given CardInfo; sections without contents are left
out. `assets/report/model_card.md` has its text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml
from huggingface_hub import EvalResult, ModelCardData

from demo_t2v.config import load
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.evaluation.errors import EvaluationError
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.score import PAIRS, Report, accuracies, read_report
from demo_t2v.evaluation.templates import render
from demo_t2v.inference.manifest import read_manifest, settings_of
from demo_t2v.model_zoo.fingerprint import fingerprint
from demo_t2v.model_zoo.memory import read_networks
from demo_t2v.model_zoo.model import ModelInfo
from demo_t2v.model_zoo.resolve import HUB_ID
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.visualization.grids import contact_sheet

CARD: Final = "README.md"
SAMPLES: Final = "samples.png"
MAX_SAMPLES: Final = 8


@dataclass(frozen=True)
class CardInfo:
    """What the model's files do not contain; None for unknown."""

    repo: str | None = None
    """Repository on the hub, as org/name."""
    license: str | None = None
    """The hub's short name of the license, such as `mit` or `cc-by-nc-4.0`."""
    base_model: str | None = None
    """Repository of the model that the training started from."""
    data: str | None = None
    """Description of the training data, as Markdown."""
    recipe: Path | None = None
    """Configuration of the training, a YAML file."""
    scores: Path | None = None
    """Report of `demo-t2v evaluate sprites --out`."""
    samples: Path | None = None
    """Output folder of `demo-t2v generate`."""


def write_card(folder: Path, info: CardInfo, overwrite: bool = False) -> list[Path]:
    """Write the card of the model in `folder` and a picture of its samples; returns the files.

    Raises EvaluationError, config.ConfigError, model_folder.ModelError, data.video.VideoError,
    OSError.
    """
    model = ModelInfo.read(str(folder), folder, demo_only=True)
    if model.base:
        raise EvaluationError(
            f"{folder}: holds only an adapter; a card needs the complete model, as "
            "DemoPipeline.from_pretrained(FOLDER).save_pretrained(NEW) writes it"
        )
    files = [folder / CARD, *([folder / SAMPLES] if info.samples else [])]
    for file in files:
        if file.exists() and not overwrite:
            raise EvaluationError(f"{file}: exists; give --overwrite to replace it")
    _check(info)
    report = read_report(info.scores) if info.scores else None
    samples = _find_samples(folder, info.samples) if info.samples else []
    networks = read_networks(folder)
    recipe = load(AnyTrainConfig, info.recipe) if info.recipe else None
    text = render(
        "model_card.md",
        {"yaml": lambda tree: yaml.safe_dump(tree, sort_keys=False, allow_unicode=True)},
        metadata=front_matter(info, report),
        name=(info.repo or folder.resolve().name).rpartition("/")[2],
        info=info,
        defaults=model.defaults,
        networks=networks,
        sizes={
            name: sum(file.stat().st_size for file in (folder / name).glob("*.safetensors"))
            for name in networks
        },
        samples=samples,
        picture=SAMPLES,
        recipe=recipe and _without_paths(recipe.model_dump(exclude_unset=True, by_alias=True)),
        report=report,
        scores=_scores(report),
    )
    if samples:
        sheet = contact_sheet((entry["path"], entry["prompt"]) for entry in samples)
        with atomic_write(folder / SAMPLES) as partial:
            sheet.save(partial, "PNG", optimize=True)
    with atomic_write(folder / CARD) as partial:
        partial.write_text(text, encoding="utf-8")
    return files


def front_matter(info: CardInfo, report: Report | None) -> str:
    """The card's metadata as YAML; the results are those of the model in `report`."""
    results = [
        EvalResult(
            task_type="text-to-video",
            dataset_type="demo-t2v-sprites",
            dataset_name="DEMO-T2V sprites",
            dataset_split=pairs,
            metric_type="accuracy",
            metric_name=f"{name} right",
            metric_value=right[name].right / right[name].count,
        )
        for model, pairs, right in _scores(report)
        if model == "this model"
        for name in ("motion", "content")
    ]
    metadata = ModelCardData(
        license=info.license,
        library_name="diffusers",
        pipeline_tag="text-to-video",
        tags=["text-to-video", "diffusers", "demo-t2v"],
        base_model=info.base_model,
        model_name=(info.repo or "demo-t2v").rpartition("/")[2] if results else None,
        eval_results=results or None,
    )
    return str(metadata)


def _scores(report: Report | None) -> list[tuple[str, str, Mapping[str, Proportion]]]:
    """Model, kind of pairs and accuracies, where there are videos."""
    names = {"model": "this model", "base": "its base"}
    return [
        (names[subject.role], f"{kind} pairs", accuracies(videos))
        for subject in (report.subjects if report else ())
        if subject.role in names
        for kind, held_out in PAIRS.items()
        if (videos := subject.subset(held_out))
    ]


def _check(info: CardInfo) -> None:
    for name, value in (("--repo", info.repo), ("--base-model", info.base_model)):
        if value is not None and not HUB_ID.fullmatch(value):
            raise EvaluationError(f"{name} {value}: should be a repository on the hub, as org/name")
    if info.license is not None and not re.fullmatch(r"[a-z0-9][a-z0-9.+-]*", info.license):
        raise EvaluationError(f"--license {info.license}: should be a name of the hub, such as mit")
    if info.data is not None and not info.data.strip():
        raise EvaluationError("--data: is empty; describe the training data, or leave it out")


def _find_samples(folder: Path, outputs: Path) -> list[dict[str, Any]]:
    """Manifest entries of the first videos that this model made, all with the same settings."""
    manifest = read_manifest(outputs)
    if not manifest:
        raise EvaluationError(
            f"{outputs}: has no manifest.jsonl; name an output folder of `demo-t2v generate`"
        )
    model = fingerprint(folder)
    entries = [
        entry | {"path": outputs / file, "settings": settings_of(entry)}
        for file, entry in manifest.items()
        if entry.get("model_hash") == model
        and not settings_of(entry)["lora"]
        and (outputs / file).exists()
    ]
    if not entries:
        raise EvaluationError(f"{outputs}: has no video that {folder} made without an adapter")
    settings = entries[0]["settings"]
    return [entry for entry in entries if entry["settings"] == settings][:MAX_SAMPLES]


def _without_paths(settings: Any) -> Any:
    """Settings as YAML has them, without those that are paths."""
    if isinstance(settings, tuple):
        return [_without_paths(value) for value in settings]
    if isinstance(settings, dict):
        return {k: _without_paths(v) for k, v in settings.items() if not isinstance(v, Path)}
    return settings
