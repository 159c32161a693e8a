"""Tests for numbered videos in one folder per prompt or per seed."""

import pytest

from demo_t2v.data.pairing import AmbiguityError, PairingOptions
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
def test_sample_numbers_do_not_select_prompts(attach, layout):
    with pytest.raises(AmbiguityError, match="`file_name`"):
        attach(layout)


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


@pytest.mark.parametrize(
    ("names", "table", "expected"),
    [
        (
            "dog/0 dog_runs/1 dog_runs/2",
            "prompt;dog;dog runs;dog runs on",
            "dog,dog runs,dog runs on",
        ),
        (
            "cat/0 dog/0 dog/1",
            "file_name,prompt;cat/0.mp4,cat;dog/0.mp4,cat;dog/1.mp4,dog",
            "cat,cat,dog",
        ),
    ],
    ids=["truncated folder names", "explicit paths"],
)
def test_folder_names_overrule_only_numbers_that_contradict_them(tmp_path, names, table, expected):
    for name in names.split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.mp4").touch()
    (file := tmp_path / "table.csv").write_text(table.replace(";", "\n"), "utf-8")
    videos = attach_prompts(list_videos(tmp_path), file, PairingOptions(caption_column="prompt"))
    assert ",".join(video.prompt for video in videos) == expected
