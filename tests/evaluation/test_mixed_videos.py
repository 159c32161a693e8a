"""Scoring warns about a folder that mixes models, settings or versions of a prompt row."""

import json
import tarfile
from dataclasses import replace
from html import unescape
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from markdown_it import MarkdownIt

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.core.atomic_io import hash_path
from demo_t2v.core.messages import warn_once
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.mixed_videos import warn_about_mixed_videos
from demo_t2v.evaluation.results import read_results, save_results
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.manifest import read_manifest
from helpers.in_process import run
from helpers.program import ROOT

USUAL = get_video_settings(InferenceConfig(num_inference_steps=4, guidance_scale=1))
TINY = {"model": "tiny", "model_hash": "1111"}
SPRITES = {"model": "sprites", "model_hash": "2222"}
MIXES = "mixes videos of different models or settings"


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


def record(prompt="a dog runs", settings=None, **fields):
    base = {"id": "1", "prompt": prompt, **TINY, "settings_hash": "0"}
    return base | {"settings": USUAL | (settings or {})} | fields


def lora(name, digest):
    return {"lora": name, "lora_hash": digest, "lora_strength": 1.0}


def check(*records, prompt=None):
    """Return the note for videos named 0, 1, and so on. `prompt` acts like --prompts."""
    with TemporaryDirectory() as folder:
        lines = (json.dumps(r | {"file": str(n)}) + "\n" for n, r in enumerate(records))
        Path(folder, "manifest.jsonl").write_text("".join(lines))
        records = read_manifest(Path(folder)).values()
    videos = [
        VideoSource(str(n), Path(), prompt or r.get("prompt", ""), str(r.get("id")), record=r)
        for n, r in enumerate(records)
    ]
    return "".join(warn_about_mixed_videos(Path("out"), videos))


def write_folder(folder, *records):
    folder.mkdir()
    lines = []
    for seed, entry in enumerate(records):
        file = folder / entry.get("file", f"{seed}.mp4")
        write_video(np.full((8, 32, 32, 3), 40 * seed, np.uint8), file, 8)
        entry = {"file": file.name, "seed": seed, "sha256": hash_path(file)} | entry
        lines.append(json.dumps(entry) + "\n")
    (folder / "manifest.jsonl").write_text("".join(lines), encoding="utf-8")


@pytest.mark.parametrize(
    ("first", "second", "old", "new"),
    [
        ({}, {"guidance_scale": 3}, "guidance 1", "guidance 3"),
        ({}, {"fps": 12, "fp8": True}, "fps 8 and fp8 off", "fps 12 and fp8 on"),
        ({}, lora("/home/me/hop", "ab"), "LoRA none", "LoRA “hop” (hash ab)"),
        (lora("hop", "ab"), lora("hop", "cd"), "LoRA “hop” (hash ab)", "LoRA “hop” (hash cd)"),
    ],
)
def test_other_settings_are_named_with_counts(caplog, first, second, old, new):
    note = check(record(settings=first), record("a", first | {"seed": 5}), record("b", second))
    assert note == f"{MIXES} (2 with {old}, such as 0; 1 with {new}, such as 2)"
    (warning,) = caplog.messages
    assert warning.startswith(f"out {note}. All of them are included.")


def test_a_model_that_was_retrained_in_place_is_named():
    records = [record(model="runs/a/final", model_hash=str(n)) for n in (1, 1, 2, 3, 4, 5)]
    note = check(*records)
    assert "(2 with model “final” (hash 1), such as 0; 1 with model “final” (hash 2)" in note
    assert note.endswith("such as 3; and 2 more)")


@pytest.mark.parametrize(
    "other",
    [
        record(settings={"seed": 5, "format": "gif", "dtype": "float16"}),
        record(settings={"vae_tiling": "max_memory", "fp8": "max_memory", "encoding": "x"}),
        record(settings={"guidance_scale": 1}, model="./tiny/"),
        record("a cat jumps"),  # single prompts share the ID 1
        record(id="2", motion="jumps", negative_prompt="dark", image="a.png", image_hash="ab"),
        record() | {"settings": {key: USUAL[key] for key in USUAL.keys() - {"flow_shift"}}},
        {"prompt": "a dog runs", "model_hash": "9", "settings": {"steps": 9}},  # another tool
        {},
    ],
)
def test_ordinary_differences_are_silent(caplog, other):
    assert check(record(), other) == ""
    assert not caplog.messages


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["it jumps"], "it jumps"),
        (["0: a", "1: b"], "0: a; 1: b"),
        (["0: a", "1: b"], '["0: a", "1: b"]'),
    ],
)
def test_both_motion_flags_are_one_setting(options, text):
    first = record(settings={"motion": options})
    assert check(first, record("a cat", {"motion_prompt": text})) == ""
    assert check(first, record("a cat", {"motion_prompt": "it sits"}), record("a pig")) == (
        f"{MIXES} (1 with motion prompt “{'; '.join(options)}”, such as 0; "
        "1 with motion prompt “it sits”, such as 1; 1 with motion prompt none, such as 2)"
    )


def test_a_moved_lora_is_silent():
    assert check(record(settings=lora("a", "12")), record(settings=lora("b", "12"))) == ""


@pytest.mark.parametrize("value", [None, 5.5, True, [["x"]], {"a": 1}, float("nan")])
def test_values_of_unexpected_types_are_silent(value):
    usual = record(settings=lora("hop", "ab"), motion="jumps", image="a.png", image_hash="cd")
    for key in usual:
        assert check(usual, usual | {key: value}) == "", key
    for key in usual["settings"]:
        note = check(usual, usual | {"settings": usual["settings"] | {key: value}})
        assert note == "" or not isinstance(value, list | dict), key  # the others may be valid
    assert check(usual, usual | {"settings": usual["settings"] | {"guide_scale": 2}}) == ""


def test_edited_rows_are_counted():
    rows = [record(id=name, motion=motion) for name in "ab" for motion in ("walks", "jumps")]
    assert check(*rows).endswith(
        "edited prompt rows (2 in all; 1 with motion prompt “walks”, such as 0; "
        "1 with motion prompt “jumps”, such as 1)"
    )
    assert "prompt “a cat”" in check(record("a cat", id="pet"), record("a dog", id="pet"))
    assert check(*(record(text, id="row 1, column 1") for text in ("a cat", "a dog"))) == ""
    assert "motion prompt none" in check(record(), record(motion="walks"))
    assert "prompt “a cat”" in check(record("a cat"), record("a dog"), prompt="a dog")


def test_folders_of_every_release_warn_only_if_they_are_mixed(tmp_path):
    for archive in (ROOT / "tests/data/released").rglob("stored.tar.xz"):
        with tarfile.open(archive) as packed:
            manifests = (file for file in packed if file.name.endswith("manifest.jsonl"))
            packed.extractall(tmp_path, manifests, filter="data")
    folders = [file.parent for file in tmp_path.rglob("manifest.jsonl")]
    mixed = {
        f"{folder.parents[1].name}/{folder.name}"
        for folder in folders
        if check(*read_manifest(folder).values())
    }
    assert len(folders) > 60
    assert mixed == {"271dc34/outputs", "82e2f43/outputs-asked", "82e2f43/outputs-toys"} | {
        "bfdd60cb/outputs",
        "f6555cb/outputs-tiny",
    }


def test_the_note_stays_text_in_every_report_and_changes_no_score(tmp_path, caplog):
    text = "a|b *c* <script>alert(1)</script> \\input{x} 5%"
    edited = record(motion=text, file="a_b&[c]#.mp4")
    write_folder(tmp_path / "mixed", record(), edited)
    write_folder(tmp_path / "clean", record(), edited | {"id": "2"})
    for name in ("clean", "mixed"):
        assert "mixes" not in caplog.text
        assert run(tmp_path, "evaluate", "videos", name, "--out", f"{name}.json").returncode == 0
    clean, mixed = (read_results(tmp_path / f"{name}.json") for name in ("clean", "mixed"))
    assert (clean.metrics, clean.videos, [*clean.notes]) == (mixed.metrics, mixed.videos, [])
    (note,) = mixed.notes
    assert f"“{text}”, such as a_b&[c]#.mp4" in note
    assert note in caplog.text

    assert run(tmp_path, "evaluate", "report", "mixed.json", "--out", ".").returncode == 0
    html, markdown, latex = (
        (tmp_path / f"report.{kind}").read_text("utf-8") for kind in ("html", "md", "tex")
    )
    for page in (html, MarkdownIt().render(markdown)):
        assert "<script>alert" not in page
        assert note in unescape(page)
    assert "edited prompt rows" in latex
    assert "\\input{x}" not in latex
    assert "a\\_b\\&" in latex


def test_the_vbench_export_names_an_edited_row(tmp_path, caplog):
    write_folder(tmp_path / "out", record(motion="walks"), record(motion="jumps"))
    assert run(tmp_path, "evaluate", "vbench", "export", "out", "--out", "export").returncode == 0
    assert "motion prompt “walks”, such as 0.mp4" in caplog.text
    assert len([*tmp_path.glob("export/*/*.mp4")]) == 2


def test_synthetic_scores_consider_only_the_scored_videos(tmp_path, caplog):
    command = ("evaluate", "synthetic", "--trained", 2, "--held-out", 0)
    run(tmp_path, *command, "--write-prompts", "all.csv")
    rows = [line.split(",")[:2] for line in (tmp_path / "all.csv").read_text("utf-8").splitlines()]
    first, second = (record(prompt, id=name) for name, prompt in rows[1:])
    write_folder(tmp_path / "clean", first, second, record(id="other", model_hash="9"))
    write_folder(tmp_path / "mixed", first, second | {"model_hash": "9"})
    for name in ("clean", "mixed"):
        assert MIXES not in caplog.text
        assert run(tmp_path, *command, "--videos", name, "--processes", 1).returncode == 0
    assert MIXES in caplog.text


@pytest.mark.parametrize(
    ("hashes", "has_note"),
    [(["a", "b"], True), (["a", "a"], False), (["a", None], False), (["a", ["b"]], False)],
)
def test_a_report_notes_different_prompt_files(tmp_path, hashes, has_note):
    write_folder(tmp_path / "out", record())
    run(tmp_path, "evaluate", "videos", "out", "--out", "0.json")
    results = read_results(tmp_path / "0.json")
    for number, digest in enumerate(hashes):
        settings = {"prompts_sha256": digest} if digest else {}
        changed = replace(results, subject=str(number), settings=settings)
        save_results(changed, tmp_path / f"{number}.json")
    done = run(tmp_path, "evaluate", "report", "0.json", "1.json")
    assert done.returncode == 0
    assert ("prompt files that differ" in done.stdout) == has_note


def test_two_built_in_models_are_a_mixture():
    assert "sprites" in check(record(), record("a frog jumps", **SPRITES))
