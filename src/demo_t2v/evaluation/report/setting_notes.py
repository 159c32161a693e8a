"""Name the generation settings that differ between the columns of a report."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Final

from demo_t2v.backbones.specs import DEMO, WAN
from demo_t2v.config.inference import CHOSEN_BY_PLANNER, IMPLIED_SETTINGS, TRANSFORMERS
from demo_t2v.evaluation.generation_settings import (
    DEFAULT_NEGATIVE_PROMPT,
    NEGATIVE_PROMPT,
    format_setting,
    format_text,
)
from demo_t2v.evaluation.results import EvaluationResults
from demo_t2v.inference.jobs import join_motion_options
from demo_t2v.inference.records import (
    DEMO_FAMILY,
    OTHER_FAMILY,
    SETTINGS,
    identify_setting,
)

_UNSUPPORTED: Final = {
    DEMO_FAMILY: DEMO.unsupported_options,
    OTHER_FAMILY: WAN.unsupported_options,  # LTX lacks these too
}


def describe_setting_differences(
    results: Sequence[EvaluationResults], short_names: Sequence[str], has_length_note: bool
) -> list[str]:
    """Return notes on the generation settings that differ between the results that record them.

    Settings that divide the columns into the same groups share a note, so two columns get one.
    """
    columns = _read_comparable_settings(results)
    skipped = {"seed", "num_frames"} if has_length_note else {"seed"}
    by_division: dict[tuple[tuple[int, ...], ...], list[str]] = {}
    for key in (*SETTINGS, DEFAULT_NEGATIVE_PROMPT):
        groups: dict[Hashable, list[int]] = {}
        for index, settings in enumerate(columns):
            if key not in settings or key in skipped:
                continue
            if (value := identify_setting(settings, key)) is not None:
                groups.setdefault(value, []).append(index)
        if len(groups) > 1:
            by_division.setdefault(tuple(map(tuple, groups.values())), []).append(key)
    names = _format_names(short_names)
    notes = []
    for division, keys in by_division.items():
        sentences = ["Generation settings differ."]
        for group in division:
            values = [format_setting(columns[group[0]], key) for key in keys]
            subjects = " and ".join(names[index] for index in group)
            sentences.append(f"For {subjects}: {'; '.join(values)}.")
        notes.append(" ".join(sentences))
    return notes


def describe_models(results: Sequence[EvaluationResults], short_names: Sequence[str]) -> list[str]:
    """Return a note that names each column's model and LoRAs, unless the report already does."""
    settings = [read_settings(item) for item in results]
    do_loras_differ = len({identify_setting(s, "lora") for s in settings if "lora" in s}) > 1
    columns: dict[str, list[str]] = {}
    is_needed = False
    for item, own, name in zip(results, settings, _format_names(short_names), strict=True):
        if model := item.settings.get("model"):
            loras = [] if do_loras_differ else own.get("lora") or []  # these get their own note
            sources = [model, *([loras] if isinstance(loras, str) else loras)]
            is_needed |= any(str(source) not in item.subject for source in sources)
            text = " with the LoRA ".join(map(format_text, sources))
            columns.setdefault(text, []).append(name)
    if not is_needed:
        return []
    if [*map(len, columns.values())] == [len(results)]:
        return [f"Model: {next(iter(columns))}."]
    sentences = (f"For {' and '.join(names)}: {text}." for text, names in columns.items())
    return [" ".join(["Models.", *sentences])]


def have_same_weights(results: Sequence[EvaluationResults]) -> bool:
    """Return True if all results are known to come from one model, with the same LoRAs."""
    models = {item.settings.get("fingerprint") for item in results}
    settings = [read_settings(item) for item in results]
    keys = ("lora", "motion_word", *TRANSFORMERS)
    additions = {tuple(identify_setting(own, key) for key in keys) for own in settings}
    return None not in models and len(models) == len(additions) == 1


def _format_names(names: Sequence[str]) -> list[str]:
    """Number repeated names, and bracket all names if commas would blur where one ends."""
    if any("," in name for name in names):
        names = [f"[{name}]" for name in names]
    return [
        name if names.count(name) == 1 else f"{name} (column {number})"
        for number, name in enumerate(names, 1)
    ]


def _read_comparable_settings(results: Sequence[EvaluationResults]) -> list[dict[str, Any]]:
    """Return each column's settings, without those that only another column's model family has."""
    columns = [read_settings(item) for item in results]
    families = [str(item.settings.get("family")) for item in results]
    models = [item.settings.get("fingerprint") for item in results]
    shifted = [model for model, c in zip(models, columns, strict=True) if c.get("flow_shift")]
    for settings, family, model in zip(columns, families, models, strict=True):
        if _UNSUPPORTED.keys() <= set(families):
            for key in _UNSUPPORTED.get(family, ()):
                settings.pop(key, None)
        # Without a value, the model either has no shift or uses that of its scheduler.
        if settings.get("flow_shift") is None and (model is None or model not in shifted):
            settings.pop("flow_shift", None)
    return columns


def read_settings(results: EvaluationResults) -> dict[str, Any]:
    """Return the generation settings that the results' videos are known to have used."""
    stored = results.settings
    recorded = stored if "role" in stored else stored.get("generation")  # as in synthetic scores
    if not isinstance(recorded, Mapping) or not recorded.keys() & {*SETTINGS}:
        return {}
    mixed = stored.get("mixed_settings") or ()
    settings = {key: value for key, value in IMPLIED_SETTINGS.items() if key not in mixed}
    settings |= recorded
    if DEFAULT_NEGATIVE_PROMPT in stored:
        settings[DEFAULT_NEGATIVE_PROMPT] = stored[DEFAULT_NEGATIVE_PROMPT]
    if motion := settings.pop("motion", None):
        settings["motion_prompt"] = join_motion_options(motion, None)
    for key in IMPLIED_SETTINGS:
        if settings.get(key) == CHOSEN_BY_PLANNER:  # the videos exist, so it is no longer open
            settings[key] = True
    if settings.get(NEGATIVE_PROMPT) is None:
        settings.pop(NEGATIVE_PROMPT, None)
    dtypes = str(settings.pop("dtype", "auto")).split(", ")
    if results.float32_retries:  # these videos have their own note
        dtypes = [name for name in dtypes if name != "float32"]
    if dtypes not in ([], ["auto"]):
        settings["dtype"] = " and ".join(dtypes)
    return settings
