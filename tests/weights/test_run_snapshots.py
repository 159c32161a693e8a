"""The checkpoints of a run that `compare --run` shows."""

import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.core.run_folder import LORA_WEIGHTS, PRUNED_MARKER, RunFolder
from demo_t2v.loaders.lora_record import LoraRecord
from demo_t2v.weights.run_snapshots import read_run_snapshots


def write_lora(folder, step=None):
    folder.mkdir(parents=True)
    clips = {"frames": 1, "height": 1, "width": 1, "fps": 1}
    record = step and LoraRecord(base="", base_fingerprint="", step=step, **clips).to_metadata()
    save_file({"weight": torch.ones(1)}, folder / LORA_WEIGHTS, record)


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


@pytest.mark.parametrize(
    ("steps", "final", "expected"),
    [
        ([40, 41, 42, 46], 46, ["step 42", "final (step 46)"]),
        ([50, 95, 100], 100, ["step 50", "final (step 100)"]),
        ([50, 94], 100, ["step 50", "step 94", "final (step 100)"]),
        ([50, 100, 102], 100, ["step 50", "final (step 100)", "step 102"]),
    ],
)
def test_checkpoint_close_to_a_later_column_is_skipped(tmp_path, steps, final, expected):
    run = RunFolder(tmp_path)
    for step in steps:
        write_lora(run.get_checkpoint(step))
    write_lora(run.final, final)
    assert [*read_run_snapshots(tmp_path).snapshots] == expected


def test_pruned_checkpoint_is_skipped(tmp_path):
    run = RunFolder(tmp_path)
    for step in (1, 2, 3):
        write_lora(run.get_checkpoint(step))
    (run.get_checkpoint(2) / PRUNED_MARKER).touch()
    assert [*read_run_snapshots(tmp_path).snapshots] == ["step 1", "step 3"]


def test_corrupt_checkpoint_is_skipped(tmp_path, caplog):
    run = RunFolder(tmp_path)
    for folder in (run.get_checkpoint(1), run.get_checkpoint(2), run.final):
        write_lora(folder)
    (run.get_checkpoint(2) / LORA_WEIGHTS).write_bytes(b"")
    assert [*read_run_snapshots(tmp_path).snapshots] == ["step 1", "final"]
    assert "Skipping this checkpoint" in caplog.text
