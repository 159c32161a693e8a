"""Edge cases of the upgrade functions, which the stored archives do not contain."""

import json
import os
import shutil
import time
from unittest.mock import Mock

import pytest

from demo_t2v.config import load
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from demo_t2v.evaluation.upgrades import READER_KEY, READER_RELEASE, do_readers_differ
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.config_record import ConfigRecord
from demo_t2v.training.optimizers import compute_lr_multiplier
from demo_t2v.training.settings import load_run
from helpers import in_process
from helpers.program import ROOT, assert_one_line
from helpers.stored_data import unpack

CONFIG = """
task: denoiser
base: sprites
log_dir: run
train_dataset: {type: sprites, clips: 2}
num_steps: 1
batch_size: 1
lr: 0.1
"""


@pytest.mark.parametrize(
    ("lines", "overrides", "expected"),
    [
        ("p_zero_content: null", [], (0.1, None, 0)),
        ("p_zero_content: null\np_zero_both: 0.3", [], (0.1, None, 0.3)),
        ("p_zero_content: 0", [], (0, 0, 0.1)),
        ("P-Zero-Content: 2e-1\np_zero_both: 0", [], (0.2, 0, 0.1)),
        ("p_zero_content: 0.2\np_zero_motion: 0.4", ["p_zero=0.3"], (0.2, 0.4, 0.3)),
        ("p_zero: 0.3", ["p_zero_content=0.2"], (0.2, 0, 0.3)),
        ("p_zero_content: 0.2", ["p_zero_content=null"], (0.1, None, 0)),
    ],
)
def test_former_dropout_key_keeps_its_probabilities(tmp_path, lines, overrides, expected):
    file = tmp_path / "train.yaml"
    file.write_text(CONFIG + lines)
    config = load(AnyTrainConfig, file, overrides)
    assert (config.p_zero, config.p_zero_motion, config.p_zero_both) == expected
    assert file.read_text() == CONFIG + lines


@pytest.mark.parametrize(
    ("lines", "named"),
    [
        ("p_zero_content: 0.1\np_zero_both: 0.1", "p_zero_both"),
        ("p_zero_content: 5", "p_zero_content"),
        ("p_zero_content: often", "p_zero_content"),
        ("p_zero_content: 0.1\np_zero: 2", "p_zero`"),
    ],
)
def test_invalid_former_dropout_is_refused(tmp_path, lines, named):
    file = tmp_path / "train.yaml"
    file.write_text(CONFIG + lines)
    with pytest.raises(ConfigError, match=f"train.yaml: .*{named}"):
        load(AnyTrainConfig, file)


@pytest.mark.parametrize(
    ("lines", "override"),
    [("", "p_zero_content=0.3"), ("", "p-zero-content=0"), ("p_zero_content: 0.3", "p_zero=0.05")],
)
def test_override_with_two_meanings_is_refused(tmp_path, lines, override):
    (tmp_path / "train.yaml").write_text(CONFIG + lines)
    done = in_process.run(tmp_path, "train", "--config", "train.yaml", override)
    assert_one_line(done, 2, "p_zero_content", "p_zero_both")


@pytest.mark.parametrize(
    ("lines", "override", "expected"),
    [
        ("p_zero_content: 0.3", "p_zero_both=0.05", (0.3, 0, 0.05)),
        ("p_zero_content: null", "p_zero=0.05", (0.05, None, 0)),
    ],
)
def test_overrides_apply_to_the_converted_config(tmp_path, monkeypatch, lines, override, expected):
    monkeypatch.chdir(tmp_path)
    (file := tmp_path / "train.yaml").write_text(CONFIG + lines)
    request = load_run(file, [override])
    config = request.config
    assert (config.p_zero, config.p_zero_motion, config.p_zero_both) == expected
    assert [item.value for item in request.settings.overrides.values()] == [0.05]


@pytest.mark.parametrize(
    "tree",
    [
        {"format": "two", "metrics": []},
        {"format": 1, "metrics": [], "folder": 3},
        {"format": 2, "metrics": 3},
        {"format": 2, "metrics": [{}]},
        {"format": 2, "metrics": [{"name": 3}]},
        {"format": 2, "metrics": [], "versions": []},
        {"subjects": [], "versions": {"demo-t2v": 3}},
    ],
)
def test_malformed_results_are_refused(tmp_path, tree):
    (tmp_path / "scores.json").write_text(json.dumps(tree))
    done = in_process.run(tmp_path, "evaluate", "report", "scores.json", "--out", "report")
    assert_one_line(done, 2, "scores.json")


@pytest.mark.parametrize(
    ("name", "old", "new", "differ"),
    [
        ("a.mp4", {}, {}, True),
        ("a.WEBM", {}, {}, True),
        ("a.gif", {}, {}, False),
        ("frames", {}, {}, False),
        ("a.mp4", {"resolution": 64}, {"resolution": 64}, False),
        ("a.mp4", {"resolution": 64, "encoding": "a"}, {"resolution": 64, "encoding": "b"}, True),
        ("1", {"role": "model"}, {"role": "model"}, True),
    ],
)
def test_results_from_before_the_color_fix_are_not_tested_against_new_ones(name, old, new, differ):
    def make(settings, reader):
        return Mock(settings=settings, videos=[{"name": name}], versions={READER_KEY: reader})

    assert do_readers_differ(make(old, "0.10"), make(new, READER_RELEASE)) == differ


def test_only_a_clip_that_was_trained_here_may_lack_its_preprocessor_config(tmp_path):
    folder = unpack("0.1", tmp_path, "runs/clip/final") / "runs/clip/final/clip"
    assert ImagePreprocessing.read(folder, 32) == ImagePreprocessing.from_resolution(32)
    file = folder / "config.json"
    config = json.loads(file.read_text("utf-8"))
    config["text_config"]["vocab_size"] = 49408  # as in OpenAI's models
    file.write_text(json.dumps(config), "utf-8")
    with pytest.raises(UserError, match=r"preprocessor_config\.json"):
        ImagePreprocessing.read(folder, 32)


@pytest.mark.parametrize("is_edited", [False, True])
def test_official_run_without_a_scheduler_keeps_its_constant_rate(tmp_path, monkeypatch, is_edited):
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "train.yaml"
    shutil.copy(ROOT / "configs/t2v_train_deepspeed.yaml", file)
    overrides = [f"deepspeed_config={ROOT / 'configs/deepspeed/train_zero3.json'}"]
    former = load(AnyTrainConfig, file, [*overrides, "lr_schedule=constant", "warmup_steps=0"])
    (tmp_path / "workspace/checkpoints/00000001").mkdir(parents=True)
    ConfigRecord(former, former, None, 0).write()
    os.utime(file, (time.time() + (60 if is_edited else -60),) * 2)
    config = load_run(file, overrides).config
    assert [compute_lr_multiplier(config, step) for step in (1, 2000, 9000)] == [1, 1, 1]
