"""Tests that the CLI refuses oversized input with a message that names the limit."""

import os

import pytest
from rich.table import Table

from demo_t2v.cli.tables import print_tables
from demo_t2v.conditioning.blend import Blend, parse_blend
from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core import host_resources
from demo_t2v.core.errors import ConfigError, MotionPromptError, UserError
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.recipe.from_scratch import prepare_from_scratch
from helpers import in_process
from helpers.program import assert_one_line

SPRITES = "data sprites --out clips --clips"
TRAINING = {
    "task": "denoiser",
    "log_dir": "run",
    "base": "tiny",
    "num_steps": 1,
    "batch_size": 1,
    "lr": 1,
    "train_dataset": {"type": "sprites"},
}
ALIASES = f"a: &a {'x' * 10_000}\nb: &b [{'*a, ' * 99}]\nmotion: [{'*b, ' * 99}]".encode()
FILES = {
    "video.mp4": ("--prompts", b"\0\0\0 ftypisom", "is not a text file"),
    "video.webm": ("--prompts", b"\x1aE\xdf\xa3\x9fB\x86\0", "is not a text file"),
    "lines.json": ("--prompts", b"\n" * 5_000_002, "limit of 5,000,000 lines"),
    "lines.txt": ("--prompts", b"a\n" * 1_000_002, "limit of 1,000,000 lines"),
    "value.yaml": ("--prompts", b"- " + b"a" * 200_001, "limit of 200,000 characters"),
    "aliased_prompts.yaml": ("--prompts", ALIASES, "limit of 32,000,000 characters"),
    "aliased_config.yaml": ("--config", ALIASES, "limit of 1,000,000 characters"),
    "large.yaml": ("--config", b"#" * 1_000_001, "limit of 1 MB"),
    "dense.yaml": ("--config", b"[" + b"1," * 20_000 + b"]", "limit of 20,000 values"),
    "deep.yaml": ("--config", b"[" * 5000, "limit of 100 levels"),
}


@pytest.fixture(autouse=True)
def _four_gigabytes(monkeypatch):
    monkeypatch.setattr(host_resources, "get_ram_and_swap", lambda: 4 << 30)
    monkeypatch.setattr(host_resources, "HAS_GROWING_SWAP", False)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("generate dog --guidance 1e30", "1000"),
        ("generate dog --lora-strength -1e30", "-1000"),
        ("generate dog --decode-batch 9999999", "1000000"),
        ("generate dog --workers 99999", "10000"),
        ("generate dog --height 8192 --width 8192 --device cpu", "limit on cpu is 4.0GiB"),
        (f"{SPRITES} 999999999", "100000000"),
        (f"{SPRITES} 1 --resolution 99999", "8192"),
        (f"{SPRITES} 1 --frames 99999", "10000"),
        (f"{SPRITES} 1 --fps 99999", "1000"),
        (f"{SPRITES} 1 --resolution 8192", "limit is 4.3 GB. Reduce --resolution"),
        ("evaluate sensitivity --groups 999999", "100000"),
        ("evaluate sprites --trained 999999", "100000"),
        ("evaluate sprites --processes 9999", "1024"),
        ("evaluate videos . --resolution 99999", "8192"),
        ("evaluate videos . --frames 99999", "10000"),
        ("evaluate videos . --fps 1e30", "1000"),
        ("train --clips . --from-scratch --minutes 1e30", "1,000,000"),
        ("web --max-queue 99999", "10000"),
    ],
)
def test_absurd_options_are_refused(tmp_path, command, message):
    done = in_process.run(tmp_path, *command.split())
    assert done.returncode == 2
    assert message in done.stderr.splitlines()[-1]
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    "key",
    [
        "resolution",
        "num_frames",
        "num_steps",
        "batch_size",
        "num_workers",
        "threads",
        "lora.rank",
        "flow_resolution",
        "train_dataset.clips",
        "model.layers_per_block",
        "model.block_out_channels",
    ],
)
def test_absurd_training_keys_are_refused(key):
    with pytest.raises(ConfigError, match=rf"{key.rpartition('.')[2]}.* (equal to|at most) \d"):
        load(DenoiserTrainConfig, None, [f"{key}={10**12}"], TRAINING)


def test_values_at_the_limits_are_accepted():
    limits = {"guidance_scale": 1000, "motion_strength": 1000, "batch_size": 10**6}
    assert load(InferenceConfig, None, [], limits).model_dump().items() >= limits.items()
    keys = [f"num_steps={10**10}", "num_workers=1024", "lora.rank=4096"]
    config = load(DenoiserTrainConfig, None, [*keys, f"train_dataset.clips={10**8}"], TRAINING)
    assert (config.num_steps, config.num_workers) == (10**10, 1024)
    assert (config.lora.rank, config.train_dataset.clips) == (4096, 10**8)


def test_training_clips_must_fit_in_memory(tmp_path):
    with pytest.raises(UserError, match="Reduce `resolution`"):
        prepare_config(load(DenoiserTrainConfig, None, ["resolution=8192"], TRAINING))
    with pytest.raises(UserError, match="64 frames at 2048x2048"):
        prepare_from_scratch(tmp_path, tmp_path / "run", overrides=["resolution=2048"])


@pytest.mark.parametrize("name", FILES)
def test_oversized_files_are_refused(tmp_path, name):
    flag, content, message = FILES[name]
    (tmp_path / name).write_bytes(content)
    assert_one_line(in_process.run(tmp_path, "generate", flag, name), 2, name, message)


def test_huge_prompt_file_is_refused(tmp_path):
    file = tmp_path / "prompts.txt"
    file.write_bytes(b"a dog\n" * 1000)
    os.truncate(file, 10**9 + 1)  # a sparse file
    with pytest.raises(UserError, match="limit of 1,000 MB"):
        read_prompts(file)


def test_yaml_prompt_files_may_be_larger_than_configs(tmp_path):
    file = tmp_path / "prompts.yaml"
    file.write_text(f"- &a {'x' * 9000}\n" + "- *a\n" * 199, encoding="utf-8")
    assert len(read_prompts(file)) == 200


def test_blends_and_timelines_are_limited():
    largest = Blend(("walks",) * 256, (1.0,) * 256)
    with pytest.raises(MotionPromptError, match="257 prompts, but the limit is 256"):
        parse_blend(f"{largest} + runs:1")
    with pytest.raises(MotionPromptError, match="1,280 prompts, but the limit is 1,024"):
        Timeline(tuple(range(5)), (largest,) * 5)
    with pytest.raises(MotionPromptError, match="between -1000 and 1000"):
        parse_blend("walks:1->1e30")


def test_a_rerun_removes_partial_frames(tmp_path):
    for name in ("run/.clips.0123456789ab.partial", "run/.notes", "empty"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "run/.clips.0123456789ab.partial/frames.bin").touch()
    with pytest.raises(UserError):
        prepare_from_scratch(tmp_path / "empty", tmp_path / "run")
    assert [path.name for path in (tmp_path / "run").iterdir()] == [".notes"]


def test_tables_keep_emoji_codes(capsys):
    table = Table("tiny:dog:v2", title="tiny:dog:v2")
    table.add_row("tiny:dog:v2")
    print_tables(table)
    assert capsys.readouterr().out.count("tiny:dog:v2") == 3
