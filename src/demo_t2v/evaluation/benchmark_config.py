"""Benchmark configs ("protocols"): YAML files with every setting that affects the results."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import AfterValidator, BeforeValidator, Field

from demo_t2v.config import InferenceConfig, Option, StrictConfig, canonicalize_keys, load
from demo_t2v.config.field_types import OptionalPath, PathOrName, none_if_off
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.core.errors import ConfigError, EvaluationError
from demo_t2v.core.limits import MAX_FRAMES

FIXED: Final = frozenset(("prompt", "infer_dataset", "out", "seed", "num_frames", "fps", "format"))
"""`InferenceConfig` options that are controlled by the benchmark config."""
_Count = Annotated[int, Field(ge=1)]
_OptionalName = Annotated[PathOrName | None, BeforeValidator(none_if_off)]


def _check_name(name: str) -> str:
    if not re.fullmatch(r"[a-z0-9][a-z0-9.-]*", name):
        raise ValueError(
            "The benchmark name must contain only lowercase letters, digits, dots and dashes, but "
            f"got {name[:40]!r}."
        )
    return name


class Benchmark(StrictConfig):
    """The prompts, generation settings and reference videos that define a benchmark."""

    name: Annotated[str, AfterValidator(_check_name)]
    """Benchmark name, used in results and folder names. May contain a-z, 0-9, dots and dashes."""
    version: _Count
    """Increment this when the benchmark changes. Different versions are not comparable."""
    prompts: Annotated[
        OptionalPath,
        Option(
            "Prompt file as for generate, or MSR-VTT or WebVid annotations.",
            metavar=PathMetavar("FILE"),
        ),
    ] = None
    num_prompts: _Count | None = None
    """Expected number of prompts. A prompt file with a different number of prompts is rejected."""
    subset: _Count | None = None
    """Use this many of the prompt file's video IDs, and only their real videos. A hash selects the
    same IDs on every machine."""
    max_prompts: Annotated[
        _Count | None, Option("Use only the first N prompts, for a quick trial (default: all).")
    ] = None
    sprite_score: bool = False
    """Use the built-in prompts of the sprites dataset and compute the sprite score."""
    repeats: Annotated[
        _Count,
        Option("Videos per prompt, each with a different seed.", default="set by the benchmark"),
    ] = 1
    fixed_classes: bool = False
    """The prompts are fixed classes, as in UCF-101, so intervals resample within each prompt."""
    seed: Annotated[
        int, Field(ge=0, lt=2**63), Option("Base seed from which each video's seed is derived.")
    ] = 0
    num_frames: Annotated[
        Annotated[int, Field(ge=1, le=MAX_FRAMES)] | None,
        Option("Frames per video (default: set by the benchmark, or else by the model).", "frames"),
    ] = None
    fps: Annotated[
        int,
        Field(ge=1, le=120),
        Option(
            "Frame rate of generated videos and, without consecutive_frames, of real clips.",
            default="set by the benchmark",
        ),
    ] = 8
    negative_prompt: str | None = None
    """Negative prompt for all DEMO-type models. Wan and LTX keep their own. `--negative` overrides
    the prompt for any model."""
    consecutive_frames: bool = False
    """Use the first frames of each real video as they are stored, instead of sampling at `fps`."""
    resolution: Annotated[
        Annotated[int, Field(ge=8, le=8192)] | None,
        Option(
            "Resize and crop all videos to this size in pixels (default: set by the benchmark, or "
            "else no resizing)."
        ),
    ] = None
    real: Annotated[
        OptionalPath,
        Option(
            "Folder of real videos. Clips start at the first frame of each video or range. "
            "Requires `resolution`.",
            metavar=PathMetavar("FOLDER"),
        ),
    ] = None
    time_columns: str | None = None
    """Columns with the time ranges in the table of `real`, as in training (`--time-columns`).
    Default: `none` for the built-in benchmarks, and otherwise columns with known names."""

    def resolve_time_columns(self) -> str | None:
        """Return `time_columns`, or its default for this benchmark."""
        # The annotations of the standard datasets have the times of the uncut sources.
        return self.time_columns or ("none" if self.name in list_builtin_benchmarks() else None)


class FeatureExtractorConfig(StrictConfig):
    """Feature extractors for the metrics. Metrics whose extractor is None are skipped."""

    clip: Annotated[
        _OptionalName,
        Option(
            "CLIP model for CLIPSIM and temporal consistency.", metavar=PathMetavar("FOLDER|HUB_ID")
        ),
    ] = None
    dino: Annotated[
        _OptionalName,
        Option("DINOv2 model for subject consistency.", metavar=PathMetavar("FOLDER|HUB_ID")),
    ] = None
    raft: Annotated[
        OptionalPath,
        Option("torchvision RAFT weights for the flow metrics.", metavar=PathMetavar("FILE")),
    ] = None
    inception: Annotated[
        OptionalPath,
        Option(
            "torch-fidelity InceptionV3 weights for FID, KID and Inception Score.",
            metavar=PathMetavar("FILE"),
        ),
    ] = None
    clip_fid: Annotated[
        _OptionalName,
        Option("CLIP model for FID on CLIP features.", metavar=PathMetavar("FOLDER|HUB_ID")),
    ] = None
    i3d: Annotated[
        OptionalPath,
        Option(
            "I3D TorchScript file for FVD. Loading it executes its code.",
            metavar=PathMetavar("FILE|HUB_ID"),
        ),
    ] = None
    videomae: Annotated[
        _OptionalName, Option("VideoMAE model for FVD.", metavar=PathMetavar("FOLDER|HUB_ID"))
    ] = None
    image_frames: Annotated[
        _Count | None,
        Option("Frames per video used for FID, KID and Inception Score (default: all)."),
    ] = None
    feature_cache: Annotated[
        OptionalPath,
        Option(
            "Folder for the metric cache (benchmarks default to OUT/features).",
            metavar=PathMetavar("FOLDER"),
        ),
    ] = None


class BenchmarkConfig(FeatureExtractorConfig, Benchmark):
    """A benchmark config: the benchmark definition plus its feature extractors."""

    def find_changed_settings(self, file: Path) -> dict[str, Any]:
        """Return the settings that differ from the config in `file`, ignoring paths and models.

        Raises ConfigError if the file is not a valid benchmark config.
        """
        written: BenchmarkConfig = load(BenchmarkConfig, file)
        compared = Benchmark.model_fields.keys() - {"prompts", "real"} | {"image_frames"}
        current, original = (
            config.model_dump(mode="json", include=compared)
            | {"time_columns": config.resolve_time_columns()}
            for config in (self, written)
        )
        return {key: value for key, value in current.items() if value != original[key]}


OVERRIDABLE: Final = BenchmarkConfig.model_fields.keys() - {"negative_prompt"}
"""The keys whose overrides change the benchmark. Any other override is a generation option."""


def list_builtin_benchmarks() -> dict[str, Path]:
    """Map the names of the built-in benchmarks to their files.

    The files are in `configs/evaluation/`. An installed package uses its bundled copy.
    """
    bundled = ASSETS_FOLDER / "evaluation"
    folder = bundled if bundled.is_dir() else ASSETS_FOLDER.parents[2] / "configs" / "evaluation"
    return {file.stem: file for file in sorted(folder.glob("*.yaml"))}


def find_benchmark_config(source: str) -> Path:
    """Resolve a path, or a built-in benchmark name with or without `.yaml`, to a config file.

    Raises EvaluationError if there is no match.
    """
    if Path(source).is_file():
        return Path(source)
    builtin = list_builtin_benchmarks()
    found = builtin.get(source.removesuffix(".yaml"))
    if found is None:
        raise EvaluationError(
            f"{source} is neither a file nor a built-in benchmark. The built-in benchmarks are: "
            f"{', '.join(builtin)}."
        )
    return found


def load_benchmark_config(
    file: Path, overrides: Iterable[str] = (), options: Mapping[str, Any] | None = None
) -> BenchmarkConfig:
    """Load a benchmark config, applying `overrides` and `options` as `config.load` does.

    The prompt file is looked up in the working directory first, then next to the config. Raises
    ConfigError if the config is invalid.
    """
    protocol: BenchmarkConfig = load(BenchmarkConfig, file, overrides, options)
    prompts = protocol.prompts
    if prompts is not None and not prompts.exists() and (file.parent / prompts).is_file():
        return protocol.model_copy(update={"prompts": file.parent / prompts})
    return protocol


def split_overrides(overrides: Iterable[str]) -> tuple[list[str], list[str]]:
    """Split overrides into benchmark overrides and `InferenceConfig` overrides.

    Raises ConfigError for generation options that the benchmark controls.
    """
    benchmark: list[str] = []
    generation: list[str] = []
    for override in overrides:
        key = override.partition("=")[0].strip().partition(".")[0]
        (name, *_), _ = canonicalize_keys({key: [None, None]}, InferenceConfig)
        if name not in InferenceConfig.model_fields or key in OVERRIDABLE:
            benchmark.append(override)
        elif name in FIXED:
            keys = ", ".join(BenchmarkConfig.model_fields)
            raise ConfigError(
                f"`{key}` is controlled by the benchmark config and cannot be set directly. Use "
                f"one of these benchmark keys instead: {keys}"
            )
        else:
            generation.append(override)
    return benchmark, generation
