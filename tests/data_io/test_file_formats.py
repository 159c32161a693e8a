"""Tests that read a real file of each accepted table, video and image extension.

The extensions come from the package's own lists, so a new extension is tested automatically.
"""

import csv
import json
import shutil
from contextlib import closing
from pathlib import Path
from zipfile import ZipFile

import av
import numpy as np
import openpyxl
import pyarrow as pa
import pytest
import yaml
from PIL import Image
from pyarrow import parquet

from demo_t2v.cli.videos import FILE_OPTIONS
from demo_t2v.data import file_types
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.whole_clips import read_frames
from demo_t2v.data.video import ClipSamplingConfig, read_video, sample_video
from demo_t2v.data.video.decoding import VideoReader
from demo_t2v.inference.prompt_files import read_prompts

DATA = Path(__file__).parents[1] / "data"
THEORA = DATA / "videos/repeated_frames.ogv"
HEADER = ("id", "prompt")
ROWS = [("7", "a dog runs, then sits"), ("b", "un café fume"), ("c", "un café fume")]
LEVELS = [0, 0, *range(1, 14), *[14] * 12, *range(15, 25), 25, 25, 25]
FRAMES = np.array([np.full((32, 48, 3), (20 + 8 * n, 120, 220 - 8 * n), np.uint8) for n in LEVELS])
"""A fade with a dark corner, which pauses at the start, in the middle and at the end."""
FRAMES[:, :16, :16] //= 2
STRIPES = np.zeros((2, 32, 32, 3), np.uint8)
STRIPES[:, ::2] = 255
CODECS = {
    **dict.fromkeys((".mpg", ".mpeg"), "mpeg1video"),
    **dict.fromkeys((".mxf", ".vob"), "mpeg2video"),
    **dict.fromkeys((".3gp", ".avi"), "mpeg4"),
    **dict.fromkeys((".asf", ".wmv"), "wmv2"),
    ".apng": "apng",
    ".flv": "flv",
    ".gif": "gif",
    ".webm": "libvpx-vp9",
    ".y4m": "rawvideo",
}
"""The usual codec of each container that does not typically hold H.264."""


def write_ods(file):
    prefixes = ("office", "table", "text", "manifest")
    names = " ".join(f'xmlns:{p}="urn:oasis:names:tc:opendocument:xmlns:{p}:1.0"' for p in prefixes)
    cell = '<table:table-cell office:value-type="string"><text:p>{}</text:p></table:table-cell>'
    row = f"<table:table-row>{cell}{cell}</table:table-row>"
    body = "".join(row.format(*values) for values in (HEADER, *ROWS))
    with ZipFile(file, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", f"<manifest:manifest {names}/>")
        archive.writestr(
            "content.xml",
            f"<office:document-content {names}><office:body><office:spreadsheet>"
            f'<table:table table:name="Prompts">{body}</table:table>'
            "</office:spreadsheet></office:body></office:document-content>",
        )


def write_table(file):
    """Write `ROWS`. Excel workbooks store the two equal prompts in a merged cell."""
    records = [dict(zip(HEADER, row, strict=True)) for row in ROWS]
    match file.suffix:
        case ".csv" | ".tsv" | ".txt":
            with file.open("w", encoding="utf-8", newline="") as stream:
                delimiter = "," if file.suffix == ".csv" else "\t"
                csv.writer(stream, delimiter=delimiter).writerows([HEADER, *ROWS])
        case ".md":
            lines = (f"| {key} | {text} |\n" for key, text in (HEADER, ("---", "---"), *ROWS))
            file.write_text("".join(lines), encoding="utf-8")
        case ".json":
            file.write_text(json.dumps(records, indent=2), encoding="utf-8")
        case ".jsonl":
            file.write_text("\n".join(map(json.dumps, records)), encoding="utf-8")
        case ".yaml" | ".yml":
            file.write_text(yaml.safe_dump(records), encoding="utf-8")
        case ".parquet":
            parquet.write_table(pa.Table.from_pylist(records), file)
        case ".xlsx" | ".xlsm":
            book = openpyxl.Workbook()
            for row in (HEADER, *ROWS):
                book.active.append(row)
            book.active.merge_cells("B3:B4")
            book.save(file)
        case ".xls":
            shutil.copy(DATA / "prompts.xls", file)
        case ".ods":
            write_ods(file)
        case _:
            pytest.fail(f"Add a writer for {file.suffix} files.")
    return file


def encode(file, frames=FRAMES, **options):
    if file.suffix == ".ogv":
        shutil.copy(THEORA, file)
        return file
    with av.open(str(file), "w") as container:
        codec = CODECS.get(file.suffix, "libx264")
        options |= {"g": "8", "crf" if codec.startswith("lib") else "qmax": "4"}
        stream = container.add_stream(codec, rate=25, options=options)
        stream.codec_context.height, stream.codec_context.width = frames.shape[1:3]
        stream.codec_context.pix_fmt = {"gif": "pal8", "apng": "rgb24"}.get(codec, "yuv420p")
        for pixels in frames:
            frame = to_paletted(pixels) if codec == "gif" else av.VideoFrame.from_ndarray(pixels)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return file


def to_paletted(pixels):
    colors, indices = np.unique(pixels.reshape(-1, 3), axis=0, return_inverse=True)
    palette = np.full((256, 4), 255, np.uint8)
    palette[: len(colors), 1:] = colors
    indices = indices.reshape(pixels.shape[:2]).astype(np.uint8)
    return av.VideoFrame.from_ndarray((indices, palette), format="pal8")


def open_dataset(file, frames):
    """Caption a file, and open its folder as a dataset."""
    file.with_suffix(".txt").write_text("a fade", encoding="utf-8")
    return VideoClips(file.parent, file.parent, frames=frames, fps=12.5, resolution=16)


def assert_same_frames(actual, expected):
    """Allow for compression, but not for a neighboring frame of the fade, which differs by 4.9."""
    assert actual.shape == expected.shape
    assert np.abs(actual.astype(int) - expected).mean((1, 2, 3)).max() < 3


@pytest.mark.parametrize("extension", sorted({*file_types.TABLE_EXTENSIONS, *FILE_OPTIONS}))
def test_prompt_file_is_read_like_csv(tmp_path, extension):
    expected = read_prompts(write_table(tmp_path / "expected.csv"))
    assert read_prompts(write_table(tmp_path / f"prompts{extension}")) == expected == ROWS


@pytest.mark.parametrize("extension", sorted(file_types.TABLE_EXTENSIONS))
def test_caption_table_is_found_and_read(tmp_path, extension):
    write_table(tmp_path / f"metadata{extension}")
    for key, _ in ROWS:
        encode(tmp_path / f"{key}.mp4", FRAMES[:2])
    clips = VideoClips(tmp_path, tmp_path)
    videos = map(clips.get_video, range(len(clips)))
    assert [(file.stem, caption) for _, file, caption in videos] == ROWS


@pytest.mark.parametrize(
    "extension", sorted(file_types.VIDEO_EXTENSIONS | file_types._RARE_VIDEO_EXTENSIONS)
)
def test_video_is_read_like_mp4(tmp_path, tmp_path_factory, extension):
    file = encode(tmp_path / f"fade{extension}")
    mp4 = encode(tmp_path_factory.mktemp("mp4") / "fade.mp4")
    frames, fps = read_video(file)
    assert fps == 25
    assert_same_frames(frames, read_video(mp4)[0])
    assert len(frames) == len(FRAMES)
    clips, expected = open_dataset(file, 4), open_dataset(mp4, 4)
    for seed in range(6):
        assert_same_frames(clips.clip(0, seed).frames, expected.clip(0, seed).frames)


@pytest.mark.parametrize("extension", file_types.IMAGE_EXTENSIONS)
def test_image_is_read_like_png(tmp_path, tmp_path_factory, extension):
    file, png = tmp_path / f"fade{extension}", tmp_path_factory.mktemp("png") / "fade.png"
    for path in (file, png):
        Image.fromarray(FRAMES[0]).save(path, quality=95)
    assert_same_frames(read_frames(tmp_path), FRAMES[:1])
    clips, expected = open_dataset(file, 1), open_dataset(png, 1)
    assert_same_frames(clips.clip(0, 0).frames, expected.clip(0, 0).frames)


@pytest.mark.parametrize("mode", ["small", "large", "counted"])
def test_repeated_theora_frames_are_found_by_seeking(set_scanned, mode):
    with av.open(str(THEORA)) as container:
        sizes = [packet.size for packet in container.demux() if packet.pts is not None]
    assert sizes[1] == sizes[-1] == 0
    set_scanned(mode != "large")
    with closing(VideoReader(THEORA)) as video:
        if mode == "counted":
            video.ignore_timestamps()
        ticks = range(video.first, video.last + 1)
        frames = [next(video.iter_frames_at([tick])).to_ndarray() for tick in ticks]
    with closing(VideoReader(THEORA)) as video:
        np.testing.assert_array_equal(frames, [frame.to_ndarray() for frame in video.iter_frames()])


@pytest.mark.parametrize("resolution", [15, 32, 62, 96])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("top_first.mts", {"x264-params": "tff=1"}),
        ("bottom_first.mp4", {"x264-params": "bff=1"}),
        ("dvd.vob", {"flags": "+ildct+ilme"}),
    ],
)
def test_interlaced_video_is_sampled_like_its_top_field(tmp_path, name, options, resolution):
    top = np.zeros((4, 64, 96, 3), np.uint8)
    top[:, :32, 24:48] = 255
    woven = top.copy()
    woven[:, 1::2] = np.roll(top, 16, axis=2)[:, 1::2]
    sampling = ClipSamplingConfig(2, 25, resolution)
    expected = sample_video(encode(tmp_path / "top.mp4", top), sampling, None)
    interlaced = sample_video(encode(tmp_path / name, woven, **options), sampling, None)
    assert_same_frames(interlaced, expected)


@pytest.mark.parametrize(("name", "options"), [("a.mp4", {}), ("adam7.apng", {"flags": "+ildct"})])
def test_progressive_video_keeps_all_rows(tmp_path, name, options):
    file = encode(tmp_path / name, STRIPES, **options)
    assert sample_video(file, ClipSamplingConfig(2, 25, 16), None).mean() == pytest.approx(127, 0.1)


def test_interlaced_video_keeps_both_fields_at_its_own_size(tmp_path):
    file = encode(tmp_path / "a.mp4", STRIPES, **{"x264-params": "tff=1"})
    assert_same_frames(sample_video(file, ClipSamplingConfig(2, 25, 32), None), STRIPES)
