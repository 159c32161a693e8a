"""Write result files without destroying other results or the command's input."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.atomic_io import move_to_backup
from demo_t2v.core.errors import EvaluationError, UserError
from demo_t2v.evaluation.results import EvaluationResults, read_json, read_results, save_results
from demo_t2v.evaluation.upgrades import do_readers_differ

_METHOD: Final = (
    *("protocol", "protocol_version", "prompts_sha256", "fingerprint"),
    *("frames", "fps", "resolution", "consecutive_frames"),
)
"""The settings that distinguish two results for the same files."""
_log = logging.getLogger(__name__)


def check_output(out: Path, inputs: Iterable[Path | str | None]) -> None:
    """Raise EvaluationError if `out` is an input, or a file in one that holds no results.

    Such a file may be a video, a manifest, a table of captions or a model's config.
    """
    for path in (Path(source) for source in inputs if source):
        is_input = False
        with suppress(OSError, ValueError):  # a missing file, or a name on the Hub
            is_inside = out.is_file() and path.resolve() in out.resolve().parents
            is_input = out.samefile(path) or (is_inside and not _holds_results(out))
        if is_input:
            raise EvaluationError(f"--out {out} is an input of this command. Choose another --out.")


def _holds_results(file: Path) -> bool:
    with suppress(UserError):
        tree = read_json(file) if file.suffix.lower() == ".json" else None
        return isinstance(tree, dict) and bool({"metrics", "versions"} & tree.keys())
    return False


def replace_results(results: EvaluationResults, file: Path) -> None:
    """Save the results. A file with other results is moved to the backup folder first."""
    if not can_replace(results, file):
        _set_aside(file)
    save_results(results, file)


def can_replace(results: EvaluationResults, file: Path) -> bool:
    """Return True if `file` is missing, or has only scores that `results` has computed again."""
    if not file.exists():
        return True
    try:
        old = read_results(file)
    except UserError:
        return False
    metrics = {m.name: m.depends_on for m in results.metrics if m.figure}
    return (
        _identify_videos(old) == _identify_videos(results)
        and old.real_sha256 in ("", results.real_sha256)
        and all(old.settings.get(key) == results.settings.get(key) for key in _METHOD)
        and all(_as_json(metrics.get(m.name)) == m.depends_on for m in old.metrics if m.figure)
        and not do_readers_differ(old, results)
    )


def keep_other_results(tree: dict[str, Any], file: Path) -> None:
    """Move `file` to the backup folder unless it equals `tree`, apart from package versions."""
    with suppress(UserError):
        old = read_json(file)
        if isinstance(old, dict) and old | {"versions": 0} == _as_json(tree) | {"versions": 0}:
            return
    if file.exists():
        _set_aside(file)


def _identify_videos(results: EvaluationResults) -> list[Any]:
    """Identify the videos by their content or, if that is unknown, by their scores."""
    return [
        (row.get("name"), row.get("prompt"), row.get("sha256") or row) for row in results.videos
    ]


def _as_json(value: Any) -> Any:
    return json.loads(json.dumps(value))


def _set_aside(file: Path) -> None:
    _log.warning("Moved %s to %s, because it holds other results.", file, move_to_backup(file))
