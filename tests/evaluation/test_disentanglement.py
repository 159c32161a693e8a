"""Tests `demo-t2v evaluate disentanglement`."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from demo_t2v.evaluation.synthetic import disentanglement
from demo_t2v.evaluation.synthetic.disentanglement import (
    CONTENTS,
    MOTIONS,
    PROMPT_MODES,
    TOY_CONTENTS,
    TOY_MOTIONS,
    VariantResult,
    compute_color_histogram,
    compute_total_variation_distance,
    compute_trajectory_distance,
    draw_grids,
    measure_disentanglement,
    plot_accuracy,
)
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.classifier import VideoClassification
from demo_t2v.synthetic.sprites.renderer import MOTIONS as WORDINGS
from demo_t2v.synthetic.sprites.renderer import Trajectory, render_clip, sample_trajectory
from demo_t2v.synthetic.toys import renderer as toys
from helpers.in_process import run
from helpers.program import assert_one_line
from helpers.systems import link_or_copy
from helpers.tiny_networks import FLAT, tiny_unet

BLUE, RED, GREEN = (0x00, 0x72, 0xB2), (0xD5, 0x5E, 0x00), (0x00, 0x9E, 0x73)
YELLOW = (0xE6, 0x9F, 0x00)


class FakeRunner:
    """Renders videos that follow the motion prompt, and that move left if there is none."""

    config = SimpleNamespace(seed=5, speed=None)

    def __init__(self, motion: bool) -> None:
        unet = SimpleNamespace(config=SimpleNamespace(motion=motion))
        self.pipeline = SimpleNamespace(unet=unet, content_encoder=None)
        self.jobs = []

    def generate_videos(self, jobs):
        for job in jobs:
            self.jobs.append(job)
            (content,) = [c for c in CONTENTS if c[0] in job.prompt and c[1] in job.prompt]
            named = [name for name in MOTIONS[:2] if WORDINGS[name][0] in (job.motion or "")]
            rng = np.random.default_rng(job.seed)
            path = sample_trajectory(named[0] if named else "left", "", rng, frames=8)
            yield SimpleNamespace(frames=render_clip(*content, path, 32))


@pytest.fixture(scope="module")
def base():
    """Return the grid of a model without a motion branch."""
    return VariantResult(
        "base", "base", "", {}, measure_disentanglement(FakeRunner(motion=False), 2, 2)
    )


def track(x):
    return Trajectory(*(np.broadcast_to(np.asarray(v, float), 4) for v in (x, 0.5, 0.4, 0)))


def list_colors(image):
    return {color for _, color in image.getcolors(1 << 20)}


def test_track_distance_ignores_absolute_position():
    assert compute_trajectory_distance(track(0.2), track(0.7)) == pytest.approx(0)
    assert compute_trajectory_distance(track([0.1, 0.3, 0.1, 0.3]), track(0.5)) == pytest.approx(
        0.1
    )


def test_color_distance_ignores_position():
    frames = np.zeros((2, 4, 4, 3), np.uint8)
    frames[:, :2] = 255
    half = compute_color_histogram(frames)
    assert (half[0], half[-1], half.sum()) == (0.5, 0.5, 1)
    assert compute_total_variation_distance(half, compute_color_histogram(frames[:, ::-1])) == 0
    assert compute_total_variation_distance(half, compute_color_histogram(frames[:, 2:])) == 0.5
    assert (
        compute_total_variation_distance(
            *(compute_color_histogram(frames[:, rows]) for rows in (slice(2), [3]))
        )
        == 1
    )


@pytest.mark.slow
def test_grids_separate_working_motion_prompts_from_an_ignored_prompt(base):
    runner, done = FakeRunner(motion=True), list[None]()
    grids = measure_disentanglement(runner, 2, 2, lambda: done.append(None))
    assert len(done) == len(runner.jobs) == 12
    assert {job.seed for job in runner.jobs} == {5}
    assert [(job.prompt, job.motion) for job in runner.jobs[3::4]] == [
        ("a frog falls on the grass", None),
        ("a frog on the grass", "falls"),
        ("a frog on the grass", "a car falls in the sky"),
    ]
    assert tuple(grid.handle for grid in grids) == PROMPT_MODES
    counts = [[each.right for each in grid.accuracies.values()] for grid in grids]
    assert counts == [[4, 2, 2], [4, 4, 4], [4, 4, 4]]
    one, two, _ = grids
    assert one.joint_accuracy_ratio == two.joint_accuracy_ratio == 1
    # Tracks are identical within a row and differ by tenths of the frame within a column.
    assert two.trajectory_distances.same < 0.02 < 0.1 < two.trajectory_distances.other
    assert two.color_distances.same < 0.1 < two.color_distances.other
    assert one.trajectory_distances.other < 0.02
    assert (
        two.trajectory_distances.ratio
        == two.trajectory_distances.same / two.trajectory_distances.other
    )
    drawn = list_colors(draw_grids([VariantResult("world", "world", "", {}, [one, two])]))
    assert {GREEN, YELLOW} <= drawn
    assert RED not in drawn
    chart = plot_accuracy([VariantResult("demo", "demo", "", {}, grids), base])
    first, second = (list_colors(chart.crop((left, 100, left + 100, 400))) for left in (95, 225))
    assert {BLUE, RED, GREEN} <= first
    assert BLUE in second
    assert not {RED, GREEN} & second  # the base model has no motion-prompt grids


@pytest.mark.slow
def test_toys_grid_uses_toys_prompts_and_classifier():
    assert all(set(TOY_MOTIONS) <= set(toys.CHARACTERS[name].actions) for name, _ in TOY_CONTENTS)
    runner = FakeRunner(motion=True)

    def videos(jobs):
        for job in jobs:
            runner.jobs.append(job)
            character, scene = next(content for content in TOY_CONTENTS if content[0] in job.prompt)
            action = "jump" if "jumps" in (job.motion or "") else "walk"
            path = toys.compute_track(character, [toys.ActionSegment(action)], 8)
            yield SimpleNamespace(frames=toys.render_clip(path, scene, False, 64))

    runner.generate_videos = videos
    grids = measure_disentanglement(runner, 2, 2, dataset="toys")
    assert [(job.prompt, job.motion) for job in runner.jobs[3::4]] == [
        ("a woman jumps on the beach", None),
        ("a woman on the beach", "jumps"),
        ("a woman on the beach", "a dog jumps in the park"),
    ]
    assert [grid.accuracies["both"].right for grid in grids] == [2, 4, 4]
    assert GREEN in list_colors(draw_grids([VariantResult("toys", "toys", "", {}, grids)]))


@pytest.fixture(scope="module")
def place(tiny_pipeline: DemoPipeline, flat_folder: Path, tmp_path_factory) -> Path:
    """Return a folder with one DEMO model and one model without a motion branch."""
    folder = tmp_path_factory.mktemp("models")
    link_or_copy(folder / "demo", flat_folder)
    parts = {**tiny_pipeline.components, "motion_encoder": None, "unet": tiny_unet(False, **FLAT)}
    DemoPipeline(**parts).save_pretrained(folder / "base")
    return folder


@pytest.fixture
def _skip_classifier(monkeypatch):
    """Skip the slow classifier, which would find nothing in random videos."""
    seen = VideoClassification(None, None, track(0.5), np.zeros(4), "at night", np.inf)
    monkeypatch.setattr(disentanglement, "_classify", lambda *_: seen)


SMALL = ("--model", "base", "--contents", 2, "--motions", 2, "--steps", 1, "--out", "new/d.json")


@pytest.mark.usefixtures("_skip_classifier")
def test_cli_writes_the_report_grid_and_chart(place):
    done = run(
        place, "evaluate", "disentanglement", *SMALL, "--guidance", 2, "--seed", 3,
        "--variant", "model=demo motion_strength=0.5 motion_guidance_scale=3",
        "--grid", "new/d.png", "--plot", "new/p.png",
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")
    assert "motion words" in done.stdout
    base, demo = json.loads((place / "new" / "d.json").read_text("utf-8"))["variants"]
    assert [grid["handle"] for grid in base["grids"]] == list(PROMPT_MODES[:1])
    assert [grid["handle"] for grid in demo["grids"]] == list(PROMPT_MODES)
    assert demo["grids"][0]["right"]["both"]["count"] == len(demo["grids"][0]["cells"]) == 4
    keys = ("seed", "guidance_scale", "motion_guidance_scale", "motion_strength")
    assert [base["settings"][key] for key in keys] == [3, 2, None, 1]
    assert [demo["settings"][key] for key in keys] == [3, 2, 3, 0.5]
    assert (base["variant"], base["model"]) == ("base", "base")
    assert demo["variant"] == "model=demo motion_strength=0.5 motion_guidance_scale=3"
    assert demo["model"] == "demo"
    assert base["fingerprint"] != demo["fingerprint"]
    for name in ("d.png", "p.png"):
        assert Image.open(place / "new" / name).format == "PNG"


@pytest.mark.usefixtures("_skip_classifier")
def test_variants_share_a_random_seed(place):
    variants = ("--variant", "guidance_scale=1", "--variant", "seed=7")
    words = (*SMALL[:-1], "random.json", "--frames", 1, "--seed", -1, *variants)
    done = run(place, "evaluate", "disentanglement", *words)
    assert done.returncode == 0, done.stderr
    results = json.loads((place / "random.json").read_text("utf-8"))["variants"]
    first, second, own = (result["settings"]["seed"] for result in results)
    assert first == second >= 0
    assert own == 7


@pytest.mark.slow
@pytest.mark.usefixtures("_skip_classifier")
def test_default_model_is_tiny_for_every_variant(tmp_path):
    options = ("--contents", 2, "--motions", 2, "--steps", 1, "--frames", 1, "--out", "d.json")
    variant = ("--variant", "motion_strength=1.5 guidance_order=motion")
    done = run(tmp_path, "evaluate", "disentanglement", *options, *variant)
    assert done.returncode == 0, done.stderr
    variants = json.loads((tmp_path / "d.json").read_text("utf-8"))["variants"]
    assert [variant["model"] for variant in variants] == ["tiny", "tiny"]


@pytest.mark.parametrize(
    ("variant", "problem"),
    [
        ("motion_guidance_scale=2", "no motion branch"),
        ("height=16", "32x16"),
    ],
)
def test_variants_are_validated_before_generation(place, variant, problem):
    words = (*SMALL[:-1], "bad.json", "--variant", variant)
    assert_one_line(run(place, "evaluate", "disentanglement", *words), 2, f"{variant}: ", problem)
    assert not (place / "bad.json").exists()


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--model", "none"], "The model 'none' was not found."),
        (["--grid", "d.jpg"], "--grid must be a .png file"),
        (["--plot", "d.svg"], "--plot must be a .png file"),
        (["--variant", "motion_strength=-1"], "motion_strength"),
        (["--variant", "model=none"], "The model 'none' was not found."),
        (["--variant", 'negative_prompt="a'], '--variant negative_prompt="a: No closing quotation'),
        (["--variant", "motion_prompt=falls"], "motion prompts itself. Remove `motion_prompt`"),
        (["--out", "."], ". is a folder."),
    ],
)
def test_bad_input_prints_one_error_line(tmp_path, words, problem):
    assert_one_line(run(tmp_path, "evaluate", "disentanglement", *words), 2, problem)
