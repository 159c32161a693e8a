"""Evaluation results and their JSON files, which record the settings of each metric."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Final, TypeVar

from pydantic import TypeAdapter
from rich.console import Group
from rich.table import Table
from rich.text import Text

from demo_t2v.core import text_files
from demo_t2v.core.atomic_io import atomic_write, move_to_backup
from demo_t2v.core.errors import EvaluationError, NewerFormatError, UserError
from demo_t2v.core.file_names import format_relative_path
from demo_t2v.core.messages import inform
from demo_t2v.data.clips.frame_folders import natural_sort
from demo_t2v.evaluation.metrics.metric import Better
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.upgrades import (
    FORMAT,
    READER_KEY,
    READER_RELEASE,
    do_readers_differ,
    upgrade_results,
)

T = TypeVar("T")
_LABELS: Final = {
    "sides a second": "frame sizes per second",
    "visible": "fraction of pixels compared",
    "largest share of the flow": "fraction of fastest pixels",
    "threshold in sides": "threshold in frame sizes",
    "frames a second": "fps",
    "moving pairs a frame": "minimum fraction of moving frames",
}
"""Display labels for stored keys that do not explain themselves."""
_ROUNDING_ERROR: Final = 1e-12
_STRING_FIELDS: Final = ("name", "prompt", "sha256")
_NUMERIC_FIELDS: Final = ("frames", "height", "width", "fps")
_PACKAGES: Final = (
    *("demo-t2v", "torch", "numpy", "diffusers", "transformers", "av"),
    *("torchvision", "torch-fidelity"),  # for RAFT and FID, if installed
)
_METHOD: Final = (
    *("protocol", "protocol_version", "prompts_sha256", "fingerprint"),
    *("frames", "fps", "resolution", "consecutive_frames"),
)
"""The settings that distinguish two results for the same files."""


@dataclass(frozen=True)
class MetricResult:
    """A metric's aggregate value, or the reason why it was not computed."""

    name: str
    figure: Estimate | None
    depends_on: Mapping[str, Any]
    not_computed: str = ""
    better: Better = ""
    """The direction in which the metric improves, or "" if neither direction is better."""
    missing_option: str = ""
    """The flag, such as `--real`, without which the metric could not be computed."""


@dataclass(frozen=True)
class EvaluationResults:
    """The evaluation results for one set of videos."""

    subject: str
    """Name of the evaluated model or folder, followed by any `subject_options`."""
    real: str
    """Folder of real videos, or "" if none was used."""
    settings: Mapping[str, Any]
    """Generation settings, such as frames, fps, resolution, seeds and the model fingerprint."""
    metrics: Sequence[MetricResult]
    videos: Sequence[Mapping[str, Any]]
    """One entry per video with its name, prompt, size and metric values."""
    versions: Mapping[str, str]
    folder: str = ""
    """Absolute path of the folder that the video names are relative to.

    The path is saved relative to the JSON file, so the folder and the file can be moved together.
    """
    real_sha256: str = ""
    """Hash of the sorted hashes of all real videos, or "" if no real videos were used."""
    notes: Sequence[str] = ()
    """Caveats that apply to all metrics, one sentence each."""
    subject_options: Mapping[str, str] = field(default_factory=dict)
    """The non-default generation options of a benchmark run, as they appear in `subject`."""
    float32_retries: int = 0
    """Number of videos that were generated again in float32 after an overflow."""
    format: int = FORMAT

    @property
    def estimates(self) -> dict[str, Estimate]:
        """The estimates of all computed metrics, by name."""
        return {metric.name: metric.figure for metric in self.metrics if metric.figure is not None}

    def split_subject(self) -> tuple[str, Mapping[str, str]]:
        """Return the subject's name and options. A subject renamed by hand has no options."""
        name = self.subject.removesuffix(format_subject("", self.subject_options))
        return name, self.subject_options if name != self.subject else {}


def sort_rows(results: EvaluationResults, order: Sequence[str] = ()) -> EvaluationResults:
    """Sort the videos by their names' positions in `order`, or else so that 2 precedes 10."""
    if not order:
        paths = natural_sort(Path(row["name"]) for row in results.videos)
        order = [path.as_posix() for path in sorted(paths, key=lambda path: path.parent.parts)]
    positions = {name: position for position, name in enumerate(order)}
    rows = sorted(results.videos, key=lambda row: positions.get(row["name"], len(order)))
    return replace(results, videos=rows)


def format_subject(name: str, options: Mapping[str, Any]) -> str:
    """Append generation options to a model's name, as in `tiny, height=32`."""
    return ", ".join([name, *(f"{key}={value}" for key, value in options.items())])


def get_package_versions() -> dict[str, str]:
    """Return the versions of Python, the frame reader and the packages that can affect results."""
    versions = {"python": platform.python_version(), READER_KEY: READER_RELEASE}
    for name in _PACKAGES:
        with suppress(PackageNotFoundError):
            versions[name] = version(name)
    return versions


def write_json(tree: Any, file: Path) -> None:
    """Write a JSON file atomically.

    Non-ASCII characters are escaped, which preserves file names that are not valid UTF-8. Raises
    OSError if the file cannot be written, and ValueError if `tree` contains non-finite numbers.
    """
    with atomic_write(file) as partial:
        partial.write_text(json.dumps(tree, indent=1, allow_nan=False) + "\n", encoding="ascii")


def read_json(file: Path) -> Any:
    """Read a JSON file that may have been edited by hand. Raises EvaluationError on failure."""
    return text_files.read_json(file, EvaluationError)


def parse_results(kind: type[T], file: Path, tree: Any) -> T | None:
    """Upgrade and validate the content of a result or score file. Returns None if it is invalid."""
    try:
        return TypeAdapter(kind).validate_python(upgrade_results(file, tree))
    except NewerFormatError:
        raise
    except (AttributeError, KeyError, TypeError, ValueError):
        return None


def save_results(results: EvaluationResults, file: Path) -> None:
    """Write the results to a JSON file atomically. Raises OSError on failure."""
    tree = asdict(results)
    if results.folder:
        parent, name = os.path.split(results.folder)  # the folder itself may be a symlink
        tree["folder"] = format_relative_path(Path(parent).resolve() / name, file.parent.resolve())
    write_json(tree, file)


def read_results(file: Path) -> EvaluationResults:
    """Read a file written by `save_results`. Raises UserError if it is invalid or newer."""
    tree = read_json(file)
    if not isinstance(tree, dict) or not {"format", "metrics"} <= tree.keys():
        raise EvaluationError(f"{file} is not a `demo-t2v evaluate` result file.")
    results = parse_results(EvaluationResults, file, tree)
    if results is None or not results.videos:
        raise EvaluationError(
            f"{file} contains incomplete or invalid results. Run the evaluation again."
        )
    types = dict.fromkeys(_STRING_FIELDS, str) | dict.fromkeys(
        (*_NUMERIC_FIELDS, *results.estimates), (int, float)
    )
    for row in results.videos:
        for key in types.keys() & row.keys():
            if not isinstance(row[key], types[key]):
                raise EvaluationError(
                    f"{file} has an invalid `{key}` value for a video: {json.dumps(row[key])}"
                )
    if not results.folder:
        return results
    return replace(results, folder=os.path.abspath(file.resolve().parent / results.folder))  # noqa: PTH100


def group_notes_by_text(texts: Iterable[tuple[str, str]]) -> list[str]:
    """Group (metric, text) pairs by text and format each group as `FID, KID: text`."""
    found: dict[str, dict[str, None]] = {}
    for metric, text in texts:
        found.setdefault(text, {})[metric] = None
    return [f"{', '.join(metrics)}: {text}" for text, metrics in found.items()]


def format_key(key: str) -> str:
    """Return the display label of a stored key, which may have the form `METRIC, KEY`."""
    metric, comma, name = key.rpartition(", ")
    return metric + comma + _LABELS.get(name, name)


def describe_missing_metrics(metrics: Iterable[MetricResult]) -> str:
    """Say in one line which metrics have no value and why, or return "" if all have one."""
    missing = [metric for metric in metrics if not metric.figure]
    reasons = group_notes_by_text(
        (metric.name, metric.not_computed) for metric in missing if not metric.missing_option
    )
    if options := dict.fromkeys(filter(None, (metric.missing_option for metric in missing))):
        reasons.insert(0, f"the metrics of {', '.join(options)}.")
    return f"Not computed: {' '.join(reasons)}" if reasons else ""


def drop_rounding_error(value: float) -> float:
    """Return 0 for a value that differs from 0 only by floating-point error."""
    return 0.0 if abs(value) < _ROUNDING_ERROR else value


def _format_value(value: float) -> str:
    return f"{drop_rounding_error(value):.4g}"


def build_results_table(results: EvaluationResults) -> Group:
    """Build a console table with each metric's value, 95% interval, video count and notes.

    Metrics that were not computed take one line below the table.
    """
    table = Table("metric", "value", "95% CI", "videos", "notes", title=results.subject)
    for metric in results.metrics:
        estimate = metric.figure
        if estimate is None:
            continue
        value = _format_value(estimate.value)
        interval = " to ".join(map(_format_value, estimate.interval or ()))
        notes = [f"{metric.better} is better"] if metric.better else []
        notes += [f"{format_key(k)}: {_format_value(v)}" for k, v in estimate.extra.items()]
        notes += estimate.notes
        table.add_row(metric.name, value, interval, str(estimate.count), "; ".join(notes))
    return Group(table, *format_missing_metrics(results.metrics))


def format_missing_metrics(metrics: Iterable[MetricResult]) -> list[Text]:
    """Return `describe_missing_metrics` as a console line that does not wrap, if there is one."""
    line = describe_missing_metrics(metrics)
    return [Text(line, overflow="ignore", no_wrap=True)] if line else []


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
    rows = sorted(results.videos, key=lambda row: row.get("name", ""))
    return [(row.get("name"), row.get("prompt"), row.get("sha256") or row) for row in rows]


def _as_json(value: Any) -> Any:
    return json.loads(json.dumps(value))


def _set_aside(file: Path) -> None:
    inform(f"Moved {file} to {move_to_backup(file)}, because it holds other results.")
