"""The file names that a video may have in an output folder."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from demo_t2v.config.inference import get_flag, get_inference_options
from demo_t2v.core.file_names import compute_short_hash, slugify
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.manifest import ENCODING

_ID_LENGTH: Final = 40
_SLUG_LENGTH: Final = 60


class CandidateNames(NamedTuple):
    """A job's default file name, and the names with a suffix that it gets if that name is taken."""

    default: str
    with_seed: str
    with_hash: str
    """The name with a hash of the ID and prompt."""
    with_hash_and_seed: str
    unique: str
    """The name with a hash of everything that affects the video."""


def make_file_name(job: Job, format: str) -> str:  # noqa: A002
    """Return a file name for the job that is valid on every file system.

    For the `png` format, the result is the name of the folder that holds the frames.
    """
    return _make_stem(job) + _get_extension(format)


def list_candidate_names(job: Job, settings: Mapping[str, Any], model_hash: str) -> CandidateNames:
    """Return the candidate file names for a job in a folder with these settings."""
    stem = _make_stem(job)
    extension = _get_extension(settings["format"])
    hashed = f"{stem}-{compute_short_hash(f'{job.id}/{job.prompt}')[:8]}"
    seed = settings.get("seed", job.seed) if job.row_seed is None else job.row_seed
    with_seed = f"-seed-{seed}{extension}"
    # The dtype is excluded because it is `auto` until the model is loaded.
    fields = {
        **settings,
        "dtype": None,
        "job": job.manifest_fields,
        "model": model_hash,
    }
    fields.pop(ENCODING, None)  # benchmarks select it after the names are assigned
    unique = compute_short_hash(json.dumps(fields, sort_keys=True))
    return CandidateNames(
        stem + extension,
        stem + with_seed,
        hashed + extension,
        hashed + with_seed,
        f"{stem}-{unique}{extension}",
    )


def make_variant_name(name: str, format: str, key: str, value: Any) -> str:  # noqa: A002
    """Append the setting that distinguishes a video from the one that already has this name."""
    option = get_flag(key) if key in get_inference_options() else key.removesuffix("_hash")
    label = f"{option} {'default' if value is None else value}"
    extension = _get_extension(format)
    return f"{name.removesuffix(extension)}-{slugify(label, _ID_LENGTH)}{extension}"


def _make_stem(job: Job) -> str:
    return f"{slugify(job.id, _ID_LENGTH)}-{slugify(job.prompt, _SLUG_LENGTH)}-{job.repeat}"


def _get_extension(format: str) -> str:  # noqa: A002
    return "" if format == "png" else f".{format}"
