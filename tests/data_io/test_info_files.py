"""Tests for folders with the `NAME.info.json` files of yt-dlp's `--write-info-json`."""

import json

import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.data.pairing import pair_videos

DESCRIPTION = "Follow me for more"
TITLED, BY_ID = "Dog {0} [id{0}]", "id{0}"


def write(folder, name, text):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)


def download(folder, template, count, suffix=".info.json", description=DESCRIPTION):
    """Write empty videos with their metadata, and return the names of the videos."""
    stems = [template.format(number) for number in range(count)]
    for number, stem in enumerate(stems):
        write(folder, f"{stem}.mp4", "")
        write(folder, stem + suffix, json.dumps({"id": f"id{number}", "description": description}))
    return [f"{stem}.mp4" for stem in stems]


def write_table(folder, name, videos):
    write(folder, name, "file_name,caption\n" + "".join(f"{v},a dog runs\n" for v in videos))


def read(folder, clips=None):
    return {pair.key: pair.captions[0] for pair in pair_videos(folder, clips=clips).pairs}


@pytest.mark.parametrize("is_evaluation", [False, True])
@pytest.mark.parametrize(
    ("template", "count", "suffix", "description", "table"),
    [
        (TITLED, 60, ".info.json", DESCRIPTION, "train.csv"),
        (TITLED, 60, ".INFO.JSON", DESCRIPTION, "train.csv"),
        (BY_ID, 1, ".info.json", DESCRIPTION, "train.csv"),
        (BY_ID, 3, ".mp4.info.json", DESCRIPTION, "captions.txt"),
        (BY_ID, 1, ".info.json", "", "tables/train.csv"),
        (f"videos/{BY_ID}", 3, ".info.json", DESCRIPTION, "tables/train.csv"),
        (f"{TITLED}/video", 3, ".info.json", DESCRIPTION, "tables/train.csv"),
    ],
)
def test_info_files_do_not_hide_a_table(
    tmp_path, caplog, template, count, suffix, description, table, is_evaluation
):
    videos = download(tmp_path, template, count, suffix, description)
    write_table(tmp_path, table, videos)
    assert read(tmp_path, videos if is_evaluation else None) == dict.fromkeys(videos, "a dog runs")
    assert not caplog.text


def test_playlist_info_file_does_not_hide_the_tables_of_subfolders(tmp_path):
    write(tmp_path, "Dogs [PL1].info.json", json.dumps({"id": "PL1", "description": DESCRIPTION}))
    for split in ("train", "val"):
        write_table(tmp_path / split, "labels.csv", download(tmp_path / split, BY_ID, 2))
    videos = ["train/id0.mp4", "train/id1.mp4", "val/id0.mp4", "val/id1.mp4"]
    assert read(tmp_path) == dict.fromkeys(videos, "a dog runs")


@pytest.mark.parametrize("template", [TITLED, BY_ID])
def test_downloads_without_captions_get_an_error_that_asks_for_them(tmp_path, template):
    first, *_ = download(tmp_path, template, 3)
    (tmp_path / first).with_suffix(".txt").write_text("a dog runs")
    with pytest.raises(ClipError, match="2 of 3 clips have no caption"):
        read(tmp_path)


def test_table_named_after_an_image_folder_is_found_next_to_info_files(tmp_path):
    images = ["train/id0.jpg", "train/id1.jpg"]
    for image in images:
        write(tmp_path, image, "")
        write(tmp_path, image.replace(".jpg", ".info.json"), "{}")
    write(tmp_path, "train.json", json.dumps([{"file": i, "caption": "a dog"} for i in images]))
    assert read(tmp_path) == dict.fromkeys(images, "a dog")


@pytest.mark.parametrize(("template", "count"), [(BY_ID, 1), (f"{BY_ID}/{BY_ID}", 2)])
def test_a_description_is_never_a_caption(tmp_path, template, count):
    videos = download(tmp_path, template, count)
    with pytest.raises(ClipError, match="have no caption"):
        read(tmp_path)
    write_table(tmp_path, "tables/train.csv", videos)
    assert read(tmp_path) == dict.fromkeys(videos, "a dog runs")
