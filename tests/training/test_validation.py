"""Tests for the validation loss."""

import json
from pathlib import Path

import pytest

from demo_t2v.config import ConfigError
from demo_t2v.data.clips.buckets import ClipShape
from demo_t2v.training.data.order import ClipOrder
from demo_t2v.training.data.samples import split_validation_clips
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from helpers.tiny_adapter import adapter_training


def test_held_out_clips_are_never_trained_on() -> None:
    """Clips 1, 3 and 5 of the seven usable ones are held out, evenly spaced across datasets."""
    square = ClipShape(4, 32, 32)
    shapes = [[square, None, square, square], [square] * 4]
    rest, held_out = split_validation_clips(shapes, 3)
    assert held_out == [(0, 2), (1, 0), (1, 2)]
    order = ClipOrder(0, 2, rest, (1, 1))
    trained = {(place.dataset, place.clip) for place in map(order, range(60))}
    assert trained == {(0, 0), (0, 3), (1, 1), (1, 3)}
    assert split_validation_clips(shapes, 0) == (shapes, [])
    with pytest.raises(ConfigError, match=r"`validation_clips` .* out 7 of 7 clips leaves none"):
        split_validation_clips(shapes, 7)


@pytest.mark.slow
def test_validation_loss_depends_only_on_the_weights(flat_folder: Path, tmp_path: Path) -> None:
    """With a negligible learning rate it is constant, while the training loss varies."""
    config = adapter_training(flat_folder, tmp_path, validation_clips=2, lr=1e-30)
    still = [*train(make_task(config), config)]
    assert len({line["loss"] for line in still}) == 4
    (constant,) = {line["validation_loss"] for line in still}
    config = adapter_training(flat_folder, tmp_path / "learning", validation_clips=2)
    lines = [*train(make_task(config), config)]
    assert len({constant, *(line["validation_loss"] for line in lines)}) == 5
    stored = (config.log_dir / "metrics.jsonl").read_text("utf-8").splitlines()
    assert [json.loads(line)["validation_loss"] for line in stored] == [
        line["validation_loss"] for line in lines
    ]
