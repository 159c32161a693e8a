"""Export videos for VBench (arXiv 2311.17982) and generate the commands that evaluate them.

VBench runs in a separate environment and expects videos named `{prompt}-{index}.mp4`. Unless it is
given a prompt file, VBench reads each prompt from the file name (see `get_prompt_from_filename` and
`--prompt_file` in Vchitect/VBench).
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final, Self

from pydantic import TypeAdapter

from demo_t2v.core.atomic_io import BACKUP_FOLDER, atomic_write
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.messages import quote_value
from demo_t2v.evaluation.errors import convert_read_errors
from demo_t2v.evaluation.generation_settings import apply_video_settings, build_family_setting
from demo_t2v.evaluation.results import read_json, write_json
from demo_t2v.evaluation.templates import render_template
from demo_t2v.evaluation.videos import FLOAT32_RETRY, VideoSource, check_min_frames
from demo_t2v.inference.outputs import MANIFEST, read_manifest
from demo_t2v.inference.records import find_differences

VERSION: Final = "0.1.5"
"""The VBench version whose names and file formats we follow."""
FLICKERING: Final = "temporal_flickering"
DIMENSIONS: Final = (
    *("subject_consistency", "background_consistency", FLICKERING, "motion_smoothness"),
    *("dynamic_degree", "aesthetic_quality", "imaging_quality", "object_class"),
    *("multiple_objects", "human_action", "color", "spatial_relationship", "scene"),
    *("temporal_style", "appearance_style", "overall_consistency"),
)
CUSTOM: Final = (
    *("subject_consistency", "background_consistency", "motion_smoothness", "dynamic_degree"),
    *("aesthetic_quality", "imaging_quality"),
)
"""Dimensions that VBench supports for custom prompts."""
DETECTRON: Final = frozenset(("object_class", "multiple_objects", "color", "spatial_relationship"))
"""Dimensions that need detectron2, which VBench does not install."""
VIDEOS: Final = "videos"
"""Name of the video subfolder.

The subfolder must contain only videos, because VBench infers the video file extension from an
arbitrary file in the folder.
"""
CASE_VARIANTS: Final = "case-variants"
"""Name of the subfolder for videos whose names collide on a case-insensitive file system.

VBench has both "a fantasy landscape" and "A fantasy landscape", and requires the exact names. The
printed script copies these videos into place on the machine that runs VBench.
"""
PROMPTS: Final = "prompts.json"
"""Name of the file that maps video names to prompts, for `vbench evaluate --prompt_file`."""
EXPORT: Final = "export.json"
"""Name of the file that stores the video metadata needed to import VBench's results."""
# Characters that some file systems do not allow in file names.
_FORBIDDEN_CHARACTERS: Final = re.compile('[\x00-\x1f\x7f<>:"/\\\\|?*\ud800-\udfff]')


@dataclass(frozen=True)
class PromptCoverage:
    """Statistics on how completely the exported videos cover the prompts of one dimension."""

    prompts: int
    """Number of prompts in the dimension."""
    incomplete: int
    """Number of prompts with too few videos."""
    first: str
    """The first prompt with too few videos, or "" if there is none."""
    videos: int
    """Number of videos that VBench will evaluate."""


@dataclass(frozen=True)
class _SuiteEntry:
    prompt_en: str
    dimension: list[str]


@dataclass(frozen=True)
class PromptSuite:
    """The prompts of each dimension, as listed in VBench's `VBench_full_info.json`."""

    prompts: Mapping[str, Sequence[str]]

    @classmethod
    def read(cls, file: Path) -> Self:
        """Parse `VBench_full_info.json`. Raises EvaluationError if the file is invalid."""
        prompts: dict[str, list[str]] = {}
        problem = f"{file} is not a valid VBench_full_info.json file."
        for entry in validate_json(list[_SuiteEntry], read_json(file), problem):
            for dimension in entry.dimension:
                check_dimension(dimension, file)
                prompts.setdefault(dimension, []).append(entry.prompt_en)
        return cls(prompts)

    def count_videos(self, prompt: str) -> int:
        """Return how many videos VBench evaluates for a prompt (0 if it is not in the suite)."""
        limits = (
            get_videos_per_prompt(name)
            for name, prompts in self.prompts.items()
            if prompt in prompts
        )
        return max(limits, default=0)

    def compute_coverage(self, videos: Counter[str]) -> dict[str, PromptCoverage]:
        """Compute each dimension's coverage, given the number of videos per prompt."""
        found = {}
        for dimension in DIMENSIONS:
            if dimension not in self.prompts:
                continue
            prompts, required = self.prompts[dimension], get_videos_per_prompt(dimension)
            missing = [prompt for prompt in prompts if videos[prompt] < required]
            measured = sum(min(videos[prompt], required) for prompt in prompts)
            example = missing[0] if missing else ""
            found[dimension] = PromptCoverage(len(prompts), len(missing), example, measured)
        return found


@dataclass(frozen=True)
class VBenchExport:
    """Videos exported for VBench, all generated by the same model with the same settings."""

    folder: str
    """Absolute path of the source folder."""
    model: str
    model_hash: str
    settings: Mapping[str, Any]
    videos: Sequence[Mapping[str, Any]]
    """One entry per video, as in result files, plus its VBench `file` name and `index`."""
    coverage: Mapping[str, PromptCoverage]
    """Coverage of VBench's standard prompts by dimension. Empty for custom prompts."""
    family: str = ""
    """The model family, as in result files."""


def get_videos_per_prompt(dimension: str) -> int:
    """Return the number of videos per prompt that VBench uses for a dimension.

    The temporal flickering dimension needs 25 videos, because VBench's static filter discards some
    of the videos. See `prompts/README.md` in Vchitect/VBench.
    """
    return 25 if dimension == FLICKERING else 5


def format_video_name(prompt: str, index: int) -> str:
    """Build the VBench file name for a prompt and sample index.

    If the prompt is not a valid file name, invalid characters become "_", the name is truncated to
    255 bytes, and a hash keeps it unique. All of VBench's standard prompts are valid file names.
    """
    suffix = f"-{index}.mp4"
    stem = _FORBIDDEN_CHARACTERS.sub("_", prompt)
    max_bytes = 255 - len(suffix)  # byte limit of common file systems
    if stem != prompt or len(stem.encode()) > max_bytes:
        digest = "~" + hashlib.sha256(prompt.encode("utf-8", "surrogatepass")).hexdigest()[:12]
        stem = stem.encode()[: max_bytes - len(digest)].decode("utf-8", "ignore") + digest
    return stem + suffix


def parse_video_name(name: str) -> tuple[str, int]:
    """Parse a video name into (prompt, index) as VBench does. The index is -1 if absent."""
    stem = PurePosixPath(name).stem
    prompt, dash, index = stem.rpartition("-")
    return (prompt, int(index)) if dash and index.isdecimal() else (stem, -1)


def export_videos(
    folder: Path,
    out: Path,
    suite: PromptSuite | None = None,
    on_video: Callable[[], None] | None = None,
) -> VBenchExport:
    """Hard-link or copy the videos in `folder` to a new folder `out`, named as VBench expects.

    The videos of each prompt are numbered in seed order.

    Raises:
        EvaluationError: If the manifest is missing, mixes models or settings, or repeats a prompt
            and seed, or if a video is missing or cannot be decoded.
        UserError: If `out` already exists.
    """
    entries = _read_manifest_entries(folder)
    records = [entry for _, entry in entries]
    settings = apply_video_settings(_find_common_settings(records, folder / MANIFEST), records)
    coverage = (
        suite.compute_coverage(Counter(entry["prompt"] for _, entry in entries)) if suite else {}
    )
    if suite and not any(stats.videos for stats in coverage.values()):
        raise EvaluationError(
            f"{folder} contains none of VBench's standard prompts. Remove --full-info to "
            "evaluate the videos with custom prompts."
        )
    with atomic_write(out, new_folder=True) as partial:
        (partial / VIDEOS).mkdir()
        videos = []
        for index, entry in entries:
            videos.append(_export_video(folder, entry, index, partial / VIDEOS))
            if on_video:
                on_video()
        _, first = entries[0]
        model, model_hash = (str(first.get(key, "")) for key in ("model", "model_hash"))
        family = build_family_setting(records).get("family", "")
        export = VBenchExport(
            str(folder.absolute()), model, model_hash, settings, videos, coverage, family
        )
        # Write ASCII, because VBench reads this file with the locale's default encoding.
        write_json({row["file"]: row["prompt"] for row in videos}, partial / PROMPTS)
        write_json(asdict(export), partial / EXPORT)
    return export


def _read_manifest_entries(folder: Path) -> list[tuple[int, dict[str, Any]]]:
    """Read the manifest as (index, entry) pairs, numbering each prompt's videos by seed.

    Raises EvaluationError if the videos cannot be evaluated as the output of a single model.
    """
    manifest = folder / MANIFEST
    with convert_read_errors(manifest):
        replaced = {file.name for file in folder.glob(f"{BACKUP_FOLDER}/*/*")}
        entries = [
            dict[str, Any](entry)
            for name, entry in read_manifest(folder).items()
            if name not in replaced or (folder / name).exists()
        ]
    if not entries:
        raise EvaluationError(
            f"{manifest} is missing or empty. Pass a folder created by `demo-t2v generate`."
        )
    first = entries[0]
    by_prompt: dict[str, dict[int, dict[str, Any]]] = {}
    for entry in entries:
        name, prompt, seed = (entry.get(key) for key in ("file", "prompt", "seed"))
        if not isinstance(prompt, str) or not isinstance(seed, int):
            raise EvaluationError(f"{manifest} does not record a valid prompt and seed for {name}.")
        if entry.get("model_hash") != first.get("model_hash"):
            raise _make_mismatch_error(first, entry, "model_hash", manifest)
        other = by_prompt.setdefault(prompt, {}).setdefault(seed, entry)
        if not (folder / other["file"]).exists():  # it may have been replaced under another name
            by_prompt[prompt][seed] = entry
        elif other is not entry:
            raise EvaluationError(
                f"{folder}: {other['file']} and {name} have the same prompt and seed. VBench "
                "requires a different seed for each video."
            )
    return [
        (index, by_seed[seed])
        for by_seed in by_prompt.values()
        for index, seed in enumerate(sorted(by_seed))
    ]


def _find_common_settings(entries: Sequence[Mapping[str, Any]], manifest: Path) -> dict[str, Any]:
    """Return the settings that the videos share, or raise EvaluationError if they differ.

    The seed may differ, and so may the dtype of a video that a benchmark retried in float32.
    """
    records = [(entry, entry.get("settings") or {}) for entry in entries]
    first, expected = min(records, key=lambda record: FLOAT32_RETRY in record[1])
    common = dict(expected)
    for entry, settings in records:
        different = set(find_differences(expected, settings, [*(expected | settings)]))
        allowed = {"seed", "dtype", FLOAT32_RETRY} if FLOAT32_RETRY in settings else {"seed"}
        if different - allowed:
            raise _make_mismatch_error(first, entry, min(different - allowed), manifest)
        if "seed" in different:
            common.pop("seed", None)
    return common


def _make_mismatch_error(
    first: Mapping[str, Any], other: Mapping[str, Any], key: str, manifest: Path
) -> EvaluationError:
    return EvaluationError(
        f"{first['file']} and {other['file']} have different `{key}` values in {manifest}. "
        "Generate all videos with the same model and settings in a new folder."
    )


def _export_video(
    folder: Path, entry: Mapping[str, Any], index: int, target: Path
) -> dict[str, Any]:
    """Validate a video and link or copy it into `target`. Raises EvaluationError on failure."""
    name, prompt = entry["file"], entry["prompt"]
    path, exported = folder / name, target / format_video_name(prompt, index)
    if path.suffix.lower() != ".mp4":
        raise EvaluationError(
            f"VBench requires MP4 files, but got {path}. Generate the videos in a new folder with "
            "`demo-t2v generate ... --format mp4 --out FOLDER`."
        )
    video = VideoSource(name, path, prompt, seed=entry["seed"], record=entry)
    clip = video.read()
    check_min_frames(clip, 2)
    if entry.get("sha256") not in (None, video.sha256):
        raise EvaluationError(
            f"{path} does not match its checksum in {MANIFEST}. The file has changed since it was "
            "generated."
        )
    variant = 0
    while exported.exists():
        if exported.name in (file.name for file in exported.parent.iterdir()):
            raise EvaluationError(
                f"Cannot export {path} because another video was already exported as "
                f"{quote_value(exported.name)}. Change one of the two prompts."
            )
        variant += 1
        exported = target.with_name(CASE_VARIANTS) / str(variant) / exported.name
    exported.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(path.resolve(), exported)
    except OSError:
        shutil.copyfile(path, exported)
    return {"file": exported.name, "index": index, **video.build_metadata(clip)}


def read_export(folder: Path) -> VBenchExport:
    """Read the metadata written by `export_videos`. Raises EvaluationError if invalid."""
    file = folder / EXPORT
    problem = f"{file} was not written by `demo-t2v evaluate vbench export`."
    export: VBenchExport = validate_json(VBenchExport, read_json(file), problem)
    return export


def list_coverage_warnings(export: VBenchExport, suite: PromptSuite) -> list[str]:
    """List warnings for standard prompts with missing videos and for videos that VBench ignores."""
    empty = [dimension for dimension, stats in export.coverage.items() if not stats.videos]
    notes = [f"No videos for {', '.join(empty)}."] if empty else []
    notes += [
        f"{dimension}: {stats.incomplete} of {stats.prompts} prompts have fewer than "
        f"{get_videos_per_prompt(dimension)} videos (first: {quote_value(stats.first)})."
        for dimension, stats in export.coverage.items()
        if stats.videos and stats.incomplete
    ]
    counts = Counter(row["prompt"] for row in export.videos)
    measured = {prompt: suite.count_videos(prompt) for prompt in counts}
    if surplus := sum(
        max(0, counts[prompt] - limit) for prompt, limit in measured.items() if limit
    ):
        notes.append(f"VBench will ignore {surplus} video(s) beyond its per-prompt limit.")
    if others := [prompt for prompt, limit in measured.items() if not limit]:
        notes.append(
            f"VBench will ignore {len(others)} non-standard prompt(s) (first: "
            f"{quote_value(others[0])})."
        )
    return notes


def build_vbench_commands(export: VBenchExport, out: Path) -> list[str]:
    """Return the lines of a shell script that evaluates `out` and imports the results.

    The commands follow VBench's README, with the VBench version pinned. That version needs the
    default of `torch.load` before torch 2.6.

    VBench is run from inside `out`, because it passes paths to another shell without quoting them.
    Each dimension is evaluated separately so that one failure does not stop the rest. The VBench
    environment is activated in a subshell so that `demo-t2v` is still on the PATH afterward.
    """
    dimensions = [name for name, stats in export.coverage.items() if stats.videos] or [*CUSTOM]
    return render_template(
        "vbench.sh",
        {},
        version=VERSION,
        folder=shlex.quote(str(out)),
        videos=VIDEOS,
        case_variants=CASE_VARIANTS if (out / CASE_VARIANTS).is_dir() else "",
        dimensions=dimensions,
        needs_detectron=bool(DETECTRON & {*dimensions}),
        custom="" if export.coverage else f" --mode custom_input --prompt_file {PROMPTS}",
    ).splitlines()


def validate_json(kind: Any, tree: Any, problem: str) -> Any:
    """Validate parsed JSON against the type `kind`.

    Raises EvaluationError with the message `problem` if validation fails.
    """
    try:
        return TypeAdapter(kind).validate_python(tree)
    except ValueError:
        raise EvaluationError(problem) from None


def check_dimension(name: str, file: Path) -> None:
    """Raise EvaluationError if `name` is not a VBench dimension."""
    if name not in DIMENSIONS:
        names = ", ".join(DIMENSIONS)
        raise EvaluationError(
            f"{file}: {quote_value(name):.60} is not a VBench {VERSION} dimension. Expected one "
            f"of: {names}"
        )
