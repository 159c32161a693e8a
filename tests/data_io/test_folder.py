"""Tests for finding training data in messy real-world folders."""

import io
import os
import shutil
from pathlib import Path

import pytest
from PIL import Image

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import list_shard_files
from demo_t2v.data.clips.whole_clips import read_evenly_spaced_frames
from demo_t2v.data.folder import find_clips, get_media_type, list_files
from demo_t2v.data.video.paths import find_video
from demo_t2v.evaluation.videos import list_videos
from helpers.numbered_videos import write_numbered
from helpers.systems import needs_linux, needs_posix, needs_symlinks

SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}
SYSTEM_FILES = (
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


def write_file(file: Path, content: bytes, caption: str = "") -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    if caption:
        file.with_suffix(".txt").write_text(caption)
    return file


def image_bytes(format_name: str) -> bytes:
    stream = io.BytesIO()
    Image.new("RGB", (40, 40), "red").save(stream, format_name)
    return stream.getvalue()


def list_reported(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the file names at the end of each warning."""
    return [message.rpartition(": ")[2] for message in caplog.messages]


def test_system_files_are_ignored(
    tmp_path: Path, video: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """The dataset itself may be inside a hidden folder."""
    folder = tmp_path / ".cache/clips"
    write_file(folder / "clip.mp4", video, "a dog")
    for name in SYSTEM_FILES:
        write_file(
            folder / name, image_bytes("PNG") if name.endswith("png") else video, "an old caption"
        )
    source = VideoClips(folder, folder, **SMALL)
    assert [source.get_video(row)[0] for row in range(len(source))] == ["clip.mp4"]
    assert [entry.name for entry in list_videos(folder)] == ["clip.mp4"]
    assert caplog.messages == []
    (folder / "clip.txt").unlink()
    write_file(folder / "captions.csv", b"video,caption\nclip.mp4,a cat\n")
    assert VideoClips(folder, folder, **SMALL).clip(0, 0).caption == "a cat"


def test_system_files_are_not_treated_as_frames_or_shards(tmp_path: Path) -> None:
    for number in range(4):
        write_file(tmp_path / f"{number}.TIF", image_bytes("TIFF"))
        write_file(tmp_path / f"._{number}.png", b"\0\5\x16\7")
    write_file(tmp_path / "Thumbs.db", b"\0\1")
    assert read_evenly_spaced_frames(tmp_path, 4, 32).shape == (4, 32, 32, 3)
    for name in ("._00000.tar", "00000.TAR"):
        write_file(tmp_path / name, b"")
    assert [file.name for file in list_shard_files(tmp_path)] == ["00000.TAR"]


def test_decodable_files_are_used_regardless_of_extension(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Uncommon extensions sort last, which keeps feature cache indices stable."""
    for name, (container, codec) in VIDEOS.items():
        write_numbered(tmp_path / name, 4, 10, format=container, codec=codec)
        (tmp_path / name).with_suffix(".txt").write_text(f"a {name}")
    shutil.copy(tmp_path / "without", tmp_path / "z.mkv")
    write_file(tmp_path / "z.txt", b"the usual")
    source = VideoClips(tmp_path, tmp_path, **SMALL)
    captions = {clip.key: clip.caption for clip in (source.clip(n, 0) for n in range(len(source)))}
    assert captions == {"z.mkv": "the usual"} | {name: f"a {name}" for name in VIDEOS}
    assert next(iter(captions)) == "z.mkv"
    assert {entry.name for entry in list_videos(tmp_path)} == captions.keys()
    assert all(len(entry.read().frames) == 4 for entry in list_videos(tmp_path))
    assert caplog.messages == []


def test_images_are_read_in_any_format_and_with_wrong_extensions(
    tmp_path: Path, video: bytes
) -> None:
    files = {"a.jfif": "JPEG", "b.tif": "TIFF", "c.avif": "AVIF", "d.png": "JPEG", "e.jpg": "WEBP"}
    for name, format_name in files.items():
        write_file(tmp_path / name, image_bytes(format_name), "red")
    write_file(tmp_path / "f.jpg", video, "a film")
    source = VideoClips(tmp_path, tmp_path, **SMALL)
    assert [shape.frames for shape in source.get_clip_shapes() if shape] == [1] * 6
    for row in range(6):
        clip = source.clip(row, 0)
        assert (clip.skipped, len(clip.frames)) == ((), 1)


def test_dot_in_a_table_key_is_not_an_extension(
    tmp_path: Path, video: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    write_file(tmp_path / "captions.csv", b"video,caption\nshot.2,a dog\n")
    for name in ("shot.2.mp4", "shot.mp4"):
        write_file(tmp_path / name, video)
    assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    assert list_reported(caplog) == ["shot.mp4"]


@needs_symlinks
def test_unused_files_are_reported_in_one_warning(
    tmp_path: Path, video: bytes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("demo_t2v.data.folder.supports_heic", lambda: True)
    write_file(tmp_path / "a.mp4", video, "a dog")
    write_file(tmp_path / "a.jpg", image_bytes("JPEG"))  # a preview
    write_file(tmp_path / "b.heic", b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "a cat")  # header only
    write_file(tmp_path / "c.docx", b"PK\3\4\0\0")
    write_file(tmp_path / "d.wmv", video)  # without a caption
    write_file(tmp_path / "notes.txt", b"a text")
    (tmp_path / "linked").symlink_to(tmp_path)
    for _ in range(2):
        assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    assert list_reported(caplog) == ["a.jpg, b.heic, c.docx, ..."]
    assert " 5 " in caplog.messages[0]
    (tmp_path / "a.txt").unlink()
    write_file(tmp_path / "captions.csv", b"video,caption\na,a dog\n")
    assert len(VideoClips(tmp_path, tmp_path, **SMALL)) == 1
    assert list_reported(caplog)[1:] == ["d.wmv"]
    assert {entry.name for entry in list_videos(tmp_path)} == {"a.mp4", "d.wmv"}
    assert list_reported(caplog)[2:] == ["a.jpg, b.heic, c.docx, ..."]
    assert " 4 " in caplog.messages[2]


@pytest.mark.parametrize(
    ("clip", "text"),
    [("DOG.MP4", "DOG.TXT"), ("Dog.mp4", "dog.txt"), ("f\u00fcr.mp4", "fu\u0308r.txt")],
)
def test_letter_case_does_not_matter(tmp_path: Path, video: bytes, clip: str, text: str) -> None:
    write_file(tmp_path / clip, video)
    write_file(tmp_path / text, b"a dog")
    assert VideoClips(tmp_path, tmp_path, **SMALL).clip(0, 0).caption == "a dog"
    if not (tmp_path / clip.swapcase()).exists():  # only on case-sensitive file systems
        write_file(tmp_path / Path(clip).with_suffix(".txt"), b"its own")
        assert VideoClips(tmp_path, tmp_path, **SMALL).clip(0, 0).caption == "its own"


@needs_posix("named pipes")
@pytest.mark.parametrize(
    "name",
    [b"cafe.mp4", pytest.param(b"caf\xe9.mp4", marks=needs_linux("file names that are not UTF-8"))],
)
def test_unusual_folder_entries_are_handled(tmp_path: Path, video: bytes, name: bytes) -> None:
    """Covers folders named like videos, symlink loops, named pipes and non-UTF-8 names."""
    write_file(tmp_path / "folder.mp4/a.mp4", video, "a dog")
    write_file(tmp_path / os.fsdecode(name), video, "a cat")
    write_file(tmp_path / "empty.mp4", b"", "nothing")
    write_file(tmp_path / "text.mp4", b"a text\n" * 50, "a text")
    (tmp_path / "circle").symlink_to(tmp_path)
    (tmp_path / "self.mp4").symlink_to("self.mp4")
    os.mkfifo(tmp_path / "pipe")
    assert get_media_type(tmp_path / "pipe") is None
    names = [os.fsencode(file.name) for file in find_clips(list_files(tmp_path))]
    assert names == [name, b"empty.mp4", b"a.mp4", b"self.mp4", b"text.mp4"]
    write_file(tmp_path / "self.txt", b"itself")
    source = VideoClips(tmp_path, tmp_path, **SMALL, max_bad_share=1)
    assert {source.clip(row, 0).caption for row in range(5)} <= {"a dog", "a cat"}
    assert source.bad.reasons.keys() == {"empty.mp4", "text.mp4"}
    assert "1 of 5 videos are missing" in (source.describe_missing() or "")
    os.mkfifo(tmp_path / "pipe.mp4")
    assert not find_video(tmp_path, "pipe.mp4").exists()  # opening the pipe would block


def test_missing_folder_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        list_files(tmp_path / "none")
    with pytest.raises(ClipError, match=r"none.* folder"):
        VideoClips(tmp_path / "none", tmp_path / "none")


def test_only_files_with_ambiguous_extensions_are_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Listing 100,000 files must stay fast."""
    for name in ("a.mp4", "b.jpg", "c.wmv", "d.txt", "e.npy", "f.json", "g.xyz", "h.png"):
        write_file(tmp_path / name, b"")
    opened, open_file = [], Path.open
    monkeypatch.setattr(Path, "open", lambda f, *a: opened.append(f.name) or open_file(f, *a))
    assert len(find_clips(list_files(tmp_path))) == 4
    assert {*opened} == {"g.xyz"}
