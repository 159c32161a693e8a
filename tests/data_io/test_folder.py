"""What counts as data in a folder, as people and their systems leave it."""

import io
import os
import shutil
from pathlib import Path

import pytest
from PIL import Image

from demo_t2v.data.clips import ClipError, VideoClips
from demo_t2v.data.clips.shards import shard_files
from demo_t2v.data.clips.whole_clips import read_whole_clip
from demo_t2v.data.folder import find_clips, kind, list_files
from demo_t2v.evaluation.videos import list_videos
from helpers.numbered_videos import write_numbered

SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}
LEFT_BEHIND = (
    *(".DS_Store", "._clip.mp4", ".ipynb_checkpoints/clip-checkpoint.mp4", "#recycle/old.mp4"),
    *("$RECYCLE.BIN/old.mp4", "@eaDir/clip.mp4/SYNOPHOTO_THUMB_M.png", "__MACOSX/clip.mp4"),
    *("Thumbs.db", "desktop.ini", "lost+found/old.mp4", "~$captions.xlsx", "._captions.csv"),
    *("clip.LRV", "clip.THM", "clip.AAE"),
)
VIDEOS = {
    "phone.3gp": ("3gp", "mpeg4"),
    "windows.wmv": ("asf", "wmv2"),
    "camera.MTS": ("mpegts", "libx264"),
    "flash.flv": ("flv", "flv1"),
    "download.mp4.part": ("mp4", "libx264"),
    "without": ("matroska", "libx264"),
}


@pytest.fixture(scope="module")
def video(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    return write_numbered(tmp_path_factory.mktemp("video") / "a.mp4", 4, 10).read_bytes()


def put(file: Path, content: bytes, caption: str = "") -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    if caption:
        file.with_suffix(".txt").write_text(caption)
    return file


def picture(format_name: str) -> bytes:
    stream = io.BytesIO()
    Image.new("RGB", (40, 40), "red").save(stream, format_name)
    return stream.getvalue()


def test_what_systems_leave_behind_is_no_data(
    tmp_path: Path, video: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """Folders above the data may be hidden."""
    folder = tmp_path / ".cache/clips"
    put(folder / "clip.mp4", video, "a dog")
    for name in LEFT_BEHIND:
        put(folder / name, picture("PNG") if name.endswith("png") else video, "an old caption")
    source = VideoClips(folder, folder, **SMALL)
    assert [source.video(row)[0] for row in range(len(source))] == ["clip.mp4"]
    assert [each.name for each in list_videos(folder)] == ["clip.mp4"]
    assert caplog.messages == []
    (folder / "clip.txt").unlink()
    put(folder / "captions.csv", b"video,caption\nclip.mp4,a cat\n")
    assert VideoClips(folder, folder, **SMALL).clip(0, 0).caption == "a cat"


def test_left_behind_files_are_no_frames_and_no_shards(tmp_path: Path) -> None:
    for number in range(4):
        put(tmp_path / f"{number}.TIF", picture("TIFF"))
        put(tmp_path / f"._{number}.png", b"\0\5\x16\7")
    put(tmp_path / "Thumbs.db", b"\0\1")
    assert read_whole_clip(tmp_path, 4, 32).shape == (4, 32, 32, 3)
    for name in ("._00000.tar", "00000.TAR"):
        put(tmp_path / name, b"")
    assert [file.name for file in shard_files(tmp_path)] == ["00000.TAR"]


def test_what_can_be_decoded_is_used_whatever_its_ending(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The others come last: clips with usual endings keep their places in feature caches."""
    for name, (container, codec) in VIDEOS.items():
        write_numbered(tmp_path / name, 4, 10, format=container, codec=codec)
        (tmp_path / name).with_suffix(".txt").write_text(f"a {name}")
    shutil.copy(tmp_path / "without", tmp_path / "z.mkv")
    put(tmp_path / "z.txt", b"the usual")
    source = VideoClips(tmp_path, tmp_path, **SMALL)
    captions = {clip.key: clip.caption for clip in (source.clip(n, 0) for n in range(len(source)))}
    assert captions == {"z.mkv": "the usual"} | {name: f"a {name}" for name in VIDEOS}
    assert next(iter(captions)) == "z.mkv"
    assert {each.name for each in list_videos(tmp_path)} == captions.keys()
    assert all(len(each.read().frames) == 4 for each in list_videos(tmp_path))
    assert caplog.messages == []


def test_pictures_of_all_formats_and_wrong_endings(tmp_path: Path, video: bytes) -> None:
    files = {"a.jfif": "JPEG", "b.tif": "TIFF", "c.avif": "AVIF", "d.png": "JPEG", "e.jpg": "WEBP"}
    for name, format_name in files.items():
        put(tmp_path / name, picture(format_name), "red")
    put(tmp_path / "f.jpg", video, "a film")
    source = VideoClips(tmp_path, tmp_path, **SMALL)
    assert [shape.frames for shape in source.shapes() if shape] == [1] * 6
    for row in range(6):
        clip = source.clip(row, 0)
        assert (clip.skipped, len(clip.frames)) == ((), 1)


def test_a_dot_in_a_name_of_a_table_begins_no_ending(
    tmp_path: Path, video: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    put(tmp_path / "captions.csv", b"video,caption\nshot.2,a dog\n")
    for name in ("shot.2.mp4", "shot.mp4"):
        put(tmp_path / name, video)
    assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    assert caplog.messages == [f"{tmp_path}: files that are not used: 1 (shot.mp4)"]


def test_what_is_left_out_is_counted_in_a_line(
    tmp_path: Path, video: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    put(tmp_path / "a.mp4", video, "a dog")
    put(tmp_path / "a.jpg", picture("JPEG"))  # a preview
    put(tmp_path / "b.heic", b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "a cat")  # and no more
    put(tmp_path / "c.docx", b"PK\3\4\0\0")
    put(tmp_path / "d.wmv", video)  # without a caption
    put(tmp_path / "notes.txt", b"a text")
    (tmp_path / "linked").symlink_to(tmp_path)
    for _ in range(2):
        assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    line = f"{tmp_path}: files that are not used: 5 (a.jpg, b.heic, c.docx, ...)"
    assert caplog.messages == [line]
    (tmp_path / "a.txt").unlink()
    put(tmp_path / "captions.csv", b"video,caption\na,a dog\n")
    assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    assert caplog.messages[1:] == [f"{tmp_path}: files that are not used: 1 (d.wmv)"]
    assert {each.name for each in list_videos(tmp_path)} == {"a.mp4", "d.wmv"}
    assert caplog.messages[2:] == [
        f"{tmp_path}: files that are not used: 4 (a.jpg, b.heic, c.docx, ...)"
    ]


@pytest.mark.parametrize(
    ("clip", "text"),
    [("DOG.MP4", "DOG.TXT"), ("Dog.mp4", "dog.txt"), ("f\u00fcr.mp4", "fu\u0308r.txt")],
)
def test_letter_case_does_not_matter(tmp_path: Path, video: bytes, clip: str, text: str) -> None:
    put(tmp_path / clip, video)
    put(tmp_path / text, b"a dog")
    assert VideoClips(tmp_path, tmp_path, **SMALL).clip(0, 0).caption == "a dog"
    if not (tmp_path / clip.swapcase()).exists():  # on a disk that tells them apart
        put(tmp_path / Path(clip).with_suffix(".txt"), b"its own")
        assert VideoClips(tmp_path, tmp_path, **SMALL).clip(0, 0).caption == "its own"


def test_odd_entries_of_a_folder(tmp_path: Path, video: bytes) -> None:
    """Folders called like videos, links in a circle, a pipe, names that are no UTF-8."""
    put(tmp_path / "folder.mp4/a.mp4", video, "a dog")
    put(tmp_path / os.fsdecode(b"caf\xe9.mp4"), video, "a cat")
    put(tmp_path / "empty.mp4", b"", "nothing")
    put(tmp_path / "text.mp4", b"a text\n" * 50, "a text")
    (tmp_path / "circle").symlink_to(tmp_path)
    (tmp_path / "self.mp4").symlink_to("self.mp4")
    os.mkfifo(tmp_path / "pipe")
    assert kind(tmp_path / "pipe") is None
    names = [os.fsencode(file.name) for file in find_clips(list_files(tmp_path))]
    assert names == [b"caf\xe9.mp4", b"empty.mp4", b"a.mp4", b"self.mp4", b"text.mp4"]
    put(tmp_path / "self.txt", b"itself")
    source = VideoClips(tmp_path, tmp_path, **SMALL, max_bad_share=1)
    assert {source.clip(row, 0).caption for row in range(5)} <= {"a dog", "a cat"}
    assert source.bad.reasons.keys() == {"empty.mp4", "text.mp4"}
    assert "1 of 5 videos are missing" in (source.missing() or "")


def test_a_folder_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        list_files(tmp_path / "none")
    with pytest.raises(ClipError, match="none: is no folder of videos"):
        VideoClips(tmp_path / "none", tmp_path / "none")


def test_only_endings_that_do_not_tell_are_looked_into(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Listing a hundred thousand files takes no minutes."""
    for name in ("a.mp4", "b.jpg", "c.wmv", "d.txt", "e.npy", "f.json", "g.xyz", "h.png"):
        put(tmp_path / name, b"")
    opened: list[str] = []

    def look(file: Path) -> bytes:
        opened.append(file.name)
        return b""

    monkeypatch.setattr("demo_t2v.data.folder._read_start", look)
    assert len(find_clips(list_files(tmp_path))) == 4
    assert {*opened} == {"g.xyz"}
