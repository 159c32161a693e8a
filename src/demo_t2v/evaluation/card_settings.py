"""Select the training settings that a model card states, and check a config against them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_args

from demo_t2v.config import load
from demo_t2v.config.schema import iter_fields, set_dotted_key
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.messages import inform
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.evaluation.card_history import RunOutput, find_run_output
from demo_t2v.evaluation.card_losses import MotionBranch, drop_ignored_weights
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.info import LoraInfo
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig, TrainConfig
from demo_t2v.training.config.derived import STEP_FORMULAS
from demo_t2v.training.config.redaction import redact
from demo_t2v.training.config_record import (
    SCHEDULER_KEY,
    collect_settings,
    list_changes,
    read_recorded_config,
)
from demo_t2v.training.deepspeed_json import SCHEDULE_KEYS

_PUBLIC_TEXT_KEYS: Final = ("train_dataset.class", "negative_prompt")
"""The keys with free text that a card shows. The others hold paths, captions and column names."""
_LOCAL_PATH: Final = re.compile(r"[/\\]|(~[\w.-]*|\.\.)[/\\]|[A-Za-z]:[/\\]|file:/")
_DEEPSPEED_KEYS: Final = (
    *("batch_size", "mixed_precision", "grad_clip", "optimizer", "optimizer_args"),
    *("lr", "betas", "eps", "weight_decay", *SCHEDULE_KEYS),
)
"""The keys whose values a DeepSpeed JSON may replace."""
_EXPORT_KEYS: Final = ("negative_prompt", "model.sample_frames", "model.sample_size")
"""Keys that a finished run may change, because they set the model's sampling defaults."""
_SECTIONS: Final = ("lora", "distillation")
"""The sections that change the kind of training, even if all their keys are at their defaults."""


@dataclass(frozen=True)
class TrainingPhase:
    """Steps with the same settings. A phase after the first lists only what changed."""

    first_step: int
    settings: dict[str, Any]
    has_new_data: bool = False


@dataclass(frozen=True)
class TrainingSummary:
    """What a card says about the training of its weights."""

    phases: Sequence[TrainingPhase]
    step: int | None = None
    """The step of the weights in their run, or None if the settings are those of a config."""
    origin: str = ""
    """What the run started from, in Markdown, or "" if that was random or is unknown."""
    used_deepspeed: bool = False
    """True if a config's settings are incomplete, because its DeepSpeed JSON holds the rest."""


def summarize_training(
    folder: Path, lora: LoraInfo | None, config_file: Path | None
) -> TrainingSummary | None:
    """Describe the training of `lora`, or else of the model in `folder`.

    The run is looked up around `folder`, and then in the config's `log_dir`. If it is not found,
    the settings are those of the config, and without a config the result is None.

    Raises:
        UserError: If the config is invalid, or contradicts the run or the LoRA.
    """
    config: AnyTrainConfig | None = load(AnyTrainConfig, config_file) if config_file else None
    owner = RunFolder.containing(folder.resolve())
    output = find_run_output(folder, lora, owner.path if owner else folder.resolve().parent)
    remedy = "Remove --config, and the card takes the settings from the run."
    if config and not output and (output := find_run_output(folder, lora, config.log_dir)):
        remedy = f"These are the weights of {output.folder}, so give the config that run's values."
    if lora is None:
        branch = MotionBranch.from_model(folder)
    elif output:
        base = read_recorded_config(output.run).get("base")
        branch = MotionBranch.from_lora(lora, output.run, base)
    else:
        branch = MotionBranch.from_lora(lora, None, getattr(config, "base", None))
    if config is None:
        return _summarize_run(output, branch) if output else None
    if output:
        differences = [*_compare_with_run(config, output)]
    else:
        differences = [*_compare_with_lora(config, lora)] if lora else []
        remedy = "Pass the config that trained this LoRA, or remove --config."
    if differences:
        raise EvaluationError(
            f"{config_file} contradicts the training of {folder}: {', '.join(differences)}. "
            f"{remedy}"
        )
    if output:
        return _summarize_run(output, branch)
    inform(f"No run with these weights was found, so the card states {config_file} unverified.")
    values = drop_ignored_weights(_list_config_values(config), branch)
    if used_deepspeed := config.deepspeed_config is not None:
        values = {key: value for key, value in values.items() if not _is_deepspeed_key(key)}
    settings = _nest(_drop_defaults(values, type(config)), values)
    return TrainingSummary([TrainingPhase(1, settings)], used_deepspeed=used_deepspeed)


def _summarize_run(output: RunOutput, branch: MotionBranch) -> TrainingSummary:
    phases: list[TrainingPhase] = []
    for number, entry in enumerate(output.history):
        values = drop_ignored_weights(_select_public(entry.values, DenoiserTrainConfig), branch)
        custom = _drop_defaults(values, DenoiserTrainConfig)
        if number == 0:
            phases.append(TrainingPhase(entry.step + 1, _nest(custom, values)))
            continue
        previous = output.history[number - 1]
        old = drop_ignored_weights(_select_public(previous.values, DenoiserTrainConfig), branch)
        changed = {k: v for k, v in values.items() if (v != old[k] if k in old else k in custom)}
        hidden = list_changes(previous, entry).keys() - values.keys() - old.keys()
        has_new_data = any(key.startswith("train_dataset") for key in hidden)
        if changed or has_new_data:
            phases.append(TrainingPhase(entry.step + 1, _nest(changed, {}), has_new_data))
    return TrainingSummary(phases, output.step, _describe_origin(output.run))


def _describe_origin(run: RunFolder) -> str:
    recorded = read_recorded_config(run)
    if (recorded.get("lora") or {}).get("pretrained"):
        return "another LoRA"
    base = recorded.get("base")
    if base in (*BUILT_IN, *OFFICIAL_REPOSITORIES):
        return f"`{base}`"
    return "a pretrained model" if base else ""


def _compare_with_run(config: AnyTrainConfig, output: RunOutput) -> Iterator[str]:
    """Describe each value that the config sets, and that the weights' last step did not use."""
    trained = output.history[-1].values
    if config.task != trained["task"]:
        yield _describe_difference("task", config.task, trained["task"])
        return
    for section in _SECTIONS:
        if (is_set := getattr(config, section) is not None) != _has_section(trained, section):
            yield f"`{section}` is {'set, but was not' if is_set else 'missing, but was'} used"
    has_json = config.deepspeed_config or any(key.startswith(SCHEDULER_KEY) for key in trained)
    derived = {key: formula(config.num_steps) for key, formula in STEP_FORMULAS.items()}
    for key, value in _list_config_values(config).items():
        used = trained.get(key, value)
        if (
            value != used
            and key not in _EXPORT_KEYS
            and (key, value) not in derived.items()  # `auto` keeps its value in an extended run
            and not (has_json and _is_deepspeed_key(key))
            and (key, value) != ("num_steps", output.step)  # a stopped run was exported early
            and (key, value, used) != ("mixed_precision", "fp16", "no")  # a CPU uses float32
        ):
            yield _describe_difference(key, value, used)


def _compare_with_lora(config: AnyTrainConfig, lora: LoraInfo) -> Iterator[str]:
    """Describe where the config differs from what the LoRA's file records."""
    if not isinstance(config, DenoiserTrainConfig) or config.lora is None:
        yield "`lora` is missing, but was used"
        return
    if lora.ranks and config.lora.rank not in lora.ranks:
        yield _describe_difference("lora.rank", config.lora.rank, max(lora.ranks))
    if record := lora.record:
        if config.num_steps < record.step:  # a checkpoint has fewer steps
            yield _describe_difference("num_steps", config.num_steps, record.step)
        if not config.stills and config.num_frames != record.frames:
            yield _describe_difference("num_frames", config.num_frames, record.frames)


def _describe_difference(key: str, configured: Any, used: Any) -> str:
    return f"`{key}` is {json.dumps(configured)} instead of {json.dumps(used)}"


def _list_config_values(config: TrainConfig) -> dict[str, Any]:
    """Return the public values that a config sets and that affect the weights, by dotted key."""
    dumped = config.model_dump(mode="json", by_alias=True, exclude_unset=True)
    # The clips and the DeepSpeed JSON do not have to be on this machine.
    without_files = config.model_copy(update={"train_dataset": None, "deepspeed_config": None})
    return _select_public(collect_settings(without_files, dumped, 0).values, type(config))


def _select_public(values: Mapping[str, Any], kind: type[TrainConfig]) -> dict[str, Any]:
    """Drop paths, captions, a dataset's `args`, and the keys that a scheduler replaced."""
    hidden = {key for key, field in iter_fields(kind) if _is_free_text(field.annotation)}
    hidden = (hidden - {*_PUBLIC_TEXT_KEYS}) | {SCHEDULER_KEY}
    if _has_section(values, SCHEDULER_KEY):
        keeps_warmup = values.get(f"{SCHEDULER_KEY}.params.warmup_num_steps") == "auto"
        hidden |= {key for key in SCHEDULE_KEYS if not (keeps_warmup and key == "warmup_steps")}
    return {
        key: value
        for key, value in values.items()
        if (name := _remove_dataset_number(key)) not in hidden
        and not name.startswith("train_dataset.args.")
        and not (isinstance(value, str) and _LOCAL_PATH.match(value))
    }


def _is_free_text(annotation: Any) -> bool:
    return annotation in (str, Path) or any(map(_is_free_text, get_args(annotation)))


def _drop_defaults(values: Mapping[str, Any], kind: type[TrainConfig]) -> dict[str, Any]:
    tree = _nest(values, {})  # some defaults depend on other keys
    defaults = {
        key: json.dumps(
            field.get_default(call_default_factory=True, validated_data=tree), default=str
        )
        for key, field in iter_fields(kind)
        if not field.is_required() and key != "resolution"  # its default is that of the base model
    }
    return {
        key: value
        for key, value in values.items()
        if json.dumps(value) != defaults.get(_remove_dataset_number(key))
    }


def _nest(shown: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert dotted keys to a config's tree without credentials, with the sections in `values`."""
    tree: dict[str, Any] = {}
    for key in sorted(shown, key=lambda key: key != "task"):
        set_dotted_key(tree, key, shown[key])
    for section in _SECTIONS:
        if _has_section(values, section):
            tree.setdefault(section, {})
    if values and "0" in tree.get("train_dataset", ()):
        tree["train_dataset"] = [*tree["train_dataset"].values()]
    return {key: redact(value) for key, value in tree.items()}


def _has_section(values: Mapping[str, Any], section: str) -> bool:
    return any(key.startswith(f"{section}.") for key in values)


def _is_deepspeed_key(key: str) -> bool:
    return key.partition(".")[0] in _DEEPSPEED_KEYS


def _remove_dataset_number(key: str) -> str:
    return re.sub(r"^train_dataset\.\d+\.", "train_dataset.", key)
