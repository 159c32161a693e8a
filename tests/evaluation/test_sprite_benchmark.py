"""Tests `demo-t2v evaluate synthetic` and `evaluate sprites` on models and on video folders."""

import hashlib
import json
import multiprocessing
import os
import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from dataclasses import astuple, replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import EvaluationError
from demo_t2v.data.video import write_video
from demo_t2v.evaluation import measurement
from demo_t2v.evaluation.model_card import ModelCardInfo, build_front_matter
from demo_t2v.evaluation.synthetic import scoring
from demo_t2v.evaluation.synthetic.benchmark import evaluate, get_prompts
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.synthetic.score import (
    BENCHMARK_VERSION,
    Proportion,
    compute_accuracies,
    read_report,
)
from demo_t2v.evaluation.synthetic.scoring import score_folder
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.inference.jobs import derive_video_seed
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.runner import Runner
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.synthetic.sprites.renderer import OBJECTS, SHEET, render_clip, sample_trajectory
from demo_t2v.synthetic.sprites.sampling import is_held_out_pair
from demo_t2v.weights.resolve import resolve
from helpers.in_process import run
from helpers.processes import descendants, needs_proc, started
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT, assert_one_line
from helpers.systems import link_or_copy, needs_fork, needs_signals

PROMPTS = list_prompts(6, 1)
FIRST = PROMPTS[0]


def clip(prompt, frames=8, side=64):
    path = sample_trajectory(
        prompt.motion, prompt.speed, np.random.default_rng(prompt.seed), frames
    )
    return render_clip(prompt.thing, prompt.background, path, side)


def save(folder: Path, name: str, frames, fps=8, kind="png") -> None:
    folder.mkdir(parents=True, exist_ok=True)
    write_video(frames, folder / name, fps, kind)


def test_prompts_and_sprites_match_the_benchmark_version():
    """If the digest changes, increment BENCHMARK_VERSION, because old scores are not comparable."""
    digest = hashlib.sha256()
    for prompt in list_prompts():
        digest.update(repr(astuple(prompt)).encode())
        path = sample_trajectory(prompt.motion, prompt.speed, np.random.default_rng(prompt.seed))
        for axis in vars(path).values():
            digest.update(np.rint(axis * 1e4).astype("<i8").tobytes())
    with Image.open(SHEET) as sheet:
        digest.update(sheet.convert("RGBA").tobytes())
    assert (BENCHMARK_VERSION, digest.hexdigest()[:16]) == (1, "63f319c0a12c7e15")


def test_prompt_list_is_balanced():
    prompts = list_prompts()
    for key in ("seed", "prompt"):
        assert len({getattr(prompt, key) for prompt in prompts}) == len(prompts)
    for is_held_out, each in ((False, 12), (True, 6)):
        subset = [prompt for prompt in prompts if prompt.held_out == is_held_out]
        assert all(
            is_held_out_pair(prompt.thing, prompt.motion) == is_held_out for prompt in subset
        )
        assert set(Counter(prompt.motion for prompt in subset).values()) == {each}
        things = Counter(prompt.thing for prompt in subset)
        assert len(things) == len(OBJECTS)
        assert max(things.values()) - min(things.values()) <= 2


def test_longer_prompt_lists_extend_shorter_ones():
    full, all_pairs = list_prompts(), list_prompts(460, 116)
    assert list_prompts(36, 18) == full[:36] + full[216:234]
    assert len(all_pairs) == 576
    assert all_pairs[:216] + all_pairs[460:568] == full
    with pytest.raises(EvaluationError, match="only 116 held-out pairs, but 117"):
        list_prompts(0, 117)


def test_proportions_use_wilson_intervals():
    """Compares with reference values for 15 of 20 and for the boundary cases."""
    assert Proportion(15, 20).interval == pytest.approx((0.5313, 0.8881), abs=1e-4)
    assert Proportion(0, 10).interval == pytest.approx((0.0, 0.2775), abs=1e-4)
    assert Proportion(10, 10).interval == pytest.approx((0.7225, 1.0), abs=1e-4)
    assert Proportion(0, 0).interval == (0.0, 1.0)


def test_model_base_and_rendered_clips_are_scored(flat_folder: Path, tmp_path: Path):
    """Random weights score 0% and rendered clips score 100%."""
    link_or_copy(tmp_path / "model", flat_folder)
    words = ("--model", "model", "--base", "model", "--trained", 1, "--held-out", 1)
    done = run(tmp_path, "evaluate", "sprites", *words, "--out", "new/score.json")
    assert done.returncode == 0, done.stderr
    assert "real clips" in done.stdout
    (file,) = (tmp_path / "new").iterdir()
    model, base, clips = json.loads(file.read_text("utf-8"))["subjects"]
    assert [each["role"] for each in (model, base, clips)] == ["model", "base", "real clips"]
    assert model["settings"]["model_hash"] == resolve(str(flat_folder)).fingerprint
    settings = [model["settings"][key] for key in ("num_inference_steps", "height", "fps")]
    assert settings == [3, 32, 8]
    assert model["videos"] == base["videos"]
    assert model["trained"]["both"] == {
        "right": 0, "count": 1, "share": 0.0, "95%": pytest.approx([0.0, 0.7935], abs=1e-3)
    }  # fmt: skip
    assert model["motions"][FIRST.motion]["seen instead"] == {"none": 2}
    assert clips["trained"]["content"]["right"] == 1
    assert run(tmp_path, "evaluate", "report", file, "--out", "report").returncode == 0
    assert "the upper bound" in (tmp_path / "report/report.md").read_text("utf-8")


@pytest.mark.parametrize("dataset", ["sprites", "toys"])
def test_seed_selects_the_prompts(dataset):
    (default,) = get_prompts(dataset, 1, 0)
    (seeded,) = get_prompts(dataset, 1, 0, seed=5)
    assert (seeded.thing, seeded.motion) != (default.thing, default.motion)
    assert seeded.seed == derive_video_seed(5, seeded.id, 0)


def test_model_is_scored_with_the_configured_seed_and_guidance(flat_folder: Path):
    config = InferenceConfig(seed=5, guidance_scale=1, num_inference_steps=1)
    with patch.object(Runner, "denoise", autospec=True, side_effect=Runner.denoise) as denoise:
        report = evaluate(str(flat_folder), num_trained=1, num_held_out=0, config=config)
    runner, (job,), *_ = denoise.call_args.args
    (expected,) = list_prompts(1, 0, seed=5)
    assert (job.prompt, job.seed) == (expected.prompt, expected.seed)
    assert (report.seed, runner.config.guidance_scale) == (5, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "name"), [(["synthetic"], "tiny"), (["sprites", "--model", "toys"], "toys")]
)
def test_model_is_scored_on_its_own_dataset(tmp_path: Path, words: list[str], name: str):
    done = run(tmp_path, "evaluate", *words, "--trained", 1, "--held-out", 0, "--out", "r.json")
    assert (done.returncode, done.stderr) == (0, "")
    model, clips = read_report(tmp_path / "r.json").subjects
    assert (model.name, clips.name) == (name, "toys")
    assert model.videos[0].criteria_met["content"]


def test_model_with_an_unknown_dataset_needs_the_dataset_option(flat_folder: Path, tmp_path: Path):
    words = ("evaluate", "synthetic", "--model", flat_folder, "--trained", 1, "--held-out", 0)
    assert_one_line(run(tmp_path, *words), 2, "--dataset sprites", "--dataset toys")
    assert run(tmp_path, *words, "--dataset", "sprites", "--base", "").returncode == 0


def test_model_with_too_small_videos_is_rejected(flat_folder: Path, tmp_path: Path):
    model = shutil.copytree(flat_folder, tmp_path / "model")
    config = model / "unet" / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text("utf-8")) | {"sample_size": 2}))
    done = run(tmp_path, "evaluate", "sprites", "--model", "model")
    assert_one_line(done, 2, "model: The videos would be 16x16 pixels")


def test_write_prompts_exports_a_prompt_file(tmp_path, monkeypatch):
    """Also checks that a tilde after an equals sign expands to the home folder."""
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    words = ("evaluate", "sprites", "--write-prompts=~/p.csv")
    done = run(tmp_path, *words, "--trained", 3, "--held-out", 2)
    file = tmp_path / "home" / "p.csv"
    assert (done.returncode, done.stdout) == (0, f"{file}\n")
    rows = [(prompt.id, prompt.prompt) for prompt in list_prompts(3, 2)]
    assert read_prompts(file) == rows
    assert_one_line(run(tmp_path, *words), 2, "p.csv already exists")
    assert read_prompts(file) == rows


def test_rendered_clips_are_scored_at_any_size_length_and_fps(tmp_path):
    """Each clip passes for its own prompt and fails for another clip's prompt."""
    wide = np.pad(clip(PROMPTS[1], 12, 72), ((0, 0), (0, 0), (20, 20), (0, 0)), mode="edge")
    save(tmp_path, f"{PROMPTS[0].id}.mp4", clip(PROMPTS[0], side=128), 8, "mp4")
    save(tmp_path, f"{PROMPTS[1].id}.gif", wide, 12, "gif")
    save(tmp_path, f"{PROMPTS[2].id}", clip(PROMPTS[2], side=50))
    save(tmp_path / "more", f"{PROMPTS[3].id}.webm", clip(PROMPTS[3], 48), 24, "webm")
    save(tmp_path, "another.mp4", clip(FIRST), 8, "mp4")
    (subject,) = score_folder(tmp_path, PROMPTS).subjects
    assert [score.criteria_met["both"] for score in subject.videos] == [True] * 4
    assert subject.missing == [prompt.id for prompt in PROMPTS[4:]]
    for score, other in zip(subject.videos, [*PROMPTS[1:4], FIRST], strict=True):
        shuffled = replace(score, thing=other.thing, motion=other.motion)
        assert not shuffled.criteria_met["motion"]
        assert not shuffled.criteria_met["content"]


@pytest.mark.parametrize(
    ("frames", "fps", "count"),
    [(10, 8, 10), (16, 8, 16), (49, 8, 49), (16, 24, 16), (48, 24, 16), (81, 16, 40), (30, 30, 16)],
)
def test_videos_are_subsampled_to_8_fps_but_at_least_16_frames(frames, fps, count):
    """The classifier refuses tiny frames, and names the shape that it received."""
    video = VideoClip("", np.zeros((frames, 2, 2, 3), np.uint8), fps, FIRST.prompt)
    with pytest.raises(EvaluationError, match=rf"\({count}, 2, 2, 3\)"):
        scoring.make_accuracy_metric([FIRST]).function(video)


def test_generated_videos_are_matched_by_the_manifest(tmp_path):
    """The report also lists the missing videos and can be used in a model card."""
    save(tmp_path / "v", "some-name.mp4", clip(FIRST), 8, "mp4")
    entry = {"file": "some-name.mp4", "id": FIRST.id, "prompt": FIRST.prompt}
    (tmp_path / "v" / "manifest.jsonl").write_text(json.dumps(entry) + "\n")
    words = ("--videos", "v", "--trained", 2, "--held-out", 1, "--out", "r.json")
    done = run(tmp_path, "evaluate", "sprites", *words)
    assert done.returncode == 0
    assert re.fullmatch(r".*2 of 3 .*trained-001.*\n", done.stderr)
    assert "100.0%" in done.stdout
    tree = json.loads((tmp_path / "r.json").read_text("utf-8"))
    assert (tree["version"], tree["seed"]) == (BENCHMARK_VERSION, None)
    assert tree["subjects"][0]["missing"] == ["trained-001", "held-out-000"]
    assert tree["subjects"][0]["trained"]["both"]["count"] == 1
    report = read_report(tmp_path / "r.json")
    assert "value: 1.0" in build_front_matter(ModelCardInfo(), report)


@needs_fork
@pytest.mark.usefixtures("forks")
def test_videos_are_scored_in_several_processes(tmp_path, monkeypatch):
    """Forks to skip the imports. The next test spawns real worker processes."""
    fork = multiprocessing.get_context("fork")
    monkeypatch.setattr(measurement, "get_context", lambda _: fork)
    monkeypatch.setattr(measurement, "MIN_ITEMS_PER_PROCESS", 1)
    for prompt in PROMPTS[:2]:
        save(tmp_path, prompt.id, clip(prompt))
    done: list[None] = []
    report = score_folder(tmp_path, PROMPTS, processes=2, on_video=lambda: done.append(None))
    assert len(done) == 2
    videos = report.subjects[0].videos
    assert [(video.id, video.criteria_met["both"]) for video in videos] == [
        (prompt.id, True) for prompt in PROMPTS[:2]
    ]


@needs_signals
@needs_proc
def test_ctrl_c_prints_one_line_while_workers_start(tmp_path):
    """Signals the whole process group, as a terminal does, while the workers are importing."""
    for prompt in list_prompts()[: 2 * measurement.MIN_ITEMS_PER_PROCESS]:
        save(tmp_path / "videos", f"{prompt.id}.gif", np.zeros((8, 32, 32, 3), np.uint8), 8, "gif")
    program = "import os, runpy; os.setsid(); print(os.getpid(), flush=True); "
    program += "runpy.run_module('demo_t2v', run_name='__main__', alter_sys=True)"
    words = ("-c", program, "evaluate", "sprites", "--videos", "videos", "--processes", "2")
    options = {"cwd": tmp_path, "env": ENVIRONMENT, "stdout": subprocess.PIPE}
    with started([PYTHON, *words], stderr=subprocess.PIPE, **options) as process:
        session = int(process.stdout.readline())
        while len(descendants(session)) < 3 and process.poll() is None:
            time.sleep(0.01)
        time.sleep(0.5)
        os.killpg(session, signal.SIGINT)
        shutil.rmtree(tmp_path / "videos")  # leave the workers nothing to score
        _, stderr = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 130
    assert len(stderr.splitlines()) <= 1, stderr


@pytest.fixture(scope="module")
def bad_folders(tmp_path_factory):
    folder = tmp_path_factory.mktemp("folders")
    black = np.zeros((8, 31, 40, 3), np.uint8)
    save(folder / "others", "a", black)
    (folder / "broken").mkdir()
    (folder / "broken" / "trained-000.mp4").write_bytes(b"no video" * 100)
    save(folder / "twice" / "a", "trained-000", black)
    save(folder / "twice" / "b", "trained-000", black + 9)
    save(folder / "changed", "trained-000", black)
    entry = {"file": "trained-000", "prompt": "a dog"}
    (folder / "changed" / "manifest.jsonl").write_text(json.dumps(entry) + "\n")
    save(folder / "short", "trained-000", black[:7])
    save(folder / "small", "trained-000", black)
    return folder


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--videos", "none"], "none ... not a folder"),
        (["--videos", "others"], "others ... prompt ID ... trained-"),
        (["--videos", "broken"], "trained-000.mp4 ... cannot read"),
        (["--videos", "twice"], "twice ... a/trained-000 ... b/trained-000"),
        (["--videos", "changed"], "'a dog' ... benchmark version"),
        (["--videos", "short"], "8 frames ... got 7"),
        (["--videos", "small"], "trained-000 ... (8, 31, 40, 3)"),
        (["--videos", "small", "--model", "sprites"], "--videos ... --model"),
        (["--write-prompts", "others"], "others is a folder."),
        (["--write-prompts", "p.csv", "--trained", "461"], "460 ... 461"),
    ],
)
def test_bad_input_prints_one_error_line(bad_folders, words, problem):
    before = {*bad_folders.iterdir()}
    assert_one_line(run(bad_folders, "evaluate", "sprites", *words), 2, *problem.split(" ... "))
    assert {*bad_folders.iterdir()} == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "file"),
    [
        pytest.param("sprites", "score.json", marks=pytest.mark.extended),
        ("sprites-fast", "score-fast.json"),  # a LoRA on the weights of `sprites`
    ],
)
def test_shipped_weights_reproduce_their_recorded_scores(model, file):
    report = evaluate(model, num_trained=6, num_held_out=2)
    current = {video.id: video for video in report.subjects[0].videos}
    scores = read_report(BUILT_IN[model].parent / file)
    full_run = next(subject for subject in scores.subjects if subject.role == "model")
    recorded = [video for video in full_run.videos if video.id in current]
    assert [(v.id, v.prompt) for v in recorded] == [(v.id, v.prompt) for v in current.values()]
    assert len(recorded) == 8
    before, after = compute_accuracies(recorded), compute_accuracies(current.values())
    for name in ("motion", "content"):
        assert before[name].right - after[name].right <= 1, f"{after[name]}, was {before[name]}"
