"""Remove the user's local folders from the results that a report shows."""

from __future__ import annotations

import ast
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from demo_t2v.config.inference import FILE_OPTIONS
from demo_t2v.core.file_names import get_public_name
from demo_t2v.evaluation.generation_settings import shorten_source
from demo_t2v.evaluation.results import EvaluationResults, format_subject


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
