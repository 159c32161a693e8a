"""HEIC photos in a dataset get the install command if pillow-heif is missing."""

import shutil
from pathlib import Path

import pytest
from PIL import Image

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.core.messages import warn_once
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.video.images import read_rgb_image
from demo_t2v.evaluation.videos import list_videos
from helpers.numbered_videos import write_numbered

SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}
HINT = "as JPEG, or run: pip install"


@pytest.fixture(autouse=True)
def _photo_without_plugin(tmp_path, monkeypatch):
    Image.init()
    monkeypatch.setattr(Image, "ID", [name for name in Image.ID if name != "HEIF"])
    monkeypatch.delitem(Image.OPEN, "HEIF", raising=False)
    warn_once.cache_clear()
    shutil.copy(Path(__file__).parents[1] / "data/photo.heic", tmp_path / "IMG_1.HEIC")
    (tmp_path / "IMG_1.txt").write_text("a dog", "utf-8")


@pytest.mark.parametrize("has_video", [False, True])
def test_a_folder_with_heic_photos_gets_one_hint(tmp_path, caplog, has_video):
    shutil.copy(tmp_path / "IMG_1.HEIC", tmp_path / "IMG_2.heic")
    if has_video:
        write_numbered(tmp_path / "cat.mp4", 4, 10).with_suffix(".txt").write_text("a cat", "utf-8")
        assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    else:
        with pytest.raises(ClipError, match="contains no videos"):
            VideoClips(tmp_path, tmp_path, **SMALL)
    assert caplog.text.count(HINT) == 1


def test_a_heic_photo_in_a_table_fails_with_the_hint(tmp_path):
    table = tmp_path / "captions.csv"
    table.write_text("file_name,caption\nIMG_1.HEIC,a dog sits\n", "utf-8")
    with pytest.raises(ClipError, match=HINT):
        VideoClips(table, tmp_path, **SMALL).clip(0, 0)


def test_the_still_of_a_live_photo_gets_no_hint(tmp_path, caplog):
    write_numbered(tmp_path / "IMG_1.mp4", 4, 10)
    assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    assert HINT not in caplog.text


def test_no_hint_is_given_once_the_plugin_is_registered(tmp_path, caplog, monkeypatch):
    """Like pillow-heif, the stand-in registers the format HEIF. It finds every photo corrupt."""

    def open_photo(*_):
        raise OSError("corrupt photo")

    monkeypatch.setattr(Image, "OPEN", dict(Image.OPEN))
    Image.register_open("HEIF", open_photo, lambda prefix: prefix[4:12] == b"ftypheic")
    write_numbered(tmp_path / "cat.mp4", 4, 10).with_suffix(".txt").write_text("a cat", "utf-8")
    VideoClips(tmp_path, tmp_path, **SMALL)
    with pytest.raises(VideoError) as raised:
        read_rgb_image(tmp_path / "IMG_1.HEIC")
    assert HINT not in caplog.text + str(raised.value)


def test_videos_to_evaluate_get_no_hint(tmp_path, caplog):
    write_numbered(tmp_path / "cat.mp4", 4, 10)
    assert len(list_videos(tmp_path)) == 1
    assert HINT not in caplog.text
