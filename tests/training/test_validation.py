"""Tests for the validation loss."""

import json
import tracemalloc
from pathlib import Path

import pytest

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.data.video.sampling import ClipShape
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.data.order import ClipOrder
from demo_t2v.training.data.samples import open_samples, split_validation_clips
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from helpers.datasets import LATENTS, configure, dataset
from helpers.numbered_videos import write_numbered
from helpers.tiny_adapter import adapter_training

pytestmark = pytest.mark.usefixtures("cached_loading")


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


def write_table(folder: Path, problem: str, frames: int = 4) -> dict[str, object]:
    """Write 12 rows, of which every third is `missing`, `corrupt`, `repeated` or `intact`."""
    video = write_numbered(folder / "video.mp4", frames, 3, (16, 16)).read_bytes()
    numbers = [(n + 5) % 12 if problem == "repeated" and n % 3 == 1 else n for n in range(12)]
    for number in numbers:
        if number % 3 != 1 or problem == "intact":
            (folder / f"v{number}.mp4").write_bytes(video)
        elif problem == "corrupt":
            (folder / f"v{number}.mp4").write_bytes(video[:99])
    (folder / "a.csv").write_text("videoid,name\n" + "".join(f"v{n},car {n}\n" for n in numbers))
    paths = {"csv_path": str(folder / "a.csv"), "video_dir": str(folder)}
    return {"type": "webvid", "max_bad_share": 0.5, "split_videos": frames > 4, **paths}


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize(
    ("problem", "frames"),
    [pytest.param("missing", 4, marks=pytest.mark.slow), ("corrupt", 6), ("repeated", 4)],
)
def test_validation_videos_are_not_trained_on_through_other_rows(
    world: Path, tmp_path: Path, caplog, problem: str, frames: int, cached: bool
) -> None:
    keys = [*LATENTS, "validation_clips=4", "num_frames=2", "resolution=16"]
    keys += [] if cached else ["latents=null"]
    config = configure(world, tmp_path, write_table(tmp_path, problem, frames), *keys)
    prepare_feature_cache(config)
    samples = open_samples(config)
    held_out = {sample.caption for sample in samples.held_out}
    trained = {samples.sample(number).caption for number in range(40)}
    assert trained == {f"car {number}" for number in range(12) if number % 3 != 1} - held_out
    warn_once.cache_clear()
    samples.holdouts[0].warn_if_samples_change()
    assert caplog.text.count("samples change") == 1


@pytest.mark.parametrize(
    ("problem", "is_old", "count"),
    [("missing", True, 1), ("missing", False, 0), ("intact", True, 0)],
)
def test_only_an_affected_older_run_resumes_with_a_warning(
    flat_folder: Path, tmp_path: Path, caplog, problem: str, is_old: bool, count: int
) -> None:
    keys = {"train_dataset": write_table(tmp_path, problem), "validation_clips": 1}
    keys |= {"num_frames": 2, "resolution": 16, "batch_size": 1}
    warn_once.cache_clear()
    for steps in (1, 2):
        config = adapter_training(flat_folder, tmp_path, num_steps=steps, **keys)
        for file in config.log_dir.glob("checkpoints/*/state.json") if is_old else ():
            state = json.loads(file.read_text("utf-8"))
            del state["holds_out_videos"]
            file.write_text(json.dumps(state))
        list(train(make_task(config), config))
    assert caplog.text.count("samples change") == count


def test_holding_out_clips_needs_at_most_40_bytes_per_row() -> None:
    shapes = [[ClipShape(4, 32, 32)] * 20_000]
    tracemalloc.start()
    rest, _ = split_validation_clips(shapes, 2)
    ClipOrder(0, 2, rest)(0)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak <= 40 * 20_000


@pytest.mark.parametrize(
    ("second", "cached", "count"),
    [("same", False, 1), ("parent", True, 1), ("copy", False, 0), ("shards", True, 1)],
)
def test_datasets_that_share_a_validation_video_warn(
    world, tmp_path, caplog, second, cached, count
):
    (tmp_path / "a").mkdir()
    first = write_table(tmp_path / "a", "intact")
    table = tmp_path / "parent.csv"
    table.write_text("videoid,name\n" + "".join(f"a/v{n}.mp4,car\n" for n in range(12)))
    datasets = {
        "same": [first, first | {"sample_fps": 6}],
        "parent": [first, first | {"csv_path": str(table), "video_dir": str(tmp_path)}],
        "copy": [first, write_table(tmp_path, "intact")],
        "shards": [dataset(world, "shards")] * 2,
    }[second]
    keys = [*LATENTS, "validation_clips=3", "num_frames=2", "resolution=16"]
    config = configure(world, tmp_path, datasets, *keys, *([] if cached else ["latents=null"]))
    prepare_feature_cache(config)
    warn_once.cache_clear()
    open_samples(config)
    assert caplog.text.count("trains on validation videos of another") == count
