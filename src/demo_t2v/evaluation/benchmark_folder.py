"""Name a benchmark run, and find the folder that already has its videos."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.file_names import slugify, sort_paths
from demo_t2v.core.messages import warn_once
from demo_t2v.evaluation.results import format_subject
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.request import build_manifest_settings, get_public_settings
from demo_t2v.weights.model import ModelInfo

NAME_LENGTH: Final = 40
NUMBERED_SUFFIX: Final = "-numbered"
"""Ends the name of the folder that has a copy of the videos for EvalCrafter."""


def select_video_folder(
    root: Path, model: ModelInfo, config: ResolvedConfig, default: ResolvedConfig, overwrite: bool
) -> tuple[dict[str, Any], Path]:
    """Return the options that differ from `default`, and the subfolder of `root` for the videos.

    The folder is named after the model and these options. The length and frame rate are appended
    if other videos have taken that name. Unless `overwrite` is set, a folder that was started with
    other paths to the same weights is preferred to a new folder.
    """
    expected = get_public_settings(default)
    options = {k: v for k, v in get_public_settings(config).items() if v != expected.get(k)}
    settings = build_manifest_settings(config, model)
    hashes = {key: settings[f"{key}_hash"] for key in options if f"{key}_hash" in settings}

    def list_names(label: str) -> tuple[Path, Path]:
        name = f"{slugify(label, NAME_LENGTH)}-{model.fingerprint[:8]}"
        return root / name, root / f"{name}-{config.num_frames}-frames-{config.fps}-fps"

    own = list_names(format_subject(model.public_name, options))
    others = [] if overwrite else sort_paths(root.glob(f"*-{model.fingerprint[:8]}*"))
    for folder in dict.fromkeys((*own, *others)):
        for entry in read_manifest(folder).values():
            stored = entry.get("settings", {})
            if (stored.get("num_frames"), stored.get("fps")) != (config.num_frames, config.fps):
                continue
            if folder in own:
                return options, folder
            paths = {key: stored[key] for key in hashes if stored.get(f"{key}_hash") == hashes[key]}
            names = list_names(format_subject(entry.get("model", ""), options | paths))
            if len(paths) == len(hashes) and folder in names:
                warn_once(f"Reusing the videos in {folder}, which come from the same weights.")
                return options, folder
    return options, own[1] if read_manifest(own[0]) else own[0]
