"""The default metrics start without the libraries that only pretrained networks need."""

import subprocess
import sys

import numpy as np

from demo_t2v.data.video import write_video


def test_default_metrics_import_neither_transformers_nor_diffusers(tmp_path):
    (tmp_path / "videos").mkdir()
    frames = np.random.default_rng(0).integers(0, 256, (3, 32, 32, 3), np.uint8)
    write_video(frames, tmp_path / "videos/a.mp4", 8)
    command = [sys.executable, "-X", "importtime", "-m", "demo_t2v", "evaluate", "videos", "videos"]
    command += ["--out", "scores.json"]
    log = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stderr
    imported = {line.rpartition(b"|")[2].strip() for line in log.splitlines()}
    assert imported & {b"diffusers", b"torch", b"transformers"} == {b"torch"}
    assert (tmp_path / "scores.json").exists()
