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


@pytest.mark.parametrize(
    ("template", "keys"), [(BY_ID, ["id0"]), (f"{BY_ID}/{BY_ID}", ["id0/id0", "id1/id1"])]
)
def test_info_file_as_the_only_table_is_used_with_one_warning(tmp_path, caplog, template, keys):
    download(tmp_path, template, len(keys))
    assert read(tmp_path) == dict.fromkeys(keys, DESCRIPTION)
    assert caplog.text.count("yt-dlp's metadata") == 1
    assert f"{keys[0]}.info.json" in caplog.text


def test_folder_that_trains_on_a_description_changes_only_after_the_advice(tmp_path, caplog):
    write_table(tmp_path, "tables/train.csv", download(tmp_path, BY_ID, 1))
    assert read(tmp_path) == {"id0": DESCRIPTION}
    assert "move all .info.json files out of the folder" in caplog.text
    (tmp_path / "id0.info.json").unlink()
    assert read(tmp_path) == {"id0.mp4": "a dog runs"}


def test_table_named_after_an_image_folder_is_found_next_to_info_files(tmp_path):
    images = ["train/id0.jpg", "train/id1.jpg"]
    for image in images:
        write(tmp_path, image, "")
        write(tmp_path, image.replace(".jpg", ".info.json"), "{}")
    write(tmp_path, "train.json", json.dumps([{"file": i, "caption": "a dog"} for i in images]))
    assert read(tmp_path) == dict.fromkeys(images, "a dog")


def test_a_discarded_search_prints_no_warning(tmp_path, caplog):
    videos = download(tmp_path, f"a/{BY_ID}", 1) + download(tmp_path, f"b/{BY_ID}", 3)
    for number in range(3):
        videos.append(f"a/own{number}.mp4")
        write(tmp_path, videos[-1], "")
    write_table(tmp_path, "tables/train.csv", videos)
    assert read(tmp_path) == dict.fromkeys(videos, "a dog runs")
    assert not caplog.text
