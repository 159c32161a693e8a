"""Training runs of earlier releases resume with the losses that those releases logged."""

import errno
import os
import shutil
import signal
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import yaml

from helpers.program import ROOT, assert_one_line
from helpers.stored_data import (
    assert_losses,
    copy_files,
    locate,
    read_cache_times,
    read_json,
    read_lines,
    read_records,
    read_times,
    run,
    succeed,
    unpack,
    write_json,
    write_lora_config,
)
from helpers.systems import needs_deepspeed
from helpers.variations import extended, slow

LORA = "pytorch_lora_weights.safetensors"
EARLY_LOSSES = {
    "0.1": {"demo": (2.0953, 1.6693), "lora": (1.9399, 1.8047), "autoencoder": (0.3254, 0.44987)},
    "0.2": {"demo": (2.0951, 1.6694), "lora": (1.9397, 1.8045), "autoencoder": (0.3254, 0.4499)},
    "0.3": {
        "demo": (1.36244, 1.41235),
        "lora": (1.41102, 1.51706),
        "autoencoder": (0.3254, 0.44987),
        "buckets": (1.41804, 1.3829),
        "list": (1.4056, 1.49465),
    },
    "0.5": {
        "decoder": (0.25569, 0.32169),  # `task: student`
        "encoder": (0.63135, 0.85669),  # `task: student`
        "stills": (0.21216, 0.23225),
        "paths": (0.33353, 0.37786),
        "finish": (0.44330, 0.45470),  # `task: decoder`
        "table": (0.39615, 0.40572),
    },
}
"""Losses of steps 3 and 4 in the release that stored the checkpoints of step 2."""
EARLY_LOSSES["0.4"] = EARLY_LOSSES["0.3"] | {"shards": (1.42139, 1.63983)}
LATER_OVERRIDES = "lr=0.03 keep_every=2"
"""The overrides that the second command of each run of 0.28 added, along with `num_steps`."""


def resume_and_compare(stored: Path, name: str, command: str, entry: str = "") -> str:
    """Resume a run, compare its new steps with an entry of `losses.json`, and return stderr."""
    log = stored / "runs" / name / "metrics.jsonl"
    before, caches = read_records(log), read_cache_times(stored)
    done = succeed(stored, command)
    records = read_records(log)
    assert records[: len(before)] == before, "The run started over."
    expected = read_json(stored / "losses.json")[entry or name]
    for record, values in zip(records[len(before) :], expected, strict=True):
        assert {key: record[key] for key in values} == pytest.approx(values, rel=1e-3)
    assert read_cache_times(stored) == caches
    assert log.with_name("final").is_dir()
    return done.stderr


def assert_no_change_is_reported(messages: str) -> None:
    for name in ("config_history", "effective_config", "p_zero", "Changed since"):
        assert name not in messages


def list_checkpoints(run_folder: Path) -> list[int]:
    """Return the steps of the complete checkpoints."""
    return sorted(int(file.parent.name) for file in run_folder.glob("checkpoints/*/state.json"))


@pytest.mark.slow
@pytest.mark.parametrize("release", sorted(EARLY_LOSSES))
def test_early_runs_resume(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    caches = read_cache_times(stored)
    for name, losses in EARLY_LOSSES[release].items():
        dropout = "model.dropout=0" if name != "autoencoder" and release != "0.5" else ""
        succeed(stored, f"train --config {name}.yaml num_steps=4 {dropout}")
        assert_losses(stored / "runs" / name, losses)
    assert caches
    assert read_cache_times(stored) == caches


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name", "options", "losses"),
    [
        ("0.6", "full", "--config full.yaml", (0.99362, 1.21397)),
        ("0.6", "captions", "--config captions.yaml", (1.02073, 1.22808)),
        ("0.6", "my-motion", "--config runs/my-motion.yaml num_steps=4", (1.01413, 1.21209)),
        # The base is `tiny-0.7`, and the cache holds a mirrored video.
        ("0.7", "my-motion", "--config runs/my-motion.yaml num_steps=4", (0.30972, 0.33519)),
        # The run keeps the defaults of its release.
        ("0.8", "my-motion", "--clips clips --name my-motion", (0.19088, 0.16572)),
        # The run has `grad_clip: 0`, and the cache holds videos that 0.8 read differently.
        ("0.9", "cached", "--config cached.yaml", (11.6227, 6.4492)),
    ],
)
def test_runs_without_a_config_record_resume(release, name, options, losses, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    caches = read_cache_times(stored)
    succeed(stored, f"train {options}")
    assert_losses(stored / "runs" / name, losses)
    assert caches
    assert read_cache_times(stored) == caches


@pytest.mark.parametrize(
    ("release", "name", "options"),
    [
        slow(
            "0.11",
            "my-motion",
            "--clips clips --name my-motion --model model num_steps=4 lora.target=motion "
            "lora.rank=1 lr=0.01 log_interval=1 tensorboard=null",
        ),
        # The same validation clips stay held out, with and without a cache.
        slow("0.11", "split-cached", "--config split-cached.yaml"),
        extended("0.11", "split-table", "--config split-table.yaml"),
        extended("0.11", "shards-cached", "--config shards-cached.yaml"),
        # Steps 3 to 6 finish the first epoch, and steps 7 and 8 are in the second.
        slow("0.11", "shards", "--config shards.yaml"),
        # A validation video that is listed twice stays out of training.
        slow("0.12", "holdout", "--config holdout.yaml"),
        extended("0.12", "holdout-cached", "--config holdout-cached.yaml"),
        # Each of these records has `p_zero_content: null`.
        extended("0.11", "split-cached", "--config runs/split-cached/effective_config.yaml"),
        extended("0.12", "holdout", "--config runs/holdout/effective_config.yaml"),
        extended("0.28", "unfinished", "--config runs/unfinished/effective_config.yaml"),
        # The run remembers the overrides of its second command.
        ("0.28", "unfinished", "--config unfinished.yaml"),
        ("0.28", "clips-unfinished", "--clips clips --name clips-unfinished"),
        extended("0.28", "unfinished", f"--config unfinished.yaml num_steps=8 {LATER_OVERRIDES}"),
        extended(
            "0.28",
            "clips-unfinished",
            f"--clips clips --name clips-unfinished --model model num_steps=8 {LATER_OVERRIDES}",
        ),
        # These overrides come from `settings.json`.
        ("0.29", "unfinished", "--config unfinished.yaml"),
        extended("0.29", "clips-unfinished", "--clips clips --name clips-unfinished"),
        slow("0.29", "scratch/demo", "--clips clips --from-scratch --name scratch"),
        ("0.30", "unfinished", "--config unfinished.yaml"),
        ("0.31", "unfinished", "--config unfinished.yaml"),
    ],
)
def test_runs_with_a_config_record_resume(release, name, options, tmp_path, caplog) -> None:
    signals = (signal.SIGINT, signal.SIGTERM)
    handlers = [*map(signal.getsignal, signals)]
    stderr = resume_and_compare(unpack(release, tmp_path), name, f"train {options}")
    assert_no_change_is_reported(stderr + caplog.text)
    assert [*map(signal.getsignal, signals)] == handlers  # the host program keeps its handlers


def test_killed_run_resumes_with_its_time_columns_and_removes_its_lock(tmp_path, caplog) -> None:
    stored = unpack("0.32", tmp_path)
    lock = stored / "runs/unfinished/.lock"
    assert lock.exists()
    # Only `settings.json` has the columns, without which the table is ambiguous.
    stderr = resume_and_compare(stored, "unfinished", "train --config unfinished.yaml")
    assert_no_change_is_reported(stderr + caplog.text)
    assert not lock.exists()


def test_requeued_job_continues_its_run(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    command = "train --config unfinished.yaml --resume none"
    resume_and_compare(unpack("0.30", tmp_path), "unfinished", command)


@pytest.mark.slow
def test_copied_shards_continue_their_epoch(tmp_path: Path) -> None:
    stored = unpack("0.15", tmp_path)
    resume_and_compare(stored, "shards", "train --config shards.yaml", "unchanged")


@pytest.mark.slow
def test_missing_shard_starts_a_new_epoch(tmp_path: Path) -> None:
    stored = unpack("0.15", tmp_path)
    (stored / "shards/00004.tar").unlink()
    resume_and_compare(stored, "shards", "train --config shards.yaml", "without_last_shard")


@pytest.mark.slow
def test_first_config_record_resumes_its_run(tmp_path: Path) -> None:
    """Neither a key that was added later nor one that was removed counts as a change."""
    stored = unpack("0.10", tmp_path)
    folder, caches = stored / "runs/changed", read_cache_times(stored)
    assert "p_zero_content: null" in read_lines(folder / "effective_config.yaml")
    done = succeed(stored, "train --config runs/changed/effective_config.yaml", new_process=True)
    assert_no_change_is_reported(done.stderr)
    assert_losses(folder, (2.6629, 1.0645))
    assert caches
    assert read_cache_times(stored) == caches
    assert len(list(folder.glob("effective_config*"))) == 1  # its checksum is still recognized


@pytest.mark.slow
def test_change_is_reported_and_an_edited_record_is_kept(tmp_path: Path) -> None:
    stored = unpack("0.10", tmp_path)
    record = stored / "runs/changed/effective_config.yaml"
    edited = record.read_bytes() + b"# my note\n"
    record.write_bytes(edited)
    done = succeed(stored, "train --config changed.yaml", new_process=True)
    assert "0.0375" in done.stderr
    assert "0.0625" in done.stderr
    history = read_json(record.with_name("config_history.json"))
    rates = [(entry["step"], entry["values"]["lr"]) for entry in history]
    assert rates == [(0, 0.0625), (1, 0.0375), (2, 0.0625)]
    assert record.read_bytes() == edited
    assert record.with_name("effective_config.2.yaml").is_file()


@pytest.mark.parametrize(
    ("release", "name", "options"),
    [
        slow("0.9", "finished", "--config finished.yaml"),
        extended("0.28", "finished", f"--config finished.yaml num_steps=4 {LATER_OVERRIDES}"),
        extended("0.28", "finished", "--config runs/finished/effective_config.yaml"),
        ("0.28", "finished", "--config finished.yaml"),
        ("0.28", "clips-finished", "--clips clips --name clips-finished"),
        extended(
            "0.28",
            "clips-finished",
            f"--clips clips --name clips-finished --model model num_steps=4 {LATER_OVERRIDES}",
        ),
        ("0.29", "finished", "--config finished.yaml"),
        ("0.30", "finished", "--config finished.yaml"),
        ("0.31", "finished", "--config finished.yaml"),
        slow("0.32", "finished", "--config finished.yaml"),
        *(
            slow("0.29", name, f"--config {name}.yaml")
            for name in ("restarted", "full", "distilled")
        ),
    ],
)
def test_finished_run_stays_untouched(release, name, options, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    folder, patterns = stored / "runs" / name, ("final/**/*", "checkpoints/**/*.safetensors")
    before = read_times(folder, *patterns), read_records(folder / "metrics.jsonl")
    succeed(stored, f"train {options}")
    assert (read_times(folder, *patterns), read_records(folder / "metrics.jsonl")) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "earlier", "next_folder"),
    [
        ("finished", "--steps 5", "final-previous-1", "final-previous-2"),
        ("restarted", "--resume none", "previous-1/final", "previous-2/final"),
    ],
)
def test_earlier_models_are_kept_and_load(name, options, earlier, next_folder, tmp_path) -> None:
    stored = unpack("0.29", tmp_path)
    folder = stored / "runs" / name
    loras = [(folder / each / LORA).read_bytes() for each in (earlier, "final")]
    succeed(stored, f"train --config {name}.yaml {options}")
    assert [(folder / each / LORA).read_bytes() for each in (earlier, next_folder)] == loras
    assert succeed(stored, "generate 'a dog' --model model --lora", folder / earlier).stdout


def test_finished_run_ignores_an_unrelated_file_in_a_copy_of_its_clips(tmp_path: Path) -> None:
    stored = unpack("0.28", tmp_path)
    shutil.copytree(stored / "clips", stored / "copy")
    (stored / "copy/README.md").write_text("My clips.", "utf-8")
    succeed(stored, "train --clips copy --name clips-finished")


@pytest.mark.parametrize("rules", [None, "all", {"keep_every": 1}, {"keep_last": ["x"], "a": [1]}])
def test_invalid_keep_rules_leave_the_checkpoint_usable(tmp_path: Path, rules: object) -> None:
    stored = unpack("0.28", tmp_path)
    state = stored / "runs/finished/checkpoints/00000004/state.json"
    write_json(state, read_json(state) | {"keeps": rules})
    assert "Already finished" in succeed(stored, "train --config finished.yaml").stderr


def test_finished_run_notices_an_edited_caption_and_previews_it(tmp_path: Path) -> None:
    stored = unpack("0.28", tmp_path)
    caption, config = stored / "clips/long.txt", stored / "runs/clips-finished.yaml"
    previews = f"preview_prompts: [{caption.read_text('utf-8').strip()}]"  # as 0.28 writes it
    config.write_text(config.read_text("utf-8").replace("preview_prompts: []", previews), "utf-8")
    record = stored / "runs/clips-finished/effective_config.yaml"
    record.unlink()  # it has no prompts either
    caption.write_text("a cat jumps", "utf-8")
    command = "train --clips clips --name clips-finished lr=0.03"
    assert_one_line(run(stored, f"{command} --steps 4"), 2, "files in clips")
    assert "a cat jumps" in succeed(stored, f"{command} --steps 5").stderr
    assert [*record.parent.glob("samples/*5-a-cat-jumps*")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "losses"), [extended("0.3", (1.47309, 1.30832)), ("0.4", (1.59848, 1.30832))]
)
def test_finished_clips_run_is_kept_and_extended(release, losses, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    folder = stored / "runs/my-motion"
    before, caches = sorted(folder.rglob("*")), read_cache_times(stored)
    lora = {file: file.read_bytes() for file in (folder / "final").iterdir()}
    command = "train --clips clips --name my-motion --model runs/model/final num_steps=4"
    succeed(stored, command, "lora={target: motion, rank: 2}")
    assert sorted(folder.rglob("*")) == before  # no step was taken
    assert {file: file.read_bytes() for file in lora} == lora
    succeed(stored, "train --config runs/my-motion.yaml num_steps=6 log_interval=1")
    records = read_records(folder / "metrics.jsonl")
    assert [record["loss"] for record in records[-2:]] == pytest.approx(losses, rel=1e-3)
    assert read_cache_times(stored) == caches


@pytest.mark.slow
def test_clips_run_with_validation_is_extended_in_a_moved_folder(tmp_path: Path) -> None:
    stored = unpack("0.5", tmp_path)
    folder = stored / "runs/my-motion"
    before, caches = sorted(folder.rglob("*")), read_cache_times(stored)
    succeed(
        stored,
        "train --clips clips --name my-motion --model runs/model/final num_steps=4 "
        "lora.target=motion lora.rank=1 validation_clips=1 log_interval=1 lr=0.1 "
        "save_ckp_interval=2 keep_last=1 keep_every=null tensorboard=null",
    )
    assert sorted(folder.rglob("*")) == before  # the run was already complete
    succeed(stored, "train --config runs/my-motion.yaml num_steps=6")
    assert_losses(folder, (1.0004, 0.38145), steps=6)
    last = read_records(folder / "metrics.jsonl")[-1]
    assert last["validation_loss"] == pytest.approx(0.5083, rel=1e-3)
    assert read_cache_times(stored) == caches


@pytest.mark.slow
def test_from_scratch_runs_repeat_no_finished_stage(tmp_path: Path) -> None:
    """`scratch` is finished, and `halfway` was stopped in the stage `base`."""
    stored = unpack("0.6", tmp_path, "clips", "small.txt", "runs/scratch", "runs/halfway")
    runs = stored / "runs"
    finished = read_times(runs, "scratch/**/*.safetensors", "*/clips/*")
    finished |= read_times(runs, "halfway/*/final/**/*", "halfway/vae/*")
    for name in ("scratch", "halfway"):
        command = f"train --clips clips --from-scratch --name {name}"
        succeed(stored, command, *read_lines(stored / "small.txt"))
    assert finished.items() <= read_times(runs, "**/*").items()
    assert_losses(runs / "halfway/base", (1.19737, 1.07567))
    assert_losses(runs / "halfway/demo", (0.99794, 0.92461, 1.16556, 1.20106))
    assert (runs / "halfway/final/model_index.json").is_file()


@pytest.mark.extended
def test_from_scratch_run_with_chinese_captions_resumes(tmp_path: Path) -> None:
    stored = unpack("0.7", tmp_path, "chinese", "small.txt", "runs/scratch")
    folder = stored / "runs/scratch"
    finished = read_times(folder, "text/final/**/*", "clips/*")
    command = "train --clips chinese --from-scratch --name scratch"
    succeed(stored, command, *read_lines(stored / "small.txt"))
    assert finished.items() <= read_times(folder, "**/*").items()
    assert_losses(folder / "demo", (0.83125, 1.24132, 1.09233, 1.02452))
    assert (folder / "final/model_index.json").is_file()


@pytest.mark.slow
def test_recipe_with_a_time_budget_resumes_in_its_second_stage(tmp_path: Path) -> None:
    stored = unpack("0.6", tmp_path, "recipe", "runs/recipe", "runs/scratch")
    folder = stored / "runs/recipe"
    finished = read_times(folder, "vae/final/**/*")
    before = read_records(folder / "stills/metrics.jsonl")
    succeed(stored, "train --recipe recipe/recipe.yaml --minutes 0.05")
    assert read_times(folder, "vae/final/**/*") == finished
    after = read_records(folder / "stills/metrics.jsonl")
    assert after[: len(before)] == before
    assert len(after) > len(before)
    assert (folder / "final/model_index.json").is_file()


@pytest.mark.slow
@needs_deepspeed
def test_zero_checkpoint_resumes_in_bf16_with_its_optimizer_state(tmp_path: Path) -> None:
    stored = unpack("0.9", tmp_path)
    command = "train --config cached.yaml log_dir=runs/zero deepspeed_config=zero.json --device cpu"
    succeed(stored, command, new_process=True)
    assert_losses(stored / "runs/zero", (11.623, 6.4497), tolerance=2e-2)
    (file,) = stored.glob("runs/zero/checkpoints/00000004/*/bf16_*_optim_states.pt")
    optimizer = torch.load(file, weights_only=False)["optimizer_state_dict"]["base_optimizer_state"]
    assert {int(state["step"]) for state in optimizer["state"].values()} == {4}


@pytest.mark.parametrize(
    ("release", "name", "step"),
    [
        *(slow(release, "demo", 2) for release in ("0.2", "0.3", "0.4")),
        slow("0.5", "decoder", 2),
        ("0.28", "unfinished", 5),
    ],
)
def test_checkpoint_of_a_newer_release_is_refused(release, name, step, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    file = stored / f"runs/{name}/checkpoints/{step:08d}/state.json"
    write_json(file, read_json(file) | {"version": 99})
    before = sorted(os.walk(stored))
    done = run(stored, f"train --config {name}.yaml num_steps={step + 2}")
    assert_one_line(done, 2, f"{step:08d}", "newer")
    assert "upgrade" in done.stderr.lower()
    assert sorted(os.walk(stored)) == before


@pytest.mark.slow
def test_pruned_checkpoint_does_not_resume(tmp_path: Path) -> None:
    command = "train --config runs/my-motion.yaml --resume runs/my-motion/checkpoints/00000002"
    assert_one_line(run(unpack("0.5", tmp_path), command), 2, "00000002")


@pytest.mark.slow
def test_recorded_keep_rules_protect_checkpoints(tmp_path: Path) -> None:
    stored = copy_files("0.24", tmp_path)
    folder = stored / "run"
    write_lora_config(stored, save_ckp_interval=1)
    succeed(stored, "train --config train.yaml num_steps=3")
    reduced, pruned, latest = (folder / f"checkpoints/{step:08d}" for step in (1, 2, 3))
    for file in [*reduced.iterdir(), *pruned.iterdir()]:
        if file.name != LORA:
            file.unlink()
    (pruned / ".pruned").touch()
    # No command sets `keep_every`, so only this record of `keep_every=3` can protect step 3.
    state = latest / "state.json"
    write_json(state, read_json(state) | read_json(locate("0.24", "keeps.json")))
    (folder / "settings.json").unlink()
    succeed(stored, "train --config train.yaml num_steps=4 keep_last=1")
    assert list_checkpoints(folder) == [3, 4]
    assert (reduced / LORA).exists()
    assert not pruned.exists()
    succeed(stored, "train --config train.yaml num_steps=5 keep_last=1 keep_every=null")
    assert list_checkpoints(folder) == [5]


@pytest.mark.slow
def test_recorded_keep_rules_outlive_a_read_error(tmp_path: Path) -> None:
    """Steps 2 and 3 record `keep_every=2`. Step 4 was saved while step 3 could not be read."""
    stored = copy_files("0.26", tmp_path)
    folder = stored.resolve() / "run"
    write_lora_config(stored, save_ckp_interval=1, keep_last=1)
    succeed(stored, "train --config train.yaml num_steps=4 keep_last=3")
    states = {step: folder / f"checkpoints/{step:08d}/state.json" for step in (2, 3, 4)}
    for step, file in states.items():
        state = {key: value for key, value in read_json(file).items() if key != "keeps"}
        write_json(file, state | read_json(locate("0.26", "keeps.json"))[str(step)])
    (folder / "settings.json").unlink()
    real_open = open

    def open_or_fail(file, *arguments, **options):
        if isinstance(file, str | Path) and Path(file).resolve() in (states[2], states[3]):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_open(file, *arguments, **options)

    with patch("io.open", open_or_fail), patch("builtins.open", open_or_fail):
        assert run(stored, "train --config train.yaml num_steps=5").returncode == 1
    assert list_checkpoints(folder) == [2, 3, 4]
    succeed(stored, "train --config train.yaml num_steps=6 keep_last=1")
    assert list_checkpoints(folder) == [2, 4, 6]


@pytest.mark.slow
def test_run_keeps_its_tensorboard_folder_and_a_copy_gets_its_own(tmp_path: Path) -> None:
    stored = copy_files("0.21", tmp_path)
    write_lora_config(stored, log_interval=1)
    succeed(stored, "train --config train.yaml log_dir=runs/trial")  # without TensorBoard
    copy_files("0.21", tmp_path, "runs", "tensorboard_log")
    shutil.copytree(stored / "runs/trial", stored / "runs/copy")
    config = read_json(stored / "train.yaml")
    del config["tensorboard"]
    write_json(stored / "train.yaml", config)
    for name in ("copy", "trial"):
        succeed(stored, f"train --config train.yaml log_dir=runs/{name} num_steps=2")
    root = stored / "tensorboard_log"
    folders = [file.parent.relative_to(root).as_posix() for file in root.rglob("*tfevents*")]
    assert sorted(folders) == ["copy", "demo/trial"]
    assert read_json(stored / "runs/copy/tensorboard.json")["path"] == "copy"


@pytest.mark.slow
def test_text_encoder_config_trains_with_the_same_losses(tmp_path: Path) -> None:
    stored = unpack("0.5", tmp_path, "text.yaml")
    succeed(stored, "train --config text.yaml")
    assert_losses(stored / "runs/text", (0.15527, 0.19422), steps=2)


@pytest.mark.slow
def test_distillation_config_trains_with_its_settings(tmp_path: Path) -> None:
    stored = unpack("0.7", tmp_path, "distilled.yaml")
    succeed(stored, "train --config distilled.yaml")
    record = yaml.safe_load((stored / "runs/distilled/effective_config.yaml").read_bytes())
    assert record["train_dataset"].items() >= {"balanced": True, "p_open_scene": 0.1}.items()
    index = read_json(stored / "runs/distilled/final/model_index.json")
    assert index["base_model_version"] == "tiny-0.7"


@pytest.mark.slow
def test_config_with_the_official_keys_and_a_dataset_class_trains(tmp_path: Path) -> None:
    stored = unpack("0.5", tmp_path, "published.yaml", "table.csv", "clips", "runs/model")
    shutil.copytree(ROOT / "tools/datasets", stored / "tools/datasets")
    succeed(
        stored,
        "train --cfg published.yaml deepspeed_config=null flow=lucas_kanade batch_size=1 lr=1.0e-4 "
        "regularization_weight=0 prediction_type=v_prediction mixed_precision=no",
        *(f"{key}=runs/model/final" for key in ("base", "clip", "autoencoder")),
        new_process=True,  # imports the class
    )
    assert (stored / "workspace/final/model_index.json").is_file()
