"""A protocol for one model: makes the videos that are missing, and measures all of them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import numpy as np

from demo_t2v.conditioning.motion_text import log_once
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import video_settings
from demo_t2v.core.devices import free_memory
from demo_t2v.data.video import Sampling
from demo_t2v.evaluation.all_metrics import make_metrics
from demo_t2v.evaluation.errors import EvaluationError
from demo_t2v.evaluation.measurement import check_videos, measure
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.protocol import EvaluationProtocol
from demo_t2v.evaluation.results import MetricResult, Results, read_results, save_results
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.synthetic.scoring import sprite_score
from demo_t2v.evaluation.videos import VideoSource, list_videos
from demo_t2v.inference.jobs import PromptRow, make_jobs
from demo_t2v.inference.manifest import read_manifest
from demo_t2v.inference.outputs import slug
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.workload import Workload
from demo_t2v.model_zoo.resolve import resolve

RESIZING: Final = "short side scaled by area averaging, centre cropped"
"""How `Sampling` changes the size, for results."""
_NAME_LENGTH: Final = 40


@dataclass(frozen=True)
class ProtocolRun:
    """The videos of a protocol by one model."""

    protocol: EvaluationProtocol
    changes: Mapping[str, Any]
    """The keys of the protocol that differ from its file."""
    subject: str
    """The model, and the options of its videos that are not its own."""
    prompts: Sequence[PromptRow]
    real: Sequence[VideoSource]
    work: Workload
    """The videos are in a folder of the model; features and results are beside it."""

    @classmethod
    def prepare(
        cls,
        protocol: EvaluationProtocol,
        changes: Mapping[str, Any],
        folder: Path,
        overrides: Iterable[str] = (),
        options: Mapping[str, Any] | None = None,
        overwrite: bool = False,
    ) -> Self:
        """Read prompts and names of real videos, find the model, and what is missing.

        `overrides` and `options` are those of `InferenceConfig`. Each model with its options has a
        folder of its own in `folder`. Raises EvaluationError, and what `Workload.prepare` raises.
        """
        prompts = read_protocol_prompts(protocol)
        real = _list_real(protocol)
        fixed = {key: getattr(protocol, key) for key in ("seed", "num_frames", "fps")}
        given = {**(options or {}), **fixed}
        config: InferenceConfig = load(InferenceConfig, None, overrides, given)
        model = resolve(config.model, device=config.device, dtype=config.dtype)
        usual: InferenceConfig = load(InferenceConfig, None, (), fixed)
        subject = _subject(*map(model.complete, (config, usual)))
        videos = folder / f"{slug(subject, _NAME_LENGTH)}-{model.fingerprint[:8]}"
        config = config.model_copy(update={"out": str(videos)})
        rows = prompts if model.has_motion else [row.without_motion for row in prompts]
        if rows != prompts:
            log_once("motion_prompt: has no effect with this model")
        jobs = make_jobs(rows, protocol.repeats, protocol.seed, config)
        work = Workload.prepare(config, jobs, overwrite)
        return cls(protocol, changes, subject, prompts, real, work)

    def save(self, results: Results) -> Path:
        """Write the results beside the folder of the videos, and return the file.

        Its name has that of the folder and the changes of the protocol. An earlier file there stays
        if it cannot be read, is of other prompts or other real videos, or has figures that these
        lack; the name of this one then says what differs. Raises OSError.
        """
        videos = self.work.folder.path
        file = videos.with_name(f"{videos.name}.json")
        changes = ", ".join(f"{key}={value}" for key, value in self.changes.items())
        difference = changes or _difference(results, file)
        while difference:
            file = file.with_name(f"{file.stem}-{slug(difference, _NAME_LENGTH)}.json")
            difference = _difference(results, file)
        save_results(results, file)
        return file

    @property
    def sampling(self) -> Sampling | None:
        """How videos are cut and scaled before they are measured."""
        protocol = self.protocol
        if protocol.resolution is None:
            return None
        return Sampling(self.work.config.num_frames, float(protocol.fps), protocol.resolution)

    def check(self, on_video: Callable[[], None] | None = None) -> None:
        """Find before videos are made what would stop the measurement.

        Loads all networks, measures a black video with them, frees them, and reads all real videos.
        Raises EvaluationError for a video or a shape that is of no use.
        """
        config, side, first = self.work.config, self.protocol.resolution, self.work.jobs[0]
        black = np.zeros((config.num_frames, side or config.height, side or config.width, 3), "u1")
        video = VideoSource(self.work.folder.file(first).name, black, first.prompt)
        measure(self._metrics(None)[0], [video], subject="")
        free_memory()
        check_videos((), self.real, self.sampling, on_video)

    def measure(self, on_video: Callable[[], None] | None = None) -> Results:
        """All metrics on the videos, which must be there. Raises EvaluationError.

        One video is in memory at a time. Features that an earlier measurement computed are read.
        """
        free_memory()
        folder = self.work.folder
        metrics, not_computed = self._metrics(
            self.protocol.feature_cache or folder.path.with_name("features")
        )
        files = [(job, folder.file(job)) for job in self.work.jobs]
        videos = [
            VideoSource(file.name, file, job.prompt, job.id, job.seed, fps=self.protocol.fps)
            for job, file in files
        ]
        return measure(
            metrics,
            videos,
            subject=self.subject,
            real=self.real,
            real_subject=str(self.protocol.real or ""),
            sampling=self.sampling,
            settings=self._settings(videos),
            not_computed=not_computed,
            on_video=on_video,
        )

    def _metrics(self, feature_cache: Path | None) -> tuple[list[Metric], list[MetricResult]]:
        networks = self.protocol.model_copy(update={"feature_cache": feature_cache})
        metrics, missing = make_metrics(networks, with_real=bool(self.real))
        if self.protocol.sprite_score:
            metrics.insert(0, sprite_score(list_prompts(seed=self.protocol.seed)))
        return metrics, missing

    def _settings(self, videos: Iterable[VideoSource]) -> dict[str, Any]:
        """What the figures depend on beside the metrics' own, as JSON values."""
        protocol, folder = self.protocol, self.work.folder
        manifest = read_manifest(folder.path)
        made = [manifest[video.name] for video in videos]
        dtypes = sorted({entry["settings"]["dtype"] for entry in made})
        return {
            "protocol": protocol.name,
            "protocol_version": protocol.version,
            "protocol_changes": dict(self.changes),
            "frames": self.work.config.num_frames,
            "fps": protocol.fps,
            "resolution": protocol.resolution,
            "resizing": RESIZING if protocol.resolution is not None else "none",
            "seed": protocol.seed,
            "repeats": protocol.repeats,
            "prompts": len(self.prompts),
            "prompts_sha256": prompts_hash(self.prompts),
            "real_videos": len(self.real),
            "model": self.work.model.name,
            "fingerprint": self.work.model.fingerprint,
            "devices": sorted({entry["device"] for entry in made}),
            "generation": {**folder.settings, "dtype": ", ".join(dtypes)},
        }


def prompts_hash(rows: Iterable[PromptRow]) -> str:
    """The SHA-256 of the rows' texts, and of the seeds and negative prompts that some have."""
    trees: list[object] = []
    for row in rows:
        own = {key: value for key, value in vars(row).items() if value is not None}
        trees.append([*row, own] if own else row)
    return hashlib.sha256(json.dumps(trees, ensure_ascii=False).encode()).hexdigest()


def read_protocol_prompts(protocol: EvaluationProtocol) -> Sequence[PromptRow]:
    """The prompts of a protocol. Raises UserError.

    Those of the sprite world depend on the protocol's seed.
    """
    if protocol.sprite_score:
        if protocol.prompts is not None:
            raise EvaluationError("sprite_score: has prompts of its own; leave out prompts")
        prompts = [
            PromptRow((prompt.id, prompt.prompt)) for prompt in list_prompts(seed=protocol.seed)
        ]
    elif protocol.prompts is None:
        raise EvaluationError(f"{protocol.name}: has no prompts; write prompts=FILE")
    elif not protocol.prompts.is_file():
        raise EvaluationError(
            f"{protocol.prompts}: there is no such file of prompts; write prompts=FILE"
        )
    else:
        prompts = read_prompts(protocol.prompts)
    if protocol.num_prompts not in (None, len(prompts)):
        raise EvaluationError(
            f"{protocol.prompts}: has {len(prompts)} prompts, {protocol.name} has "
            f"{protocol.num_prompts}; write num_prompts={len(prompts)} for another list"
        )
    return prompts[: protocol.max_prompts]


def _subject(config: InferenceConfig, default: InferenceConfig) -> str:
    """The model's name, and the options of its videos that differ from `default`."""
    own, other = video_settings(config), video_settings(default)
    given = [f"{key}={value}" for key, value in own.items() if value != other.get(key)]
    return ", ".join([config.model, *given])


def _difference(results: Results, file: Path) -> str:
    """What sets results apart from those of a file that they must not replace, or nothing."""
    if not file.exists():
        return ""
    try:
        earlier = read_results(file)
    except EvaluationError:  # damaged, or of a newer version
        return f"format {results.format}"
    prompts = results.settings["prompts_sha256"]
    if prompts != earlier.settings.get("prompts_sha256"):
        return f"prompts {prompts[:8]}"
    if results.real_sha256 and earlier.real_sha256 not in ("", results.real_sha256):
        return f"real {results.real_sha256[:8]}"
    lost = sorted(earlier.figures.keys() - results.figures.keys())
    return f"without {' '.join(lost)}" if lost else ""


def _list_real(protocol: EvaluationProtocol) -> list[VideoSource]:
    """The real videos. Raises EvaluationError."""
    if protocol.real is None:
        return []
    if protocol.resolution is None:
        raise EvaluationError("real: real videos are cut and scaled to one size; give resolution")
    if not protocol.real.is_dir():
        raise EvaluationError(
            f"{protocol.real}: is no folder of real videos; write real=FOLDER, or real=none to "
            "measure without"
        )
    return list_videos(protocol.real)
