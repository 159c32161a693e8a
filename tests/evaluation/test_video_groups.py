"""No score mixes models or settings."""

import json
import shlex
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from demo_t2v.evaluation import video_groups
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.video_groups import group_videos
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.records import find_differences
from helpers.in_process import run
from helpers.program import ROOT
from helpers.recorded_videos import USUAL, record, write_folder


def lora(name, digest):
    return {"lora": name, "lora_hash": digest, "lora_strength": 1.0}


def group(*records):
    """Map the label of each group to the indices of its records."""
    with TemporaryDirectory() as folder:
        lines = (json.dumps(r | {"file": str(n)}) + "\n" for n, r in enumerate(records))
        Path(folder, "manifest.jsonl").write_text("".join(lines))
        entries = read_manifest(Path(folder))
    videos = [VideoSource(name, Path(), record=entry) for name, entry in entries.items()]
    return {item.label: [int(video.name) for video in item.videos] for item in group_videos(videos)}


@pytest.mark.parametrize(
    ("first", "second", "old", "new"),
    [
        ({}, {"guidance_scale": 3}, "guidance 1", "guidance 3"),
        ({}, {"fps": 12, "fp8": True}, "fps 8", "fps 12"),
        ({}, lora("/home/me/hop", "ab"), "LoRA none", "LoRA “hop”"),
        (lora("hop", "ab"), lora("hop", "cd"), "LoRA “hop” (hash ab)", "LoRA “hop” (hash cd)"),
    ],
)
def test_other_settings_form_a_labeled_group(first, second, old, new):
    records = record(settings=first), record("a", second), record("b", first | {"seed": 5})
    assert group(*records) == {old: [0, 2], new: [1]}


def test_a_model_that_was_retrained_in_place_forms_a_group():
    assert group(*(record(model="runs/a/final", model_hash=n) for n in "112")) == {
        "model “runs/a/final” (hash 1)": [0, 1],
        "model “runs/a/final” (hash 2)": [2],
    }


@pytest.mark.parametrize(
    "other",
    [
        record(settings={"seed": 5, "format": "gif", "dtype": "float16"}),
        record(settings={"vae_tiling": "max_memory", "fp8": "max_memory", "encoding": "x"}),
        record(model="./tiny/"),
        record(settings={"motion_guidance_scale": USUAL["guidance_scale"]}),
        record(id="2", motion="jumps", negative_prompt="dark", image="a.png", image_hash="ab"),
        record() | {"settings": {key: USUAL[key] for key in USUAL.keys() - {"flow_shift"}}},
    ],
)
def test_seeds_formats_dtypes_memory_choices_and_row_values_form_no_group(other):
    assert group(record(), other) == {"": [0, 1]}


def test_videos_of_unknown_origin_form_their_own_group():
    foreign = {"prompt": "a dog runs", "model_hash": "9", "settings": {"steps": 9}}
    assert group(foreign, {}) == {"": [0, 1]}
    assert group(foreign, record(), {}) == {"": [1], "not in a manifest": [0, 2]}


@pytest.mark.parametrize(
    ("options", "text"), [(["it jumps"], "it jumps"), (["0: a", "1: b"], '["0: a", "1: b"]')]
)
def test_both_motion_flags_are_one_setting(options, text):
    first = record(settings={"motion": options})
    assert len(group(first, record("a cat", {"motion_prompt": text}))) == 1
    assert len(group(first, record("a cat", {"motion_prompt": "it sits"}), record("a pig"))) == 3


def test_a_moved_lora_forms_no_group():
    assert len(group(record(settings=lora("a", "12")), record(settings=lora("b", "12")))) == 1


@pytest.mark.parametrize("value", [None, 5.5, True, [["x"]], {"a": 1}, float("nan")])
def test_values_of_unexpected_types_lose_no_video(value):
    usual = record(settings=lora("hop", "ab"), motion="jumps", image="a.png", image_hash="cd")
    others = [usual | {key: value} for key in usual]
    others += [usual | {"settings": usual["settings"] | {key: value}} for key in usual["settings"]]
    for other in others:
        assert sum(map(len, group(usual, other).values())) == 2, other


def test_folders_of_every_release_have_several_groups_only_if_they_are_mixed(tmp_path):
    for archive in (ROOT / "tests/data/released").rglob("stored.tar.xz"):
        with tarfile.open(archive) as packed:
            manifests = (file for file in packed if file.name.endswith("manifest.jsonl"))
            packed.extractall(tmp_path, manifests, filter="data")
    folders = [file.parent for file in tmp_path.rglob("manifest.jsonl")]
    mixed = {
        f"{folder.parents[1].name}/{folder.name}"
        for folder in folders
        if len(group(*read_manifest(folder).values())) > 1
    }
    assert len(folders) > 60
    assert mixed == {"271dc34/outputs", "82e2f43/outputs-asked", "82e2f43/outputs-toys"} | {
        "bfdd60cb/outputs",
        "f6555cb/outputs-tiny",
    }


def test_one_result_file_is_refused_with_a_command_that_scores_each_group(tmp_path):
    write_folder(tmp_path / "my videos", record(), record("a", {"guidance_scale": 3}), record("b"))
    done = run(tmp_path, "evaluate", "videos", "my videos", "--device", "cpu", "--out", "a.json")
    assert done.returncode == 2
    assert not (tmp_path / "a.json").exists()
    assert run(tmp_path, *shlex.split(done.stderr.split("`")[1])[1:]).returncode == 0
    results = [read_results(file) for file in sorted(tmp_path.glob("a/*.json"))]
    assert {item.subject: [row["name"] for row in item.videos] for item in results} == {
        "my videos, guidance 1": ["0.mp4", "2.mp4"],
        "my videos, guidance 3": ["1.mp4"],
    }


def test_synthetic_scores_refuse_a_mix_among_the_scored_videos(tmp_path):
    command = ("evaluate", "synthetic", "--trained", 2, "--held-out", 0)
    run(tmp_path, *command, "--write-prompts", "all.csv")
    rows = [line.split(",")[:2] for line in (tmp_path / "all.csv").read_text("utf-8").splitlines()]
    first, second = (record(prompt, id=name) for name, prompt in rows[1:])
    write_folder(tmp_path / "clean", first, second, record(id="other", model_hash="9"))
    write_folder(tmp_path / "mixed", first, second | {"model_hash": "9"})
    assert run(tmp_path, *command, "--videos", "clean", "--processes", 1).returncode == 0
    done = run(tmp_path, *command, "--videos", "mixed", "--processes", 1)
    assert done.returncode == 2
    assert "different models" in done.stderr


@pytest.mark.parametrize(("key", "count"), [("seed", 1), ("guidance_scale", 50)])
def test_each_command_is_compared_with_few_others(key, count):
    with patch.object(video_groups, "find_differences", wraps=find_differences) as compare:
        assert len(group(*(record(settings={key: n}) for n in range(1, 51)))) == count
    assert compare.call_count <= 50
