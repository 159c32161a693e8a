"""Nothing is recorded under the hash of weights that have changed since they were hashed."""

import os
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from demo_t2v import DemoPipeline
from demo_t2v.config import InferenceConfig
from demo_t2v.core.checkpoint_state import SourceModel
from demo_t2v.core.errors import WeightsChangedError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.weight_files import read_safetensors_header
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.training import provenance
from demo_t2v.training.distributed.base import Engine
from demo_t2v.weights.resolve import resolve
from helpers import in_process, weight_edits
from helpers.systems import needs_posix
from helpers.tiny_adapter import adapter_training

pytestmark = needs_posix("writing to a memory-mapped file")
WEIGHTS = Path("model/unet/diffusion_pytorch_model.safetensors")
CONFIG = InferenceConfig(model="model", device="cpu", num_frames=2, num_inference_steps=1)
JOBS = [Job("1", "a car", 0, 0)]
flip_bit = partial(weight_edits.flip_bit, WEIGHTS)
replace_by_renaming = partial(weight_edits.replace_by_renaming, WEIGHTS)


@pytest.fixture(autouse=True)
def model(tmp_path, flat_folder, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    shutil.copytree(flat_folder, "model")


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


def link_and_touch():
    Path("backup").hardlink_to(WEIGHTS)
    Path("backup").unlink()
    WEIGHTS.chmod(0o600)
    WEIGHTS.touch()


@pytest.mark.parametrize(
    "change", [replace_by_renaming, lambda: WEIGHTS.unlink(missing_ok=True), link_and_touch]
)
def test_loaded_model_outlives_changes_that_do_not_reach_it(change):
    runner = plan_and_load(resolve("model"), CONFIG)
    assert np.array_equal(generate(runner), generate(runner, change))


def test_batch_is_repeated_if_its_weights_were_overwritten_and_restored():
    runner = plan_and_load(resolve("model"), CONFIG)
    expected, original = generate(runner), WEIGHTS.read_bytes()
    denoise, calls = runner.denoise, []

    def denoise_first_with_other_weights(*arguments, **options):
        if calls:
            return denoise(*arguments, **options)
        with WEIGHTS.open("r+b", buffering=0) as stream:
            stream.seek(start := read_safetensors_header(WEIGHTS)[1])
            stream.write(bytes(len(original) - start))
            calls.append(denoise(*arguments, **options))
            stream.seek(0)
            stream.write(original)
        return calls[0]

    runner.denoise = denoise_first_with_other_weights
    assert np.array_equal(generate(runner), expected)
    assert not np.array_equal(runner.decode(calls[0].latents)[0], expected)


def test_cached_model_is_loaded_again_after_a_write():
    loaded = {}
    runner = plan_and_load(resolve("model"), CONFIG, loaded=loaded)
    expected = generate(runner)
    with pytest.raises(WeightsChangedError):
        generate(runner, flip_bit)
    flip_bit()
    reloaded = plan_and_load(resolve("model"), CONFIG, loaded=loaded)
    assert np.array_equal(generate(reloaded), expected)


def test_content_decides_whether_a_source_of_training_has_changed():
    source = SourceModel("model", "model", ("unet",), "")
    with patch.object(provenance, "is_cpu_training", lambda: True):
        mapped = provenance.watch_sources({"base": source})
    link_and_touch()
    assert not mapped.has_changed()
    before = WEIGHTS.stat()
    flip_bit()
    os.utime(WEIGHTS, ns=(before.st_atime_ns, before.st_mtime_ns))  # like `cp -p`
    assert mapped.has_changed()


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
