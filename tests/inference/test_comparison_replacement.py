"""Which earlier videos a comparison keeps or sets aside. Blank videos stand in for a model."""

import numpy as np
import pytest

from demo_t2v.cli.videos import build_jobs
from demo_t2v.config import InferenceConfig, load
from demo_t2v.inference.axes import parse_axis
from demo_t2v.inference.comparison import Comparison, resolve_columns
from demo_t2v.inference.sweep import Sweep
from helpers.folder_writer import store_video

FRAMES = np.zeros((1, 16, 16, 3), np.uint8)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def plan(tmp_path, flat_folder):
    def plan(rows, axis, overwrite=False, **options):
        (tmp_path / "p.csv").write_text("\n".join(["prompt,motion", *rows]))
        options |= {"model": str(flat_folder), "infer_dataset.csv_path": "p.csv"}
        sweep = Sweep.create(load(InferenceConfig, None, (), options), [parse_axis(axis)])
        return Comparison.plan(resolve_columns(sweep, build_jobs), tmp_path / "out", overwrite)

    return plan


def generate(comparison, finish=True):
    """Store the missing videos, and return their number in each column."""
    with comparison.replace_videos():
        for work in comparison.workloads:
            for job in work.missing:
                record = store_video(work.folder, work.plan, job, FRAMES)
                work.coordinator.record_outcome("made", record)
    if finish:
        comparison.finish()
    return [len(work.missing) for work in comparison.workloads]


def list_seeds(comparison):
    """Return the recorded seed of each row, for each column."""
    return [
        [work.folder.read_records()[file.name]["seed"] for file in work.list_files().values()]
        for work in comparison.workloads
    ]


def list_names(folder):
    return sorted(file.name for file in folder.glob("*.mp4"))


@pytest.mark.parametrize(
    ("axis", "options", "generated"),
    [
        ("steps=1,2,3", {}, [0, 0, 2]),
        ("steps=3,2", {}, [2, 0]),
        ("steps=3,4", {}, [2, 2]),
        ("steps=1,2", {"fps": 5}, [2, 2]),
    ],
)
def test_moved_row_keeps_its_seed_in_every_column(plan, axis, options, generated):
    generate(plan(["dog,"], "steps=1,2"))
    moved = plan(["cat,", "dog,"], "steps=1,2")
    assert generate(moved) == [1, 1]
    seeds = list_seeds(moved)[0]
    later = plan(["cat,", "dog,"], axis, **options)
    assert generate(later) == generated
    assert list_seeds(later) == [seeds] * len(generated)
    assert not any(generate(plan(["cat,", "dog,"], axis, **options)))


def test_rows_with_one_prompt_stay_apart_after_they_move(plan):
    generate(plan(["dog,jumps", "dog,jumps"], "steps=1,2"))
    rows = ["dog,falls", "dog,jumps", "dog,jumps"]
    later = plan(rows, "steps=1,2,3")
    assert generate(later) == [1, 1, 3]
    for work in later.workloads:
        records = [work.folder.read_records()[file.name] for file in work.list_files().values()]
        assert [record["motion"] for record in records] == ["falls", "jumps", "jumps"]
        assert len({record["file"] for record in records}) == 3
    assert not any(generate(plan(rows, "steps=1,2,3")))


def test_column_with_another_seed_for_a_row_follows_the_baseline(plan, tmp_path):
    rows = ["cat,", "dog,"]
    generate(plan(["dog,"], "steps=1,3"))
    generate(plan(rows, "steps=1,2", overwrite=True))
    later = plan(rows, "steps=1,2,3")
    assert generate(later) == [0, 0, 2]
    assert len({*map(tuple, list_seeds(later))}) == 1
    for column in ("steps-1", "steps-3"):
        assert list_names(tmp_path / "out" / column) == ["1-cat-0.mp4", "2-dog-0.mp4"]


@pytest.mark.parametrize("options", [{"fps": 5}, {"seed": 1}])
def test_videos_with_other_settings_are_set_aside(plan, tmp_path, options):
    column = tmp_path / "out/steps-1"
    generate(plan(["dog,", "cat,"], "steps=1,2"))
    (column / "mine.mp4").write_bytes(b"mine")
    assert generate(plan(["dog,"], "steps=1,2")) == [0, 0]
    assert list_names(column) == ["1-dog-0.mp4", "2-cat-0.mp4", "mine.mp4"]
    assert generate(plan(["dog,"], "steps=1,2", **options)) == [1, 1]
    assert list_names(column) == ["1-dog-0.mp4", "mine.mp4"]
    assert list_names(column / ".changed/1") == ["1-dog-0.mp4", "2-cat-0.mp4"]


def test_edited_row_replaces_its_video(plan, tmp_path):
    generate(plan(["dog,jumps"], "steps=1,2"))
    assert generate(plan(["dog,falls"], "steps=1,2")) == [1, 1]
    assert list_names(tmp_path / "out/steps-1") == ["1-dog-0.mp4"]


@pytest.mark.parametrize("overwrite", [False, True])
def test_overwrite_ends_only_with_the_whole_command(plan, overwrite):
    generate(plan(["dog,"], "steps=1,2"))
    assert generate(plan(["dog,"], "steps=1,2", overwrite=True), finish=False) == [1, 1]
    assert generate(plan(["dog,"], "steps=1,2", overwrite)) == [0, 0]
    assert generate(plan(["dog,"], "steps=1,2", overwrite=True)) == [1, 1]


def test_interruption_spares_the_columns_that_got_no_video(plan):
    generate(plan(["dog,"], "steps=1,2"))
    mistyped = plan(["dog,"], "steps=1,2", fps=5)
    first = mistyped.workloads[0]

    def interrupt():
        record = store_video(first.folder, first.plan, first.missing[0], FRAMES)
        first.coordinator.record_outcome("made", record)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), mistyped.replace_videos():
        interrupt()
    assert generate(plan(["dog,"], "steps=1,2")) == [1, 0]


def test_videos_move_back_if_none_is_generated(plan):
    generate(plan(["dog,"], "steps=1,2"))
    failing = plan(["dog,"], "steps=1,2", overwrite=True)
    with pytest.raises(OSError, match="no cluster"), failing.replace_videos():
        raise OSError("no cluster")
    assert not any(work.missing for work in plan(["dog,"], "steps=1,2").workloads)
    assert generate(plan(["dog,"], "steps=1,2", overwrite=True)) == [1, 1]
