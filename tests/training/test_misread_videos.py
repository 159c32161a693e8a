"""From-scratch runs whose frames were decoded by an older release."""

import json
import shutil
from pathlib import Path

import pytest

from demo_t2v.training.recipe.config import SOURCE_FILE
from helpers import in_process
from helpers.numbered_videos import write_numbered
from helpers.remuxed_videos import write_packed

pytestmark = pytest.mark.usefixtures("quick_models")


@pytest.mark.slow
@pytest.mark.usefixtures("small_scratch_model")
def test_unfinished_run_resumes_and_names_a_misread_video(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_numbered(tmp_path / "correct.mp4", 8)
    write_packed(tmp_path / "packed.avi")
    for name in ("correct", "packed"):
        (tmp_path / f"{name}.txt").write_text(f"a {name} video", encoding="utf-8")
    words = ("train", "--clips", ".", "--from-scratch", "--name", "a", "num_steps=1")
    words += ("batch_size=2", "resolution=16", "num_frames=2", "tensorboard=off")
    words += ("preview_prompts=[]",)
    assert in_process.run(tmp_path, *words).returncode == 0
    file = tmp_path / "runs/a/configs" / SOURCE_FILE
    for changes in ({}, {"reader": 1}):
        file.write_text(json.dumps(json.loads(file.read_bytes()) | changes), encoding="utf-8")
        shutil.rmtree(tmp_path / "runs/a/final")
        assert in_process.run(tmp_path, *words).returncode == 0
        assert ("such as packed.avi. Choose another --name" in caplog.text) == bool(changes)
