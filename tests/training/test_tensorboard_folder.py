"""Each run keeps its own TensorBoard curves, also after it is renamed or copied."""

import json
import shutil
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_multiplexer import EventMultiplexer

from demo_t2v.training.metrics import read_records
from demo_t2v.training.run import train_stage
from demo_t2v.training.tensorboard_folder import (
    OWNER_FILE,
    RECORD_FILE,
    claim_tensorboard_folder,
    get_tensorboard_folder,
)
from helpers import program
from helpers.short_runs import UNET, make_config
from helpers.systems import needs_deepspeed
from helpers.tiny_task import TinyConfig
from helpers.tiny_training import SHARED, SMALL_BUCKET, zero

ROOT = Path("tensorboard_log")


@pytest.fixture(autouse=True)
def _enter_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_json(job_name="demo", stage=0):
    section = {"enabled": True, "output_path": f"{ROOT}/", "job_name": job_name}
    return zero(Path(), tensorboard=section, zero_optimization={"stage": stage, **SMALL_BUCKET})


def claim(log_dir, resume="auto", **keys):
    config = TinyConfig(log_dir=log_dir, **SHARED, **keys)
    config.log_dir.mkdir(parents=True, exist_ok=True)
    claim_tensorboard_folder(config, resume)
    return get_tensorboard_folder(config)


def simulate(log_dir, **keys):
    """Leave the events and the checkpoint of a run, and return its TensorBoard folder."""
    folder = claim(log_dir, **keys)
    (folder / "events.out.tfevents.0").touch()
    Path(log_dir, "checkpoints/00000001").mkdir(parents=True, exist_ok=True)
    return folder


def read_curves(tag):
    runs = EventMultiplexer().AddRunsFromDirectory(str(ROOT / "demo")).Reload()
    names = [name for name, tags in runs.Runs().items() if tag in tags["scalars"]]
    return {name: [event.value for event in runs.Scalars(name, tag)] for name in names}


def read_losses(run):
    return pytest.approx([record["loss"] for record in read_records(Path(run, "metrics.jsonl"))])


@needs_deepspeed
@pytest.mark.usefixtures("quick_models")
def test_trial_between_two_parts_of_a_run_gets_its_own_curve(flat_folder, caplog):
    keys = UNET | {"base": str(flat_folder), "deepspeed_config": str(write_json())}
    keys |= {"tensorboard": str(ROOT), "log_interval": 1}
    for name, steps in (("main", 1), ("trial", 1), ("main", 2)):
        changes = {"num_steps": steps, "seed": len(name)}
        list(train_stage(make_config(keys | changes, flat_folder, Path(name))))
    assert read_curves("train/loss") == {".": read_losses("main"), "trial": read_losses("trial")}
    assert caplog.text.count(f"curves go to {ROOT / 'demo/trial'}.") == 1


@needs_deepspeed
@pytest.mark.extended
def test_curves_of_deepspeed_go_with_their_run(flat_folder):
    keys = UNET | {"base": str(flat_folder), "deepspeed_config": str(write_json(stage=1))}
    keys |= {"tensorboard": str(ROOT)}
    for name in ("main", "trial"):
        config = make_config(keys, flat_folder, Path(name))
        Path("run.yaml").write_text(config.model_dump_json(exclude_unset=True), "utf-8")
        done = program.run(Path(), "train", "--config", "run.yaml")
        assert done.returncode == 0, done.stderr
    assert read_curves("train/loss").keys() == {".", "trial"}
    assert read_curves("Train/Samples/lr").keys() == {".", "trial"}


def test_runs_with_the_same_name_get_subfolders(caplog):
    names = ["low/run", "mid/run", "high/run"]
    folders = [ROOT / "run", ROOT / "run/run", ROOT / "run/run-2"]
    assert [*map(simulate, names)] == folders
    assert [*map(simulate, names)] == folders
    assert [simulate(name, resume="none") for name in names] == folders
    assert len(caplog.messages) == 2


def test_runs_that_have_not_logged_yet_do_not_share_a_folder():
    assert [claim("low/run"), claim("high/run")] == [ROOT / "run", ROOT / "run/run"]


def test_folder_without_events_is_reused_once_its_run_is_deleted():
    claim("low/run")
    shutil.rmtree("low")
    assert claim("high/run") == ROOT / "run"


def test_renamed_run_keeps_its_folder():
    simulate("first")
    Path("first").rename("renamed")
    assert simulate("first") == ROOT / "first/first"
    assert simulate("renamed") == ROOT / "first"


def test_copied_run_gets_its_own_folder():
    simulate("first")
    shutil.copytree("first", "copy")
    assert [simulate("copy"), simulate("first")] == [ROOT / "copy", ROOT / "first"]


def test_run_that_is_copied_with_its_curves_continues_them():
    simulate("a/stage", tensorboard="a/curves")
    shutil.copytree("a", "b")
    assert simulate("b/stage", tensorboard="b/curves") == Path("b/curves/stage")


def test_new_job_name_applies_only_when_a_run_starts_over():
    simulate("run", deepspeed_config=write_json("first"))
    file = write_json("second")
    assert simulate("run", deepspeed_config=file) == ROOT / "first"
    assert simulate("run", deepspeed_config=file, resume="none") == ROOT / "second"


def test_only_one_resumed_run_without_a_record_keeps_the_default_folder():
    file = write_json()
    for name in ("a", "b"):
        Path(name, "checkpoints/00000001").mkdir(parents=True)
    (ROOT / "demo").mkdir(parents=True)
    (ROOT / "demo/events.out.tfevents.0").touch()
    assert simulate("new", deepspeed_config=file) == ROOT / "demo/new"
    folders = [simulate(name, deepspeed_config=file) for name in "abab"]
    assert folders == [ROOT / "demo", ROOT / "demo/b"] * 2


def test_run_without_a_record_that_resumes_from_a_moved_checkpoint_keeps_its_folder():
    simulate("run")
    for file in (Path("run", RECORD_FILE), ROOT / "run" / OWNER_FILE):
        file.unlink()
    Path("run/metrics.jsonl").touch()
    Path("run/checkpoints").rename("kept")
    assert claim("run", resume=Path("kept/00000001")) == ROOT / "run"


def test_run_that_is_renamed_with_its_curves_continues_them():
    simulate("first")
    Path("first").rename("second")
    (ROOT / "first").rename(ROOT / "second")
    assert simulate("second") == ROOT / "second"
    assert not (ROOT / "first").exists()


def test_run_whose_curves_were_deleted_stays_out_of_the_folder_of_another_run():
    simulate("low/run")
    shutil.rmtree(simulate("high/run"))
    assert simulate("high/run") == ROOT / "run/run"


@pytest.mark.parametrize("content", ["", "[]", json.dumps({"path": 3})])
def test_corrupt_records_are_replaced(content):
    folder = simulate("run")
    for file in (Path("run", RECORD_FILE), folder / OWNER_FILE):
        file.write_text(content, "utf-8")
    assert simulate("run") == folder
    assert json.loads(Path("run", RECORD_FILE).read_bytes()) == {"path": "run"}


def test_unusable_root_does_not_stop_training():
    Path("file").touch()
    assert claim("run", tensorboard="file/logs") == Path("file/logs/run")
