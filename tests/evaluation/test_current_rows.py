"""With a prompt file, only the videos of its current rows are scored."""

import hashlib

import pytest

from demo_t2v.data.pairing import AmbiguityError, PairingOptions
from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import list_videos
from helpers import in_process
from helpers.recorded_videos import record, write_folder

ORIGINAL = "id,prompt\n1,  a deer runs \n2,a cat jumps\n3,a cat jumps\n"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Two videos for each row of `ORIGINAL`. The built-in model replaces the deer."""
    root = tmp_path_factory.mktemp("generated")
    (root / "prompts.csv").write_text(ORIGINAL, encoding="utf-8")
    options = ("--steps", 1, "--frames", 2, "--height", 32, "--width", 32, "--repeat", 2)
    done = in_process.run(root, "generate", "--prompts", "prompts.csv", "--out", "out", *options)
    assert done.returncode == 0, done.stderr
    return root / "out"


def attach(folder, text, **options):
    file = folder.with_name("edited.csv")
    file.write_text(text, encoding="utf-8")
    return attach_prompts(list_videos(folder), file, PairingOptions(**options))


def test_the_videos_of_an_edited_row_are_skipped(folder, caplog):
    videos = attach(folder, ORIGINAL.replace("deer runs", "fox digs"))
    assert [video.prompt for video in videos] == ["a cat jumps"] * 4
    assert "no current row" in caplog.text


def test_the_videos_of_a_deleted_row_are_skipped(folder):
    assert [video.id for video in attach(folder, "id,prompt\n3,a cat jumps\n")] == ["3", "3"]


@pytest.mark.parametrize(
    "text",
    [ORIGINAL, ORIGINAL.replace("cat ", "cat  "), "prompt\na cat jumps\na cat jumps\na deer runs"],
)
def test_unchanged_and_moved_rows_keep_their_videos(folder, caplog, text):
    assert [video.prompt for video in attach(folder, text)] == [
        video.prompt for video in list_videos(folder)
    ]
    assert "Skipping" not in caplog.text


def test_an_unrelated_list_is_refused(folder):
    with pytest.raises(AmbiguityError, match="remove --prompts"):
        attach(folder, "prompt\na red ball\na blue ship\na green tree\n")


def test_an_edited_motion_cell_selects_the_new_video(tmp_path):
    write_folder(tmp_path / "out", record(motion="walks"), record(motion="jumps"))
    (video,) = attach(tmp_path / "out", "prompt,motion\na dog runs,jumps\n")
    assert video.name == "1.mp4"


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("dog.png", b"new", ["1.mp4"]),
        ("dog.png", b"old", ["0.mp4"]),
        ("renamed.png", b"new", ["1.mp4"]),
        ("dog.png", None, ["0.mp4", "1.mp4"]),
    ],
)
def test_an_image_is_identified_by_its_content_unless_it_is_missing(
    tmp_path, name, content, expected
):
    hashes = [hashlib.sha256(image).hexdigest()[:16] for image in (b"old", b"new")]
    write_folder(tmp_path / "out", *(record(image="dog.png", image_hash=h) for h in hashes))
    if content:
        (tmp_path / name).write_bytes(content)
    videos = attach(tmp_path / "out", f"prompt,image\na dog runs,{name}\n")
    assert [video.name for video in videos] == expected


@pytest.mark.parametrize(
    ("old", "new", "row"),
    [
        ({"prompt": "a dog  runs"}, {}, "1,a dog runs"),
        ({"id": "2"}, {"id": "1.0"}, "1.0,a dog runs"),
    ],
)
def test_a_row_prefers_the_video_that_generate_would_keep(tmp_path, old, new, row):
    write_folder(tmp_path / "out", record(**old), record(**new))
    assert [video.name for video in attach(tmp_path / "out", f"id,prompt\n{row}\n")] == ["1.mp4"]


@pytest.mark.parametrize(
    ("header", "row", "options"),
    [
        ("file_name,prompt", "{name},new", {}),
        ("id,path,prompt", "{id},out\\{name},new", {}),
        ("id,path,prompt", "{id},out/{name},new", {}),
        ("id,prompt,long", "{id},{prompt},new", {"caption_column": "long"}),
    ],
)
def test_a_table_can_replace_the_recorded_prompts(folder, tmp_path, header, row, options):
    videos = list_videos(folder)[::2]
    rows = [row.format(name=video.name, id=video.id, prompt=video.prompt) for video in videos]
    file = tmp_path / "table.csv"
    file.write_text("\n".join([header, *rows]), encoding="utf-8")
    found = attach_prompts(videos, file, PairingOptions(**options))
    assert [video.prompt for video in found] == ["new"] * 3
