"""Smoke tests for the benchmark scripts, and a check of the timeline judge."""

import argparse
import importlib
import json
import re
import runpy
import shlex
import sys
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.ablation import format_difference

from demo_t2v.config import read_json
from demo_t2v.core.errors import ConfigError
from demo_t2v.data.video import write_video
from demo_t2v.losses.optical_flow import video_flow
from demo_t2v.synthetic.sprites.renderer import (
    MOTIONS,
    SPEEDS,
    Trajectory,
    render_clip,
    sample_trajectory,
)
from demo_t2v.training.data.features import make_flow_estimator
from demo_t2v.training.metrics import read_records
from helpers.program import PYTHON, ROOT
from helpers.variations import extended

FOLDER = ROOT / "benchmarks"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("score.py --rounds 1 'model=TINY cache=deep num_inference_steps=2'", "cache=deep"),
        ("timeline.py --videos 1 --segments 3 --frames 24", "flicker"),
        (
            "motion_control.py --model toys --videos 1 --steps 1 --json a.json --sheet a.png",
            "branch off: doubled or missing character",
        ),
        (
            "motion_control.py --model toys --rows timeline then --videos 1",
            "two actions in one prompt",
        ),
        ("prompt_to_file.py --rounds 1", "imports"),
        ("known_motion.py --videos 1 --size 64 64", "| Pan by 6 px | 6.00 |"),
        ("motion_similarity.py --objects 2", "34 clips: accuracy"),
        ("training_seeds.py --reports 4", "| 5, other seeds |"),
        ("pairing.py --clips 3", "3 rows: "),
        ("dry_run.py --videos 7", "rows per CPU second"),
        ("output_folder.py --videos 3", "3 videos, one new video: "),
        ("autoencoder.py --clips 1", "1 real clips: object correct in 1, motion correct in 1"),
        ("autoencoder.py --images ROOT/docs/web.png", "web: "),
    ],
)
def test_benchmark_runs(
    command: str,
    shown: str,
    tmp_path: Path,
    tiny_folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(FOLDER)  # for the shared helper modules
    command = command.replace("TINY", str(tiny_folder)).replace("ROOT", str(ROOT))
    monkeypatch.setattr(sys, "argv", shlex.split(command))
    monkeypatch.setattr(sys, "executable", PYTHON)
    runpy.run_path(str(FOLDER / sys.argv[0]), run_name="__main__")
    assert shown in capsys.readouterr().out


def test_make_bench_skips_exactly_the_scripts_that_need_arguments(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def parse_and_exit(parser: argparse.ArgumentParser) -> None:
        parser.parse_known_args([])
        sys.exit(0)

    for method in ("parse_args", "parse_intermixed_args"):
        monkeypatch.setattr(argparse.ArgumentParser, method, parse_and_exit)
    monkeypatch.syspath_prepend(FOLDER)
    failing = set()
    for script in FOLDER.glob("*.py"):
        monkeypatch.setattr(sys, "argv", [script.name])
        try:
            runpy.run_path(str(script), run_name="__main__")
        except SystemExit as stop:
            if stop.code:
                failing.add(f"benchmarks/{script.name}")
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    (skipped,) = re.findall("BENCH_SKIPPED := (.*)", makefile)
    assert set(skipped.split()) == failing | {"benchmarks/gpu.py"}  # which needs a GPU or --cpu
    assert "in $(filter-out $(BENCH_SKIPPED)," in makefile


def write_footage(folder: Path) -> None:
    """Write videos of a box that moves up and down on the left or right of the frame."""
    for split, colors in (("train", (190, 250)), ("held-out", (220,))):
        (folder / split).mkdir()
        rows = ["file_name,caption,content,motion"]
        for color, side in product(colors, (0, 1)):
            frames = np.full((30, 32, 32, 3), 60, np.uint8)
            for index, frame in enumerate(frames):
                top = abs(index - 24)
                frame[top : top + 8, 4 + 16 * side : 12 + 16 * side] = color
            write_video(frames, folder / split / f"{color}{side}.mp4", 24, "mp4")
            content, motion = f"box {color}", f"hops {('left', 'right')[side]}"
            rows.append(f"{color}{side}.mp4,{content} {motion},{content},{motion}")
        (folder / split / "metadata.csv").write_text("\n".join(rows))


@pytest.fixture
def start_ablation(tmp_path, monkeypatch):
    """Return a function that returns the exit code for some options, or "training"."""

    def start(options):
        monkeypatch.setattr(sys, "argv", ["ablation", ".", "--out", "out", *shlex.split(options)])
        with pytest.raises(SystemExit) as end:
            ablation.main()
        return end.value.code

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(FOLDER)
    ablation = importlib.import_module("footage_ablation")
    monkeypatch.setattr(ablation, "train_base", lambda *_: sys.exit("training"))
    monkeypatch.setattr(ablation.Benchmark, "write_training_set", lambda *_: None)
    write_footage(tmp_path)
    return start


class CountingRaft(torch.nn.Conv2d):
    """A stand-in for torchvision's RAFT that counts the frame pairs it has processed."""

    def __init__(self, weights=None):
        assert weights is None
        super().__init__(6, 2, 1)
        self.pairs = 0

    def forward(self, first, second):
        self.pairs += len(first)
        return [super().forward(torch.cat([first, second], dim=1)).tanh()]


@pytest.fixture
def raft_files(tmp_path, monkeypatch):
    """Write `a.pth`, `copy.pth` with the same weights, `b.pth` and the invalid `text.pth`."""
    models = SimpleNamespace(raft_small=CountingRaft)
    monkeypatch.setitem(sys.modules, "torchvision.models.optical_flow", models)
    monkeypatch.setattr("demo_t2v.training.requirements.uses_raft", lambda _: False)
    for name, seed in (("a", 0), ("copy", 0), ("b", 1)):
        torch.manual_seed(seed)
        torch.save(CountingRaft().state_dict(), tmp_path / f"{name}.pth")
    (tmp_path / "text.pth").write_text("hello", encoding="utf-8")


@pytest.mark.usefixtures("raft_files")
def test_cached_raft_gives_the_same_gradient_with_fewer_passes(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    config = SimpleNamespace(flow="raft", raft_weights=tmp_path / "a.pth")
    maps, first, second = torch.rand(3, 1, 1, 8, 16, 16)
    maps = maps.clone().requires_grad_()

    def compute():
        raft = make_flow_estimator(config)
        targets = [video_flow(raft, clip) for clip in (first, second, first)]
        loss = (video_flow(raft, maps) * targets[2]).sum()
        return (targets, loss, torch.autograd.grad(loss, maps)), raft.network.pairs

    with importlib.import_module("footage_raft").use_cached_raft():
        cached, cached_pairs = compute()
    plain, plain_pairs = compute()
    torch.testing.assert_close(cached, plain, rtol=0, atol=0)
    assert (cached_pairs, plain_pairs) == (3 * 7, 5 * 7)


@pytest.mark.usefixtures("raft_files")
@pytest.mark.parametrize(
    ("file", "has_torchvision", "error"),
    [
        (None, True, "needs --raft-weights FILE"),
        extended("missing.pth", True, "missing.pth"),
        extended("text.pth", True, "text.pth"),
        ("b.pth", True, "other RAFT weights than b.pth"),
        ("a.pth", False, "requires torchvision"),
        ("copy.pth", True, None),
    ],
)
def test_raft_is_checked_before_training(
    file, has_torchvision, error, start_ablation, monkeypatch, capsys
):
    assert start_ablation("--variants 'recipe, RAFT' --raft-weights a.pth") == "training"
    assert start_ablation("") == "training"  # the default variants need no RAFT
    if not has_torchvision:
        monkeypatch.setitem(sys.modules, "torchvision.models.optical_flow", None)
    capsys.readouterr()
    option = f"--raft-weights {file}" if file else ""
    assert start_ablation(f"--variants 'recipe, RAFT' {option}") == (2 if error else "training")
    if error:
        (line,) = capsys.readouterr().err.splitlines()
        assert error in line


def test_pan_judge_measures_signed_displacement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(FOLDER)
    judge, module = map(importlib.import_module, ("footage_judge", "footage_pans"))
    noise = torch.randint(256, (8, 32, 32, 3), generator=torch.Generator().manual_seed(0)).byte()
    still = noise[:1].expand(8, -1, -1, -1)
    pans = module.make_pans([judge.RealVideo("", name, "", still) for name in "ab"])
    held_out = {(pan.content, pan.direction) for pan in pans if pan.is_held_out}
    assert held_out == {("a", "left"), ("b", "right")}
    assert module.score_pans([pan.frames for pan in pans], pans) == (100, 1)
    assert module.score_pans([pan.frames.flip(0) for pan in pans], pans) == (0, -1)
    flickering = still // 2 + 20 * (torch.arange(8) % 2).byte()[:, None, None, None]
    assert module.score_pans([flickering], pans[:1]) == (0, 0)
    assert judge.mean_flicker([flickering]) == pytest.approx(100 * 235 / 255)
    # When the camera pans right, the image moves left.
    moving = torch.stack([still[0].roll(-2 * time, 1) for time in range(8)])
    assert module.measure_displacement(moving).tolist() == [0, 2]


@pytest.mark.extended
@pytest.mark.usefixtures("raft_files")
def test_footage_ablation_resumes_and_its_models_can_be_scored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(FOLDER)
    write_footage(tmp_path)
    ablation, score = map(importlib.import_module, ("footage_ablation", "score_footage"))
    names = (ablation.SAME_STEPS, ablation.ALL_LOSSES, "base, video-motion 1", ablation.SAME_TIME)
    names += ("recipe, RAFT",)
    options = "--steps 1 --seeds 1 --videos 1 batch_size=2 num_inference_steps=1"
    options += " demo.freeze_unet=true --first-seed 20 --base-steps 2"
    options += " --raft-weights a.pth --variants"
    monkeypatch.setattr(sys, "argv", ["footage_ablation.py", ".", *options.split(), *names])
    ablation.main()
    log, table = capsys.readouterr().out.split("| variant |")
    assert "branch-all-three-losses-0: step 1" in log
    assert [line.split(" | ")[0] for line in table.splitlines()[2:7]] == [f"| {n}" for n in names]
    assert "base: step 2" in log
    assert read_json(Path("runs/ablation/base_scores.json")).keys() == ablation.FORMATS.keys()
    frozen = Path("runs/ablation/branch-all-three-losses-0")
    assert "\nseed: 20\n" in (frozen / "effective_config.yaml").read_text(encoding="utf-8")
    config = Path("runs/ablation/recipe-RAFT-0/effective_config.yaml").read_text(encoding="utf-8")
    assert {"flow: raft", "flow_resolution: 128", "video_motion_space: eps"} < {*config.split("\n")}
    file = "final/unet/diffusion_pytorch_model.safetensors"
    before, after = load_file(f"runs/ablation/pretraining/base/{file}"), load_file(frozen / file)
    assert all(torch.equal(before[key], after[key]) for key in before)
    (plain,) = read_records(Path("runs/ablation/base-same-steps-0/metrics.jsonl"))
    treated = Path("runs/ablation/base-video-motion-1-0")
    (record,) = read_records(treated / "metrics.jsonl")
    assert record["video_motion"] > 0
    assert record["loss"] == pytest.approx(plain["loss"] + record["video_motion"])
    with pytest.raises(RuntimeError, match=r"logged \['diffusion', 'video_motion'\]"):
        ablation.check_loss_terms(ablation.SAME_STEPS, treated)
    (treated / "figures.json").unlink()  # as if interrupted while scoring
    ablation.main()
    log, again = capsys.readouterr().out.split("| variant |")
    assert (": step " in log, again) == (False, table)
    model = "runs/ablation/base-same-steps-0/final"
    monkeypatch.setattr(sys, "argv", ["score_footage.py", ".", "--model", model, "--sheet=a.png"])
    score.main()
    assert "| real clips | 12 | 100% | 100% | 1.00 |" in capsys.readouterr().out


def test_footage_ablation_refuses_a_folder_with_other_settings(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    ablation = importlib.import_module("footage_ablation")
    write_footage(tmp_path)
    benchmark = ablation.Benchmark(tmp_path)

    def check(steps=1):
        args = argparse.Namespace(out=tmp_path, steps=steps, videos=None, overrides=[])
        args.first_seed = 10
        args.base_steps = None
        ablation.check_settings(args, benchmark)

    check()
    (tmp_path / "data").mkdir()
    check()
    with pytest.raises(ConfigError, match="other steps;"):
        check(steps=2)
    monkeypatch.setitem(
        ablation.VARIANTS, ablation.ALL_LOSSES, ablation.VARIANTS[ablation.SAME_TIME]
    )
    benchmark.pans[0].frames[0] += 1
    with pytest.raises(ConfigError, match="other data and variants;"):
        check()
    (tmp_path / "settings.json").write_text("[]", encoding="utf-8")
    with pytest.raises(ConfigError, match="does not hold the settings"):
        check()
    (tmp_path / "settings.json").unlink()
    with pytest.raises(ConfigError, match="unknown settings"):
        check()


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        ("", "--variants branch", 'Unknown variant "branch"'),
        ("", "--first-seed -1", "at least 0"),
        extended("", "--base-steps 0", "at least 1"),
        ("--first-seed 20", "", "Pass --first-seed 20 to resume"),
        extended("--base-steps 500", "--base-steps 400", "Pass --base-steps 500 to resume"),
        ("", "--first-seed 20", "Pass --first-seed 10 to resume"),
        extended("", "--base-steps 500", "Pass --base-steps 158 to resume"),
        ("", "--first-seed 10 --base-steps 158", None),
        extended("", "", None),
    ],
)
def test_footage_options_are_checked_before_training(first, second, error, start_ablation, capsys):
    assert start_ablation(first) == "training"
    if not first:  # as written by 0.17
        settings = read_json(Path("out/settings.json"))
        del settings["first-seed"], settings["base-steps"]
        del settings["variants"]["recipe, RAFT"], settings["variants"]["recipe, Lucas-Kanade"]
        Path("out/settings.json").write_text(json.dumps(settings), encoding="utf-8")
    capsys.readouterr()
    assert start_ablation(second) == (2 if error else "training")
    if error:
        (line,) = capsys.readouterr().err.splitlines()
        assert error in line


def test_footage_variants_are_compared_seed_by_seed(monkeypatch):
    """The differences -0.1, 0 and 0.4 have a standard error of 0.153, and t(2) is 4.303."""
    monkeypatch.syspath_prepend(FOLDER)
    variants = importlib.import_module("footage_variants")
    speeds = {variants.NO_LOSSES: (1, 2, 3), "branch, text-motion": (0.9, 2, 3.4)}
    scores = {
        name: [{"held-out speed": speed, "held-out loss": 1} for speed in values]
        for name, values in speeds.items()
    }
    row = "| Branch, text-motion | Branch, no losses | 2.100 | +0.100 (-0.557 to +0.757) |"
    assert row in variants.format_comparisons(scores)


def test_ablation_table_in_the_docs_matches_the_stored_scores(monkeypatch, capsys):
    monkeypatch.syspath_prepend(FOLDER)
    monkeypatch.setattr(sys, "argv", ["footage_variants.py"])
    importlib.import_module("footage_variants").main()
    table = capsys.readouterr().out
    assert len(table.splitlines()) == 11
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    for row in table.splitlines()[2:]:
        _, control, *cells = row.removesuffix(" |").split(" | ")
        if control != "Base, same time":  # this comparison has its own table
            assert " | ".join(cells) in page


def test_gain_at_equal_steps_in_the_docs_matches_the_stored_scores():
    scores = read_json(FOLDER / "footage_scores.json")
    values = [run["held-out speed"] for run in scores["branch, all three losses"]]
    controls = [run["held-out speed"] for run in scores["base, same steps"]]
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    assert format_difference(values, controls, ".3f") in page


@pytest.mark.parametrize(
    ("label", "measure", "spec"),
    [
        ("Pan speed", "held-out speed", ".3f"),
        ("Held-out loss", "held-out loss", ".4f"),
        ("Direction on held-out prompts, in %", "held-out direction", ".1f"),
        ("Speed on trained prompts", "speed", ".3f"),
        ("Direction on trained prompts, in %", "direction", ".1f"),
    ],
)
def test_equal_time_table_in_the_docs_matches_the_stored_scores(label, measure, spec):
    scores = read_json(FOLDER / "footage_scores.json")
    values = [run[measure] for run in scores["branch, all three losses"]]
    controls = [run[measure] for run in scores["base, same time"]]
    means = f"{np.mean(controls):{spec}} | {np.mean(values):{spec}}"
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    assert f"| {label} | {means} | {format_difference(values, controls, spec)} |" in page


def format_seeds(runs, measure):
    values = [run[measure] for run in runs]
    seeds = ", ".join(f"{value:.0f}" for value in values)
    return f"{np.mean(values):.0f}% ({seeds})"


def read_summary_row(anchor):
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    return re.search(rf"^\| .*\(#{anchor}\).*", page, re.MULTILINE)[0]


def test_moving_object_tables_in_the_docs_match_the_stored_scores():
    scores = read_json(FOLDER / "encoder_scores.json")
    first, second = scores["1000 steps"], scores["1000 steps, second pretraining run"]
    losses = ["two encoders", "two encoders, text-motion loss", "two encoders, all losses"]
    short = [first[name] for name in losses]
    expected = [
        " | ".join(format_seeds(runs, key) for key in ("motion", "other motion", "same thing"))
        for runs in (*short, scores["two encoders"])
    ]
    expected += [format_seeds(second[name], "motion") for name in ("two encoders", "one encoder")]
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    assert re.findall(r"\| (\d+% \(\d+, .*) \|", page) == expected
    shared, separate = (first[name][0]["motion"] for name in ("one encoder", "two encoders"))
    assert f"It scored {shared:.0f}%, against {separate:.0f}%" in page

    for name in losses[1:]:
        pairs = zip(first[name], first["two encoders"], strict=True)
        gains = [run["motion"] - control["motion"] for run, control in pairs]
        assert f"{min(gains):.0f} to {max(gains):.0f}" in page
    for runs in (first, second):
        pairs = zip(runs["one encoder"], runs["two encoders"], strict=False)
        assert all(one["thing"] < two["thing"] for one, two in pairs)
    means = {format_seeds(runs, "motion").split()[0] for runs in short}
    assert set(re.findall(r"\d+%", read_summary_row("moving-objects"))) == means


def test_frozen_unet_results_in_the_docs_match_the_stored_scores(monkeypatch, capsys):
    file = FOLDER / "footage_frozen_scores.json"
    monkeypatch.syspath_prepend(FOLDER)
    monkeypatch.setattr(sys, "argv", ["footage_variants.py", str(file)])
    importlib.import_module("footage_variants").main()
    control, treated = (row.split(" | ")[2:] for row in capsys.readouterr().out.splitlines()[2:])
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    assert " | ".join(control) in page
    assert " | ".join(treated) in page
    stored = read_json(file)
    base = stored["base"]["scores"]
    assert f"| {base['held-out speed']:.3f} |  | {base['held-out loss']:.4f} |" in page
    for measure, spec in (("held-out direction", ".1f"), ("direction", ".1f"), ("speed", ".3f")):
        controls, values = ([run[measure] for run in runs] for runs in stored["scores"].values())
        assert format_difference(values, controls, spec) in page
    summary = read_summary_row("camera-pans-with-a-frozen-unet")
    for number in (control[0], *treated[:2], f" {len(stored['seeds'])} seeds |"):
        assert number in summary


def test_raft_results_in_the_docs_match_the_stored_scores(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    stored = read_json(FOLDER / "footage_raft_scores.json")
    table = importlib.import_module("footage_variants").format_comparisons(stored["scores"])
    control, lucas_kanade, raft, between = (row.split(" | ")[2:] for row in table.splitlines()[2:])
    page = (ROOT / "docs/ablations.md").read_text(encoding="utf-8")
    for label, cells in (("(control)", control), ("Lucas-Kanade", lucas_kanade), ("RAFT", raft)):
        assert " | ".join([label, *cells]) in page
    assert between[1] in page
    base = stored["base"]["scores"]
    assert f"| {base['held-out speed']:.3f} |  | {base['held-out loss']:.4f} |" in page
    summary = read_summary_row("the-text-motion-loss-with-raft-and-adamw")
    assert f" {len(stored['seeds'])} seeds |" in summary
    assert control[0] in summary
    assert f"{raft[1]} with RAFT and {lucas_kanade[1]} with Lucas-Kanade" in summary
    means = [np.mean([run["held-out speed"] for run in runs]) for runs in stored["scores"].values()]
    assert f"{21 * means[2]:.1f} of the correct 21 pixels, against {21 * means[0]:.1f}" in page
    controls, with_lucas_kanade, with_raft = stored["scores"].values()
    speeds = ([run["speed"] for run in runs] for runs in (with_raft, with_lucas_kanade))
    assert format_difference(*speeds, ".3f") in page
    pairs = zip(with_lucas_kanade, controls, strict=True)
    gains = [run["held-out speed"] - other["held-out speed"] for run, other in pairs]
    assert f"seeds ({min(gains):.2f} to {max(gains):.2f})" in page


def test_the_readme_gives_pan_speeds_that_match_the_stored_scores():
    scores = read_json(FOLDER / "footage_frozen_scores.json")["scores"]
    before, after = (
        f"{np.mean([run['held-out speed'] for run in scores[name]]):.0%}"
        for name in ("branch, no losses", "branch, all three losses")
    )
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    section = readme.partition("## Does the method help?")[2].partition("\n## ")[0]
    assert f"{after} of the correct speed with the losses, and {before} without" in section
    stored = read_json(FOLDER / "footage_scores.json")
    speeds = [
        [run["held-out speed"] for run in stored[name]]
        for name in ("branch, all three losses", "base, same time")
    ]
    assert "no clear gain over the base model at equal training time" in section
    _, low, high = map(float, re.findall(r"[+-][\d.]+", format_difference(*speeds, ".3f")))
    assert low < 0 < high
    assert re.findall(r"\d+%", section) == [after, before]


def test_summary_of_the_camera_pans_matches_the_stored_scores():
    scores = read_json(FOLDER / "footage_scores.json")
    names = ("base, same steps", "branch, no losses", "branch, all three losses", "base, same time")
    means = [f"{np.mean([run['held-out speed'] for run in scores[name]]):.2f}" for name in names]
    assert re.findall(r"0\.\d+", read_summary_row("camera-pans")) == means


@pytest.mark.slow
def test_timeline_judge_accepts_only_the_rendered_motions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(FOLDER)
    timeline = importlib.import_module("timeline")
    rng = np.random.default_rng(0)
    motions = [motion for motion in MOTIONS if "spins" not in motion]
    cases = timeline.draw_cases(motions, 12, 2)
    seen = [timeline.recognize_segments(draw_timeline(case, rng), (0, 8), 16) for case in cases]
    accepted = np.array([[[m in found for m in motions] for found in each] for each in seen])
    asked = np.array([[[m == own for m in motions] for own in case.motions] for case in cases])
    assert accepted[asked].reshape(-1, 2).all(axis=1).mean() >= 0.95
    assert accepted[~asked].mean() <= 0.1


def draw_timeline(case: Any, rng: np.random.Generator) -> np.ndarray:
    """Render eight frames per motion, starting at a random phase where the last one ended."""
    poses = np.zeros((0, 4))
    for motion in case.motions:
        begin = rng.uniform(
            0, 0.2 if motion == "falls" else 2
        )  # a later phase would start on the ground
        speed, during = str(rng.choice(SPEEDS)), (begin, begin + 8 / 15)
        path = np.stack([*vars(sample_trajectory(motion, speed, rng, 9, during)).values()], axis=1)
        if len(poses):
            path[:, :3] += poses[-1, :3] - path[0, :3]
        poses = np.concatenate([poses, path[1:]])
    middle = (poses[:, :3].max(axis=0) + poses[:, :3].min(axis=0)) / 2
    poses[:, :3] += (0.5, 0.5, 0.43) - middle
    return render_clip(case.thing, case.background, Trajectory(*poses.T), 64)
