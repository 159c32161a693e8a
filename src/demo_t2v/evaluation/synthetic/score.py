"""The sprite score of several models: accuracies with 95 % intervals, as tables and as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Self

from pydantic import TypeAdapter
from rich.table import Table

from demo_t2v.evaluation.errors import EvaluationError
from demo_t2v.evaluation.results import (
    FORMAT,
    MetricResult,
    Results,
    check_format,
    read_json,
    write_json,
)
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.prompts import SpritePrompt

BENCHMARK_VERSION: Final = 1
"""Version of the prompts, of the sprite world and of the classification.

Scores of different versions are not comparable.
"""
CRITERIA: Final = ("motion", "content", "both", "background")
"""What can be right in a video; content is the thing, both are motion and content."""
PAIRS: Final = {"trained": False, "held-out": True}
"""Kinds of pairs of a thing and a motion, and whether they are held out."""
REAL_CLIPS: Final = "real clips"
"""Role of the videos that the sprite world renders, the upper bound."""
NO_MOTION: Final = "none"
"""Name in the confusions of a video without a recognized motion."""


@dataclass(frozen=True)
class VideoScore:
    """One video: the requested and the recognized thing, motion and background.

    `seen_thing` and `seen_motion` are None where none was recognized.
    """

    id: str
    prompt: str
    held_out: bool
    thing: str
    motion: str
    background: str
    seen_thing: str | None
    seen_motion: str | None
    seen_background: str
    share: float
    """Share of the picture that the best matching thing explains, mean over the frames."""
    deviation: float | None
    """Distance to the nearest motion in units of its tolerance; None without a thing."""

    @classmethod
    def of(cls, prompt: SpritePrompt, seen: Mapping[str, Any]) -> Self:
        """The score of a video of `prompt` from what `sprite_score` states of it."""
        known = {**vars(prompt), **seen}
        return cls(**{each.name: known[each.name] for each in fields(cls)})

    @property
    def right(self) -> dict[str, bool]:
        """Which of CRITERIA the video meets."""
        motion, content = self.seen_motion == self.motion, self.seen_thing == self.thing
        background = self.seen_background == self.background
        return dict(zip(CRITERIA, (motion, content, motion and content, background), strict=True))


@dataclass(frozen=True)
class Subject:
    """One source of videos and their scores; `role` is `model`, `base` or `real clips`."""

    role: str
    name: str
    videos: list[VideoScore]
    missing: list[str] = field(default_factory=list)
    """Ids of prompts without a video."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """What is known of how the videos were made: the hash of the model, and its options."""

    @classmethod
    def of(cls, role: str, prompts: Sequence[SpritePrompt], results: Results) -> Self:
        """What `sprite_score` found in videos of `prompts`, in the order of these."""
        rows = {
            row["prompt"]: {key.removeprefix("sprite score, "): row[key] for key in row}
            for row in results.videos
        }
        found = [prompt for prompt in prompts if prompt.prompt in rows]
        videos = [VideoScore.of(prompt, rows[prompt.prompt]) for prompt in found]
        missing = [prompt.id for prompt in prompts if prompt.prompt not in rows]
        return cls(role, results.subject, videos, missing, results.settings)

    def subset(self, held_out: bool) -> list[VideoScore]:
        """The videos of held-out pairs, or of trained pairs."""
        return [video for video in self.videos if video.held_out == held_out]

    def per_motion(self) -> dict[str, tuple[Proportion, Counter[str]]]:
        """For each requested motion: its accuracy, and the counts of the wrong motions."""
        found: dict[str, tuple[Proportion, Counter[str]]] = {}
        for motion in dict.fromkeys(video.motion for video in self.videos):
            seen = Counter(v.seen_motion or NO_MOTION for v in self.videos if v.motion == motion)
            count, right = seen.total(), seen.pop(motion, 0)
            found[motion] = Proportion(right, count), seen
        return found

    def results(self) -> Results:
        """The scores as other results are: percentages of right videos.

        The videos of real clips have no values, and so no tests.
        """
        splits = {"all": self.videos} | {kind: self.subset(held) for kind, held in PAIRS.items()}
        metrics = []
        for kind, videos in splits.items():
            for criterion, share in accuracies(videos).items() if videos else ():
                name = f"{criterion} right, {kind} pairs (%)"
                metrics.append(MetricResult(name, share.estimate(100), {}, better="higher"))
        rows = []
        for video in self.videos:
            right = {} if self.role == REAL_CLIPS else video.right
            values = {f"{name} right, all pairs (%)": 100.0 * each for name, each in right.items()}
            rows.append({"name": video.id, "prompt": video.prompt, **values})
        options = dict(self.settings)
        fingerprint = options.pop("model_hash", None)
        notes = [f"{len(self.missing)} prompts have no video"] if self.missing else []
        if self.role == REAL_CLIPS:
            notes.append("rendered clips of the same prompts, the upper bound")
        settings = {"role": self.role, "fingerprint": fingerprint, **options}
        return Results(self.name, "", settings, metrics, rows, {}, notes=notes)

    def as_json(self) -> dict[str, Any]:
        return {
            "role": self.role,
            "name": self.name,
            "settings": dict(self.settings),
            "missing": self.missing,
            **{
                kind: {name: each.as_json() for name, each in accuracies(self.subset(held)).items()}
                for kind, held in PAIRS.items()
            },
            "motions": {
                motion: {**share.as_json(), "seen instead": dict(confusions.most_common())}
                for motion, (share, confusions) in self.per_motion().items()
            },
            "videos": [asdict(video) for video in self.videos],
        }


@dataclass(frozen=True)
class Report:
    """All subjects on the same prompts, the real clips (upper bound) last."""

    seed: int | None
    """The seed of the models' videos; None for videos that another program made."""
    subjects: list[Subject]
    version: int = 1
    """Version of the benchmark; a file without one has version 1."""
    versions: Mapping[str, str] = field(default_factory=dict)
    """Those of the packages that made and scored the videos."""


def accuracies(videos: Iterable[VideoScore]) -> dict[str, Proportion]:
    """How many of the videos meet each of CRITERIA."""
    right = [video.right for video in videos]
    return {name: Proportion(sum(each[name] for each in right), len(right)) for name in CRITERIA}


def tables(report: Report) -> list[Table]:
    """The report as tables: the accuracies, then one table of motions for each subject."""
    right = Table("", "pairs", "videos", *CRITERIA, title="Right, with 95 % intervals")
    found = [right]
    for subject in report.subjects:
        for kind, held_out in PAIRS.items():
            videos = subject.subset(held_out)
            shares = map(str, accuracies(videos).values())
            right.add_row(subject.role, kind, str(len(videos)), *shares)
        motions = Table("requested", "right", "seen instead", title=f"Motions: {subject.role}")
        for motion, (share, confusions) in subject.per_motion().items():
            instead = ", ".join(f"{name} {count}" for name, count in confusions.most_common())
            motions.add_row(motion, f"{share.right}/{share.count}", instead)
        found.append(motions)
    return found


def save_report(report: Report, file: Path) -> None:
    """Write the report as JSON, atomically. Raises OSError."""
    tree = {
        "format": FORMAT,
        "version": report.version,
        "versions": dict(report.versions),
        "seed": report.seed,
        "subjects": [subject.as_json() for subject in report.subjects],
    }
    write_json(tree, file)


def is_report(file: Path) -> bool:
    """Whether a file looks like one of `save_report`. Raises EvaluationError."""
    tree = read_json(file)
    return isinstance(tree, dict) and "subjects" in tree


def read_report(file: Path) -> Report:
    """Read a report that `save_report` wrote, in any version. Raises EvaluationError."""
    tree = read_json(file)
    check_format(file, tree.get("format") if isinstance(tree, dict) else None)
    try:
        report = TypeAdapter(Report).validate_python(tree)
    except ValueError:
        report = Report(None, [])
    if all(subject.role != "model" for subject in report.subjects):
        raise EvaluationError(f"{file}: is not a report of `demo-t2v evaluate sprites --out`")
    if report.version != BENCHMARK_VERSION:
        raise EvaluationError(
            f"{file}: has version {report.version} of the sprite score; "
            f"this program has version {BENCHMARK_VERSION}"
        )
    return report
