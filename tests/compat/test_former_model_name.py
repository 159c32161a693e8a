"""Files that call `toys` by its former second name, `toys-fast`, still open and resume.

The files are made with `toys`, which is then replaced wherever 0.30 stored the typed name.
"""

import json
import re
from pathlib import Path

import pytest

from demo_t2v.config import load
from demo_t2v.inference import outputs
from demo_t2v.training.config import AnyTrainConfig
from helpers.program import assert_one_line
from helpers.stored_data import (
    read_records,
    read_times,
    run,
    succeed,
    unpack,
    write_json,
    write_lora_config,
)

GENERATE = "generate 'a dog runs' --steps 1 --frames 2 --out outputs"


def store_former_name(*files: Path) -> None:
    for file in files:
        text = file.read_text("utf-8")
        file.write_text(re.sub(r'(: "?)toys("|$)', r"\1toys-fast\2", text, flags=re.M), "utf-8")


def test_name_is_refused_on_the_command_line(tmp_path):
    assert_one_line(run(tmp_path, GENERATE, "--model", "toys-fast"), 2, "name, `toys`")


def test_videos_are_kept(tmp_path):
    succeed(tmp_path, GENERATE, "--model", "toys")
    store_former_name(tmp_path / "outputs/manifest.jsonl")
    times = read_times(tmp_path, "outputs/*.mp4")
    succeed(tmp_path, GENERATE, "--model", "toys")
    assert read_times(tmp_path, "outputs/*.mp4") == times


@pytest.mark.parametrize(("index", "expected"), [(0, "toys"), (1, "toys-fast")])
def test_record_is_renamed_only_if_it_has_the_weights_of_toys(tmp_path, index, expected):
    """The second video has other weights, like one from a local folder named `toys-fast`."""
    folder = unpack("0.5", tmp_path, "outputs-toys") / "outputs-toys"
    record = read_records(folder / "manifest.jsonl")[index] | {"model": "toys-fast"}
    (folder / "manifest.jsonl").write_text(json.dumps(record) + "\n", "utf-8")
    assert outputs.read_manifest(folder)[record["file"]]["model"] == expected


@pytest.mark.slow
@pytest.mark.parametrize(("in_file", "overrides"), [("toys", []), ("sprites", ["base=toys"])])
def test_run_resumes(tmp_path, in_file, overrides):
    write_lora_config(tmp_path, base=in_file, resolution=64)
    succeed(tmp_path, "train --config train.yaml", *overrides)
    folder = tmp_path / "run"
    store_former_name(tmp_path / "train.yaml", folder / "effective_config.yaml")
    store_former_name(folder / "settings.json")
    assert "base: toys-fast" in (folder / "effective_config.yaml").read_text("utf-8")
    succeed(tmp_path, "train --config train.yaml --steps 2")
    assert [record["step"] for record in read_records(folder / "metrics.jsonl")] == [1, 2]


def test_local_model_keeps_its_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_lora_config(tmp_path, base="toys-fast")
    (tmp_path / "toys-fast").mkdir()
    assert load(AnyTrainConfig, "train.yaml").base == Path("toys")
    write_json(tmp_path / "toys-fast/model_index.json", {})
    assert load(AnyTrainConfig, "train.yaml").base == Path("toys-fast")
