"""Read the checkpoint states of earlier releases.

| Format | Release | Change |
|---|---|---|
| 1 | 0.1 | No `version`. `files` was added in 0.2 |
| 2 | 0.3 | `version` |
| 3 | 0.5 | The LoRA file, and `all_skipped` |
| 4 | 0.6 | `sources`, `model`, `finished` and `precision`. `keeps` was added in 0.24 |
| 5 | 0.29 | The run's `settings.json` replaces `keeps` |
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import NewerFormatError
from demo_t2v.core.run_folder import DEEPSPEED_STATE, OPTIMIZER_STATE, RAW_WEIGHTS

CHECKPOINT_FORMAT: Final = 5


def upgrade_state(checkpoint: Path, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a `state.json` with today's fields. The file is not changed.

    Raises NewerFormatError if a newer release wrote the checkpoint.
    """
    if (version := stored.get("version", 1)) > CHECKPOINT_FORMAT:
        raise NewerFormatError(checkpoint, version, CHECKPOINT_FORMAT)
    optimizer_file = DEEPSPEED_STATE if stored["kind"].startswith("ZeRO") else OPTIMIZER_STATE
    state: dict[str, Any] = {"files": [RAW_WEIGHTS, optimizer_file], "finished": False}
    state |= dict.fromkeys(("precision", "sources", "model")) | dict(stored)
    if "sources" in stored:
        state["sources"] = {key: _rename_tiny(item) for key, item in stored["sources"].items()}
    state["kept_by"] = {}
    for key in ("keep_last", "keep_every"):
        with suppress(LookupError, TypeError, ValueError):  # the checkpoint is usable without it
            state["kept_by"][key] = int(stored["keeps"][key][0])
    return state


def _rename_tiny(source: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the version to the built-in `tiny`, which only 0.6 recorded without one."""
    is_built_in = source["folder"].replace("\\", "/").endswith("assets/tiny/model")
    return {**source, "name": "tiny-0.6"} if source["name"] == "tiny" and is_built_in else source
