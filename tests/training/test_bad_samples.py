"""Tests that one unusable row or overflowing batch neither ends nor spoils a run."""

import math

import pytest
from PIL import Image

from demo_t2v.data.clips import VideoClips
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.trainer import TrainingStopped, train
from helpers.numbered_videos import picture, write_numbered
from helpers.run_files import list_warnings
from helpers.stages import assert_same_weights
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import checkpointed


def open_table(folder, *rows):
    for name in "ab":
        write_numbered(folder / f"{name}.mp4", 4, 3, (16, 16))
        Image.fromarray(picture(0)).save(folder / f"{name}.png")
    (folder / "corrupt.mp4").write_bytes(b"corrupt")
    (folder / "table.csv").write_text("\n".join(["videoid,name", *rows]))
    return VideoClips(folder / "table.csv", folder, frames=4, resolution=16, max_bad_share=1)


@pytest.mark.parametrize("row", ["b.mp4,", "b.png,", ",a car"])
def test_replacement_of_an_incomplete_row_fits_its_batch(tmp_path, row):
    clips = open_table(tmp_path, "a.mp4,a car", "a.png,a car", row)
    lengths = {len(clips.clip(2, seed).frames) for seed in range(10)}
    assert lengths == {clips.get_clip_shapes()[2].frames}
    clips.keeps_row_shape = False  # the replacements that existing caches hold
    assert {len(clips.clip(2, seed).frames) for seed in range(10)} == {1, 4}


@pytest.mark.parametrize("row", ["b.mp4,", "corrupt.mp4,a car", "missing.mp4,a car", ",a car"])
def test_image_replaces_the_only_video_if_it_is_unusable(tmp_path, row):
    clips = open_table(tmp_path, "a.png,a car", "b.png,a car", row)
    assert {len(clips.clip(2, seed).frames) for seed in range(10)} == {1}


@pytest.mark.parametrize("other", ["corrupt.mp4", "absent.mp4"])
def test_image_replaces_a_video_if_the_others_are_unusable_or_held_out(tmp_path, other):
    names = ("missing.mp4", other, "a.mp4", "a.png")
    clips = open_table(tmp_path, *(f"{name},a car" for name in names))
    assert {clips.clip(0, seed).key for seed in range(5)} == {"a.mp4"}
    clips.hold_out({"a.mp4"})
    assert {clips.clip(0, seed).key for seed in range(10)} == {"a.png"}


class FirstBatchOverflows(TinyTask):
    calls = 0

    def loss(self, batch):
        loss, metrics = super().loss(batch)
        self.calls += 1
        overflows = self.calls > 1 and batch[0].equal(self.batch(range(4))[0])
        return loss * (math.inf if overflows else 1), metrics


def test_healthy_weights_are_saved_if_the_probe_overflows(tmp_path, caplog):
    """The last step is skipped too, so its batch cannot stand in for the probe."""
    config, reference = (checkpointed(tmp_path / name, poison=(23,)) for name in "ab")
    list(train(FirstBatchOverflows(config), config))
    run(reference)
    assert len(list(config.log_dir.glob("checkpoints/*"))) == 3
    assert sum("first batch" in line for line in list_warnings(caplog)) == 1
    assert_same_weights(config.log_dir / "final", reference.log_dir / "final")


def test_one_finite_batch_does_not_hide_a_divergence(tmp_path):
    config = checkpointed(tmp_path, poison=range(8, 24), max_bad_steps=3, save_ckp_interval=9)
    with pytest.raises(TrainingStopped, match="Set `lr` below"):
        list(train(FirstBatchOverflows(config), config))
    assert not list(config.log_dir.glob("checkpoints/*"))


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"lr": 1e30, "warmup_steps": 0}, "the weights have diverged"),
        ({"poison": range(24)}, "no step has succeeded yet"),
    ],
)
def test_each_skipped_checkpoint_logs_a_warning(tmp_path, caplog, keys, reason):
    with pytest.raises(TrainingStopped):
        run(checkpointed(tmp_path, **keys))
    expected = [f"Step {step}: no checkpoint is saved, because {reason}." for step in (2, 4, 6)]
    assert caplog.messages == expected
    assert not list(tmp_path.glob("run/checkpoints/*"))


def test_failed_optimizer_step_warns_that_nothing_is_saved(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(Engine, "step", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        run(checkpointed(tmp_path))
    assert "No checkpoint is saved" in caplog.text
