"""Read a benchmark's prompt file, which may be the annotation file of MSR-VTT or WebVid."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Final

from pydantic import BaseModel, ValidationError

from demo_t2v.core.errors import EvaluationError, UserError
from demo_t2v.core.text_files import read_json
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.evaluation.benchmark_config import Benchmark
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.inference.jobs import PromptRow, check_prompt
from demo_t2v.inference.prompt_files import is_webvid_row, read_prompt_records

_MSR_VTT: Final = ("msr-vtt", "msr-vtt-2048")
_EXPECTED_FILES: Final = {
    **dict.fromkeys(_MSR_VTT, "The benchmark uses the test split, test_videodatainfo.json."),
    "webvid-10m": "The benchmark uses the validation split, results_10M_val.csv.",
}


@dataclass(frozen=True)
class BenchmarkPrompts:
    """All prompts of a benchmark, before `max_prompts` is applied."""

    rows: Sequence[PromptRow]
    video_ids: Sequence[str] = ()
    """The IDs in the prompt file, which may be the names of real videos."""
    selects_videos: bool = False
    """True for a dataset's annotation file, whose IDs define the set of real videos."""


class _MsrVttVideo(BaseModel):
    video_id: str
    split: str = "test"


class _MsrVttSentence(BaseModel):
    video_id: str
    caption: str


class _MsrVttAnnotations(BaseModel):
    videos: list[_MsrVttVideo]
    sentences: list[_MsrVttSentence]


def load_prompts(protocol: Benchmark) -> BenchmarkPrompts:
    """Load all prompts of a benchmark. Raises UserError if they are missing or invalid."""
    file = protocol.prompts
    if protocol.sprite_score:
        if file is not None or protocol.subset:
            key = "prompts" if file else "subset"
            raise EvaluationError(f"`sprite_score` uses built-in prompts. Remove the `{key}` key.")
        built_in = list_prompts(seed=protocol.seed)
        prompts = BenchmarkPrompts([PromptRow((item.id, item.prompt)) for item in built_in])
    elif file is None:
        raise EvaluationError(f"The benchmark {protocol.name} has no prompts. Pass prompts=FILE.")
    elif not file.is_file():
        raise _make_error(protocol, f"The prompt file {file} does not exist. Pass prompts=FILE.")
    else:
        prompts = _read_msr_vtt(file, protocol) or _read_table(file, protocol)
    count = len(prompts.rows)
    if protocol.num_prompts not in (None, count):
        raise _make_error(
            protocol,
            f"{file} has {count} prompts, but the benchmark {protocol.name} expects "
            f"{protocol.num_prompts}. Pass num_prompts={count} to use this file anyway.",
        )
    return _select_subset(prompts, protocol.subset, file) if protocol.subset and file else prompts


def get_video_id(name: str) -> str:
    """Reduce a prompt's ID, which may be a path with either separator, to the video's ID."""
    return strip_media_extension(PureWindowsPath(name).name)


def _select_subset(prompts: BenchmarkPrompts, size: int, file: Path) -> BenchmarkPrompts:
    """Keep the videos whose IDs have the lowest hashes, which the file's order does not affect."""
    count = len(prompts.rows)
    if size > count:
        raise EvaluationError(
            f"`subset` is {size:,}, but {file} has only {count:,} prompts. Pass a smaller "
            "subset, or subset=null to use all prompts."
        )
    ids = {get_video_id(name) for name in prompts.video_ids}
    if len(ids) != count:
        raise EvaluationError(
            f"`subset` requires one prompt per video ID, but {file} has {count:,} prompts for "
            f"{len(ids):,} IDs. Use a file with one `id` per prompt, or pass subset=null to use "
            "all prompts."
        )
    ranked = sorted(ids, key=lambda name: hashlib.sha256(f"subset/{name}".encode()).digest())
    chosen = set(ranked[:size])
    rows = [row for row in prompts.rows if get_video_id(row[0]) in chosen]
    return BenchmarkPrompts(rows, [get_video_id(row[0]) for row in rows], selects_videos=True)


def _make_error(protocol: Benchmark, problem: str) -> EvaluationError:
    """Build an error that also names the dataset's annotation file, if there is one."""
    return EvaluationError(f"{problem} {_EXPECTED_FILES.get(protocol.name, '')}".rstrip())


def _read_table(file: Path, protocol: Benchmark) -> BenchmarkPrompts:
    try:
        records = read_prompt_records(file)
    except UserError as error:  # WebVid's training split exceeds the size limit
        raise _make_error(protocol, str(error)) from None
    # Without an ID column, the IDs are row numbers, which name no videos.
    ids = [row[0] for row, record in records if record.indices[1] is not None]
    if protocol.subset and ids:  # a repeated ID got a suffix, but still names only one video
        ids = [*{str(record.cells[1]).strip(): row[0] for row, record in records}.values()]
    is_webvid = is_webvid_row(records[0][1])
    return BenchmarkPrompts([row for row, _ in records], ids, selects_videos=is_webvid)


def _read_msr_vtt(file: Path, protocol: Benchmark) -> BenchmarkPrompts | None:
    """Read MSR-VTT's annotations, or return None for an ordinary prompt file."""
    if file.suffix.lower() != ".json":
        return None
    try:
        annotations = _MsrVttAnnotations.model_validate(read_json(file))
    except (UserError, ValidationError):
        return None
    is_msr_vtt = protocol.name in _MSR_VTT
    ids = [
        *dict.fromkeys(
            v.video_id for v in annotations.videos if v.split == "test" or not is_msr_vtt
        )
    ]
    if is_msr_vtt and not ids:
        raise _make_error(protocol, f"{file} has no videos of the test split.")
    excluded = {video.video_id for video in annotations.videos} - {*ids}
    sentences = [item for item in annotations.sentences if item.video_id not in excluded]
    is_unrestricted = protocol.num_prompts is None and protocol.subset is None
    if is_unrestricted or protocol.num_prompts == len(sentences):  # keep every caption
        if not is_msr_vtt:
            return None
        records = read_prompt_records(file)
        kept = [row for row, record in records if record.cells[1] not in excluded]
        return BenchmarkPrompts(kept, ids, selects_videos=True)
    captions = defaultdict(list)
    for sentence in sentences:
        captions[sentence.video_id].append(sentence.caption)
    rows = []
    for video_id in ids:
        if video_id not in captions:
            raise _make_error(protocol, f"{file} has no caption for {video_id}.")
        caption = _pick_caption(video_id, captions[video_id])
        prompt = check_prompt(caption, f"{file}: The caption of {video_id}")
        rows.append(PromptRow((video_id, prompt)))
    return BenchmarkPrompts(rows, ids, selects_videos=True)


def _pick_caption(video_id: str, captions: Sequence[str]) -> str:
    """Pick a pseudorandom caption that depends on neither the machine nor the captions' order."""
    digest = hashlib.sha256(video_id.encode()).digest()
    return sorted(captions)[int.from_bytes(digest) % len(captions)]
