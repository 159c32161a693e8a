"""Tests for the validation loss."""

import json
import os
import shutil
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from PIL import Image
from torch import nn

from demo_t2v.core.errors import ConfigError
from demo_t2v.data.clips.decoded import decode_videos
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipSamplingConfig, ClipShape
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.data.holdout import split_validation_clips
from demo_t2v.training.data.order import ClipOrder
from demo_t2v.training.data.samples import open_samples
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from demo_t2v.training.validation import compute_validation_loss
from helpers.datasets import LATENTS, configure
from helpers.numbered_videos import write_numbered
from helpers.systems import needs_symlinks
from helpers.tiny_adapter import adapter_training
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("cached_loading")


def test_held_out_clips_are_never_trained_on() -> None:
    """Clips 1, 3 and 5 of the seven usable ones are held out, evenly spaced across datasets."""
    square = ClipShape(4, 32, 32)
    shapes = [[square, None, square, square], [square] * 4]
    rest, held_out = split_validation_clips(shapes, 3)
    assert held_out == [(0, 2), (1, 0), (1, 2)]
    order = ClipOrder(0, 2, rest, (1, 1))
    trained = {(place.dataset, place.clip) for place in map(order, range(60))}
    assert trained == {(0, 0), (0, 3), (1, 1), (1, 3)}
    assert split_validation_clips(shapes, 0) == (shapes, [])
    with pytest.raises(ConfigError, match=r"`validation_clips` .* out 7 of 7 clips leaves none"):
        split_validation_clips(shapes, 7)


@pytest.mark.slow
def test_validation_loss_depends_only_on_the_weights(flat_folder: Path, tmp_path: Path) -> None:
    """With a negligible learning rate it is constant, while the training loss varies."""
    config = adapter_training(flat_folder, tmp_path, validation_clips=2, lr=1e-30)
    still = [*train(make_task(config), config)]
    assert len({line["loss"] for line in still}) == 4
    (constant,) = {line["validation_loss"] for line in still}
    config = adapter_training(flat_folder, tmp_path / "learning", validation_clips=2)
    lines = [*train(make_task(config), config)]
    assert len({constant, *(line["validation_loss"] for line in lines)}) == 5
    stored = (config.log_dir / "metrics.jsonl").read_text("utf-8").splitlines()
    assert [json.loads(line)["validation_loss"] for line in stored] == [
        line["validation_loss"] for line in lines
    ]


def test_validation_terms_do_not_depend_on_their_weights(flat_folder: Path, tmp_path: Path) -> None:
    records = []
    for weight in (0, 5):
        keys = {"validation_clips": 2, "lr": 1e-30, "num_steps": 1, "video_motion_weight": weight}
        config = adapter_training(flat_folder, tmp_path / str(weight), **keys)
        records += train(make_task(config), config)
    without, with_term = records
    diffusion, term = with_term["validation_diffusion"], with_term["validation_video_motion"]
    assert term > 0
    assert without["validation_loss"] == without["validation_diffusion"] == pytest.approx(diffusion)
    assert with_term["validation_loss"] == pytest.approx(diffusion + 5 * term)


def test_rank_with_only_images_reduces_the_terms_of_the_other_ranks() -> None:
    """Ranks that reduce different numbers of values would hang."""
    engine: Any = SimpleNamespace(
        task=SimpleNamespace(held_out=2, held_out_batch=lambda number: number),
        module=nn.Identity(), world=2, rank=0,
        compute_loss=lambda _: (torch.tensor(1.0), {"diffusion": torch.tensor(1.0)}),
        gather_messages=lambda own: [own, "loss diffusion text_motion"],
        mean_across_ranks=lambda *own: [(a + b) / 2 for a, b in zip(own, (5, 3, 4), strict=True)],
    )  # fmt: skip
    expected = {"validation_loss": 3, "validation_diffusion": 2, "validation_text_motion": 2}
    assert compute_validation_loss(engine) == expected


def write_table(folder: Path, problem: str, frames: int = 4) -> dict[str, object]:
    """Write 12 rows, of which every third is `missing`, `corrupt`, `repeated` or `intact`."""
    video = write_numbered(folder / "video.mp4", frames, 3, (16, 16)).read_bytes()
    numbers = [(n + 5) % 12 if problem == "repeated" and n % 3 == 1 else n for n in range(12)]
    for number in numbers:
        if number % 3 != 1 or problem == "intact":
            (folder / f"v{number}.mp4").write_bytes(video)
        elif problem == "corrupt":
            (folder / f"v{number}.mp4").write_bytes(video[:99])
    (folder / "a.csv").write_text("videoid,name\n" + "".join(f"v{n},car {n}\n" for n in numbers))
    paths = {"csv_path": str(folder / "a.csv"), "video_dir": str(folder)}
    return {"type": "webvid", "max_bad_share": 0.5, "split_videos": frames > 4, **paths}


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize(
    ("problem", "frames"),
    [pytest.param("missing", 4, marks=pytest.mark.slow), ("corrupt", 6), ("repeated", 4)],
)
def test_validation_videos_are_not_trained_on_through_other_rows(
    world: Path, tmp_path: Path, problem: str, frames: int, cached: bool
) -> None:
    keys = [*LATENTS, "validation_clips=4", "num_frames=2", "resolution=16"]
    keys += [] if cached else ["latents=null"]
    config = configure(world, tmp_path, write_table(tmp_path, problem, frames), *keys)
    prepare_feature_cache(config)
    samples = open_samples(config)
    held_out = {sample.caption for sample in samples.held_out}
    trained = {samples.sample(number).caption for number in range(40)}
    assert trained == {f"car {number}" for number in range(12) if number % 3 != 1} - held_out


def test_holding_out_clips_needs_at_most_40_bytes_per_row() -> None:
    shapes = [[ClipShape(4, 32, 32)] * 20_000]
    tracemalloc.start()
    rest, _ = split_validation_clips(shapes, 2)
    ClipOrder(0, 2, rest)(0)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak <= 40 * 20_000


def open_captions(world: Path, folder: Path, datasets: object, cached: bool, *keys: str):
    """Return the captions of the validation clips and of the training samples."""
    keys = (*LATENTS, "validation_clips=3", "num_frames=2", "resolution=16", *keys)
    config = configure(world, folder, datasets, *keys, *([] if cached else ["latents=null"]))
    prepare_feature_cache(config)
    samples = open_samples(config)
    trained = {samples.sample(number).caption for number in range(80)}
    return {sample.caption for sample in samples.held_out}, trained


@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize(
    "spelling",
    [
        *("same", "replacement", "custom", "copy"),
        extended("parent"),
        extended("hardlink"),
        pytest.param("symlink", marks=[needs_symlinks, pytest.mark.extended]),
    ],
)
def test_validation_videos_are_held_out_of_all_datasets(
    world: Path, tmp_path: Path, spelling: str, cached: bool
) -> None:
    (tmp_path / "a").mkdir()
    first = write_table(tmp_path / "a", "intact")
    names = {"parent": "a/../a/v{}.mp4", "same": "a/v{}", "replacement": "a/v{}", "custom": "a/v{}"}
    link = {"symlink": os.symlink, "hardlink": os.link, "copy": shutil.copy}.get(spelling)
    for number in range(12) if link else ():
        try:
            link(tmp_path / f"a/v{number}.mp4", tmp_path / f"other{number}.mp4")
        except OSError:
            pytest.skip("This file system has no such links.")
    rows = [f"{names.get(spelling, 'other{}').format(n)},car {n}\n" for n in range(12)]
    rows += [f"a/gone{n},gone\n" for n in range(10) if spelling == "replacement"]
    table = tmp_path / "second.csv"
    table.write_text("videoid,name\n" + "".join(rows))
    second = first | {"csv_path": str(table), "video_dir": str(tmp_path)}
    if spelling == "same":
        second = first | {"sample_fps": 6}
    elif spelling == "custom":
        args = {"table": str(table), "folder": str(tmp_path)}
        second = {"type": "custom", "class": f"{__name__}:open_video_clips", "args": args}
    held_out, trained = open_captions(world, tmp_path, [first, second], cached)
    assert held_out
    everything = {f"car {number}" for number in range(12)}
    assert trained == everything - (set() if spelling == "copy" else held_out)


def open_video_clips(table: str, folder: str, sampling: ClipSamplingConfig) -> VideoClips:
    return VideoClips(table, folder, frames=sampling.frames, resolution=sampling.resolution)


def test_shards_that_are_listed_twice_hold_out_the_same_videos(world: Path, tmp_path: Path) -> None:
    write_table(tmp_path, "intact")
    write_shards(VideoClips(tmp_path / "a.csv", tmp_path), tmp_path / "shards")
    shards = {"type": "shards", "folder": str(tmp_path / "shards")}
    held_out, trained = open_captions(world, tmp_path, [shards, shards | {"data_seed": 1}], True)
    assert held_out
    assert trained == {f"car {number}" for number in range(12)} - held_out


@pytest.mark.parametrize("cached", [False, True])
def test_every_stage_holds_out_the_same_decoded_videos(
    world: Path, tmp_path: Path, cached: bool
) -> None:
    """The stages of --from-scratch differ in clip length, and only stills include the image."""
    clips = tmp_path / "clips"
    clips.mkdir()
    for number, frames in enumerate((20, 4, 3, 12, 2, 5)):
        write_numbered(clips / f"{number}.mp4", frames, 3, (16, 16))
    Image.new("RGB", (16, 16)).save(clips / "6.png")
    for number in range(7):
        (clips / f"{number}.txt").write_text(f"car {number}")
    decode_videos(VideoClips(clips, clips, frames=2, resolution=16), tmp_path / "decoded")
    for name in ("videos", "stills"):
        (tmp_path / name).mkdir()
    decoded = {"type": "decoded", "folder": str(tmp_path / "decoded")}
    held_out, trained = open_captions(world, tmp_path / "videos", decoded, cached)
    assert len(held_out) == 3
    assert trained == {f"car {number}" for number in range(6)} - held_out
    stills = open_captions(world, tmp_path / "stills", decoded, cached, "num_frames=1")
    assert stills == (held_out, trained | {"car 6"})
