"""Generate a Hugging Face model card (README.md with YAML front matter).

The content comes from the model's files, its training run and a `ModelCardInfo`, and empty sections
are omitted. The templates are `model_card.md` and `lora_card.md` in `assets/report`.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import yaml
from huggingface_hub import EvalResult, ModelCardData

from demo_t2v.config.inference import InferenceConfig, get_video_settings
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX, RunFolder, is_checkpoint
from demo_t2v.core.shell import join_command
from demo_t2v.evaluation.card_settings import summarize_training
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.score import PAIRS, ScoreReport, compute_accuracies, read_report
from demo_t2v.evaluation.templates import render_template
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.records import SETTINGS, find_differences, get_setting
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.fingerprint import compute_fingerprint, hash_file
from demo_t2v.loaders.lora.files import is_lora
from demo_t2v.loaders.lora.info import LoraInfo
from demo_t2v.loaders.sources import HUB_ID, OFFICIAL_REPOSITORIES
from demo_t2v.loaders.training_runs import (
    Checkpoint,
    find_latest_file,
    find_latest_weights,
    list_checkpoint_models,
)
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.synthetic import DEFAULT_DATASET
from demo_t2v.synthetic.dataset import find_model_dataset
from demo_t2v.visualization.grids import draw_contact_sheet
from demo_t2v.weights.content_hash import compute_content_hash
from demo_t2v.weights.memory import read_component_infos
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve

CARD: Final = "README.md"
SAMPLES: Final = "samples.png"
MAX_SAMPLES: Final = 8
_FILE_SETTINGS: Final = ("lora", "motion_word", "image", "transformer", "transformer_2")
"""The generation settings that may be local paths."""
_SAMPLES_IMAGE: Final = f"![Sample videos, one per row, with frames in order]({SAMPLES})"


@dataclass(frozen=True)
class ModelCardInfo:
    """Optional model card details that cannot be read from the model's files."""

    repo: str | None = None
    """Hub repository ID, as org/name."""
    license: str | None = None
    """Hub license identifier, such as `mit` or `cc-by-nc-4.0`."""
    base_model: str | None = None
    """Hub repository ID of the base model."""
    data: str | None = None
    """Description of the training data, in Markdown."""
    config: Path | None = None
    """The YAML training config, which must agree with the run that trained the weights."""
    scores: Path | None = None
    """Score file written by `demo-t2v evaluate synthetic --out`."""
    samples: Path | None = None
    """Output folder of `demo-t2v generate`."""
    prompt: str | None = None
    """The prompt of the usage examples. Defaults to that of the first sample."""


def write_model_card(folder: Path, info: ModelCardInfo, overwrite: bool = False) -> list[Path]:
    """Write a card into a model's or LoRA's folder, with a contact sheet of any sample videos.

    Args:
        folder: The model folder, a LoRA file or its folder, or a finished run's folder.
        info: Details to include in the card.
        overwrite: Replace existing files.

    Returns:
        The paths of the written files.

    Raises:
        UserError: If the model, config, scores or samples are invalid, the config contradicts the
            weights, or a file already exists.
        OSError: If a file cannot be written.
    """
    folder = _find_weights(folder)
    lora = LoraInfo.read(folder) if folder.exists() and is_lora(folder) else None
    if lora:
        folder = lora.file.parent
    _validate_card_info(info)
    values = _describe_lora(lora, info) if lora else _describe_model(folder, info)
    files = [folder / CARD, *([folder / SAMPLES] if info.samples else [])]
    for file in files:
        if file.exists() and not overwrite:
            raise EvaluationError(f"{file} already exists. Pass --overwrite to replace it.")
    samples = values["samples"]
    prompt = " ".join((info.prompt or (samples[0]["prompt"] if samples else "your prompt")).split())
    text = render_template(
        "lora_card.md" if lora else "model_card.md",
        {"yaml": lambda tree: yaml.safe_dump(tree, sort_keys=False, allow_unicode=True)},
        info=info,
        name=_choose_name(folder, info),
        samples_image=_SAMPLES_IMAGE,
        shell_prompt=shlex.quote(prompt) if re.search(r'["$`\\!]', prompt) else f'"{prompt}"',
        python_prompt=json.dumps(prompt, ensure_ascii=False),
        training=summarize_training(folder, lora, info.config),
        **values,
    )
    if samples:
        sheet = draw_contact_sheet((entry["path"], entry["prompt"]) for entry in samples)
        with atomic_write(folder / SAMPLES) as partial:
            sheet.save(partial, "PNG", optimize=True)
    elif (folder / CARD).is_file() and _SAMPLES_IMAGE.encode() in (folder / CARD).read_bytes():
        (folder / SAMPLES).unlink(missing_ok=True)  # its prompts would still be uploaded
    with atomic_write(folder / CARD) as partial:
        partial.write_text(text, encoding="utf-8", newline="\n")
    return files


def _find_weights(path: Path) -> Path:
    """Return a run folder's `final/`, or else `path`. A card needs a model or a LoRA."""
    if (path / MODEL_INDEX).exists():
        return path
    if RunFolder(path).final.is_dir():
        _check_final_is_latest(RunFolder(path))
        return RunFolder(path).final
    if checkpoints := list_checkpoint_models(path):
        command = join_command(["demo-t2v", "card", str(checkpoints[0])])
        raise EvaluationError(
            f"The run in {path} is unfinished. Finish it, or use its latest checkpoint with "
            f"`{command}`."
        )
    if path.is_dir() and is_checkpoint(path) and not is_lora(path):
        run = RunFolder.containing(path)  # a copy in the run folder still finds its settings
        out = str(run.path / f"model-{path.name}" if run else f"{path}-model")
        raise EvaluationError(
            f"{path} is a checkpoint, which holds only part of a model. Run "
            f"`{join_command(['demo-t2v', 'convert', str(path), out])}`, and then "
            f"`{join_command(['demo-t2v', 'card', out])}`."
        )
    return path


def _check_final_is_latest(run: RunFolder) -> None:
    """Raise EvaluationError if the run folder stands for a checkpoint instead of `final/`."""
    if (run.final / LORA_WEIGHTS).is_file():
        latest = (find_latest_file(run, [LORA_WEIGHTS]) or run.final / LORA_WEIGHTS).parent
    elif (run.final / MODEL_INDEX).is_file():
        found = find_latest_weights(run.path)
        latest = found.folder if isinstance(found, Checkpoint) else found
    else:
        return
    if latest != run.final:
        newer, older = (join_command(["demo-t2v", "card", str(f)]) for f in (latest, run.final))
        raise EvaluationError(
            f"The run in {run.path} has trained further since it wrote final/. Finish it, use its "
            f"latest checkpoint with `{newer}`, or use the earlier weights with `{older}`."
        )


def _choose_name(folder: Path, info: ModelCardInfo) -> str:
    """Return the card's title: the name of the repository, the run or else the folder."""
    if info.repo:
        return info.repo.rpartition("/")[2]
    parts = (part for part in folder.resolve().parts if not re.fullmatch(r"previous-\d+", part))
    return get_public_name(str(Path(*parts))).partition("/")[0]


def _describe_model(folder: Path, info: ModelCardInfo) -> dict[str, Any]:
    """Return the template values of a full model."""
    model = ModelInfo.read(str(folder), folder, demo_only=True)
    if model.base:
        raise EvaluationError(
            f"{folder} is a distilled model that depends on its base model. To write a card, save "
            "a full model with DemoPipeline.from_pretrained(FOLDER).save_pretrained(NEW)."
        )
    report = read_report(info.scores) if info.scores else None
    if info.scores and report:
        _check_scored_model(info.scores, report, model)
    networks = read_component_infos(folder)
    dataset = find_model_dataset(folder) if report else None
    samples = _find_samples(folder, info.samples) if info.samples else []
    return {
        "metadata": build_front_matter(info, report, dataset.name if dataset else DEFAULT_DATASET),
        "defaults": model.defaults,
        "networks": networks,
        "sizes": {
            name: sum(file.stat().st_size for file in list_component_weight_files(folder / name))
            for name in networks
        },
        "samples": samples,
        "sample_settings": _select_sample_settings(samples, model),
        "report": report,
        "scores": _list_scores(report),
    }


def _describe_lora(lora: LoraInfo, info: ModelCardInfo) -> dict[str, Any]:
    """Return the template values of a LoRA."""
    if info.scores:
        raise EvaluationError(
            "--scores needs a full model, because a score file does not identify its LoRA. Remove "
            "the option."
        )
    hub_base = info.base_model or (None if lora.model in BUILT_IN else lora.model)
    base = "BASE" if lora.needs_added_motion_branch else info.base_model or lora.model or "BASE"
    source = info.repo or "FOLDER"
    if lora.file.name != LORA_WEIGHTS:
        source += f"/{lora.file.name}"
    options = ["--model", base, "--lora", source, *lora.list_generate_options()]
    samples = _find_samples(lora.file, info.samples, of_lora=True) if info.samples else []
    strength = _get_lora_strength(samples)
    if strength != 1:
        options += ["--lora-strength", str(strength)]
    built_in = BUILT_IN.get(lora.model or "") if samples else None
    return {
        "metadata": build_front_matter(replace(info, base_model=hub_base), None, is_adapter=True),
        "lora": lora,
        "base": base,
        "source": source,
        # `from_pretrained` reads neither the official files nor the models of other families.
        "shows_python": lora.base is not None and base not in OFFICIAL_REPOSITORIES,
        "options": shlex.join(options),
        "strength": strength,
        "samples": samples,
        "sample_settings": _select_sample_settings(
            samples, resolve(str(built_in)) if built_in else None
        ),
    }


def _get_lora_strength(samples: Sequence[Mapping[str, Any]]) -> float:
    """Return the strength of the samples' only LoRA, or 1 without samples."""
    strength = samples[0]["settings"].get("lora_strength", 1) if samples else 1
    return float(strength[0] if isinstance(strength, list) else strength)


def build_front_matter(
    info: ModelCardInfo,
    report: ScoreReport | None,
    dataset: str = DEFAULT_DATASET,
    is_adapter: bool = False,
) -> str:
    """Build the card's YAML metadata, including the model's scores on the synthetic `dataset`."""
    results = [
        EvalResult(
            task_type="text-to-video",
            dataset_type=f"demo-t2v-{dataset}",
            dataset_name=f"DEMO-T2V {dataset}",
            dataset_split=pairs,
            metric_type="accuracy",
            metric_name=f"{name} right",
            metric_value=accuracy[name].right / accuracy[name].count,
        )
        for _, pairs, accuracy in _list_scores(report, roles=("model",))
        for name in ("motion", "content")
    ]
    metadata = ModelCardData(
        license=info.license,
        library_name="diffusers",
        pipeline_tag="text-to-video",
        tags=["text-to-video", "diffusers", "demo-t2v", *(["lora"] if is_adapter else [])],
        base_model=info.base_model,
        base_model_relation="adapter" if is_adapter and info.base_model else None,
        model_name=(info.repo or "demo-t2v").rpartition("/")[2] if results else None,
        eval_results=results or None,
    )
    return str(metadata)


def _list_scores(
    report: ScoreReport | None, roles: Sequence[str] = ("model", "base")
) -> list[tuple[str, str, Mapping[str, Proportion]]]:
    """List (model, split, accuracies) for every split that has videos."""
    if report is None:
        return []
    names = {"model": "this model", "base": "base model"}
    return [
        (names[subject.role], f"{split} pairs", compute_accuracies(videos))
        for subject in report.subjects
        if subject.role in roles
        for split, held_out in PAIRS.items()
        if (videos := subject.select_split(held_out))
    ]


def _check_scored_model(file: Path, report: ScoreReport, model: ModelInfo) -> None:
    """Raise EvaluationError if the scores in `file` are those of other weights, or of a LoRA."""
    accepted = {model.fingerprint}
    if file.resolve().parent.parent == model.folder.resolve():  # the file changed the fingerprint
        accepted.add(compute_fingerprint(model.folder, replaced=[file.resolve().parent.name]))
    for subject in (subject for subject in report.subjects if subject.role == "model"):
        scored = subject.settings.get("model_hash")
        is_other = isinstance(scored, str) and scored not in accepted
        if is_other and subject.content_hash:
            is_other = subject.content_hash != compute_content_hash(model)
        if is_other or subject.settings.get("lora"):
            command = ["demo-t2v", "evaluate", "synthetic", "--model", str(model.folder)]
            raise EvaluationError(
                f"{file} has the scores of other weights or config files than those in "
                f"{model.folder}. Run `{join_command([*command, '--out', str(file)])}`, or remove "
                "--scores."
            )


def _validate_card_info(info: ModelCardInfo) -> None:
    for name, value in (("--repo", info.repo), ("--base-model", info.base_model)):
        if value is not None and not HUB_ID.fullmatch(value):
            raise EvaluationError(
                f"{name} must be a Hub repository ID (org/name), but got {value!r}."
            )
    if info.license is not None and not re.fullmatch(r"[a-z0-9][a-z0-9.+-]*", info.license):
        raise EvaluationError(
            f"--license must be a Hub license identifier such as mit, but got {info.license!r}."
        )
    if info.data is not None and not info.data.strip():
        raise EvaluationError("--data is empty. Describe the training data or remove the option.")
    if info.prompt is not None and not info.prompt.strip():
        raise EvaluationError("--prompt is empty. Pass an example prompt or remove the option.")


def _find_samples(weights: Path, outputs: Path, of_lora: bool = False) -> list[dict[str, Any]]:
    """Select up to `MAX_SAMPLES` videos that a model or LoRA generated with identical settings."""
    manifest = read_manifest(outputs)
    if not manifest:
        raise EvaluationError(
            f"{outputs} does not contain a manifest.jsonl file. Pass a folder created by "
            "`demo-t2v generate`."
        )
    fingerprint = hash_file(weights)[:16] if of_lora else compute_fingerprint(weights)
    entries: list[dict[str, Any]] = []
    for file, entry in manifest.items():
        settings = entry.get("settings", {})
        if of_lora:
            is_match = settings.get("lora_hash") == fingerprint
        else:
            is_match = entry.get("model_hash") == fingerprint and not settings.get("lora")
        if is_match and (outputs / file).exists():
            entries.append({**entry, "path": outputs / file, "settings": settings})
    if not entries:
        wanted = f"with only the LoRA {weights}" if of_lora else f"by {weights} without a LoRA"
        raise EvaluationError(
            f"{outputs} contains no videos generated {wanted}. Generate such videos first."
        )
    first = entries[0]["settings"]
    same = [entry for entry in entries if not find_differences(first, entry["settings"], SETTINGS)]
    return same[:MAX_SAMPLES]


def _select_sample_settings(
    samples: Sequence[Mapping[str, Any]], model: ModelInfo | None
) -> dict[str, Any]:
    """Return the samples' options without paths, hashes and the defaults of `model`, if known."""
    if not samples:
        return {}
    defaults = get_video_settings(model.resolve_config(InferenceConfig())) if model else {}
    defaults = {"negative_prompt": "", **defaults, "dtype": "float32", "lora_strength": 1.0}
    return {
        key: value
        for key, value in samples[0]["settings"].items()
        if key in SETTINGS and key not in _FILE_SETTINGS and value != get_setting(defaults, key)
    }
