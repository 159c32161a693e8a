"""A step that is not finite names the loss term that caused it."""

import math

import pytest

from demo_t2v.losses import objective
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import TrainingStopped, train
from helpers.tiny_adapter import adapter_training

pytestmark = pytest.mark.usefixtures("cached_loading")


def run(model, folder, **keys):
    config = adapter_training(model, folder, **{"num_steps": 2, "max_bad_steps": 2, **keys})
    return [*train(make_task(config), config)]


@pytest.mark.parametrize(
    ("function", "compute", "expected", "blames_clips"),
    [
        ("video_motion_loss", lambda x: x[:0].mean(), "`video_motion` .*_weight=0`", False),
        ("video_motion_loss", lambda x: (0 * x).sum().sqrt(), "gradient.*`video_motion_w", False),
        ("diffusion_loss", lambda x: math.inf * x.mean(), "term `diffusion` was not", True),
    ],
    ids=["term", "gradient", "diffusion"],
)
def test_error_names_the_term(
    function, compute, expected, blames_clips, flat_folder, tmp_path, monkeypatch
):
    monkeypatch.setattr(objective, function, lambda predicted, *_: compute(predicted))
    with pytest.raises(TrainingStopped, match=expected) as stopped:
        run(flat_folder, tmp_path)
    assert ("corrupt" in str(stopped.value)) == blames_clips


def test_run_that_continues_names_the_term_once(flat_folder, tmp_path, monkeypatch, caplog):
    factors = iter([math.nan, math.nan])
    monkeypatch.setattr(objective, "video_motion_loss", lambda x, *_: next(factors, 1) * x.mean())
    records = run(flat_folder, tmp_path, num_steps=4, max_bad_steps=3)
    assert [record["skipped"] for record in records] == [2, 0]
    (warning,) = (message for message in caplog.messages if "not finite" in message)
    assert "Step 1 " in warning
    assert "`video_motion`" in warning
