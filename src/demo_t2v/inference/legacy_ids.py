"""Recognize videos that were stored under a workbook ID such as `1.0`.

Before version 0.9, the number 1 became the ID `1.0` if another ID in the workbook was not an
integer. The ID determines a video's file name and seed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import Job, derive_video_seed
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.video_names import make_file_name

_GRID_COLUMN: Final = ", column "
_FLOAT_ID: Final = re.compile(rf"((?:^|^row |{_GRID_COLUMN})-?\d+)\.0(?=(-\d+)?($|{_GRID_COLUMN}))")
"""Matches `1.0`, also in a renamed duplicate (`1.0-2`) or a grid cell (`row 1.0, column 2.0`)."""


def convert_float_id(name: str) -> str:
    """Return the ID that a workbook row stored as `name` has today."""
    return _FLOAT_ID.sub(r"\1", name)


def restore_float_ids(
    jobs: Sequence[Job], folder: OutputFolder, config: InferenceConfig
) -> Sequence[Job]:
    """Give each job whose video is stored under a float ID that ID and its seed."""
    stored: dict[tuple[str, str, str], list[tuple[str, object, str]]] = {}
    for record in folder.read_records(name_part="-0-"):  # the slug of ".0"
        name = str(record.get("id"))
        if _FLOAT_ID.search(name):
            key = (convert_float_id(name), str(record.get("prompt")), str(record.get("repeat")))
            stored.setdefault(key, []).append((name, record.get("seed"), record["file"]))
    if not stored:
        return jobs
    requested = {job.id for job in jobs}
    names = {}
    seeds = {}  # keyed by the new seed, which all cells of a grid column share
    for job in jobs:
        base_seed = config.seed if job.row_seed is None else job.row_seed
        for name, stored_seed, file in stored.get((job.id, job.prompt, str(job.repeat)), ()):
            seed = derive_video_seed(base_seed, name.rpartition(_GRID_COLUMN)[2], job.repeat)
            if seed != stored_seed or name in requested:
                continue
            if folder.has_file(file) and not folder.has_file(make_file_name(job, config.format)):
                names[job] = name
                seeds[job.seed] = seed
    return [
        replace(job, id=names.get(job, job.id), seed=seeds.get(job.seed, job.seed)) for job in jobs
    ]
