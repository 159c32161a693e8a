"""Runs whose `final/` folder holds the model that they start from."""

import shutil
from pathlib import Path

import pytest

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.run import train_stage
from demo_t2v.training.trainer import train
from helpers import in_process
from helpers.numbered_videos import write_numbered
from helpers.short_runs import DISTILLED, RUNS, UNET, make_config
from helpers.systems import needs_symlinks

LORA = {"lora.target": "network"}
RUN = Path("runs/mine")
MESSAGE = "would replace"


@pytest.fixture(autouse=True)
def _finished_run(flat_folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(flat_folder, RUN / "final")
    warn_once.cache_clear()


def configure(keys, log_dir=RUN):
    return make_config(UNET | {"base": "@final"} | keys, RUN.resolve(), log_dir)


def read_tree():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


@pytest.mark.parametrize("keys", [DISTILLED, DISTILLED | LORA])
def test_distillation_is_refused_before_any_file_changes(keys):
    before = read_tree()
    config = configure(keys | {"latents": "cache"})
    for run in (train_stage(config), train_stage(config, "none"), train(None, config)):
        with pytest.raises(ConfigError, match=f"{MESSAGE}.*`log_dir`"):
            next(run)
    assert read_tree() == before
    prepare_config(configure(keys, RUN / "fast"))


@needs_symlinks
def test_base_is_recognized_through_a_link():
    Path("link").symlink_to(RUN / "final", target_is_directory=True)
    with pytest.raises(ConfigError, match=MESSAGE):
        prepare_config(configure(DISTILLED | {"base": "link"}))


def test_refused_clips_run_saves_no_config():
    Path("mine").mkdir()
    write_numbered(Path("mine/a.mp4"), 4).with_suffix(".txt").write_text("a car falls")
    before = read_tree()
    in_process.assert_refused(Path(), "`log_dir`", "train", "--clips", "mine", "--model", RUN)
    assert read_tree() == before


@pytest.mark.parametrize(
    ("name", "key"), [("motion", "base"), ("decoder", "base"), ("vae_distillation", "teacher")]
)
def test_run_that_would_replace_its_own_base_is_refused(name, key):
    with pytest.raises(ConfigError, match=MESSAGE):
        prepare_config(make_config(RUNS[name] | {key: "@final"}, RUN, RUN))


@pytest.mark.usefixtures("quick_models")
def test_lora_run_leaves_its_base_intact():
    before = read_tree()
    list(train_stage(configure(LORA | {"tensorboard": None})))
    assert (RUN / "final" / LORA_WEIGHTS).is_file()
    assert before.items() <= read_tree().items()

    # As a teacher, this LoRA still needs its base model.
    Path("lora").mkdir()
    shutil.move(RUN / "checkpoints", "lora")
    for teacher in ("lora", "lora/checkpoints/00000001"):
        with pytest.raises(ConfigError, match=MESSAGE):
            prepare_config(configure(DISTILLED | {"base": teacher}))
    prepare_config(configure(DISTILLED | {"base": "lora"}, Path("fast")))
