"""The rows of the ablation on real clips, and their comparisons.

    python benchmarks/footage_variants.py [SCORES]

Prints the table for the `scores.json` that `footage_ablation.py` writes. The default is
`footage_scores.json`, which holds the documented runs that train the whole UNet.
`footage_frozen_scores.json` and `footage_raft_scores.json` hold those with a frozen UNet, next to a
record of their setup.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from support.ablation import Metrics, format_difference

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.config import read_json

LOSSES: Final = ("text_motion", "video_motion", "regularization")
MEASURES: Final = {"held-out speed": ".3f", "held-out loss": ".4f"}
"""The format of each reported measure. Held-out speed is the primary one."""
SCORES_FILE: Final = Path(__file__).with_name("footage_scores.json")


@dataclass(frozen=True)
class Variant:
    """One way to continue training the base model."""

    has_motion_branch: bool
    weights: Mapping[str, float] = field(default_factory=dict)
    """The losses that are added to the diffusion loss."""
    video_motion_space: str = "x0"

    def get_config_keys(self) -> dict[str, Any]:
        """Return the training options that enable exactly these losses."""
        weights = {f"{name}_weight": self.weights.get(name, 0.0) for name in LOSSES}
        return {**weights, "video_motion_space": self.video_motion_space}


@dataclass(frozen=True)
class RaftVariant(Variant):
    """A variant whose text-motion loss uses RAFT, as the full-size recipe does."""

    def get_config_keys(self) -> dict[str, Any]:
        """Add the recipe's flow settings, and frequent checkpoints because the steps are slow."""
        flow = {"flow": "raft", "flow_resolution": 128, "flow_downscale": 1}
        return {**super().get_config_keys(), **flow, "save_ckp_interval": 25}


SAME_STEPS: Final = "base, same steps"
SAME_TIME: Final = "base, same time"
"""Trains for as long as `ALL_LOSSES`."""
NO_LOSSES: Final = "branch, no losses"
ALL_LOSSES: Final = "branch, all three losses"
OFFICIAL_LOSSES: Final = "branch, official losses"
RECIPE_LUCAS_KANADE: Final = "recipe, Lucas-Kanade"
RECIPE_RAFT: Final = "recipe, RAFT"
OPTIONAL_VARIANTS: Final = (RECIPE_LUCAS_KANADE, RECIPE_RAFT)
"""Variants that run only if `--variants` names them."""
VARIANTS: Final = {
    SAME_STEPS: Variant(False),
    SAME_TIME: Variant(False),
    "base, video-motion 0.1": Variant(False, {"video_motion": 0.1}),
    "base, video-motion 1": Variant(False, {"video_motion": 1.0}),
    NO_LOSSES: Variant(True),
    "branch, text-motion": Variant(True, {"text_motion": 0.1}),
    ALL_LOSSES: Variant(True, dict.fromkeys(LOSSES, 0.1)),
    OFFICIAL_LOSSES: Variant(True, {"video_motion": 0.1, "regularization": 0.1}, "eps"),
    RECIPE_LUCAS_KANADE: Variant(True, dict.fromkeys(LOSSES, 0.1), "eps"),
    RECIPE_RAFT: RaftVariant(True, dict.fromkeys(LOSSES, 0.1), "eps"),
}
DEFAULT_VARIANTS: Final = [name for name in VARIANTS if name not in OPTIONAL_VARIANTS]


def list_controls(name: str) -> list[str]:
    """Return the variants that a variant is compared with."""
    if name == SAME_STEPS:
        return []
    if name == RECIPE_LUCAS_KANADE:
        return [OFFICIAL_LOSSES]
    if name == RECIPE_RAFT:
        return [OFFICIAL_LOSSES, RECIPE_LUCAS_KANADE]
    if name == NO_LOSSES or not VARIANTS[name].has_motion_branch:
        return [SAME_STEPS]
    return [NO_LOSSES, SAME_TIME] if name == ALL_LOSSES else [NO_LOSSES]


def format_comparisons(scores: Mapping[str, Sequence[Metrics]]) -> str:
    """Format a Markdown table with one row for each variant and control."""
    heading = ["Variant", "Control"]
    for measure in MEASURES:
        quantity = measure.removeprefix("held-out ")
        heading += [measure.capitalize(), f"{quantity.capitalize()} vs. control"]
    rows = [heading, ["---"] * len(heading)]
    for name, runs in scores.items():
        available = [control for control in list_controls(name) if control in scores]
        for control in available or [""]:
            row = [label[:1].upper() + label[1:] for label in (name, control)]
            for measure, spec in MEASURES.items():
                values = [run[measure] for run in runs]
                controls = [run[measure] for run in scores.get(control, ())]
                row.append(f"{fmean(values):{spec}}")
                row.append(format_difference(values, controls, spec) if controls else "")
            rows.append(row)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("scores", type=Path, nargs="?", default=SCORES_FILE)
    args = parser.parse_args()
    with handle_cli_errors():
        content = read_json(args.scores)
        print(format_comparisons(content.get("scores", content)))


if __name__ == "__main__":
    main()
