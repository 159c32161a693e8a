"""Tests for training on mixed clip shapes, images and multiple datasets."""

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.operating_system import CAN_FORK
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.buckets import ShapeBuckets, compute_visible_fraction
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.training.data.order import ClipOrder
from helpers import in_process
from helpers.datasets import LATENTS, configure
from helpers.numbered_videos import write_numbered
from helpers.program import ROOT, assert_one_line
from helpers.stages import assert_resumes, metrics, prepared_task, run
from helpers.systems import needs_posix

pytestmark = pytest.mark.usefixtures("small_chunks")
SHAPES = {
    "phone.mp4": (4, 40, 24),
    "photo.jpg": (1, 40, 24),
    "portrait.mp4": (4, 40, 24),
    "short.mp4": (2, 24, 40),
    "square.mp4": (4, 32, 32),
    "wide.mp4": (4, 24, 40),
}


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Captioned clips. `phone` and `photo` are stored rotated."""
    folder = tmp_path_factory.mktemp("clips")
    write_numbered(folder / "phone.mp4", 4, 10, (48, 96), rotation=90)
    write_numbered(folder / "portrait.mp4", 4, 10, (96, 48))
    write_numbered(folder / "short.mp4", 2, 10, (48, 96))
    write_numbered(folder / "square.mp4", 4, 10)
    write_numbered(folder / "wide.mp4", 4, 10, (48, 96))
    exif = Image.Exif()
    exif[0x0112] = 6  # orientation
    Image.new("RGB", (90, 60), "red").save(folder / "photo.jpg", exif=exif)
    for name in SHAPES:
        (folder / name).with_suffix(".txt").write_text(f"a {name[:-4]} clip")
    return folder


def test_bucketing_preserves_frame_edges(clips: Path) -> None:
    small = {"frames": 4, "fps": 10.0, "resolution": 32}
    source = VideoClips(clips, clips, **small, multiple=8, lengths=(2,))
    assert dict(zip(SHAPES, source.get_clip_shapes(), strict=True)) == SHAPES
    for row, (name, shape) in enumerate(SHAPES.items()):
        frames = source.clip(row, 0).frames
        assert frames.shape == (*shape, 3)
        # the border outside the center square
        red = np.asarray(frames[0], dtype=int) @ [1, -1, 0] > 100
        assert red.any() == (name != "square.mp4"), name
    squares = VideoClips(clips, clips, **small).clip(5, 0).frames
    assert squares.shape == (4, 32, 32, 3)


def test_corrupt_video_is_replaced_by_one_of_equal_length(tmp_path: Path) -> None:
    """A shorter replacement would wrongly be counted as bad."""
    for name, frames in (("broken.mp4", 4), ("long.mp4", 4), ("short.mp4", 2)):
        write_numbered(tmp_path / name, frames, 10)
        (tmp_path / name).with_suffix(".txt").write_text("a clip")
    source = VideoClips(
        tmp_path, tmp_path, frames=4, fps=10.0, resolution=32, lengths=(2,), max_bad_share=1
    )
    source.get_clip_shapes()
    (tmp_path / "broken.mp4").write_bytes(b"no video")
    for seed in range(5):
        clip = source.clip(0, seed)
        assert (clip.key, len(clip.frames)) == ("long.mp4", 4)
    assert list(source.bad.reasons) == ["broken.mp4"]


def test_documented_fractions_of_a_wide_frame() -> None:
    size = ShapeBuckets(ClipSamplingConfig(resolution=256), multiple=64).select_size(16 / 9)
    square, bucketed = (compute_visible_fraction(16 / 9, *shape) for shape in ((256, 256), size))
    page = (ROOT / "docs/datasets.md").read_text(encoding="utf-8")
    assert size == (192, 320)
    assert f"only {square:.0%} of a 16:9 frame. Aspect ratio buckets keep {bucketed:.0%}" in page


def test_a_batch_has_one_shape_and_clips_are_equally_frequent() -> None:
    shapes = ["wide"] * 9 + ["portrait"] * 4 + [None], ["wide"] * 3
    order = ClipOrder(7, 4, shapes, (1, 2))
    positions = [order(number) for number in range(4 * 600)]
    seen = [shapes[position.dataset][position.clip] for position in positions]
    assert all(len({*seen[start : start + 4]}) == 1 for start in range(0, len(seen), 4))
    assert len({*seen[:64]}) == 2
    counts = Counter((position.dataset, position.clip) for position in positions)
    assert all(abs(counts[0, clip] - 800 / 13) <= 4 for clip in range(13))
    assert all(abs(counts[1, clip] - 1600 / 3) <= 4 for clip in range(3))
    assert ClipOrder(7, 4, shapes, (1, 2))(1234) == positions[1234]


def test_single_shape_order_matches_earlier_releases() -> None:
    order = ClipOrder(3, 4, [["any"] * 7])
    epochs = [np.random.default_rng([3, epoch]).permutation(7) for epoch in range(3)]
    assert [order(number)[1:] for number in range(21)] == [
        (epoch, clip) for epoch in range(3) for clip in epochs[epoch]
    ]


@pytest.mark.slow
def test_bucketed_run_resumes_identically_with_and_without_cache(
    world: Path, clips: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder_config = {"type": "folder", "folder": str(clips), "sample_fps": 10.0}
    folder_config |= {"aspect_ratio_buckets": True, "frame_buckets": [2]}
    data: Any = [folder_config, {"type": "sprites", "clips": 3, "weight": 0.5}]
    overrides = ("num_steps=6", "save_ckp_interval=2")
    whole = configure(
        world, tmp_path, data, *overrides, "latents=null", f"num_workers={int(CAN_FORK)}"
    )
    run(whole)
    assert "(width x height x frames): 4 of 32x32x4, 2 of 20x48x4, 1 of " in caplog.text
    task = prepared_task(whole)
    shapes = {task.batch(range(n, n + 2)).latents.shape[2:] for n in range(0, 12, 2)}
    assert {frames for frames, *_ in shapes} == {1, 2, 4}
    assert len(shapes) == 5
    parts = whole.model_copy(
        update={"log_dir": tmp_path / "parts", "latents": tmp_path / "latents", "num_workers": 0}
    )
    assert_resumes(parts, whole)
    for line in metrics(parts.log_dir):
        assert np.isfinite(line["loss"])
    with pytest.raises(ConfigError, match=r"`batch_size` cannot be changed .* back to 2"):
        run(parts.model_copy(update={"num_steps": 8, "batch_size": 4}))


def test_mixing_shards_with_other_datasets_requires_a_cache(world: Path, tmp_path: Path) -> None:
    data: Any = [{"type": "shards", "folder": str(world / "shards")}, {"type": "sprites"}]
    with pytest.raises(ConfigError, match="Streamed shards cannot be mixed"):
        prepared_task(configure(world, tmp_path, data, "latents=null"))


@needs_posix("file size limits")
def test_a_full_disk_loses_no_encoded_clips(world: Path, tmp_path: Path) -> None:
    """A file size limit simulates a full disk: the write starts and then fails."""
    import resource

    configure(world, tmp_path, "webvid", *LATENTS)
    encode = ("data", "encode", "--config", "train.yaml", *LATENTS)
    assert in_process.run(tmp_path, *encode).returncode == 0
    files = {file: file.read_bytes() for file in (tmp_path / "latents").iterdir()}
    lost = tmp_path / "latents/00001.latents.safetensors"
    lost.unlink()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(files[lost]) - 100, limits[1]))
    try:
        done = in_process.run(tmp_path, *encode)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert_one_line(done, 1, f"{lost}: File too large")
    size = len(files.pop(lost))
    assert {file: file.read_bytes() for file in (tmp_path / "latents").iterdir()} == files
    assert in_process.run(tmp_path, *encode).returncode == 0
    assert lost.stat().st_size == size
