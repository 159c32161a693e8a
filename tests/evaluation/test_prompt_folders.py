"""Tests for numbered videos in one folder per prompt or per seed."""

import pytest

from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import list_videos

PROMPTS = ["a dog runs", "a cat jumps", "a bird flies", *(f"{n} fish swim" for n in range(97))]


@pytest.fixture(params=["prompts.txt", "prompts.csv"])
def attach(request, tmp_path):
    """Pair the first three prompts' videos, and return their actual and correct prompts."""
    file = tmp_path / request.param
    table = ["id,prompt", *(f"{n},{prompt}" for n, prompt in enumerate(PROMPTS))]
    file.write_text("\n".join(table if file.suffix == ".csv" else PROMPTS))

    def attach(layout):
        correct = {
            layout.format(n=n, prompt=prompt.replace(" ", "_"), seed=seed): prompt
            for n, prompt in enumerate(PROMPTS[:3])
            for seed in range(5)
        }
        for name in correct:
            (video := tmp_path / "videos" / name).parent.mkdir(parents=True, exist_ok=True)
            video.touch()
        videos = attach_prompts(list_videos(tmp_path / "videos"), file)
        return {video.name: video.prompt for video in videos}, correct

    return attach


@pytest.mark.parametrize(
    "layout",
    [
        "{n}_{prompt}/0/000000.mp4",
        "{prompt}/{seed}.mp4",
        "{prompt}/1.mp4",
        "x_{prompt}_cfg7/s{seed}.mp4",
    ],
)
def test_sample_numbers_do_not_select_prompts(attach, caplog, layout):
    assert set(attach(layout)[0].values()) == {""}
    assert caplog.text.count("named after different prompts") == 1
    assert "`file_name`" in caplog.text


@pytest.mark.parametrize(
    "layout",
    [
        "seed{seed}/{n}.mp4",
        "a_dog_runs/{n}.mp4",
        "{prompt}/{n}.mp4",
        "{prompt}/{prompt}-{seed}.mp4",
    ],
)
def test_other_layouts_are_paired(attach, caplog, layout):
    actual, correct = attach(layout)
    assert actual == correct
    assert ("share one prompt" in caplog.text) == layout.startswith("seed")


def test_file_name_column_pairs_one_folder_per_prompt(tmp_path):
    prompts = {f"{prompt}/0.mp4": prompt for prompt in PROMPTS[:3]}
    for name in prompts:
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    file = tmp_path / "table.csv"
    file.write_text("\n".join(["file_name,prompt", *map(",".join, prompts.items())]))
    assert {v.name: v.prompt for v in attach_prompts(list_videos(tmp_path), file)} == prompts
