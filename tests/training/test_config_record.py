"""A run records its effective config, and a resume names the settings that have changed."""

import json
import shutil
from pathlib import Path

import pytest

from demo_t2v.config import load
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.config_record import ConfigRecord, unset_written_defaults
from demo_t2v.training.data import fingerprints
from demo_t2v.training.data.sources import open_clip_source
from demo_t2v.training.distributed.deepspeed_config import apply_deepspeed_config
from demo_t2v.training.preflight import prepare_config
from helpers import in_process
from helpers.program import ROOT, assert_one_line
from helpers.run_files import list_warnings
from helpers.stages import assert_same_weights

pytestmark = pytest.mark.usefixtures("quick_models")

CONFIG = {"task": "denoiser", "log_dir": "run", "base": "tiny", "num_steps": 8, "batch_size": 1}
CONFIG |= {"lr": 0.001, "train_dataset.type": "folder", "train_dataset.folder": "clips"}
RECORD = Path("run/effective_config.yaml")
HISTORY = Path("run/config_history.json")


@pytest.fixture
def start(tmp_path, monkeypatch, caplog):
    """A function that records a start after `step` steps and returns its warnings and changes."""
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()
    for name in ("clips", "other"):
        Path(name).mkdir()
        Path(name, "a.mp4").write_bytes(name.encode())

    def start(step, *overrides, resume="auto", world=1):
        requested = load(AnyTrainConfig, None, overrides, CONFIG)
        config = apply_deepspeed_config(requested, world)
        config.log_dir.mkdir(exist_ok=True)
        caplog.clear()
        latest = config.log_dir / f"checkpoints/{step:08d}" if step else None
        record = ConfigRecord(config, requested, latest if resume == "auto" else resume, step)
        changes = ", ".join(record.list_changes().values())
        record.write()
        return [*caplog.messages, *filter(None, [changes])]

    return start


def read_history(key):
    return {entry["step"]: entry["values"][key] for entry in json.loads(HISTORY.read_bytes())}


def test_record_repeats_the_run_and_the_config_keeps_its_overrides(tmp_path, flat_folder, caplog):
    def train(*words):
        done = in_process.run(tmp_path, "train", "--config", *words)
        assert done.returncode == 0, done.stderr

    config = {key: value for key, value in CONFIG.items() if "." not in key}
    config |= {"base": str(flat_folder), "train_dataset": {"type": "sprites", "clips": 2}}
    config |= {"num_frames": 2, "regularization_weight": 0, "tensorboard": None}
    (tmp_path / "a.yaml").write_text(json.dumps(config), "utf-8")
    train("a.yaml", "num_steps=1", "motion_lr=5e-5")
    train(RECORD, "log_dir=again")
    assert_same_weights(tmp_path / "run/final", tmp_path / "again/final")
    train(RECORD, "num_steps=2")
    train("a.yaml", "num_steps=3")
    assert "Changed since" not in caplog.text
    train("a.yaml", "num_steps=4", "motion_lr=null")
    assert "motion_lr 5e-05 -> null" in caplog.text
    assert not [*tmp_path.glob("run/final/*.yaml")]


def test_one_warning_names_all_changes_and_the_history_keeps_them(start):
    changes = ("lr=0.025", "train_dataset.folder=other", "text_motion_weight=0", "num_steps=7")
    start(0)
    (warning,) = start(2, *changes)
    assert 'num_steps 8 -> 7, lr 0.001 -> 0.025, train_dataset.folder "clips" -> "other"' in warning
    assert "text_motion_weight 0.1 -> 0.0" in warning
    assert not start(4, *changes)
    assert read_history("lr") == {0: 0.001, 2: 0.025}
    assert load(AnyTrainConfig, RECORD).lr == 0.025
    assert not start(0, "lr=0.5")
    assert read_history("lr") == {0: 0.5}


def test_settings_are_compared_with_those_of_the_checkpoint(start):
    start(0)
    assert start(2, "lr=0.5")
    assert not start(2)  # no step was saved with the wrong value
    (warning,) = start(2, "lr=0.5", "log_dir=fork", resume=Path("run/checkpoints/00000002"))
    assert "lr 0.001 -> 0.5" in warning


def test_fewer_ranks_and_an_edited_deepspeed_schedule_are_named(start):
    def write(steps):
        settings = {"train_micro_batch_size_per_gpu": 4, "gradient_accumulation_steps": 4}
        settings["scheduler"] = {"type": "WarmupLR", "params": {"warmup_num_steps": steps}}
        Path(f"{steps}.json").write_text(json.dumps(settings), "utf-8")
        return f"deepspeed_config={steps}.json"

    start(0, write(10), world=4)
    (warning,) = start(2, write(20), world=3)
    schedule = "deepspeed_config.scheduler.params.warmup_num_steps 10 -> 20"
    assert warning == f"batch_size 64 -> 48, {schedule}"


def test_record_does_not_conflict_with_its_deepspeed_schedule(start, caplog):
    Path("ds.json").write_text(json.dumps({"scheduler": {"type": "WarmupLR"}}), "utf-8")
    start(0, "deepspeed_config=ds.json")
    apply_deepspeed_config(load(AnyTrainConfig, RECORD), 1)
    assert not caplog.messages


@pytest.mark.parametrize(("move", "limit"), [(shutil.copytree, 100), (shutil.move, 1)])
def test_moved_folders_and_neutral_keys_give_no_warning(start, monkeypatch, move, limit):
    monkeypatch.setattr(fingerprints, "_MAX_LISTED_FILES", limit)
    start(0, "latents=run/latents")
    (entry,) = json.loads(HISTORY.read_bytes())
    assert bool(entry["fingerprints"]["train_dataset.folder"]) == (limit > 1)
    move("run", "moved")
    move("clips", "videos")
    moved = ("log_dir=moved", "latents=moved/latents", "base=elsewhere", "num_steps=9")
    assert not start(2, *moved, "train_dataset.folder=videos", "num_workers=2", "keep_last=1")
    assert start(4, *moved, "train_dataset.folder=other")


def test_time_columns_are_a_change_unless_they_are_none(start):
    start(0)
    assert not start(2, "train_dataset.time_columns=none")
    (warning,) = start(4, "train_dataset.time_columns=a,b:s")
    assert warning == 'train_dataset.time_columns "none" -> "a,b:s"'


def test_run_without_a_record_gets_one(start):
    assert not start(2)
    assert "num_workers" not in load(AnyTrainConfig, RECORD).model_fields_set


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"[1]", b'[{"step": 0}]'])
@pytest.mark.parametrize("file", [RECORD, HISTORY])
def test_corrupt_record_warns_once(start, file, content):
    start(0)
    file.write_bytes(content)
    (warning,) = start(2)
    assert "corrupt" in warning
    assert not start(4)


def test_edited_record_is_kept_and_its_changes_are_named(start, caplog):
    start(0)
    edited = RECORD.read_bytes().replace(b"lr: 0.001", b"lr: 0.5  # mine")
    RECORD.write_bytes(edited)
    assert "lr 0.001 -> 0.5" in start(2, "lr=0.5")
    (warning,) = list_warnings(caplog)
    assert RECORD.with_suffix(".2.yaml").name in warning
    start(0)
    assert RECORD.read_bytes() == edited
    assert load(AnyTrainConfig, RECORD.with_suffix(".2.yaml")).lr == 0.001


def test_credentials_are_not_stored(start):
    harmless = {"tokenizer": "clip", "max_tokens": 77, "caption_key": "txt", "author": "a@b.org"}
    args = harmless | {"hf_token": "s3cr3t", "storage": {"key": "s3cr3t", "apiKey": ["s3cr3t"]}}
    args["urls"] = ["https://me:s3cr3t@example.org/a", "https://example.org/a?b=1&sig=s3cr3t"]
    dataset = f"train_dataset={json.dumps({'type': 'custom', 'class': 'a:B', 'args': args})}"
    start(0, dataset)
    assert b"s3cr3t" not in RECORD.read_bytes() + HISTORY.read_bytes()
    assert harmless.items() <= load(AnyTrainConfig, RECORD).train_dataset.args.items()
    assert not start(2, dataset.replace("s3cr3t", "renewed"))


def load_record(*overrides):
    config = load(AnyTrainConfig, RECORD, overrides)
    return unset_written_defaults(config, RECORD, [item.partition("=")[0] for item in overrides])


@pytest.mark.parametrize(
    ("args", "key"),
    [
        ("{trigger_token: frog}", "trigger_token"),
        ("{storage: {key: 7}}", "storage.key"),
        ("{urls: ['https://me:s3cr3t@example.org']}", "urls"),
    ],
)
def test_redacted_argument_is_never_used_silently(start, caplog, args, key):
    dataset = f"{{type: custom, class: 'builtins:dict', args: {args}}}"
    override = f"train_dataset.args.{key}=VALUE"
    start(0, f"train_dataset={dataset}")
    assert_one_line(in_process.run(Path.cwd(), "train", "--config", RECORD), 2, override)
    config = load_record(override)
    open_clip_source(config, config.train_dataset)
    assert not caplog.messages

    RECORD.write_bytes(RECORD.read_bytes() + b"# edited, so the value may be intended")
    config = load_record()
    open_clip_source(config, config.train_dataset)
    assert override in caplog.text

    RECORD.unlink()
    datasets = f"train_dataset=[{{type: sprites}}, {dataset}]"
    start(0, datasets)
    with pytest.raises(ConfigError, match=rf"train_dataset.1.args.{key}.*`train_dataset=\["):
        load_record()
    load_record(datasets)


def test_default_loss_weights_in_a_record_do_not_count_as_set(start, caplog):
    start(0, "model.motion=false", "regularization_weight=0.5")
    prepare_config(load_record("text_motion_weight=0.1"))
    assert "ignores `text_motion_weight` and `regularization_weight`, because" in caplog.text


@pytest.mark.parametrize("overrides", [[], ["tensorboard=tensorboard_log"]])
def test_default_tensorboard_folder_in_a_record_does_not_count_as_set(start, caplog, overrides):
    Path("zero.json").write_bytes(b'{"tensorboard": {"enabled": true, "output_path": "logs"}}')
    start(0, "deepspeed_config=zero.json")
    apply_deepspeed_config(load_record(*overrides), 1)
    assert ("logs instead of tensorboard_log" in caplog.text) == bool(overrides)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ("model.motion=false", ""),
        ("model.motion=false text_motion_weight=0", ""),
        ("video_motion_weight=1", ""),
        ("model.motion=false video_motion_weight=0.1", "with `model.motion=true`."),
        ("model.motion=false video_motion_weight=1 text_motion_weight=1", "` and `text_motion"),
        ("model.motion=false lora.target=all regularization_weight=1", "base model that has one"),
        ("stills=true video_motion_weight=0", ""),
        ("stills=true video_motion_weight=0 text_motion_weight=1", "`stills=false`"),
    ],
)
@pytest.mark.usefixtures("start")
def test_ignored_loss_weights_get_one_warning(caplog, overrides, expected):
    config = load(AnyTrainConfig, None, overrides.split(), CONFIG)
    prepare_config(config, before_launch=True)
    assert not caplog.messages
    prepare_config(config)
    assert len(caplog.messages) == bool(expected)
    assert expected in caplog.text


def test_records_of_all_shipped_configs_load_with_the_same_values(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    files = [file for file in ROOT.glob("configs/**/*.yaml") if b"\ntask:" in file.read_bytes()]
    assert len(files) > 10
    for file in [*files, ROOT / "configs/t2v_train_deepspeed.yaml"]:
        config = load(AnyTrainConfig, file, (), {"log_dir": tmp_path})
        ConfigRecord(config, config, None, 0).write()
        assert load(AnyTrainConfig, tmp_path / RECORD.name).model_dump() == config.model_dump()


def test_key_added_since_the_run_started_is_a_change_only_with_another_value(start):
    start(0, "lora.rank=2")
    (entry,) = json.loads(HISTORY.read_bytes())
    for key in ("noise_strength", "p_zero_both", "lora.target", "train_dataset.sample_fps"):
        del entry["values"][key]
    HISTORY.write_text(json.dumps([entry]), "utf-8")
    assert not start(2, "lora.rank=2")
    (warning,) = start(2, "lora.rank=2", "p_zero_both=0.5")
    assert warning == "p_zero_both null -> 0.5"


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        (["p_zero=0.5"], [], "p_zero 0.5 -> 0.1"),
        ([], ["lora.rank=2"], 'lora.target null -> "motion"'),
        (["lora.rank=2"], [], "lora.rank 2 -> null"),
        (["model.motion=true"], ["model.dropout=0.1"], "model.dropout null -> 0.1"),
        (["train_dataset=[{type: sprites}]"], [], "train_dataset.sample_fps null -> "),
    ],
)
def test_real_change_to_a_default_value_is_named(start, before, after, change):
    start(0, *before)
    (warning,) = start(2, *after)
    assert change in warning


def test_added_loss_weight_is_reported_without_a_motion_branch(tmp_path, caplog):
    class ForkConfig(DenoiserTrainConfig):
        focus_weight: float = 0.0

    keys = {"base": "sprites-base", "log_dir": tmp_path, "focus_weight": 1}
    prepare_config(load(ForkConfig, None, ["train_dataset=[{type: sprites}]"], CONFIG | keys))
    assert any("`focus_weight`" in line and "branch" in line for line in list_warnings(caplog))
