"""The manifest of an output folder: a JSON Lines file with one record per finished video.

If the manifest has several records for the same video file, the last record takes precedence. Lines
truncated by a crash are ignored.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError

from demo_t2v.core.errors import UserError
from demo_t2v.inference.records import RECORD_VERSION, VideoRecord
from demo_t2v.inference.upgrades import upgrade_record

MANIFEST: Final = "manifest.jsonl"


def read_manifest(folder: Path, file: str = "") -> dict[str, VideoRecord]:
    """Return the latest record of each video in `folder`, or only of `file`, keyed by file name.

    Raises:
        OSError: If the manifest cannot be read.
        UserError: If a newer release wrote the manifest.
    """
    try:
        stream = (folder / MANIFEST).open("rb")
    except (FileNotFoundError, NotADirectoryError):
        return {}
    records = {}
    name = file.encode(errors="replace")
    with stream:
        for fields in (_parse_line(line) for line in stream if name in line):
            if "file" not in fields or file not in ("", fields["file"]):
                continue
            if "settings_hash" in fields and fields.get("version", 0) > RECORD_VERSION:
                raise UserError(
                    f"The {MANIFEST} of {folder} was written by a newer release. Upgrade "
                    "demo-t2v, or use another folder."
                )
            records[fields["file"]] = upgrade_record(fields)
    return records


def _parse_line(line: bytes) -> dict[str, Any]:
    """Parse a line without the fields of the wrong type, which another tool may have written."""
    try:
        fields = json.loads(line)
    except ValueError:
        return {}
    if not isinstance(fields, dict):
        return {}
    if type(fields.get("id")) in (int, float):
        fields["id"] = str(fields["id"])
    try:
        _get_validator().validate_python(fields, strict=True)
    except ValidationError as error:
        # Without `settings_hash`, an incomplete record does not pass for one of `generate`.
        invalid = {"settings_hash", *(key for item in error.errors() for key in item["loc"][:1])}
        return {key: value for key, value in fields.items() if key not in invalid}
    return fields


@cache
def _get_validator() -> TypeAdapter[VideoRecord]:
    return TypeAdapter(VideoRecord)
