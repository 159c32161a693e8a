"""Tests that each key of `train_dataset` changes the training samples and their cache key."""

import hashlib
import shutil
from pathlib import Path
from typing import Any, get_args

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.decoded import decode_videos
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.video import write_video
from demo_t2v.training.config import AnyDataset
from demo_t2v.training.data.chunks import compute_cache_key, open_chunks
from demo_t2v.training.data.features import FRAMES
from demo_t2v.training.data.samples import open_samples
from demo_t2v.visualization.training_clips import write_clip_sheet
from helpers.short_runs import UNET, Keys, make_config
from helpers.stages import DENOISER

DATASETS: dict[str, Keys] = {
    "sprites": {},
    "toys": {"decomposed": True},
    "folder": {"folder": "@videos", "captions": "@first.csv", "path_column": "videoid"}
    | {"caption_column": "name"},
    "webvid": {"video_dir": "@videos", "csv_path": "@first.csv"},
    "shards": {"folder": "@shards"},
    "decoded": {"folder": "@decoded"},
    "custom": {"class": f"{__name__}:DescribedClips"},
}
VIDEOS = {"data_seed": 1, "sample_fps": 6, "repeat_frames": True}
FILES = VIDEOS | {"aspect_ratio_buckets": True, "frame_buckets": [3]}
FILES |= {"path_column": "second_path", "caption_column": "second_name"}
CHANGES: dict[str, Keys] = {
    "sprites": {"data_seed": 1, "clips": 2, "emphasis": {"car": 99}, "poses": 1},
    "toys": {"data_seed": 1, "clips": 2, "figures": ["dog"], "small_pictures": True}
    | {"decomposed": False, "balanced": True, "p_open_scene": 1},
    "folder": FILES | {"split_videos": False, "captions": "@second.csv"},
    "webvid": FILES | {"split_videos": True, "csv_path": "@second.csv"},
    "shards": VIDEOS,
    "decoded": VIDEOS,
    "custom": VIDEOS | {"args": {"label": "other"}},
}
NOT_COVERED = {
    **dict.fromkeys(("type", "folder", "video_dir", "source"), "is needed to load any sample"),
    "weight": "needs several datasets; see the test of mixed datasets below",
    "max_bad_share": "only decides when to stop",
    "threads": "changes only speed",
    "time_columns": "needs a table with times; see test_cache_resume.py",
    "caption": "needs a clip without a caption; see test_default_caption.py",
}


class DescribedClips:
    """A custom dataset whose captions list the settings that it received."""

    def __init__(self, sampling: Any, label: str = "") -> None:
        self.caption = f"{sampling} {label}"

    def __len__(self) -> int:
        return 1

    def clip(self, index: int, seed: int) -> CaptionedClip:
        frames = np.zeros((2, 16, 16, 3), np.uint8)
        return CaptionedClip(frames, f"{self.caption} {seed}", str(index))


@pytest.fixture(scope="module")
def inputs(world: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a VAE, and wide videos of 18 frames in each stored format."""
    folder = tmp_path_factory.mktemp("datasets")
    shutil.copytree(world / "vae", folder / "vae")
    (folder / "videos").mkdir()
    rng = np.random.default_rng(0)
    for name in "ab":
        frames = rng.integers(0, 256, (18, 16, 48, 3), np.uint8)
        write_video(frames, folder / f"videos/{name}.mp4", 6)
    for name in ("first", "second"):
        lines = f"videoid,second_path,name,second_name\na.mp4,b.mp4,the {name} car,a fish\n"
        (folder / f"{name}.csv").write_text(lines, "utf-8")
    videos = VideoClips(folder / "first.csv", folder / "videos", frames=2, resolution=16)
    write_shards(videos, folder / "shards")
    decode_videos(videos, folder / "decoded")
    return folder


def configure(inputs: Path, dataset: Any, **changes: Any) -> Any:
    keys = UNET | {"autoencoder": "@", "clip": "@", "model": DENOISER["model"]}
    return make_config(keys | {"train_dataset": dataset} | changes, inputs, inputs)


def identify_cache(config: Any) -> tuple[str, Any]:
    """Return the cache key and the file statistics, which decide whether a chunk is reused."""
    chunks = open_chunks(config)
    return compute_cache_key(config, chunks), chunks.read_row_versions(0)


def hash_samples(inputs: Path, dataset: Any, count: int = 4, num_frames: int = 2) -> list[str]:
    samples = open_samples(configure(inputs, dataset, num_frames=num_frames), [FRAMES])
    return [
        sample.caption + hashlib.sha256(sample.frames.numpy().tobytes()).hexdigest()
        for sample in map(samples.sample, range(count))
    ]


each_key = pytest.mark.parametrize(
    ("kind", "key"), [(kind, key) for kind in CHANGES for key in CHANGES[kind]]
)


@each_key
def test_key_invalidates_the_cache(inputs: Path, kind: str, key: str) -> None:
    """The exception is `clips`, because a larger synthetic dataset extends a smaller one."""
    dataset = {"type": kind, **DATASETS[kind]}
    before = identify_cache(configure(inputs, dataset))
    after = identify_cache(configure(inputs, dataset | {key: CHANGES[kind][key]}))
    assert (after == before) == (key == "clips")


@pytest.mark.parametrize("kind", DATASETS)
def test_cache_depends_on_the_clip_shape_but_not_on_the_run(inputs: Path, kind: str) -> None:
    dataset = {"type": kind, **DATASETS[kind]}
    before = identify_cache(configure(inputs, dataset))
    assert identify_cache(configure(inputs, dataset | {"weight": 2}, seed=1, lr=1)) == before
    assert identify_cache(configure(inputs, dataset, num_frames=3)) != before
    if kind != "decoded":  # its frames have a fixed size
        assert identify_cache(configure(inputs, dataset, resolution=24)) != before


@each_key
def test_key_changes_the_samples(inputs: Path, kind: str, key: str) -> None:
    dataset = {"type": kind, **DATASETS[kind]}
    changed = dataset | {key: CHANGES[kind][key]}
    if key == "repeat_frames" and kind != "custom":
        assert hash_samples(inputs, changed, num_frames=20)
        with pytest.raises((ClipError, VideoError)):
            hash_samples(inputs, dataset, num_frames=20)
    else:
        assert hash_samples(inputs, changed) != hash_samples(inputs, dataset)


@pytest.mark.parametrize("kind", DATASETS)
def test_samples_are_reproducible(inputs: Path, kind: str) -> None:
    dataset = {"type": kind, **DATASETS[kind]}
    assert hash_samples(inputs, dataset) == hash_samples(inputs, dataset)


def test_cache_and_contact_sheet_use_the_seed_of_the_first_epoch(
    inputs: Path, tmp_path: Path
) -> None:
    config = configure(inputs, {"type": "custom", **DATASETS["custom"], "data_seed": 5})
    caption = open_samples(config, [FRAMES]).sample(0).caption
    assert next(open_chunks(config).iter_clips(0)).caption == caption
    assert write_clip_sheet(config, tmp_path / "sheet.jpg") == [caption]


def test_weight_sets_the_fraction_of_a_mixed_dataset(inputs: Path) -> None:
    rare = {"type": "custom", **DATASETS["custom"]}
    frequent = rare | {"weight": 3, "args": {"label": "frequent"}}
    assert sum("frequent" in text for text in hash_samples(inputs, [rare, frequent], 40)) == 30


def test_every_key_is_changed_or_has_a_reason() -> None:
    for schema in get_args(get_args(AnyDataset)[0]):
        (kind,) = get_args(schema.model_fields["type"].annotation)
        assert schema.model_fields.keys() - NOT_COVERED.keys() == CHANGES[kind].keys()
