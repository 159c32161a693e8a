"""Videos for VBench (arXiv 2311.17982), and the commands that measure them.

VBench runs in an environment of its own. Its videos are called `{prompt}-{index}.mp4`. It reads the
prompt from the name, unless a file of prompts by name is given (`get_prompt_from_filename` and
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

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.messages import quoted
from demo_t2v.evaluation.errors import EvaluationError, reading
from demo_t2v.evaluation.results import read_json, write_json
from demo_t2v.evaluation.templates import render
from demo_t2v.evaluation.videos import VideoSource, check_frames
from demo_t2v.inference.manifest import MANIFEST, read_manifest

VERSION: Final = "0.1.5"
"""The version of VBench whose names and files these are."""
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
"""Dimensions that VBench measures for other prompts than its own."""
DETECTRON: Final = frozenset(("object_class", "multiple_objects", "color", "spatial_relationship"))
"""Dimensions that need detectron2, which VBench does not install."""
VIDEOS: Final = "videos"
"""Folder of the videos; it holds nothing else, since VBench takes the ending of any file in it."""
PROMPTS: Final = "prompts.json"
"""The prompts by the names of the videos, for `vbench evaluate --prompt_file`."""
EXPORT: Final = "export.json"
"""What the videos are, for the import of the results."""
_FORBIDDEN: Final = re.compile('[\x00-\x1f\x7f<>:"/\\\\|?*\ud800-\udfff]')  # on some file system


@dataclass(frozen=True)
class Coverage:
    """How much of a dimension's prompts there is."""

    prompts: int
    """Prompts of the dimension."""
    incomplete: int
    """Those with too few videos."""
    first: str
    """The first one of them, or ""."""
    videos: int
    """Videos that VBench measures."""


@dataclass(frozen=True)
class _Entry:
    prompt_en: str
    dimension: list[str]


@dataclass(frozen=True)
class PromptSuite:
    """The prompts of each dimension: the content of VBench's `VBench_full_info.json`."""

    prompts: Mapping[str, Sequence[str]]

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read the file. Raises EvaluationError."""
        prompts: dict[str, list[str]] = {}
        problem = f"{file}: is no VBench_full_info.json"
        for entry in parse_tree(list[_Entry], read_json(file), problem):
            for dimension in entry.dimension:
                check_dimension(dimension, file)
                prompts.setdefault(dimension, []).append(entry.prompt_en)
        return cls(prompts)

    def samples(self, prompt: str) -> int:
        """How many videos of a prompt VBench measures: 0 for one that is not VBench's."""
        every = (samples(name) for name, prompts in self.prompts.items() if prompt in prompts)
        return max(every, default=0)

    def coverage(self, videos: Counter[str]) -> dict[str, Coverage]:
        """The coverage of each dimension by this number of videos of each prompt."""
        found = {}
        for dimension in filter(self.prompts.__contains__, DIMENSIONS):
            prompts, least = self.prompts[dimension], samples(dimension)
            missing = [prompt for prompt in prompts if videos[prompt] < least]
            measured = sum(min(videos[prompt], least) for prompt in prompts)
            found[dimension] = Coverage(len(prompts), len(missing), [*missing, ""][0], measured)
        return found


@dataclass(frozen=True)
class Export:
    """The videos of one model with one set of settings, as VBench measures them."""

    folder: str
    """The folder of the videos before, absolute."""
    model: str
    model_hash: str
    settings: Mapping[str, Any]
    videos: Sequence[Mapping[str, Any]]
    """A row for each video as in results, with its name for VBench as `file` and its `index`."""
    coverage: Mapping[str, Coverage]
    """Of VBench's standard prompts, by dimension; empty for other prompts."""


def samples(dimension: str) -> int:
    """How many videos of a prompt VBench takes: the first 5; 25 before its filter of static ones.

    (`prompts/README.md` of Vchitect/VBench.)
    """
    return 25 if dimension == FLICKERING else 5


def video_name(prompt: str, index: int) -> str:
    """The name of the video with this number of this prompt.

    A prompt that cannot be part of a name is cut to 255 bytes, with "_" for characters that
    cannot be in one, and a hash keeps different prompts apart. No prompt of VBench's own list
    needs that.
    """
    ending = f"-{index}.mp4"
    stem = _FORBIDDEN.sub("_", prompt)
    room = 255 - len(ending)  # bytes, on common file systems
    if stem != prompt or len(stem.encode()) > room:
        mark = "~" + hashlib.sha256(prompt.encode("utf-8", "surrogatepass")).hexdigest()[:12]
        stem = stem.encode()[: room - len(mark)].decode("utf-8", "ignore") + mark
    return stem + ending


def split_name(name: str) -> tuple[str, int]:
    """The prompt that VBench reads from a video's name, and its number; -1 without one."""
    stem = PurePosixPath(name).stem
    prompt, dash, index = stem.rpartition("-")
    return (prompt, int(index)) if dash and index.isdecimal() else (stem, -1)


def export_videos(
    folder: Path,
    out: Path,
    suite: PromptSuite | None = None,
    on_video: Callable[[], None] | None = None,
) -> Export:
    """Link or copy the videos of `folder` into the new folder `out`.

    The videos of a prompt are numbered in the order of their seeds. Raises EvaluationError for a
    folder without a manifest, for videos of several models or settings, for two of one prompt and
    seed, and for a video that is not there or does not decode; UserError if `out` exists.
    """
    entries = _read_entries(folder)
    coverage = suite.coverage(Counter(entry["prompt"] for _, entry in entries)) if suite else {}
    if suite and not any(each.videos for each in coverage.values()):
        raise EvaluationError(
            f"{folder}: has none of VBench's prompts; without --full-info they are measured as "
            "prompts of your own"
        )
    with atomic_write(out, new_folder=True) as partial:
        (partial / VIDEOS).mkdir()
        videos = []
        for index, entry in entries:
            videos.append(_export(folder, entry, index, partial / VIDEOS))
            if on_video:
                on_video()
        _, first = entries[0]
        model, model_hash = (str(first.get(key, "")) for key in ("model", "model_hash"))
        settings = first.get("settings") or {}
        export = Export(str(folder.absolute()), model, model_hash, settings, videos, coverage)
        # In ASCII: VBench reads in the encoding of the locale.
        write_json({row["file"]: row["prompt"] for row in videos}, partial / PROMPTS)
        write_json(asdict(export), partial / EXPORT)
    return export


def _read_entries(folder: Path) -> list[tuple[int, dict[str, Any]]]:
    """The manifest of a folder: the videos of each prompt, numbered in the order of their seeds.

    Raises EvaluationError for videos that VBench cannot measure as those of one model.
    """
    manifest = folder / MANIFEST
    with reading(manifest):
        entries = list(read_manifest(folder).values())
    if not entries:
        raise EvaluationError(f"{manifest}: is missing or empty; `demo-t2v generate` writes it")
    first = entries[0]
    by_prompt: dict[str, dict[int, dict[str, Any]]] = {}
    for entry in entries:
        name, prompt, seed = (entry.get(key) for key in ("file", "prompt", "seed"))
        if not isinstance(prompt, str) or not isinstance(seed, int):
            raise EvaluationError(f"{manifest}: has no prompt and seed for {name}")
        for key in ("model_hash", "settings"):
            if entry.get(key) != first.get(key):
                raise EvaluationError(
                    f"{manifest}: {first['file']} and {name} differ in {key}; "
                    "export videos of one model with one set of settings"
                )
        other = by_prompt.setdefault(prompt, {}).setdefault(seed, entry)
        if other is not entry:
            raise EvaluationError(
                f"{folder}: {other['file']} and {name} have one prompt and seed; VBench "
                "takes videos of different seeds"
            )
    return [
        (index, by_seed[seed])
        for by_seed in by_prompt.values()
        for index, seed in enumerate(sorted(by_seed))
    ]


def _export(folder: Path, entry: Mapping[str, Any], index: int, target: Path) -> dict[str, Any]:
    """Decode a video, and link or copy it into the folder `target`. Raises EvaluationError."""
    name, prompt = entry["file"], entry["prompt"]
    path, exported = folder / name, target / video_name(prompt, index)
    if path.suffix.lower() != ".mp4":
        raise EvaluationError(f"{path}: VBench reads mp4; generate with --format mp4")
    video = VideoSource(name, path, prompt, seed=entry["seed"])
    clip = video.read()
    check_frames(clip, 2)
    if entry.get("sha256") not in (None, video.sha256):
        raise EvaluationError(f"{path}: is not the video that {MANIFEST} describes")
    if exported.exists():  # on a file system that does not distinguish capitals
        raise EvaluationError(
            f"{path}: another video has its name for VBench, {quoted(exported.name)}"
        )
    try:
        os.link(path.resolve(), exported)
    except OSError:
        shutil.copyfile(path, exported)
    return {"file": exported.name, "index": index, **video.describe(clip)}


def read_export(folder: Path) -> Export:
    """What `export_videos` wrote in `folder`. Raises EvaluationError."""
    file = folder / EXPORT
    problem = f"{file}: is not of `demo-t2v evaluate vbench export`"
    export: Export = parse_tree(Export, read_json(file), problem)
    return export


def coverage_notes(export: Export, suite: PromptSuite) -> list[str]:
    """What VBench's list has and the export lacks, and the reverse; a sentence each."""
    empty = [dimension for dimension, each in export.coverage.items() if not each.videos]
    notes = [f"no videos for {', '.join(empty)}"] if empty else []
    notes += [
        f"{dimension}: fewer than {samples(dimension)} videos for {each.incomplete} of "
        f"{each.prompts} prompts, the first is {quoted(each.first)}"
        for dimension, each in export.coverage.items()
        if each.videos and each.incomplete
    ]
    counts = Counter(row["prompt"] for row in export.videos)
    measured = {prompt: suite.samples(prompt) for prompt in counts}
    if more := sum(max(0, counts[prompt] - most) for prompt, most in measured.items() if most):
        notes.append(f"not measured: {more} videos beyond the first ones of their prompts")
    if others := [prompt for prompt, most in measured.items() if not most]:
        notes.append(
            f"not measured: {len(others)} prompts that are not VBench's, the first is "
            f"{quoted(others[0])}"
        )
    return notes


def vbench_commands(export: Export, out: Path) -> list[str]:
    """The lines of a shell script that measures the folder `out` and imports the results.

    They are those of VBench's README, with its version pinned. VBench runs inside `out`, because it
    passes paths to a second shell without quoting them. It measures each dimension by itself, so
    that one that fails does not stop the others. VBench's environment is active in a subshell only,
    so that `demo-t2v` is on the path afterwards.
    """
    dimensions = [name for name, each in export.coverage.items() if each.videos] or [*CUSTOM]
    return render(
        "vbench.sh",
        {},
        version=VERSION,
        folder=shlex.quote(str(out)),
        videos=VIDEOS,
        dimensions=dimensions,
        needs_detectron=bool(DETECTRON & {*dimensions}),
        custom="" if export.coverage else f" --mode custom_input --prompt_file {PROMPTS}",
    ).splitlines()


def parse_tree(kind: Any, tree: Any, problem: str) -> Any:
    """The tree of a JSON file as `kind`. Raises EvaluationError, which says `problem`."""
    try:
        return TypeAdapter(kind).validate_python(tree)
    except ValueError:
        raise EvaluationError(problem) from None


def check_dimension(name: str, file: Path) -> None:
    """Raise EvaluationError for a name that is not in DIMENSIONS."""
    if name not in DIMENSIONS:
        names = ", ".join(DIMENSIONS)
        raise EvaluationError(
            f"{file}: {quoted(name):.60} is no dimension of VBench {VERSION}, which has {names}"
        )
