"""What a repeated comparison keeps, copies and generates. The videos are only stand-ins."""

from itertools import count
from unittest.mock import patch

import pytest

from demo_t2v.cli.videos import build_jobs
from demo_t2v.config import InferenceConfig, load
from demo_t2v.inference import comparison
from demo_t2v.inference.axes import parse_axis
from demo_t2v.inference.comparison import Comparison, resolve_columns
from demo_t2v.inference.sweep import Sweep


@pytest.fixture
def compare(tmp_path, flat_folder):
    """Return a function that completes a comparison, and returns its seeds and new videos."""
    contents = count()

    def run(rows, *axes, repeat=1, header="prompt", overwrite=False, **options):
        file = tmp_path / "prompts.csv"
        file.write_text("\n".join([header, *rows]))
        options["infer_dataset"] = {"csv_path": file, "repeat_times": repeat}
        config = load(InferenceConfig, None, (), {"model": str(flat_folder), **options})
        sweep = Sweep.create(config, [*map(parse_axis, axes or ["steps=1,2"])])
        planned = Comparison.plan(resolve_columns(sweep, build_jobs), tmp_path / "out", overwrite)
        with planned.replace_videos():
            for work in planned.workloads:
                for job in work.missing:
                    name = work.plan.videos[job].file
                    (work.folder.path / name).write_text(str(next(contents)))
                    stored = {"file": name, "sha256": work.folder.hash_file(name)}
                    dtype = work.config.dtype.replace("auto", "float32")
                    stored["settings"] = work.settings | {"dtype": dtype}
                    work.folder.append_record(job.manifest_fields | work.plan.shared | stored)
        planned.finish()
        seeds = [{(j.prompt, j.repeat): j.seed for j in w.jobs} for w in planned.workloads]
        assert all(column == seeds[0] for column in seeds)
        return seeds[0], sum(len(work.missing) for work in planned.workloads)

    return run


def test_rows_keep_their_seeds_and_never_share_one(compare):
    known = {}
    for rows, repeat in (("a", 1), ("ba", 1), ("cb", 1), ("abc", 1), ("dcba", 2), ("aedcb", 2)):
        seeds, generated = compare(rows, repeat=repeat)
        assert len({*seeds.values()}) == len(seeds)
        assert generated == 2 * len(seeds.keys() - known.keys())
        assert all(known.setdefault(row, seed) == seed for row, seed in seeds.items())


def test_appended_row_gets_the_seed_of_an_empty_folder(compare):
    compare("a")
    assert compare("ab")[0] == compare("ab", overwrite=True)[0]


def test_row_that_returns_after_an_overwrite_gets_an_unused_seed(compare):
    compare("ab")
    compare("b", overwrite=True)
    seeds, generated = compare("ab")
    assert (len({*seeds.values()}), generated) == (2, 2)


def test_numbered_row_does_not_share_the_seed_of_a_new_id(compare):
    compare([",a"], header="id,prompt")
    assert len({*compare(["1,b", ",a"], header="id,prompt")[0].values()}) == 2


def test_stored_rows_that_share_a_seed_stay_complete(compare):
    compare("a")
    with patch.object(comparison, "choose_ids", return_value={0: "1", 1: "1"}):  # as in 0.30
        shared, _ = compare("ba")
    assert len({*shared.values()}) == 1
    assert compare("ba") == (shared, 0)
    assert compare("ba", "steps=1,2,3") == (shared, 2)


def test_video_is_copied_from_a_column_that_the_same_command_replaces(compare, tmp_path):
    compare("a")
    (tmp_path / "out/steps-1").rename(tmp_path / "out/steps-3")  # as if labels had moved
    content = next(tmp_path.glob("out/steps-3/*.mp4")).read_text()
    assert compare("a", "steps=3,1")[1] == 1
    assert next(tmp_path.glob("out/steps-1/*.mp4")).read_text() == content


def test_edited_video_is_not_copied(compare, tmp_path):
    compare("a", fps=8)
    next(tmp_path.glob("out/steps-1/*.mp4")).write_text("edited")
    assert compare("a", "steps=1,2", "fps=8,4")[1] == 3


def test_overwrite_copies_nothing(compare):
    compare("a", fps=8)
    assert compare("a", "steps=1,2", "fps=8,4", overwrite=True)[1] == 4


def test_automatic_dtype_is_copied_only_from_the_dtype_that_it_stands_for(compare):
    compare("a", dtype="bfloat16")
    assert compare("a", "steps=1,2", "dtype=default,bfloat16")[1] == 2
