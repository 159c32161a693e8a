"""Benchmark reports for synthetic datasets: accuracies with 95% intervals, as tables and JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Self

from rich.table import Table

from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.results import (
    EvaluationResults,
    MetricResult,
    keep_other_results,
    parse_results,
    read_json,
    write_json,
)
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.prompts import SpritePrompt
from demo_t2v.evaluation.upgrades import FORMAT

BENCHMARK_VERSION: Final = 1
"""Version of the prompts, the renderer and the classifier.

Scores from different versions are not comparable.
"""
CRITERIA: Final = ("motion", "content", "both", "background")
"""Criteria that a video can meet.

`content` requires the correct character, and `both` requires correct motion and content.
"""
PAIRS: Final = {"trained": False, "held-out": True}
"""Maps the name of each split (trained or held-out pairs) to its `held_out` flag."""
REAL_CLIPS: Final = "real clips"
"""Role name of the rendered ground-truth clips, whose score is an upper bound on model scores."""
NO_MOTION: Final = "none"
"""Label used in the misclassification counts when no motion is recognized in a video."""


@dataclass(frozen=True)
class VideoScore:
    """The requested and the recognized character, motion and background of one video.

    `seen_thing` and `seen_motion` are None if nothing was recognized.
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
    """Fraction of the foreground that the best match explains, averaged over the frames."""
    deviation: float | None
    """Distance to the closest motion template, in units of the classifier's tolerance.

    The value is None if no character was recognized.
    """

    @classmethod
    def from_metrics(cls, prompt: SpritePrompt, seen: Mapping[str, Any]) -> Self:
        """Combine a prompt with the classification that `sprite_score` recorded for its video."""
        values = {**vars(prompt), **seen}
        return cls(**{spec.name: values[spec.name] for spec in fields(cls)})

    @property
    def criteria_met(self) -> dict[str, bool]:
        """A mapping from each criterion in `CRITERIA` to whether the video meets it."""
        motion, content = self.seen_motion == self.motion, self.seen_thing == self.thing
        background = self.seen_background == self.background
        return dict(zip(CRITERIA, (motion, content, motion and content, background), strict=True))


@dataclass(frozen=True)
class SourceScores:
    """The scores of one video source: the model, the baseline or the rendered clips."""

    role: str
    name: str
    videos: list[VideoScore]
    missing: list[str] = field(default_factory=list)
    """IDs of prompts without a video."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The model hash and the generation settings, if they are known."""
    content_hash: str | None = None
    """The result of `compute_content_hash`, which also identifies a copy of the scored model."""

    @classmethod
    def from_results(
        cls, role: str, prompts: Sequence[SpritePrompt], results: EvaluationResults
    ) -> Self:
        """Collect the `sprite_score` results in the order of `prompts`."""
        rows = {
            row["prompt"]: {key.removeprefix("sprite score, "): row[key] for key in row}
            for row in results.videos
        }
        scored = [prompt for prompt in prompts if prompt.prompt in rows]
        videos = [VideoScore.from_metrics(prompt, rows[prompt.prompt]) for prompt in scored]
        missing = [prompt.id for prompt in prompts if prompt.prompt not in rows]
        return cls(role, results.subject, videos, missing, results.settings)

    def select_split(self, held_out: bool) -> list[VideoScore]:
        """Return the videos of the held-out split or the trained split, depending on `held_out`."""
        return [video for video in self.videos if video.held_out == held_out]

    def summarize_by_motion(self) -> dict[str, tuple[Proportion, Counter[str]]]:
        """Return the accuracy and the misclassification counts for each requested motion."""
        results: dict[str, tuple[Proportion, Counter[str]]] = {}
        for motion in dict.fromkeys(video.motion for video in self.videos):
            seen = Counter(v.seen_motion or NO_MOTION for v in self.videos if v.motion == motion)
            count, correct = seen.total(), seen.pop(motion, 0)
            results[motion] = Proportion(correct, count), seen
        return results

    def to_results(self) -> EvaluationResults:
        """Convert the scores to generic `EvaluationResults`, with accuracies as percentages.

        Per-video values are omitted for the rendered clips, so that these clips are excluded from
        the paired tests.
        """
        splits = {"all": self.videos} | {
            split: self.select_split(held) for split, held in PAIRS.items()
        }
        metrics = []
        for split, videos in splits.items():
            if not videos:
                continue
            for criterion, accuracy in compute_accuracies(videos).items():
                name = f"{criterion} right, {split} pairs (%)"
                metrics.append(MetricResult(name, accuracy.to_estimate(100), {}, better="higher"))
        rows = []
        for video in self.videos:
            correct = {} if self.role == REAL_CLIPS else video.criteria_met
            values = {
                f"{name} right, all pairs (%)": 100.0 * passed for name, passed in correct.items()
            }
            rows.append({"name": video.id, "prompt": video.prompt, **values})
        options = dict(self.settings)
        fingerprint = options.pop("model_hash", None)
        notes = [f"{len(self.missing)} prompts have no video"] if self.missing else []
        if self.role == REAL_CLIPS:
            notes.append("rendered clips of the same prompts, the upper bound")
        settings = {"role": self.role, "fingerprint": fingerprint, **options}
        is_ambiguous = self.role == REAL_CLIPS and self.name == "toys"  # also the name of a model
        subject = REAL_CLIPS if is_ambiguous else self.name
        return EvaluationResults(subject, "", settings, metrics, rows, {}, notes=notes)

    def as_json(self) -> dict[str, Any]:
        return {
            "role": self.role,
            "name": self.name,
            "settings": dict(self.settings),
            "content_hash": self.content_hash,
            "missing": self.missing,
            **{
                kind: {
                    name: value.as_json()
                    for name, value in compute_accuracies(self.select_split(held)).items()
                }
                for kind, held in PAIRS.items()
            },
            "motions": {
                motion: {**accuracy.as_json(), "seen instead": dict(confusions.most_common())}
                for motion, (accuracy, confusions) in self.summarize_by_motion().items()
            },
            "videos": [asdict(video) for video in self.videos],
        }


@dataclass(frozen=True)
class ScoreReport:
    """The scores of all video sources on the same prompts. The rendered clips come last."""

    seed: int | None
    """Generation seed, or None if existing videos were scored."""
    subjects: list[SourceScores]
    version: int = 1
    """Benchmark version. Files without a recorded version are treated as version 1."""
    versions: Mapping[str, str] = field(default_factory=dict)
    """Versions of the packages that generated and scored the videos."""


def compute_accuracies(videos: Iterable[VideoScore]) -> dict[str, Proportion]:
    """Return the proportion of videos that meet each of `CRITERIA`."""
    results = [video.criteria_met for video in videos]
    return {
        name: Proportion(sum(result[name] for result in results), len(results)) for name in CRITERIA
    }


def make_tables(report: ScoreReport) -> list[Table]:
    """Format a report as an accuracy table followed by one per-motion table per source."""
    summary = Table("", "pairs", "videos", *CRITERIA, title="Accuracy with 95% intervals")
    all_tables = [summary]
    for subject in report.subjects:
        for split, held_out in PAIRS.items():
            videos = subject.select_split(held_out)
            cells = map(str, compute_accuracies(videos).values())
            summary.add_row(subject.role, split, str(len(videos)), *cells)
        motions = Table("requested", "correct", "classified as", title=f"Motions: {subject.role}")
        for motion, (accuracy, confusions) in subject.summarize_by_motion().items():
            misclassified = ", ".join(f"{name} {count}" for name, count in confusions.most_common())
            motions.add_row(motion, f"{accuracy.right}/{accuracy.count}", misclassified)
        all_tables.append(motions)
    return all_tables


def save_report(report: ScoreReport, file: Path) -> None:
    """Write a report to a JSON file atomically."""
    tree = {
        "format": FORMAT,
        "version": report.version,
        "versions": dict(report.versions),
        "seed": report.seed,
        "subjects": [subject.as_json() for subject in report.subjects],
    }
    keep_other_results(tree, file)
    write_json(tree, file)


def is_score_report(file: Path) -> bool:
    """Return True if a JSON file has the structure that `save_report` writes."""
    tree = read_json(file)
    return isinstance(tree, dict) and "subjects" in tree


def read_report(file: Path) -> ScoreReport:
    """Read a report written by `save_report`.

    Raises EvaluationError if the file is not a report or uses another benchmark version.
    """
    report = parse_results(ScoreReport, file, read_json(file))
    if report is None or all(subject.role != "model" for subject in report.subjects):
        raise EvaluationError(
            f"{file} is not a report written by `demo-t2v evaluate synthetic --out`."
        )
    if report.version != BENCHMARK_VERSION:
        raise EvaluationError(
            f"{file} uses benchmark version {report.version}, but this release uses version "
            f"{BENCHMARK_VERSION}. Run the evaluation again."
        )
    return report
