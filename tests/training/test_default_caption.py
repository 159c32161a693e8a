"""Tests for `--caption`, the caption of the clips that have none."""

from pathlib import Path

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips.decoded import read_index
from demo_t2v.data.pairing import PairingOptions, pair_videos
from demo_t2v.data.video import write_video
from demo_t2v.training.data.feature_cache import open_cache, prepare_feature_cache
from demo_t2v.training.recipe.from_scratch import prepare_from_scratch
from helpers import in_process, stages

pytestmark = pytest.mark.usefixtures("quick_models")
OPTIONS = PairingOptions(default_caption="TEXT")


def write_clips(folder: Path, names: str, texts: dict[str, str]) -> Path:
    for number, name in enumerate(names.split()):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_video(np.full((8, 32, 32, 3), 40 * number, np.uint8), folder / name, 8, "mp4")
    for name, text in texts.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    return folder


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ({}, "TEXT TEXT TEXT"),
        ({"README.txt": "My clips"}, "TEXT TEXT TEXT"),
        ({"b.txt": "own"}, "TEXT own TEXT"),
        ({"a.txt": "", "b.txt": "own", "c.txt": " "}, "TEXT own TEXT"),
        ({"captions/b.txt": "own"}, "TEXT own TEXT"),
        ({"a.txt": "one", "b.json": '{"caption": "two"}'}, "one two TEXT"),
        (dict.fromkeys(("a.json", "b.json", "c.json"), '{"fps": 8}'), "TEXT TEXT TEXT"),
        ({"a.info.json": '{"id": "a", "description": "Please subscribe"}'}, "TEXT TEXT TEXT"),
        ({"metadata.csv": "file_name,text\na.mp4,own\nb.mp4,\n"}, "own TEXT TEXT"),
        ({"metadata.csv": "file_name,text\na.mp4,one\n", "c.txt": "two"}, "one TEXT two"),
        ({"metadata.csv": "file_name,score\na.mp4,1\n"}, "TEXT TEXT TEXT"),
        (
            {"list.csv": "file,text\na.mp4,own\n", "a.txt": "", "b.txt": "", "c.txt": ""},
            "own TEXT TEXT",
        ),
    ],
)
def test_only_clips_without_a_caption_get_the_default(
    texts: dict[str, str], expected: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = write_clips(tmp_path, "a.mp4 b.mp4 c.mp4", texts)
    pairs = [(pair.key, *pair.captions) for pair in pair_videos(folder, None, OPTIONS).pairs]
    assert pairs == list(zip(("a.mp4", "b.mp4", "c.mp4"), expected.split(), strict=True))
    assert not caplog.records


def test_splits_and_chosen_tables_keep_their_captions(tmp_path: Path) -> None:
    tables = {"x/metadata.csv": "file,text\na.mp4,own\n", "y/metadata.csv": "file,n\nb.mp4,1\n"}
    folder = write_clips(tmp_path, "x/a.mp4 y/b.mp4", tables)
    for table in (None, folder / "x/metadata.csv"):
        pairs = pair_videos(folder, table, OPTIONS).pairs
        assert {p.key: p.captions for p in pairs} == {"x/a.mp4": ("own",), "y/b.mp4": ("TEXT",)}


def test_default_does_not_hide_unreadable_captions(tmp_path: Path) -> None:
    folder = write_clips(tmp_path, "a.mp4", {"list.jsonl": '{"file": "a.mp4", "text": '})
    with pytest.raises(ClipError, match=r"list\.jsonl"):
        pair_videos(folder, None, OPTIONS)


def test_new_caption_encodes_only_the_text_again(flat_folder: Path, tmp_path: Path) -> None:
    folder = write_clips(tmp_path / "clips", "a.mp4 b.mp4", {"a.txt": "own"})
    stage = {**stages.DENOISER, "model": {}, "regularization_weight": 0, "text_motion_weight": 0}
    stage |= dict.fromkeys(("base", "clip", "autoencoder"), str(flat_folder))
    versions = []
    for caption in ("first", "second"):
        dataset = {"type": "folder", "folder": str(folder), "caption": caption}
        keys = {"train_dataset": dataset, "latents": str(tmp_path / "cache")}
        config = stages.load(tmp_path, stage | keys, "run")
        prepare_feature_cache(config)
        assert [open_cache(config).sample(clip, 0)[0] for clip in (0, 1)] == ["own", caption]
        files = (tmp_path / "cache").rglob("*.safetensors")
        versions.append({file: file.stat().st_mtime_ns for file in files})
    latents = [file for file in versions[0] if "latents" in str(file.relative_to(tmp_path))]
    assert latents
    assert versions[0].keys() == versions[1].keys()
    assert all(versions[0][file] == versions[1][file] for file in latents)


def test_train_suggests_and_accepts_the_flag(flat_folder: Path, tmp_path: Path) -> None:
    folder = write_clips(tmp_path / "clips", "a.mp4", {})
    command = "train", "--clips", folder, "--model", flat_folder, "num_steps=1", "tensorboard=off"
    refused = in_process.run(tmp_path, *command)
    assert refused.returncode == 2
    assert "--caption TEXT" in refused.stderr
    assert in_process.run(tmp_path, *command, "--caption", " ").returncode == 2
    done = in_process.run(tmp_path, *command, "--caption", "dog: [runs], 100% #1")
    assert done.returncode == 0, done.stderr
    assert "dog: [runs], 100% #1" in done.stderr.splitlines()[-1]


@pytest.mark.usefixtures("small_scratch_model")
def test_from_scratch_uses_the_default(tmp_path: Path) -> None:
    folder = write_clips(tmp_path / "clips", "a.mp4 b.mp4", {"a.txt": "own"})
    overrides = ["train_dataset.caption=a dog", "resolution=16", "num_frames=2"]
    for _ in range(2):
        prepare_from_scratch(folder, tmp_path / "run", 1, overrides)
    segments = read_index(tmp_path / "run/clips")[1]
    assert {s.key: [*s.captions] for s in segments} == {"a.mp4": ["own"], "b.mp4": ["a dog"]}
