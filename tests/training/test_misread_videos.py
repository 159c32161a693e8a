"""From-scratch runs whose frames or captions have been corrected."""

import json
import shutil
from pathlib import Path

import pytest

from demo_t2v.training.recipe.config import SOURCE_FILE
from helpers import in_process
from helpers.numbered_videos import write_numbered
from helpers.remuxed_videos import write_packed
from helpers.stored_data import read_times
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("quick_models")


@pytest.mark.slow
@pytest.mark.usefixtures("small_scratch_model")
@pytest.mark.parametrize("change", [extended("reader"), "pairing", extended("caption")])
def test_unfinished_run_decodes_its_clips_again_and_resumes(tmp_path: Path, change: str) -> None:
    write_numbered(tmp_path / "correct.mp4", 8)
    write_packed(tmp_path / "packed.avi")
    for name in ("correct", "packed"):
        (tmp_path / f"{name}.txt").write_text(f"a {name} video", encoding="utf-8")
    words = ("train", "--clips", ".", "--from-scratch", "--name", "a", "num_steps=1")
    words += ("batch_size=2", "resolution=16", "num_frames=2", "tensorboard=off")
    words += ("preview_prompts=[]",)
    assert in_process.run(tmp_path, *words).returncode == 0
    run = tmp_path / "runs/a"
    frames, file = run / "clips/frames.bin", run / "configs" / SOURCE_FILE
    correct, finished = frames.read_bytes(), read_times(run, "base/final/**/*")
    frames.write_bytes(bytes(len(correct)))
    changes = {"reader": {"reader": 1}, "pairing": {"reader": 3, "clips": [0, 0]}}.get(change, {})
    file.write_text(json.dumps(json.loads(file.read_bytes()) | changes), encoding="utf-8")
    if change == "caption":
        (tmp_path / "packed.txt").write_text("un café", encoding="utf-8")
        assert in_process.run(tmp_path, *words).returncode == 2  # the run is finished
        shutil.rmtree(run / "stills/final")  # as if stopped between the last step and the export
    shutil.rmtree(run / "final")
    done = in_process.run(tmp_path, *words, "demo.num_steps=2")
    assert done.returncode == 0, done.stderr
    assert frames.read_bytes() == correct
    assert read_times(run, "base/final/**/*") == finished
    decoded = read_times(run, "clips/*")
    assert in_process.run(tmp_path, *words, "demo.num_steps=2").returncode == 0
    assert read_times(run, "clips/*") == decoded
