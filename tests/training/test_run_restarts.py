"""A run restarts only on request, and starting over is a clean start."""

import re
import shlex
import shutil
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import yaml

from demo_t2v.core.run_folder import LORA_WEIGHTS, RunFolder
from demo_t2v.data.video import write_video
from demo_t2v.training.config_record import read_recorded_config
from demo_t2v.training.lora_config import write_lora_config
from demo_t2v.training.metrics import read_records
from demo_t2v.training.settings import load_run
from helpers import in_process
from helpers.run_files import read_files
from helpers.run_model import CONFIG, WEIGHTS, SumTask, read_weight
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("quick_models")

FILE = Path("train.yaml")
RUN = RunFolder(Path("run"))
SMALL = "resolution=16 num_frames=2 batch_size=1 tensorboard=off"
DERIVED = ("warmup_steps", "preview_interval", "keep_every")


def train(words="", code=0):
    source = [] if re.search("--(clips|config)", words) else ["--config", FILE]
    done = in_process.run(Path.cwd(), "train", *source, *shlex.split(words))
    assert done.returncode == code, done.stderr
    return done.stderr


def list_advice(message):
    return re.findall(r"`demo-t2v train ([^`]*)`", message)


def edit(file, *removed, **keys):
    content = yaml.safe_load(file.read_bytes()) | keys
    file.write_text(yaml.safe_dump({k: v for k, v in content.items() if k not in removed}), "utf-8")


def list_steps():
    return sorted(int(folder.name) for folder in RUN.list_checkpoints())


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch, flat_folder):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    Path("clips").mkdir()
    write_video(np.full((2, 8, 8, 3), 99, np.uint8), Path("clips/a.mp4"), 8)
    Path("clips/a.txt").write_text("1 dogs run", "utf-8")
    FILE.write_text(yaml.safe_dump(CONFIG | {"num_steps": 2, "lr": 1, "base": str(flat_folder)}))


@pytest.fixture
def sum_task(monkeypatch):
    monkeypatch.setattr("demo_t2v.training.tasks.make_task", lambda *_: SumTask(None))


@pytest.mark.usefixtures("sum_task")
def test_run_without_checkpoints_stays_finished():
    train("--lr 0.25")
    shutil.rmtree(RUN.checkpoints)
    before = read_files(RUN.path)
    assert "Already finished" in train()
    for words in ("--lr 0.5", "--steps 1", "--steps 3", "guidance_scale=2", "base=tiny"):
        assert "--resume none" in list_advice(train(words, code=2))[-1]
    assert read_files(RUN.path) == before
    train("--resume none")
    assert read_weight(RUN.final / WEIGHTS) == 2
    assert read_weight(RUN.path / "previous-1/final" / WEIGHTS) == 0.5


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize("damage", ["stopped", "corrupt", "no records"])
def test_model_that_may_not_be_the_runs_result_is_neither_finished_nor_replaced(
    damage, monkeypatch
):
    train()
    if damage == "stopped":
        failing = Mock(side_effect=[torch.tensor(3), OSError("Cannot read the clip")] * 9)
        monkeypatch.setattr(SumTask, "batch", failing)
        train("--steps 9", code=1)
        edit(FILE, num_steps=read_records(RUN.metrics)[-1]["step"])
    elif damage == "corrupt":
        (RUN.final / WEIGHTS).write_bytes(b"cut")
    else:
        for file in RUN.path.glob("*.*"):
            file.unlink()
    shutil.rmtree(RUN.checkpoints)
    before = read_files(RUN.path)
    assert "--resume none" in train(code=2)
    assert read_files(RUN.path) == before


@pytest.mark.parametrize(
    ("words", "key", "file"),
    [
        ("--rank 2", "lora", LORA_WEIGHTS),
        ("regularization_weight=0", "base", "unet/diffusion_pytorch_model.safetensors"),
    ],
)
def test_advice_trains_a_model_without_checkpoints_further(words, key, file):
    train(f"{words} --lr 0.01 resolution=16")
    shutil.rmtree(RUN.checkpoints)
    model = read_files(RUN.final)
    further, _ = list_advice(train("--steps 3", code=2))
    train(further)
    successor = RunFolder(Path("run-1"))
    recorded = read_recorded_config(successor)
    assert "run/final" in str(recorded[key]).replace("\\", "/")
    assert (recorded["num_steps"], recorded["lr"]) == (1, 0.01)
    assert (successor.final / file).read_bytes() != model[Path(file)]
    assert read_files(RUN.final) == model


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize("resume", ["none", "run/checkpoints/00000001"])
@pytest.mark.parametrize(
    ("first", "second", "restarts"),
    [
        (("7", ""), ("7", "1"), 1),
        (("7", "1"), ("7", "2"), 1),
        (("7", ""), ("7", ""), 2),
        (("7", "1"), ("7", "1"), 2),
        (("7", ""), ("8", "1"), 2),
    ],
)
def test_only_a_requeued_job_continues_despite_resume(monkeypatch, resume, first, second, restarts):
    train()
    for job, count in (first, second):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", count)
        train(f"--resume {resume}")
    assert len(RUN.list_backups()) == restarts


@pytest.mark.usefixtures("sum_task")
def test_job_that_saved_nothing_starts_from_its_checkpoint_again(monkeypatch):
    train("log_dir=other")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    words = "--resume other/checkpoints/00000002 --steps 3 --lr 0.5"
    train(words)
    shutil.rmtree(RUN.checkpoints)
    shutil.rmtree(RUN.final)
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    train(words)
    assert read_weight(RUN.final / WEIGHTS) == 2.5


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize("file", [FILE, RUN.effective_config])
@pytest.mark.parametrize(
    ("key", "value", "kept", "explicit"),
    [("keep_every", 2, [2, 4, 6, 7, 8], "null"), ("keep_last", 6, [3, 4, 5, 6, 7, 8], "3")],
)
def test_only_an_explicit_value_deletes_kept_checkpoints(file, key, value, kept, explicit):
    edit(FILE, num_steps=6, **{key: value})
    train()
    edit(file, key, num_steps=8)
    train(f"--config {file.as_posix()}")
    assert list_steps() == kept
    train(f"--config {file.as_posix()} --steps 9 {key}={explicit}")
    assert list_steps() == [7, 8, 9]


def start(file, words, resume):
    """Store the settings of a command, and return the values that may follow its steps."""
    request = load_run(file, shlex.split(words), resume)
    run = RunFolder(request.config.log_dir)
    run.get_checkpoint(1).mkdir(parents=True, exist_ok=True)
    request.settings.write(run)
    return tuple(getattr(request.config, key) for key in DERIVED)


@pytest.mark.parametrize(
    ("typed", "edited", "expected"),
    [
        ("", {}, (200, 1000, 500)),
        ("warmup_steps=0", {}, (0, 1000, 500)),
        ("warmup_steps=0 preview_interval=10 keep_every=50", {}, (0, 10, 50)),
        ("", {"preview_interval": 10, "keep_every": None}, (200, 10, None)),
    ],
)
def test_starting_over_derives_the_values_that_the_user_did_not_set(
    flat_folder, typed, edited, expected
):
    words = f"num_steps=1 {SMALL} {typed}"
    file = write_lora_config(Path("clips"), "a", str(flat_folder), words.split())
    assert start(file, words, "auto") == (0, 10, 50)
    assert start(file, "num_steps=400", "auto") == (0, 10, 50)
    if edited:
        edit(file, **edited)
    assert start(file, "num_steps=2000", "none") == expected
    assert start(file, "num_steps=4000", "auto") == expected


def test_numbers_in_a_file_of_an_earlier_release_are_derived_if_they_match(flat_folder):
    words = f"num_steps=100 {SMALL}"
    file = write_lora_config(Path("clips"), "a", str(flat_folder), words.split())
    edit(file, warmup_steps=10, preview_interval=30, keep_every=50)
    RunFolder(Path("runs/a")).get_checkpoint(1).mkdir(parents=True)
    assert start(file, "num_steps=400", "auto") == (10, 30, 50)
    assert start(file, "num_steps=2000", "none") == (200, 30, 500)
    assert start(file, "num_steps=4000", "auto") == (200, 30, 500)
    assert start(file, "num_steps=2000 warmup_steps=10", "none") == (10, 30, 500)
    edit(file, num_steps=5000)
    assert start(file, "", "auto") == (10, 30, 500)
    edit(file, keep_every=100)
    assert start(file, "", "auto") == (10, 30, 100)


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize(
    ("words", "room", "code"),
    [
        ("--resume none", 1.5, 2),
        ("--resume none", 2.5, 0),
        ("--resume none save_ckp_interval=2", 0.5, 2),
        ("--resume none save_ckp_interval=2", 1.5, 0),
        ("--resume none optimizer=lion", 0.5, 0),  # the size is unknown
        ("--steps 3 keep_last=3", 0.5, 2),
        ("--steps 3", 0.5, 0),  # pruning makes room
        ("", 0, 0),
    ],
)
def test_run_whose_checkpoints_do_not_fit_is_refused(monkeypatch, words, room, code):
    train()
    train("--resume none")
    before = read_files(RUN.path)
    size = sum(map(len, read_files(RUN.get_checkpoint(2)).values()))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=room * size))
    message = train(words, code)
    if code:
        kept = sum(map(len, read_files(RUN.path / "previous-1").values()))
        assert f"{RUN.path / 'previous-1'} ({kept / 1000:.1f} kB)" in message
        assert read_files(RUN.path) == before


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize(("errno", "is_named"), [(28, True), (5, False)])
@pytest.mark.parametrize("place", ["export", "save", "cache"])
def test_errors_about_disk_space_name_the_earlier_work(monkeypatch, place, errno, is_named):
    train()
    train("--steps 3")
    targets = {
        "export": "helpers.run_model.SumTask.export",
        "save": "demo_t2v.training.distributed.base.Engine.save_extra_state",
        "cache": "demo_t2v.training.data.feature_cache.prepare_feature_cache",
    }
    monkeypatch.setattr(targets[place], Mock(side_effect=OSError(errno, "Failed", "run")))
    error = train("--steps 4", code=1).splitlines()[-1]
    assert (str(RUN.path / "final-previous-1") in error) == is_named


@pytest.mark.usefixtures("sum_task")
def test_full_disk_in_data_encode_names_the_earlier_work(monkeypatch):
    train()
    train("--steps 3")
    target = "demo_t2v.training.data.feature_cache.cache_clip_features"
    monkeypatch.setattr(target, Mock(side_effect=OSError(28, "Failed", "run")))
    done = in_process.run(Path.cwd(), "data", "encode", "--config", FILE)
    assert done.returncode == 1
    assert str(RUN.path / "final-previous-1") in done.stderr


@pytest.mark.usefixtures("sum_task")
def test_run_in_which_no_step_changed_the_weights_exports_no_model():
    for _ in range(2):
        assert "more steps" in train("--steps 1 warmup_steps=1", code=1)
        assert not RUN.final.exists()
    train("--steps 2")
    assert read_weight(RUN.final / WEIGHTS) == 1


@pytest.mark.parametrize("steps", [2, extended(4)])
@pytest.mark.parametrize(("words", "name"), [("--rank 4", "--rank"), ("lora.target=all", "target")])
def test_changed_lora_is_refused_by_name_before_encoding(monkeypatch, steps, words, name):
    train("--rank 2 resolution=16 latents=latents")
    with monkeypatch.context() as patch:
        patch.setattr("demo_t2v.training.data.feature_cache.prepare_feature_cache", pytest.fail)
        message = train(f"{words} --steps {steps}", code=2)
    assert name in message.partition("`demo-t2v")[0]
    train(list_advice(message)[0])


def test_last_step_has_no_time_left(monkeypatch):
    monkeypatch.setattr("demo_t2v.training.logging.RunLogger.get_remaining_seconds", lambda _: 900)
    assert "step 2  0:00:00 left" in train("resolution=16")
    first, last = read_records(RUN.metrics)
    assert (first["seconds_left"] >= 900, last["seconds_left"]) == (True, 0)


@pytest.mark.parametrize("has_checkpoints", [extended(True), False])
def test_finished_run_does_not_repeat_its_notes_on_the_clips(flat_folder, caplog, has_checkpoints):
    words = f"--clips clips --name a --model {shlex.quote(str(flat_folder))} --steps 1 {SMALL}"
    train(words)
    assert "1 video of" in caplog.text
    assert "smaller than the model's resolution" in caplog.text
    caplog.clear()
    if not has_checkpoints:
        shutil.rmtree("runs/a/checkpoints")
    finished, command = train(words).splitlines()
    assert "Already finished" in finished
    assert "demo-t2v generate" in command
    assert caplog.messages == []
