"""Tests for assigning prompts to the videos of other tools. The videos are empty files."""

import json
from pathlib import Path

import pytest

from demo_t2v.core.errors import UserError
from demo_t2v.data.pairing import PairingOptions
from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import list_videos

PROMPTS = DOG, CAT, FISH = "a dog runs, slowly", "a cat jumps", "a fish swims in a very large bowl"
LIST = "\n".join(PROMPTS)


def touch(folder: Path, names: str) -> Path:
    for name in names.split("|"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    return folder


def attach(
    folder: Path, names: str, text: str, file: str = "a.txt", **options: object
) -> list[str]:
    """Return the prompts of the `|`-separated videos, in that order."""
    (folder / file).write_text(text)
    videos = list_videos(touch(folder / "videos", names))
    prompts = {
        video.name: video.prompt
        for video in attach_prompts(videos, folder / file, PairingOptions(**options))
    }
    return [prompts.get(name, "skipped") for name in names.split("|")]


@pytest.mark.parametrize(
    ("names", "text", "file"),
    [
        ("0.mp4|1.mp4|2.mp4", LIST, "a.txt"),
        ("1.mp4|2.mp4|3.mp4", LIST, "a.txt"),
        ("0001.mp4|0002.mp4|0003.mp4", LIST, "a.txt"),
        ("wan2_000.mp4|wan2_001.mp4|wan2_002.mp4", LIST, "a.txt"),
        ("0_42.mp4|1_7.mp4|2_9.mp4", LIST, "a.txt"),
        ("1.mp4|3.mp4|4.mp4", f"{DOG}\n# pets\n{CAT}\n{FISH}", "a.txt"),
        (f"color/{DOG}-0.mp4|{CAT}-4.mp4|{FISH}.mp4", LIST, "a.txt"),
        (
            "a_dog_runs_slowly_seed3.mp4|7-a-cat-jumps-0.mp4|a fish swims in a very la.mp4",
            LIST,
            "a.txt",
        ),
        (
            f"{DOG}-0.mp4|{CAT}-0.mp4|{FISH}-0.mp4",
            json.dumps([{"prompt_en": p} for p in PROMPTS]),
            "a.json",
        ),
        ("0.mp4|1.mp4|2.mp4", f"seed,prompt\n2,{DOG}\n0,{CAT}\n1,{FISH}", "a.csv"),
        (
            "c.mp4|x/a.mp4|y/a.mp4",
            f"file_name,prompt\nc.mp4,{DOG}\nx/a.mp4,{CAT}\ny/a.mp4,{FISH}",
            "a.csv",
        ),
        (
            "c.mp4|b.mp4|a.mp4",
            f"id,output,prompt\n1,c.mp4,{DOG}\n2,b.mp4,{CAT}\n3,a.mp4,{FISH}",
            "a.csv",
        ),
        ("2.mp4|1.mp4|0.mp4", f"2.mp4|||{DOG}\n1.mp4|||{CAT}\n0.mp4|||{FISH}", "a.txt"),
        ("9.mp4|8.mp4|7.mp4", f'videoid,name\n9,"{DOG}"\n8,{CAT}\n7,{FISH}', "a.csv"),
        (
            "c.mp4|b.mp4|a.mp4",
            json.dumps({"c.mp4": [DOG, "x"], "b.mp4": [CAT], "a.mp4": [FISH]}),
            "a.json",
        ),
    ],
)
def test_each_video_gets_its_own_prompt(
    tmp_path: Path, names: str, text: str, file: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert attach(tmp_path, names, text, file) == [*PROMPTS]
    assert str(tmp_path / file) in caplog.text
    assert {record.levelname for record in caplog.records} == {"INFO"}


def test_numbering_that_could_start_at_0_or_1_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"a\.txt: .* 1\.mp4, .* pass --first-number 0 or"):
        attach(tmp_path, "1.mp4|2.mp4", LIST)
    assert attach(tmp_path, "1.mp4|2.mp4", LIST, first_number=0) == [CAT, FISH]
    assert attach(tmp_path, "1.mp4|2.mp4", LIST, first_number=1) == [DOG, CAT]


def test_ids_that_contradict_the_numbering_are_rejected(tmp_path: Path) -> None:
    arguments = tmp_path, "0.mp4|1.mp4", f"id,prompt\n1,{DOG}\n2,{CAT}", "a.csv"
    with pytest.raises(UserError, match=r"different prompts to 1\.mp4\. Pass --path-column"):
        attach(*arguments)
    assert attach(*arguments, path_column="id") == ["", DOG]
    assert attach(*arguments, first_number=0) == [DOG, CAT]


def test_an_id_names_videos_in_all_folders_and_missing_prompts_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    names = "x/cat.mp4|y/cat.mp4|dog.mp4"
    assert attach(tmp_path, names, f"id,prompt\ncat,{CAT}", "a.csv") == [CAT, CAT, ""]
    assert "a.csv has no prompt for 1 of 3 videos (dog.mp4). List them" in caplog.text


def test_captions_in_the_folder_are_used_without_a_prompt_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    videos = list_videos(touch(tmp_path, "a.mp4|b.mp4"))
    assert [video.prompt for video in attach_prompts(videos, None)] == ["", ""]
    assert not caplog.messages
    (tmp_path / "b.txt").write_text(CAT)
    assert [video.prompt for video in attach_prompts(videos, None)] == ["", CAT]


@pytest.mark.parametrize(
    ("name", "text", "is_equal"),
    [
        ("copy.csv", "file_name,prompt\na.mp4,a dog\nb.mp4,a cat", True),
        ("copy.tsv", "caption\tvideo\na dog\ta.mp4\na cat\tb.mp4", True),
        ("other.csv", "file_name,prompt\na.mp4,a dog\nb.mp4,a fish", False),
        ("other.csv", "file_name,prompt\na.mp4,a dog", False),
    ],
)
def test_two_caption_tables_are_ambiguous_only_if_they_differ(
    tmp_path: Path, name: str, text: str, is_equal: bool
) -> None:
    videos = list_videos(touch(tmp_path, "a.mp4|b.mp4"))
    (tmp_path / "first.csv").write_text("file_name,prompt\na.mp4,a dog\nb.mp4,a cat")
    (tmp_path / name).write_text(text)
    if is_equal:
        assert [video.prompt for video in attach_prompts(videos, None)] == ["a dog", "a cat"]
    else:
        with pytest.raises(UserError, match=rf"first\.csv, {name}.*--prompts"):
            attach_prompts(videos, None)


@pytest.mark.parametrize(
    ("files", "videos"),
    [
        ("day/a.mp4|day/a.png|day/b.mp4|day/b_preview.png", ["day/a.mp4", "day/b.mp4"]),
        ("a.mp4|b.mp4|thumbnails/a.png|thumbnails/b.png", ["a.mp4", "b.mp4"]),
        ("a.mp4|plots/loss.png", ["a.mp4"]),
        ("0.mp4|1.mp4|2.mp4|x/0.png|x/1.png", ["0.mp4", "1.mp4", "2.mp4", "x"]),
        ("x/f1.jpg|x/f2.jpg|photos/me.jpg|photos/you.jpg", ["x"]),
    ],
)
def test_previews_are_not_videos(tmp_path: Path, files: str, videos: list[str]) -> None:
    assert [video.name for video in list_videos(touch(tmp_path, files))] == videos


def attach_to_generated(folder: Path, videos: str, text: str, **options: object) -> list[str]:
    """Like `attach`, for generated videos that are named `ID-PROMPT-REPEAT`."""
    names = [f"{video}.mp4" for video in videos.split()]
    for name in names:
        file = touch(folder / "videos", name) / name
        key, prompt, _ = file.name.split("-")
        with file.with_name("manifest.jsonl").open("a") as manifest:
            print(
                json.dumps({"file": file.name, "id": key, "prompt": f"a {prompt}"}), file=manifest
            )
    file = "a.csv" if "," in text else "a.txt"
    try:
        prompts = attach(folder, "|".join(names), text, file, **options)
    except UserError as error:
        return ["refused" if "remove --prompts" in str(error) else str(error)]
    return [prompt.removeprefix("a ") for prompt in prompts]


@pytest.mark.parametrize(
    ("videos", "text", "expected"),
    [
        ("1-dog-0 1-cat-0", "a dog\na cat", "dog cat"),
        ("1-cat-0 1-cat-1", "a dog\na cat", "cat cat"),
        ("1-dog-0 1-cat-0", "a pup\na kitten", "refused"),
        ("1-dog-0 2-cat-0", "a cat\na dog", "dog cat"),
        ("1-dog-0 2-cat-0", "a cat", "skipped cat"),
        ("1-dog-0 2-cat-0", "id,prompt\n1,a dog\n2,a kitten", "dog skipped"),
        ("1-dog-0 2-dog-0 3-cat-0", "a dog\na cat", "dog dog cat"),
        ("1-dog-0 3-cow-0 3-cow-1", "a dog\na cat", "dog skipped skipped"),
        ("x/1-dog-0 y/1-hound-0", "id,prompt\n1,a pup", "refused"),
        ("x-dog-0 y-cat-0", "id,prompt\nx,a cat\ny,a dog", "dog cat"),
        ("1-dog-0 1-cat-0", "file_name,prompt\n1-cat-0.mp4,a dog\n1-dog-0.mp4,a pup", "pup dog"),
    ],
)
def test_only_a_file_name_replaces_a_recorded_prompt(tmp_path, videos, text, expected):
    assert attach_to_generated(tmp_path, videos, text) == expected.split()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("prompt,original\na cat,a kitten\na dog,a pup", "pup kitten"),
        ("original,extended\na pup,a dog\na dog,a cat", "pup dog"),
        ("prompt,original\na dog,a pup\na cat,", "pup skipped"),
        ("prompt,original\na dog,a pup\na cat,a kitten\na cat,a lion", "pup skipped"),
        (
            "file_name,prompt,original\n2-cat-0.mp4,a dog,a pup\nx.mp4,a cat,a lion",
            "pup pup",
        ),
        ("a pup\na kitten", "refused"),
    ],
)
def test_caption_column_is_found_by_the_recorded_prompt(tmp_path, text, expected):
    prompts = attach_to_generated(tmp_path, "1-dog-0 2-cat-0", text, caption_column="original")
    assert prompts == expected.split()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("original,note\na kitten,x\na lion,y", "refused"),
        ("prompt,original\na cat,a kitten", "kitten kitten"),
        ("file_name,original\n1-cat-0.mp4,a kitten\n1-cat-1.mp4,a kitten", "kitten kitten"),
    ],
)
def test_repeat_numbers_do_not_select_rows(tmp_path, text, expected):
    prompts = attach_to_generated(tmp_path, "1-cat-0 1-cat-1", text, caption_column="original")
    assert prompts == expected.split()


def test_name_of_the_table_does_not_change_the_pairing(tmp_path):
    """The description of a pairing includes the table's name."""
    folder = tmp_path / "sorted by file number"
    text = "file_name,prompt\n1-cat-0.mp4,a dog\n1-dog-0.mp4,a pup"
    assert attach_to_generated(folder, "1-dog-0 1-cat-0", text) == ["pup", "dog"]


@pytest.mark.parametrize("column", ["id", "Unnamed: 0", "prompt_id", "index"])
@pytest.mark.parametrize(
    ("ids", "numbers", "expected"),
    [
        ("1 3 4 5", "1 3 4 5", "1 3 4 5"),
        ("3 1 2", "1 2 3", "1 2 3"),
        ("2 0 1", "0 1", "0 1"),
        ("1 3 4", "1 2 3 4", "1  3 4"),
        ("2 1", "1_0 1_1 2_0 2_1", "1 1 2 2"),
        ("1 2 3", "0 1 2", "1 2 3"),
        ("7 9 8", "1 2 3", "7 9 8"),
        ("1 3 9", "1 2 3", None),
        ("2 3 1", "0 1 2", None),
    ],
)
def test_file_numbers_are_ids_or_else_positions(column, ids, numbers, expected, tmp_path):
    table = f"{column},prompt\n" + "".join(f"{key},a dog {key}\n" for key in ids.split())
    arguments = tmp_path, "|".join(f"video_{n}.mp4" for n in numbers.split()), table, "a.csv"
    options = {}
    if expected is None:
        with pytest.raises(UserError, match="--first-number"):
            attach(*arguments)
        options, expected = {"first_number": int(numbers[0])}, ids
    assert " ".join(p.removeprefix("a dog ") for p in attach(*arguments, **options)) == expected


@pytest.mark.parametrize("numbers", ['"steps": 1', '"steps": 1, "gpu": 0'])
def test_settings_file_of_another_tool_has_no_captions(numbers, tmp_path):
    (tmp_path / "args.json").write_text(f'{{{numbers}, "model": "wan 2"}}')
    videos = attach_prompts(list_videos(touch(tmp_path, "0.mp4|1.mp4")), None)
    assert [video.prompt for video in videos] == ["", ""]


def test_ambiguous_captions_in_the_folder_are_refused(tmp_path):
    for name in "ab":
        (tmp_path / f"{name}.csv").write_text(f"file,text\n{name}.mp4,a dog")
    with pytest.raises(UserError, match="--prompts"):
        attach_prompts(list_videos(touch(tmp_path, "a.mp4|b.mp4")), None)
