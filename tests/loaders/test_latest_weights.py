"""`--model`, `--lora` and `compare --run` agree on a training run's latest weights."""

import os
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.core.checkpoint_state import CheckpointState, TrainState
from demo_t2v.core.errors import EvaluationError, NewerFormatError
from demo_t2v.core.run_exports import write_export_step
from demo_t2v.core.run_folder import (
    EXPORT_RECORD,
    LORA_WEIGHTS,
    MODEL_INDEX,
    RAW_WEIGHTS,
    STATE_FILE,
    RunFolder,
)
from demo_t2v.core.run_history import TrainedSettings, write_history
from demo_t2v.evaluation.model_card import ModelCardInfo, write_model_card
from demo_t2v.loaders.fingerprint import compute_fingerprint
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.training_runs import Checkpoint, find_export_step, find_latest_weights
from demo_t2v.weights.run_snapshots import read_run_snapshots


def write_run(folder: Path, finished: bool, exported_at: int, **model: float) -> RunFolder:
    """Write steps 10 and 20, and a `final/` with both a model and a LoRA that record no step.

    Each weight equals its step, which is `exported_at` in `final/`.
    """
    run = RunFolder(folder)
    for step in (10, 20):
        checkpoint = run.get_checkpoint(step)
        checkpoint.mkdir(parents=True)
        weights = {
            "unet.weight": torch.tensor(step),
            "unet.lora_A.default.weight": torch.tensor(step),
        }
        for name in (RAW_WEIGHTS, LORA_WEIGHTS):
            save_file(weights, checkpoint / name)
        CheckpointState(
            progress=TrainState(step=step),
            files=[RAW_WEIGHTS],
            kind="single",
            processes=1,
            optimizer="adamw",
            averaged_steps=0,
            scaler={},
            precision=None,
            finished=finished and step == 20,
            sources={},
            model=model,
        ).write(checkpoint)
    (run.final / "unet").mkdir(parents=True)
    (run.final / MODEL_INDEX).write_text("{}")
    save_file({"weight": torch.tensor(exported_at)}, run.final / "unet/model.safetensors")
    save_file({"unet.lora_A.weight": torch.tensor(exported_at)}, run.final / LORA_WEIGHTS)
    return run


@pytest.mark.parametrize(
    ("finished", "exported_at", "latest", "columns"),
    [
        (True, 20, "final", ["step 10", "final (step 20)"]),
        (True, 10, "00000020", ["step 10", "step 20", "final"]),  # killed before the second export
        (False, 10, "00000020", ["step 10", "step 20", "final"]),  # a resumed run
    ],
)
def test_outdated_export_is_passed_over(tmp_path, finished, exported_at, latest, columns):
    write_run(tmp_path, finished, exported_at)
    model = find_latest_weights(tmp_path)
    assert (model.folder if isinstance(model, Checkpoint) else model).name == latest
    assert find_lora_file(tmp_path).parent.name == latest
    assert [*read_run_snapshots(tmp_path).snapshots] == columns


@pytest.mark.parametrize("prefer_checkpoint", [False, True])
def test_export_is_preferred_to_the_checkpoint_before_a_corrupt_one(tmp_path, prefer_checkpoint):
    run = write_run(tmp_path, finished=True, exported_at=20)
    (run.get_checkpoint(20) / RAW_WEIGHTS).write_bytes(b"")
    assert find_latest_weights(tmp_path, prefer_checkpoint) == run.final
    assert find_lora_file(tmp_path).parent == run.final


def test_corrupt_state_does_not_hide_that_training_was_resumed(tmp_path):
    run = write_run(tmp_path, finished=False, exported_at=0)
    (run.get_checkpoint(20) / STATE_FILE).write_text("{")
    assert find_latest_weights(tmp_path).folder == run.get_checkpoint(10)
    assert find_lora_file(tmp_path).parent == run.get_checkpoint(20)  # its LoRA is intact


def write_records(run: RunFolder, commands: dict[int, int], num_steps: int, logged: int) -> None:
    """Record the training commands, given as their first steps and their `num_steps`."""
    write_history(run, [TrainedSettings(n, {"num_steps": end}, {}) for n, end in commands.items()])
    run.effective_config.write_text(f"num_steps: {num_steps}")
    run.metrics.write_text(f'{{"step": {logged}}}\n{{"ste')


@pytest.mark.parametrize(
    ("commands", "num_steps", "logged", "exported_at", "step"),
    [
        pytest.param({0: 30}, 30, 30, 30, 30, id="the last checkpoint was deleted"),
        pytest.param({0: 20, 20: 30}, 30, 30, 30, 30, id="also after an extension"),
        pytest.param({0: 30, 30: 50}, 50, 40, 30, 30, id="also after a stopped extension"),
        pytest.param({0: 10, 10: 20}, 20, 20, 20, 20, id="an extension"),
        pytest.param({0: 50}, 20, 20, 20, 20, id="num_steps was lowered"),
        pytest.param({0: 10, 10: 50}, 50, 25, 10, 10, id="a stopped extension"),
        pytest.param({0: 10, 10: 20}, 20, 20, 10, 10, id="killed before the second export"),
    ],
)
def test_run_stands_for_its_weights_with_the_most_steps(
    tmp_path, commands, num_steps, logged, exported_at, step
):
    run = write_run(tmp_path, num_steps == 20, exported_at)
    write_records(run, commands, num_steps, logged)
    checkpoint = run.get_checkpoint(20)
    latest = run.final if step >= 20 else checkpoint
    for to_train, expected in ((False, latest), (True, run.final if step > 20 else checkpoint)):
        model = find_latest_weights(tmp_path, prefer_checkpoint=to_train)
        assert (model.folder if isinstance(model, Checkpoint) else model) == expected
    assert find_lora_file(tmp_path).parent == latest
    snapshots = read_run_snapshots(tmp_path).snapshots
    assert snapshots[f"final (step {step})"] == run.final
    assert [*snapshots.values()][-1] == latest


def test_card_refuses_the_outdated_export_of_a_full_model(tmp_path):
    run = write_run(tmp_path, finished=False, exported_at=10)
    write_records(run, {0: 10, 10: 50}, 50, 20)
    (run.final / LORA_WEIGHTS).unlink()
    with pytest.raises(EvaluationError, match=r"trained further.*00000020"):
        write_model_card(tmp_path, ModelCardInfo())


@pytest.mark.parametrize("step", [10, 20])
@pytest.mark.parametrize("seconds", [0, 4e9], ids=["copied first", "copied last"])
@pytest.mark.parametrize("evidence", ["record", "weights", "weights without history"])
def test_file_times_do_not_decide_which_weights_are_the_latest(tmp_path, step, seconds, evidence):
    run = write_run(tmp_path, finished=True, exported_at=step)
    (run.final / LORA_WEIGHTS).unlink()
    if evidence == "record":
        write_export_step(run.final, step)
        (run.final / "unet/model.safetensors").unlink()
    elif evidence == "weights":
        write_records(run, {0: 10, 10: 20}, 20, 20)
    for file in run.final.rglob("*"):
        os.utime(file, (seconds, seconds))
    assert (find_latest_weights(tmp_path) == run.final) == (step == 20)


def test_export_in_another_dtype_is_not_taken_for_an_earlier_one(tmp_path):
    run = write_run(tmp_path, finished=True, exported_at=20)
    save_file({"weight": torch.tensor(20).half()}, run.final / "unet/model.safetensors")
    assert find_latest_weights(tmp_path) == run.final


def test_export_record_keeps_the_fingerprint_and_is_checked(tmp_path):
    run = write_run(tmp_path, finished=True, exported_at=20)
    fingerprint = compute_fingerprint(run.final)
    write_export_step(run.final, 10)
    assert compute_fingerprint(run.final) == fingerprint
    assert find_export_step(run, run.final / MODEL_INDEX) == 10
    (run.final / EXPORT_RECORD).write_text("{")
    assert find_export_step(run, run.final / MODEL_INDEX) == 20
    (run.final / EXPORT_RECORD).write_text('{"version": 2}')
    with pytest.raises(NewerFormatError, match=EXPORT_RECORD):
        find_latest_weights(tmp_path)


@pytest.mark.parametrize(
    ("file", "latest"), [("config.json", "00000020"), (LORA_WEIGHTS, "final")], ids=["base", "fast"]
)
def test_lora_run_does_not_stand_for_the_base_model_in_its_export(tmp_path, file, latest):
    run = write_run(tmp_path, finished=True, exported_at=0, lora_scale=1.0)
    write_records(run, {0: 20}, 20, 20)
    (run.final / "unet" / file).touch()
    model = find_latest_weights(tmp_path)
    assert (model.folder if isinstance(model, Checkpoint) else model).name == latest
