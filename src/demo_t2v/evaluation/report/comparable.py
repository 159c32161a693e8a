"""Check that results were computed with the same settings before comparing them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.messages import truncate_text
from demo_t2v.data.video.writing import BENCHMARK_ENCODING
from demo_t2v.evaluation.metrics.metric import is_fvd, split_variant_name
from demo_t2v.evaluation.report.columns import Column, name_columns
from demo_t2v.evaluation.report.metric_names import get_flow_version, remove_version_label
from demo_t2v.evaluation.results import EvaluationResults
from demo_t2v.evaluation.upgrades import do_readers_differ
from demo_t2v.inference.records import ENCODING

_SIZES: Final = ("frames", "height", "width", "fps")
_SAMPLING_KEYS: Final = ("frames", "fps", "resolution")
_MAX_NAMED_VIDEOS: Final = 3
_REMEDIES: Final = {
    "protocol": "Evaluate both with the same benchmark config.",
    "protocol version": "Evaluate both with the same benchmark config.",
    **dict.fromkeys(
        _SIZES, "Use the same --frames, --fps and --resolution to evaluate both again."
    ),
    "number of videos": "Use the same prompts and the same number of videos per prompt.",
    "prompts": "Use the same prompts and the same number of videos per prompt.",
    "hash of the real videos": "Use the same --real folder and time ranges to evaluate both again.",
}
"""The fix to suggest when a setting differs between results.

Settings that are not listed here get a generic suggestion.
"""


def collect_comparison_settings(results: EvaluationResults) -> dict[str, Sequence[Any]]:
    """Collect the recorded settings that must match for results to be comparable.

    Seeds, models and package versions are allowed to differ.
    """
    settings, rows = results.settings, results.videos
    sizes = {key: [row.get(key) or 0 for row in rows] for key in _SIZES}
    found: dict[str, Sequence[Any]] = {
        "protocol": [settings.get("protocol")],
        "protocol version": [settings.get("protocol_version")],
        **{key: [min(column) or None, max(column)] for key, column in sizes.items()},
        "number of videos": [len(rows)],
        "prompts": sorted(row.get("prompt", "") for row in rows),
        "hash of the real videos": [results.real_sha256],
    }
    for metric in results.metrics:
        if metric.figure:
            found |= {f"{metric.name}, {key}": [value] for key, value in metric.depends_on.items()}
    variants: dict[str, list[str]] = {}
    for metric_name, network in map(split_variant_name, results.estimates):
        if network:
            variants.setdefault(f"{remove_version_label(metric_name)} by", []).append(network)
    found |= {name: values for name, values in variants.items() if len(values) == 1}
    return {
        name: values for name, values in found.items() if None not in values and "" not in values
    }


def describe_settings_mismatch(
    one: EvaluationResults, other: EvaluationResults, size_remedy: str = ""
) -> str:
    """Describe the first mismatched setting and how to fix it, or return "" if all match.

    `size_remedy` replaces the advice for videos of other sizes, lengths or frame rates.
    """
    expected = collect_comparison_settings(one)
    if not _needs_equal_lengths(one, other):
        expected.pop("frames", None)
    if were_read_differently(one, other):  # shown side by side with a note, but not tested
        for name in ("frames", "fps", "protocol version"):
            expected.pop(name, None)
    names = [str(row.get("name")).lower() for row in (*one.videos, *other.videos)]
    # GIF timestamps can be off by up to 5 ms.
    rounding = 0.005 if any(name.endswith(".gif") for name in names) else 0
    for name, values in collect_comparison_settings(other).items():
        for actual, reference in zip(values, expected.get(name, values), strict=True):
            rounded = name == "fps" and round(abs(1 / actual - 1 / reference), 6) <= rounding
            if actual != reference and not rounded:
                remedy = _REMEDIES.get(name, "Use the same feature extractor and options for both.")
                if name in _SIZES:
                    remedy = size_remedy or _suggest_sampling(one, other, name, reference, actual)
                return (
                    f"Mismatch in {name} ({_format_truncated(actual)} vs. "
                    f"{_format_truncated(reference)}). {remedy}"
                )
    return _describe_row_mismatch(one, other)


def _suggest_sampling(
    one: EvaluationResults, other: EvaluationResults, key: str, reference: float, actual: float
) -> str:
    """Name two videos that differ in `key`, and the options that read both alike."""
    remedy = (
        f"{_REMEDIES[key]} For example, {_find_video(other, key, actual)} differs from "
        f"{_find_video(one, key, reference)}."
    )
    rows = (*one.videos, *other.videos)
    if key == "fps" and all(row.get("frames") for row in rows):
        clips = [(row["frames"], row["fps"]) for row in rows]
        remedy += " " + suggest_common_rate(clips, _both_have_fvd(one, other))
    return remedy


def _describe_row_mismatch(one: EvaluationResults, other: EvaluationResults) -> str:
    """Describe a difference between prompt files with the same prompts, or return ""."""
    hashes = [item.settings.get("prompts_sha256") for item in (one, other)]
    if all(isinstance(digest, str) for digest in hashes) and hashes[0] != hashes[1]:
        return (
            "Mismatch in the prompt files, for example in their motion column, IDs or order. "
            "Run the benchmark for both with the same file."
        )
    expected, found = _list_motions(one), _list_motions(other)
    for prompt, motions in found.items():
        if motions != expected.get(prompt, motions):
            return (
                f"Mismatch in the motion prompts of {_format_truncated(prompt)}. Generate both "
                "with the same prompt file."
            )
    return ""


def _list_motions(results: EvaluationResults) -> dict[str, set[str]]:
    """Map each prompt to the motion prompts that its rows have."""
    motions: dict[str, set[str]] = {}
    for row in results.videos:
        if "motion" in row:
            motions.setdefault(row.get("prompt", ""), set()).add(str(row["motion"]))
    return motions


def were_read_differently(one: EvaluationResults, other: EvaluationResults) -> bool:
    """Return True if a difference in a shared metric could come from reading the frames."""
    if not one.estimates.keys() & other.estimates.keys():
        return False
    if one.settings.get("consecutive_frames") != other.settings.get("consecutive_frames"):
        return True
    return do_readers_differ(one, other)


def describe_reading_differences(results: Sequence[EvaluationResults]) -> list[str]:
    """Return a note for each pair of results that cannot be tested against each other."""
    return [
        f"{one.subject} and {other.subject} are not tested against each other, because their "
        "frames may have been read differently. To compare their values, evaluate both with the "
        "same release and benchmark settings."
        for one, other in combinations(results, 2)
        if were_read_differently(one, other)
    ]


def _needs_equal_lengths(one: EvaluationResults, other: EvaluationResults) -> bool:
    """Return False if the shared metrics average over frames, so that lengths may differ."""
    if "role" in one.settings or _get_video_set_key(one) == _get_video_set_key(other):
        return True  # synthetic scores, or results that would share a column
    return _both_have_fvd(one, other)


def _both_have_fvd(one: EvaluationResults, other: EvaluationResults) -> bool:
    shared = one.estimates.keys() & other.estimates.keys()
    return any(map(is_fvd, shared))


def _find_video(results: EvaluationResults, key: str, value: float) -> str:
    """Name the first video whose `key` equals `value`."""
    row = next(row for row in results.videos if row.get(key) == value)
    return f"{row.get('name', 'a video')} in {results.subject}"


def describe_frame_counts(results: Sequence[EvaluationResults]) -> list[str]:
    """Return a note that names the videos of unusual length, or [] if all lengths are equal."""
    rows = [(item.subject, row) for item in results for row in item.videos if row.get("frames")]
    counts = Counter(row["frames"] for _, row in rows)
    if len(counts) < 2:
        return []
    usual, count = counts.most_common(1)[0]
    others = [
        f"{row.get('name', 'a video')} in {subject} has {row['frames']}"
        for subject, row in rows
        if row["frames"] != usual
    ]
    named = ", ".join(others[:_MAX_NAMED_VIDEOS])
    if len(others) > _MAX_NAMED_VIDEOS:
        named += ", and so on"
    return [f"Video lengths differ: {count} of {len(rows)} have {usual} frames, but {named}."]


def describe_encodings(results: Sequence[EvaluationResults]) -> list[str]:
    """Return a note if the results record different video encodings, or [] otherwise."""
    encodings = {item.subject: str(item.settings.get(ENCODING, "not recorded")) for item in results}
    if len(set(encodings.values())) < 2:
        return []
    listed = "; ".join(f"{subject}: {name}" for subject, name in encodings.items())
    note = f"The video encodings differ ({listed}), and compression affects the scores."
    benchmarks = [item.settings for item in results if item.settings.get("protocol")]
    if any(settings.get(ENCODING) != BENCHMARK_ENCODING for settings in benchmarks):
        note += " To get the same encoding, run the benchmark with a new --out folder."
    return [note]


def check_real_clips(files: Sequence[tuple[Path, EvaluationResults]]) -> None:
    """Raise EvaluationError if two results with a shared metric sampled real videos differently."""
    with_real = [(file, item) for file, item in files if item.real_sha256]
    for (first, one), (file, other) in combinations(with_real, 2):
        samplings = _format_sampling(other), _format_sampling(one)
        is_shared = one.estimates.keys() & other.estimates.keys()
        if is_shared and samplings[0] != samplings[1]:
            raise EvaluationError(
                f"{file} is not comparable with {first}: Mismatch in the sampling of the real "
                f"videos. {_REMEDIES['frames']} They used {' and '.join(samplings)}."
            )


def _format_sampling(results: EvaluationResults) -> str:
    """Format the options that trimmed and cropped both the real and the generated videos."""
    settings = results.settings
    if not settings.get("resolution"):
        return "whole videos"
    return " ".join(f"--{key} {_format_truncated(settings.get(key))}" for key in _SAMPLING_KEYS)


def merge_comparable_results(files: Iterable[tuple[Path, EvaluationResults]]) -> list[Column]:
    """Merge results for the same videos into one report column, and give each column a unique name.

    For example, the `evaluate videos` results and the VBench results for one folder share a column.

    Raises EvaluationError if the results are not comparable or contain the same metric twice for
    the same videos.
    """
    columns: list[tuple[Path, EvaluationResults]] = []
    for file, current in files:
        for first, other in columns:
            if difference := describe_settings_mismatch(other, current):
                raise EvaluationError(f"{file} is not comparable with {first}: {difference}")
        for number, (first, other) in enumerate(columns):
            if _get_video_set_key(current) != _get_video_set_key(other):
                continue
            roles = {result.settings.get("role", "model") for result in (current, other)}
            if roles != {"model"}:
                break  # baseline and real-clip results may recur across score files
            if not current.estimates.keys() & other.estimates.keys():
                columns[number] = first, _merge_results(other, current)
                break
            is_rescored = len({get_flow_version(current), get_flow_version(other)} - {0}) > 1
            is_rescored |= were_read_differently(current, other)
            if current.subject == other.subject and not is_rescored:
                raise EvaluationError(
                    f"{file} and {first} both contain results for {current.subject}. Pass only one "
                    "of them."
                )
        else:
            columns.append((file, current))
    return name_columns(columns)


def _get_video_set_key(results: EvaluationResults) -> list[Any]:
    """Return a value that identifies the set of evaluated videos."""
    if all(row.get("sha256") for row in results.videos):
        return sorted((str(row.get("name")), row["sha256"]) for row in results.videos)
    return [results.subject, results.settings.get("fingerprint"), *results.videos]


def _merge_results(one: EvaluationResults, other: EvaluationResults) -> EvaluationResults:
    """Combine two sets of results that contain different metrics for the same videos."""
    values = {row.get("name"): row for row in other.videos}
    estimates = one.estimates | other.estimates
    settings = {**other.settings, **one.settings}
    if "generation" in one.settings and "generation" in other.settings:
        settings["generation"] = {**other.settings["generation"], **one.settings["generation"]}
    return replace(
        one,
        settings=settings,
        notes=[*dict.fromkeys((*one.notes, *other.notes))],
        float32_retries=max(one.float32_retries, other.float32_retries),
        metrics=[
            metric
            for metric in (*one.metrics, *other.metrics)
            if metric.figure or metric.name not in estimates
        ],
        videos=[{**values[row.get("name")], **row} for row in one.videos],
        versions={**other.versions, **one.versions},
    )


def _format_truncated(value: Any) -> str:
    """Format a value, truncating it to 40 characters."""
    text = f"{value:g}" if isinstance(value, float) else " ".join(str(value).split())
    return truncate_text(text, 40)


def suggest_common_rate(clips: Sequence[tuple[int, float]], has_fvd: bool = False) -> str:
    """Suggest options that read clips, given as (frames, fps), at the same frame rate."""
    if has_fvd:
        return (
            "FVD depends on the number of frames, so keep --frames. Choose an --fps at which every "
            "video has that many frames, or move the shorter videos out of the folder."
        )
    rate = min(fps for _, fps in clips)
    seconds = min((frames - 1) / fps for frames, fps in clips)
    count = int(round(seconds * rate, 6)) + 1
    if count < 2:
        return f"Move away the videos that are too short for two frames at {rate:g} fps."
    return f"With `--frames {count} --fps {rate:g}`, all of these videos are read at one rate."
