"""Give each column of a report a unique name that reveals no local folder."""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from demo_t2v.config.inference import FILE_OPTIONS
from demo_t2v.core.file_names import compute_short_hash, get_public_name
from demo_t2v.core.messages import truncate_text
from demo_t2v.evaluation.generation_settings import NEGATIVE_PROMPT, shorten_source
from demo_t2v.evaluation.report.setting_notes import read_settings
from demo_t2v.evaluation.results import EvaluationResults, format_subject

_MAX_PROMPT_IN_NAME: Final = 20


@dataclass(frozen=True)
class Column(EvaluationResults):
    """The results in one column of a report, whose header is `subject`."""

    short_name: str = ""
    """The header without options. Several columns can share a short name."""
    runs: int = 0
    """The number of training runs that the column averages, or 0 if the report averages none."""


def name_columns(columns: Sequence[tuple[Path, EvaluationResults]]) -> list[Column]:
    """Name the columns. If two have the same name, the model hash or file name is appended."""
    shortened = _shorten_negative_prompts([results for _, results in columns])
    named = []
    names = [get_public_name(file.as_posix()) for file, _ in columns]
    keys = [(name, item.subject) for name, item in zip(names, shortened, strict=True)]
    for number, (key, results) in enumerate(zip(keys, shortened, strict=True), 1):
        source = key[0] if keys.count(key) == 1 else f"column {number}"
        suffix = _select_suffix(source, results, shortened)
        subject = f"{results.subject} ({suffix})" if suffix else results.subject
        name, options = results.split_subject()
        short_name = name if options else subject
        named.append(Column(**vars(replace(results, subject=subject)), short_name=short_name))
    return named


def _shorten_negative_prompts(results: Sequence[EvaluationResults]) -> list[EvaluationResults]:
    """Shorten the negative prompt in each column's name.

    If several columns record a negative prompt and all of these agree, their names omit it.
    """
    prompts = [read_settings(item).get(NEGATIVE_PROMPT) for item in results]
    recorded = [text for text in prompts if text is not None]
    is_shared = len(recorded) > 1 and all(text == recorded[0] for text in recorded)

    subjects = [item.split_subject() for item in results]
    named = {options[NEGATIVE_PROMPT] for _, options in subjects if NEGATIVE_PROMPT in options}
    starts = {text: truncate_text(" ".join(text.split()), _MAX_PROMPT_IN_NAME) for text in named}

    def shorten(text: str) -> str:
        is_unique = [*starts.values()].count(starts[text]) == 1
        return starts[text] if is_unique else f"{starts[text]} {compute_short_hash(text)[:8]}"

    renamed = []
    for item, prompt, (name, stored) in zip(results, prompts, subjects, strict=True):
        options = dict(stored)
        if is_shared and prompt is not None:
            options.pop(NEGATIVE_PROMPT, None)
        elif NEGATIVE_PROMPT in options:
            options[NEGATIVE_PROMPT] = shorten(options[NEGATIVE_PROMPT])
        renamed.append(
            replace(item, subject=format_subject(name, options), subject_options=options)
        )
    return renamed


def _select_suffix(
    name: str, results: EvaluationResults, all_results: Sequence[EvaluationResults]
) -> str:
    """Return the text that distinguishes columns of the same name, or "" if the name is unique."""
    fingerprints = [
        other.settings.get("fingerprint")
        for other in all_results
        if other.subject == results.subject
    ]
    if len(fingerprints) == 1:
        return ""
    distinct = None not in fingerprints and len({*fingerprints}) == len(fingerprints)
    return str(results.settings["fingerprint"][:8] if distinct else name)


def hide_local_paths(results: EvaluationResults) -> EvaluationResults:
    """Replace the paths of the model, its LoRAs and the real videos with their public names."""
    name, stored = results.split_subject()
    options = {
        key: str(shorten_source(_parse_list(text))) if key in FILE_OPTIONS else text
        for key, text in stored.items()
    }
    return replace(
        results,
        subject=format_subject(get_public_name(name), options),
        subject_options=options,
        real=results.real and get_public_name(results.real),
        settings=_hide_in_settings(results.settings),
    )


def _hide_in_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    hidden = {k: shorten_source(v) if k in FILE_OPTIONS else v for k, v in settings.items()}
    return {k: _hide_in_settings(v) if isinstance(v, Mapping) else v for k, v in hidden.items()}


def _parse_list(text: str) -> Any:
    """Parse the list of an option that was passed several times, or return any other text."""
    with suppress(ValueError, SyntaxError):
        if text.startswith("["):
            return ast.literal_eval(text)
    return text
