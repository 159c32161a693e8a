"""The checkpoints of a run that `compare --run` shows."""

import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.core.run_folder import LORA_WEIGHTS, RunFolder
from demo_t2v.weights.run_snapshots import read_run_snapshots


def write_lora(folder):
    folder.mkdir(parents=True)
    save_file({"weight": torch.ones(1)}, folder / LORA_WEIGHTS)


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (range(10, 201, 10), [50, 100, 150, 200]),
        ([5, 6], [5, 6]),
        ([1, 7, 8, 9, 10], [1, 7, 8, 10]),
    ],
)
def test_checkpoints_are_evenly_spaced(tmp_path, steps, expected):
    for step in steps:
        write_lora(RunFolder(tmp_path).get_checkpoint(step))
    assert [*read_run_snapshots(tmp_path).snapshots] == [f"step {step}" for step in expected]


def test_corrupt_checkpoint_is_skipped(tmp_path, caplog):
    run = RunFolder(tmp_path)
    for folder in (run.get_checkpoint(1), run.get_checkpoint(2), run.final):
        write_lora(folder)
    (run.get_checkpoint(2) / LORA_WEIGHTS).write_bytes(b"")
    assert [*read_run_snapshots(tmp_path).snapshots] == ["step 1", "final"]
    assert "Skipping this checkpoint" in caplog.text
