"""`compare_encoders.py`: its row selection, its folders and the rows of the flow estimators."""

import sys
from functools import partial
from types import SimpleNamespace

import compare_encoders
import pytest
import torch
from torch import nn

from demo_t2v.core.file_hashes import hash_path
from demo_t2v.losses import optical_flow
from demo_t2v.training import requirements
from demo_t2v.training.metrics import read_records


class SmallRaft(nn.Conv2d):
    def __init__(self, **_):
        super().__init__(3, 2, 1)

    def forward(self, first, second):
        return [super().forward(second - first)]


@pytest.fixture
def weights(tmp_path, monkeypatch):
    """Prepare a two-step comparison, and return the path at which it expects RAFT's weights."""
    file = tmp_path / "raft.pth"
    models = SimpleNamespace(raft_small=SmallRaft)
    monkeypatch.setattr(optical_flow, "_import_raft_models", lambda: models)
    monkeypatch.setattr(requirements, "uses_raft", lambda _: False)  # torchvision may be missing
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(compare_encoders, "THREADS", 1)
    monkeypatch.setattr(compare_encoders, "THINGS", ("car",))
    monkeypatch.setattr(compare_encoders, "MOTIONS", ("left", "up"))
    args = "--out", tmp_path / "out", "--steps", 2, "--seeds", 1, "--raft-weights", file
    monkeypatch.setattr(sys, "argv", ["compare_encoders.py", *map(str, args)])
    return file


@pytest.mark.parametrize("kind", ["missing", "text", "other model"])
def test_bad_weights_are_named_before_training(kind, weights, tmp_path, capsys):
    if kind == "text":
        weights.write_text("not found", encoding="utf-8")
    if kind == "other model":
        torch.save(nn.Linear(1, 1).state_dict(), weights)
    with pytest.raises(SystemExit, match="2"):
        compare_encoders.main()
    assert str(weights) in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_differences_are_paired_by_seed():
    motion = {"off": (10, 40, 70), "on": (29, 60, 91)}
    results = {row: [{"motion": m, "held-out loss": 1} for m in motion[row]] for row in motion}
    # The differences are 19, 20 and 21, so the interval is 20 +- 4.30 / sqrt(3).
    assert "| on minus off | +20 (+18 to +22) |" in compare_encoders.format_differences(results)


def test_rows_are_selected_and_kept_apart_by_step_count(tmp_path, monkeypatch, capsys):
    def score(steps):
        args = "--out", tmp_path, "--steps", steps, "--seeds", 1, "--rows", "two encoders"
        monkeypatch.setattr(sys, "argv", ["compare_encoders.py", *map(str, args)])
        compare_encoders.main()
        (row,) = capsys.readouterr().out.splitlines()[2:]
        return row.split(" | ")[1]

    scores = partial(dict.fromkeys, compare_encoders.FIGURES)
    encoders = set()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(compare_encoders, "train_encoders", lambda out, _: encoders.add(out))
    monkeypatch.setattr(compare_encoders, "train_network", lambda *args: args[-1])
    monkeypatch.setattr(compare_encoders, "measure", scores)  # each run scores its step count
    assert [score(steps) for steps in (10, 30, 5, 10)] == ["10%", "30%", "5%", "10%"]
    assert len(encoders) == 3


@pytest.mark.extended
def test_interrupted_comparison_resumes(weights, tmp_path, monkeypatch, capsys):
    def interrupt(*_):
        raise KeyboardInterrupt

    torch.save(SmallRaft().state_dict(), weights)
    with monkeypatch.context() as patch:
        patch.setattr(SmallRaft, "forward", interrupt)
        with pytest.raises(SystemExit, match="130"):
            compare_encoders.main()
    assert capsys.readouterr().out.count("training in") == 3
    compare_encoders.main()
    output = capsys.readouterr().out
    assert output.count("training in") == 1
    assert "| RAFT minus Lucas-Kanade |" in output

    (runs,) = (tmp_path / "out").glob("2-steps/flow-*")
    names = "loss-off-0", "Lucas-Kanade-0", "RAFT-0"
    off, lucas_kanade, raft = (read_records(runs / name / "metrics.jsonl")[0] for name in names)
    assert "text_motion" not in off
    assert lucas_kanade["text_motion"] != raft["text_motion"]
    assert raft["diffusion"] == pytest.approx(off["diffusion"])  # same weights, clips and noise


@pytest.mark.extended
def test_pretrained_encoders_do_not_depend_on_the_process(tmp_path, monkeypatch):
    monkeypatch.setattr(compare_encoders, "THREADS", 1)
    weights = []
    for seed in (1, 2):
        torch.manual_seed(seed)  # each process starts with another seed
        out = tmp_path / str(seed)
        compare_encoders.train_encoders(out, 2)
        weights.append([hash_path(file) for file in sorted(out.glob("*/final/*/*.safetensors"))])
    assert len(weights[0]) == 3
    assert weights[0] == weights[1]
