"""The cards of earlier releases' runs state the settings that those runs recorded."""

import re

import pytest

from helpers.stored_data import succeed, unpack


@pytest.mark.parametrize(
    ("release", "output", "options", "steps"),
    [
        ("0.29", "finished/final", "", [2, 4]),
        ("0.29", "finished/final-previous-1", "--config finished.yaml", [2]),
        ("0.29", "restarted/previous-1/final", "", [2]),
        ("0.29", "unfinished/final", "", [2]),
        ("0.29", "full/final", "--config full.yaml", [2]),
        ("0.28", "finished/final", "", [2, 4]),
        ("0.28", "unfinished/final", "", [2]),
        ("0.7", "my-motion/final", "", []),  # recorded no settings
    ],
)
def test_card_states_the_recorded_steps(release, output, options, steps, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    succeed(stored, f"card runs/{output} {options}")
    card = (stored / "runs" / output / "README.md").read_text("utf-8")
    assert [*map(int, re.findall(r"num_steps: (\d+)", card))] == steps
