"""Random edits and interruptions for a model-based test of the feature cache.

A "video" is a text file with a serial number, and the stand-in encoders store that number, so every
cached tensor tells where it came from. Chunks have 6 rows, and parts have 2 clips.
"""

import os
import zlib
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch

from demo_t2v.data.clips import VideoClips
from demo_t2v.training.config import FolderDatasetConfig, WebvidDatasetConfig
from demo_t2v.training.data import (
    cache_staleness,
    cache_writer,
    chunk_encoder,
    chunks,
    feature_cache,
)
from demo_t2v.training.data.features import FeatureSpec

EDITS = (
    *("add", "append", "remove_row", "remove_file", "replace", "rename", "caption", "reorder"),
    *("download", "touch", "toggle_loss", "toggle_loss"),
)
MODES = ("plain", "plain", "plain", "kill", "kill_between_files", "two_writers")
ANYWHERE = -1
"""The stored segment of a clip that can start anywhere in its video."""


def hash_caption(caption):
    return zlib.crc32(caption.encode()) >> 1


def list_features(config):
    def of_frames(clip):
        return torch.tensor(clip.frames.tolist()).reshape(1, 1, 1, -1)

    def of_text(clip):
        return torch.tensor([hash_caption(clip.caption)])

    return [
        FeatureSpec("latents", "", lambda: of_frames),
        FeatureSpec("tokens", "", lambda: of_text, of_caption=True),
        *[FeatureSpec("flow", "", lambda: of_frames)] * config.flow,
    ]


def count_segments(serial):
    return 3 if serial % 5 == 0 else 1


@contextmanager
def stand_ins():
    """Replace the decoder and the encoders, and shrink the chunks."""

    def read_clip(_self, file, _row, _shape, piece, _rng):
        return np.array([int(file.read_text()), ANYWHERE if piece is None else piece])

    def read_layout(self, row):
        if (count := count_segments(int(self.get_video(row)[1].read_text()))) > 1:
            self._segment_counts[row] = count

    def can_open(self, row):
        return self.get_video(row)[1].exists()

    with ExitStack() as stack:
        for owner, name, value in (
            (VideoClips, "_read_clip", read_clip),
            (VideoClips, "_cache_row_layout", read_layout),
            (VideoClips, "_can_open", can_open),
            (chunks, "CHUNK_SIZE", 6),
            (chunk_encoder, "PART_SIZE", 2),
            (cache_staleness, "list_required_features", list_features),
            (cache_staleness, "check_config", lambda _: None),
            (cache_writer, "log_video_summary", lambda *_, **__: None),
            (os, "fsync", lambda _: None),
        ):
            stack.enter_context(patch.object(owner, name, value))
        yield


class Dataset:
    """A table or a folder of videos, with one method for each edit."""

    def __init__(self, root, rng):
        self.root, self.rng, self.videos = root, rng, root / "videos"
        self.videos.mkdir()
        self.is_table, self.has_labels, self.flow = (rng.random() < p for p in (0.7, 0.3, 0.3))
        self.missing = rng.choice([0, 0.15]) * self.is_table
        self.serial, self.rows, self.captions_of, self.name_of = 0, [], {}, {}
        for _ in range(rng.randint(5, 16)):
            self.add()

    def path(self, name):
        return self.videos / f"{name}.mp4"

    def draw_caption(self):
        return "a dog runs" if self.has_labels else f"a dog runs {self.rng.randrange(10**6)} m"

    def write(self, name):
        self.serial += 1
        self.name_of[self.serial] = name
        self.path(name).write_text(f"{self.serial:06d}")
        os.utime(self.path(name), (self.serial, self.serial))

    def pick(self, exists=True):
        rows = [row for row in self.rows if self.path(row[0]).exists() == exists]
        return self.rng.sample(rows, 1) if len(rows) > 3 * exists else []

    def add(self, last=False):
        name = f"z{self.serial:04d}" * last + f"v{self.rng.randrange(10**9):09d}"
        place = len(self.rows) if last else self.rng.randint(0, len(self.rows))
        self.rows.insert(place, [name, self.draw_caption()])
        if self.rng.random() >= self.missing:
            self.write(name)

    def append(self):
        for _ in range(self.rng.randint(1, 6)):
            self.add(last=True)

    def remove_row(self):
        for row in self.pick():
            self.rows.remove(row)
            self.path(row[0]).unlink()

    def remove_file(self):
        for row in self.pick():
            self.path(row[0]).unlink()
            if not self.is_table:
                self.rows.remove(row)

    def replace(self):
        for name, _ in self.pick():
            self.write(name)

    def rename(self):
        for row in self.pick():
            row[0] = self.path(row[0]).rename(self.path(row[0] + "b")).stem

    def caption(self):
        for row in self.pick():
            row[1] += " fast"

    def reorder(self):
        self.rows.insert(self.rng.randrange(len(self.rows)), self.rows.pop())

    def download(self):
        for name, _ in self.pick(exists=False):
            self.write(name)

    def touch(self):
        for name, _ in self.pick():
            self.path(name).touch()

    def toggle_loss(self):
        self.flow = not self.flow

    def list_clips(self):
        """Return the serial number, segment and caption of each clip of an existing video."""
        clips = set()
        for name, caption in self.rows:
            if self.path(name).exists():
                serial = int(self.path(name).read_text())
                self.captions_of.setdefault(serial, set()).add(caption)
                count = 1 if self.is_table else count_segments(serial)
                segments = range(count) if count > 1 else [ANYWHERE]
                clips |= {((serial, segment), caption) for segment in segments}
        return clips

    def configure(self, cache):
        if self.is_table:
            table = self.root / "table.csv"
            table.write_text("videoid,name\n" + "".join(f"{n},{c}\n" for n, c in self.rows))
            source = WebvidDatasetConfig(type="webvid", csv_path=table, video_dir=self.videos)
        else:
            for file in self.videos.glob("*.txt"):
                file.unlink()
            for name, caption in self.rows:
                self.path(name).with_suffix(".txt").write_text(caption)
            source = FolderDatasetConfig(type="folder", folder=self.videos)
        return SimpleNamespace(
            latents=self.root / cache,
            datasets=(source,),
            flow=self.flow,
            num_frames=2,
            resolution=16,
            base=None,
            clip=None,
            encode_in_step=False,
        )


def refresh(config, on_clip=None):
    return [
        (caption, {name: tuple(value.flatten().tolist()) for name, value in features.items()})
        for caption, features in feature_cache.cache_clip_features(config, on_clip)
    ]


def refresh_in_mode(config, mode, rng):
    """Refresh the cache while another writer or Ctrl-C intervenes at a random point."""
    countdown, replace = rng.randint(1, 8), os.replace

    def on_clip(_):
        nonlocal countdown
        countdown -= 1
        if countdown == 0:
            if mode != "two_writers":
                raise KeyboardInterrupt
            refresh(config)

    def replace_and_count(source, target):
        replace(source, target)
        if str(target).endswith(".safetensors"):
            on_clip(None)

    if mode == "kill_between_files":
        countdown = rng.randint(1, 3)
        with patch.object(os, "replace", replace_and_count):
            return refresh(config)
    return refresh(config, None if mode == "plain" else on_clip)
