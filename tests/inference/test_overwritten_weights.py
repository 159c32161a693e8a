"""Nothing is recorded under the hash of weights that have changed since they were hashed."""

import shutil
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from demo_t2v import DemoPipeline
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import WeightsChangedError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.training.distributed.base import Engine
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.systems import needs_posix
from helpers.tiny_adapter import adapter_training

pytestmark = needs_posix("writing to a memory-mapped file")
WEIGHTS = Path("model/unet/diffusion_pytorch_model.safetensors")
CONFIG = InferenceConfig(model="model", device="cpu", num_frames=2, num_inference_steps=1)
JOBS = [Job("1", "a car", 0, 0)]


@pytest.fixture(autouse=True)
def model(tmp_path, flat_folder, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    shutil.copytree(flat_folder, "model")


def flip_bit():
    """Change a weight in place. A second call restores it."""
    with WEIGHTS.open("r+b") as stream:
        stream.seek(-4, 2)
        value = stream.read(1)[0]
        stream.seek(-4, 2)
        stream.write(bytes([value ^ 1]))


def replace_by_renaming():
    original = WEIGHTS.rename("original")
    shutil.copyfile(original, WEIGHTS)
    flip_bit()


def generate(runner, during=lambda: None):
    return next(runner.generate_videos(JOBS, lambda _: during())).frames


def test_command_keeps_only_the_videos_from_before_the_write(tmp_path):
    words = ("generate", "a car", "--model=model", "--steps=1", "--frames=2", "--out=out")
    words += ("--repeat=3", "--batch-size=1")
    write = OutputFolder.write

    def flip_and_write(*arguments):
        flip_bit()
        return write(*arguments)

    with patch.object(OutputFolder, "write", flip_and_write):
        done = in_process.run(tmp_path, *words)
    assert done.returncode == 1
    assert "The weights of model have changed" in done.stderr
    assert len(OutputFolder(Path("out")).read_records()) == len([*Path("out").glob("*.mp4")]) == 1
    flip_bit()
    assert "2 generated, 1 already existed" in in_process.run(tmp_path, *words).stderr


@pytest.mark.parametrize("change", [flip_bit, replace_by_renaming])
def test_weights_that_change_before_loading_are_refused(change):
    model = resolve("model")
    assert model.fingerprint
    change()
    with pytest.raises(WeightsChangedError):
        plan_and_load(model, CONFIG)


@pytest.mark.parametrize(
    "change", [replace_by_renaming, WEIGHTS.unlink, lambda: WEIGHTS.chmod(0o600)]
)
def test_loaded_model_outlives_changes_that_do_not_reach_it(change):
    runner = plan_and_load(resolve("model"), CONFIG)
    assert np.array_equal(generate(runner), generate(runner, change))


def test_restored_file_is_trusted_only_if_the_model_was_idle():
    loaded = {}
    runner = plan_and_load(resolve("model"), CONFIG, loaded=loaded)
    flip_bit()
    flip_bit()
    expected = generate(runner)
    with pytest.raises(WeightsChangedError):
        generate(runner, lambda: (flip_bit(), flip_bit()))
    reloaded = plan_and_load(resolve("model"), CONFIG, loaded=loaded)
    assert np.array_equal(generate(reloaded), expected)


def test_training_and_conversion_stop_when_their_base_is_overwritten(tmp_path):
    config = adapter_training(Path("model"), tmp_path, num_steps=3, num_frames=2)
    Path("train.yaml").write_text(config.model_dump_json(exclude_unset=True), "utf-8")
    step, save = Engine.step, DemoPipeline.save_pretrained
    with patch.object(Engine, "step", lambda *arguments: flip_bit() or step(*arguments)):
        done = in_process.run(tmp_path, "train", "--config=train.yaml")
    assert done.returncode == 1
    assert "have changed since the command started" in done.stderr
    run = RunFolder(config.log_dir)
    assert run.list_checkpoints() == [run.get_checkpoint(1)]
    flip_bit()
    with (
        patch.object(DemoPipeline, "save_pretrained", lambda *both: flip_bit() or save(*both)),
        pytest.raises(WeightsChangedError),
    ):
        resolve(str(run.path))
    assert not [*tmp_path.glob("cache/*/checkpoint-*/")]
