"""Store a run's metrics as JSON lines in `metrics.jsonl`."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from demo_t2v.core.atomic_io import append_line, atomic_write
from demo_t2v.core.messages import warn_once


def append_record(file: Path, record: dict[str, float]) -> None:
    """Append a record to the log.

    A failed write, for example on a full disk, warns once instead of raising an error.
    """
    try:
        append_line(file, json.dumps(record).encode())
    except OSError as error:
        warn_once(f"Could not append a record to {file}: {error.strerror}")


def read_records(file: Path) -> list[dict[str, float]]:
    """Read all intact records, skipping lines that a full disk or a crash left incomplete."""
    if not file.exists():
        return []
    records = []
    for line in file.read_bytes().splitlines():
        with suppress(ValueError):
            record = json.loads(line.decode())
            if isinstance(record, dict) and isinstance(record.get("step"), int | float):
                records.append(record)
    return records


def truncate_records(file: Path, step: int) -> None:
    """Remove the records after `step`, along with any incomplete lines."""
    kept = [record for record in read_records(file) if record["step"] <= step]
    content = "".join(f"{json.dumps(record)}\n" for record in kept).encode()
    if file.exists() and content != file.read_bytes():
        with atomic_write(file) as partial:
            partial.write_bytes(content)
