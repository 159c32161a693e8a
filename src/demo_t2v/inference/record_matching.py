"""Compare the manifest records of existing videos with the videos that a command requests."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import zip_longest
from pathlib import Path
from typing import Any

from demo_t2v.config.inference import CHOSEN_BY_PLANNER, IMPLIED_SETTINGS
from demo_t2v.core.messages import quote_value
from demo_t2v.inference.jobs import Job, join_motion_options
from demo_t2v.inference.manifest import get_record_settings

Mismatch = tuple[str, Any, Any]
"""A key, its recorded value and its requested value."""


def has_seed(entry: Mapping[str, Any], job: Job) -> bool:
    """Return True if a record has the job's seed, or no seed."""
    return entry.get("seed") in (None, job.seed)


def belongs_to_job(entry: Mapping[str, Any] | None, job: Job) -> bool:
    """Return True if there is a record, and it has the job's prompt and seed."""
    if entry is None or _with_lf(entry.get("prompt")) != _with_lf(job.prompt):
        return False
    return has_seed(entry, job)


def find_mismatch(
    job: Job,
    entry: Mapping[str, Any],
    settings: Mapping[str, Any],
    model: str,
    model_hash: str,
    former_hash: str,
) -> Mismatch | None:
    """Return the first field in which a record differs from the request, or None.

    The arguments after `entry` are the attributes of `OutputFolder` with the same names.
    """
    fields = {"prompt": job.prompt, "seed": job.seed}
    fields |= {"model": model, "model_hash": model_hash}
    if former_hash and entry.get("model_hash") == former_hash:
        fields["model_hash"] = former_hash
    recorded_settings = get_record_settings(entry)
    if job.row_seed is not None or "row_seed" in entry:  # the row's seed overrides --seed
        recorded_settings = {**recorded_settings, "seed": settings.get("seed")}
    omitted = {k: value for k, value in IMPLIED_SETTINGS.items() if k not in settings}
    for requested, recorded in (
        (fields, entry),
        (settings, recorded_settings),
        (omitted, recorded_settings),
        (
            _collect_conditioning(job.manifest_fields, settings),
            _collect_conditioning(entry, recorded_settings),
        ),
    ):
        for key, value in requested.items():
            exempt = (key, value) == ("dtype", "auto") or _has_same_hash(key, requested, recorded)
            exempt |= key in IMPLIED_SETTINGS and recorded.get(key) == CHOSEN_BY_PLANNER
            if _with_lf(recorded.get(key)) != _with_lf(value) and not exempt:
                return key, recorded.get(key), value
    return None


def assume_same_weights(entry: Mapping[str, Any], requested: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a record, and give it the requested hash of each model or LoRA with the same path."""
    recorded = {**get_record_settings(entry), "model": entry.get("model")}
    hashes = {
        f"{key}_hash": requested[f"{key}_hash"]
        for key, path in requested.items()
        if f"{key}_hash" in requested and _list_paths(path) == _list_paths(recorded.get(key))
    }
    if "model_hash" in hashes:  # the calibration belongs to the model
        hashes["speed_calibration"] = requested.get("speed_calibration")
    return {**entry, **hashes, "settings": recorded | hashes}


def _list_paths(value: Any) -> list[Path]:
    return [Path(str(path)).absolute() for path in (value if isinstance(value, list) else [value])]


def explain_mismatch(mismatch: Mismatch, besides_shift: Mismatch | None) -> str:
    """Say how an existing video was generated, and how to proceed.

    `besides_shift` is the first mismatch that remains if the recorded flow shift is requested.
    """
    if besides_shift and besides_shift[0] in ("height", "width", "image", "image_hash", "size"):
        mismatch = besides_shift  # name the cause, because the default shift follows the size
    key, recorded, requested = mismatch
    hint = ""
    if besides_shift is None:
        shift = recorded or "with the value in the model's scheduler config, usually 3"
        hint = f" To keep the earlier shift, pass --flow-shift {shift}."
    return (
        f"was generated with {key} {_describe_difference(recorded, requested)}. Pass --overwrite "
        f"or a different --out.{hint}"
    )


def count_moved_rows(
    jobs: Iterable[Job], missing: Iterable[Job], records: Iterable[Mapping[str, Any]]
) -> int:
    """Count the missing videos that were generated when their prompts were in other rows.

    A prompt without an ID uses its row number as the ID. Because the seed is derived from the ID,
    moving such a prompt changes its seed.
    """
    numbered = {(job.prompt, job.repeat) for job in missing if job.id.isdecimal()}
    if not numbered:
        return 0
    requested_rows = {(job.id, job.prompt) for job in jobs}
    moved = {
        (entry.get("prompt"), entry.get("repeat"))
        for entry in records
        if str(entry.get("id")).isdecimal()
        and (entry["id"], entry.get("prompt")) not in requested_rows
    }
    return len(moved & numbered)


def _collect_conditioning(entry: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Collect a video's prompts, input image and size from its manifest record.

    If the record has no motion prompt, negative prompt or size, the value in `settings` is used.
    """
    motion = join_motion_options(settings.get("motion"), settings.get("motion_prompt"))
    return {
        "motion": entry.get("motion") or motion,
        "negative_prompt": entry.get("negative_prompt") or settings.get("negative_prompt"),
        "substitute": entry.get("substitute"),
        "substitute_motion": entry.get("substitute_motion"),
        "image": entry.get("image"),
        "image_hash": entry.get("image_hash"),
        "size": list(entry.get("size") or (settings.get("height"), settings.get("width"))),
    }


def _describe_difference(recorded: Any, requested: Any) -> str:
    """Format two values as "A, not B", shortening long ones to the part where they first differ."""
    texts = [quote_value(_with_lf(value)) for value in (recorded, requested)]
    shared = next((i for i, (old, new) in enumerate(zip_longest(*texts)) if old != new), 0)
    if shared > 30 and max(map(len, texts)) > 60:
        texts = [f"{text[0]}...{text[shared - 20 :]}" for text in texts]
    return ", not ".join(text[:60] for text in texts)


def _has_same_hash(key: str, requested: Mapping[str, Any], recorded: Mapping[str, Any]) -> bool:
    """Return True if the requested and recorded model or LoRA have the same hash.

    Comparing hashes allows the same weights to be specified in different ways, such as `mine` and
    `mine/`.
    """
    known = requested.get(f"{key}_hash")
    return bool(known) and recorded.get(f"{key}_hash") == known


def _with_lf(value: Any) -> Any:
    """Normalize the line breaks of a prompt, which depend on where its file was checked out."""
    return value.replace("\r\n", "\n") if isinstance(value, str) else value
