"""Compare with three recorded steps of the official trainer, from videos to exported weights.

The official trainer was patched with six of this project's deliberate changes, which
`scripts/parity/record_training.py` lists.
"""

import re

import pytest

from demo_t2v.training.checkpointing import CheckpointManager
from helpers.golden import recorded, relative_error
from helpers.golden_training import export_updates, run_recipe, write_inputs
from helpers.golden_training_setup import SETUP
from helpers.program import ROOT
from helpers.systems import needs_deepspeed

pytestmark = needs_deepspeed

GOLDEN = recorded("training.safetensors")
TERMS = ("diffusion", "video_motion", "regularization")
NO_RECOMPUTATION = "UNet.use_checkpoint=false"
"""Saves a forward pass. `test_task_inputs.py` shows that the gradients are the same."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("official")
    write_inputs(folder)
    return folder


@pytest.fixture(autouse=True)
def _skip_checkpoints(monkeypatch):
    monkeypatch.setattr(CheckpointManager, "save", lambda *_: None)


def test_losses_gradients_and_exported_weights_match(folder):
    run = run_recipe(folder, "run", "num_steps=6")
    assert run.initial.keys() == {name for names in SETUP["trained"].values() for name in names}
    for term in (*TERMS, "text_motion", "loss"):
        values = [record[term] for record in run.records]
        assert values == pytest.approx(GOLDEN[term].tolist(), abs=3e-4), term
    for key, limit in (("grad_norm", 2e-3), ("lr", 1e-6)):
        values = [record[key] for record in run.records]
        assert values == pytest.approx(GOLDEN[key].tolist(), rel=limit), key
    for step in range(3):
        for group, gradient in run.gradients[step].items():
            assert relative_error(gradient, GOLDEN[f"clipped_gradient.{step}.{group}"]) < 2e-3

    for group, update in export_updates(folder, run).items():
        assert relative_error(update, GOLDEN[f"update.{group}"]) < 2e-2


@pytest.mark.extended
def test_documented_overrides_undo_the_two_main_differences(folder, monkeypatch):
    """In the official code, the attention maps are detached and all weights share one rate."""
    monkeypatch.setattr("demo_t2v.training.trainer.export_model", lambda *_: None)
    manual = (ROOT / "docs/official.md").read_text("utf-8")
    (overrides,) = re.findall(r"train_deepspeed.sh -- (motion_lr=.*)", manual)
    run = run_recipe(folder, "overridden", "num_steps=2", *overrides.split())
    detached = run_recipe(folder, "detached", "num_steps=2", NO_RECOMPUTATION, detach_maps=True)
    assert run.rates[0] == pytest.approx([GOLDEN["lr"][0].item()] * 2)
    assert max(detached.rates[0]) == pytest.approx(50 * min(detached.rates[0]))
    for term in TERMS:
        assert run.records[0][term] == pytest.approx(GOLDEN[term][0].item(), abs=3e-4)
    for group, gradient in run.gradients[0].items():
        assert relative_error(gradient, detached.gradients[0][group]) < 2e-3
        assert relative_error(GOLDEN[f"clipped_gradient.0.{group}"], gradient) > 0.1
