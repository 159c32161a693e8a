"""Tests for numbered videos in one folder per prompt or per seed."""

from itertools import product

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
    assert "WARNING" not in caplog.text


def write_videos(tmp_path, layout, folders, files):
    for folder, number in product(range(folders), range(files)):
        video = tmp_path / "videos" / layout.format(folder, number)
        video.parent.mkdir(parents=True, exist_ok=True)
        video.touch()
    return list_videos(tmp_path / "videos")


@pytest.mark.parametrize("file", ["prompts.txt", "prompts.csv", "videos/prompts.txt"])
@pytest.mark.parametrize(
    ("layout", "folders", "files", "is_ambiguous"),
    [
        ("{}/{}.mp4", 4, 2, True),
        ("{}/{}.mp4", 4, 4, True),
        ("prompt_{}/sample_{}.mp4", 4, 3, True),
        ("topic{}/{}.mp4", 2, 2, True),
        ("{}/{}.mp4", 2, 4, False),
        ("model{}/{}.mp4", 4, 4, False),
        ("seed_{}/{}.mp4", 4, 2, False),
    ],
)
def test_equal_file_numbers_share_a_prompt_unless_the_folders_may_be_prompts(
    tmp_path, file, layout, folders, files, is_ambiguous
):
    videos = write_videos(tmp_path, layout, folders, files)
    table = ["id,prompt", *(f"{n},{prompt}" for n, prompt in enumerate(PROMPTS[:4]))]
    (tmp_path / file).write_text("\n".join(table if file.endswith(".csv") else PROMPTS[:4]))
    path = None if file.startswith("videos") else tmp_path / file
    options = PairingOptions()
    if is_ambiguous:
        with pytest.raises(AmbiguityError, match=r"`file_name`.*--first-number"):
            attach_prompts(videos, path)
        options = PairingOptions(first_number=0)
    assert [v.prompt for v in attach_prompts(videos, path, options)] == PROMPTS[:files] * folders


def test_listed_paths_may_share_a_name_and_a_prompt(tmp_path):
    videos = write_videos(tmp_path, "{}/{}.mp4", 2, 1)
    file = tmp_path / "prompts.csv"
    file.write_text("file_name,prompt\n0/0.mp4,a dog\n1/0.mp4,a dog\n2/0.mp4,a cat")
    assert [video.prompt for video in attach_prompts(videos, file)] == ["a dog"] * 2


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
