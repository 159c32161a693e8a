"""Runs whose `final/` folder holds the model that they start from."""

import shutil
from pathlib import Path

import pytest

from demo_t2v.config import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.run import train_stage
from demo_t2v.training.trainer import train
from helpers import in_process
from helpers.numbered_videos import write_numbered
from helpers.short_runs import DISTILLED, RUNS, UNET, make_config
from helpers.systems import needs_symlinks

LORA = {"lora.target": "network"}
RUN = Path("runs/mine")
MESSAGE = "which holds the model that it starts from"


@pytest.fixture(autouse=True)
def _finished_run(flat_folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(flat_folder, RUN / "final")
    warn_once.cache_clear()


def configure(keys, log_dir=RUN):
    return make_config(UNET | {"base": "@final"} | keys, RUN.resolve(), log_dir)


def read_tree():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


@pytest.mark.parametrize("keys", [LORA, DISTILLED, DISTILLED | LORA])
def test_lora_and_distillation_are_refused_before_any_file_changes(keys, caplog):
    before = read_tree()
    config = configure(keys | {"latents": "cache"})
    for run in (train_stage(config), train_stage(config, "none"), train(None, config)):
        with pytest.raises(ConfigError, match=f"{MESSAGE}.*`log_dir`"):
            next(run)
    assert read_tree() == before
    prepare_config(configure(keys, RUN / "fast"))
    assert MESSAGE not in caplog.text


@needs_symlinks
def test_base_is_recognized_through_a_link():
    Path("link").symlink_to(RUN / "final", target_is_directory=True)
    with pytest.raises(ConfigError, match=MESSAGE):
        prepare_config(configure(LORA | {"base": "link"}))


@pytest.mark.parametrize("model", [RUN, RUN / "final"])
def test_refused_clips_run_saves_no_config(model):
    Path("mine").mkdir()
    write_numbered(Path("mine/a.mp4"), 4).with_suffix(".txt").write_text("a car falls")
    before = read_tree()
    in_process.assert_refused(Path(), "`log_dir`", "train", "--clips", "mine", "--model", model)
    assert read_tree() == before


@pytest.mark.parametrize(
    ("name", "key"), [("motion", "base"), ("decoder", "base"), ("vae_distillation", "teacher")]
)
def test_self_contained_result_only_gets_a_warning(name, key, caplog):
    prepare_config(make_config(RUNS[name] | {key: "@final"}, RUN, RUN))
    assert MESSAGE in caplog.text


@pytest.mark.usefixtures("quick_models")
def test_lora_run_that_an_earlier_version_started_resumes():
    keys = LORA | {"tensorboard": None}
    list(train_stage(configure(keys, Path("earlier"))))
    shutil.move("earlier/checkpoints", RUN)
    before = {file: data for file, data in read_tree().items() if "final" in file.parts}
    list(train_stage(configure(keys)))
    assert (RUN / "final" / WEIGHT_NAME).is_file()
    assert before.items() <= read_tree().items()
    with pytest.raises(ConfigError, match=MESSAGE):
        prepare_config(configure(keys | DISTILLED))
