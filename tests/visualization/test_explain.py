"""`demo-t2v explain`: frames, flow, attention and the effect of a second motion prompt."""

import shlex
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.runner import Runner
from demo_t2v.visualization import explanation
from demo_t2v.visualization.explanation import (
    COLUMNS,
    Explanation,
    draw_explanation,
    explain_prompt,
    explain_video,
    read_clip,
    replace_motion_prompt,
)
from demo_t2v.visualization.frame_overlays import draw_attention, draw_flow
from helpers import in_process
from helpers.program import assert_one_line, slashes
from helpers.published_layout import NEGATIVE_PROMPT
from helpers.sensitive_model import make_sensitive_pipeline
from helpers.systems import link_or_copy

JOB = Job("1", "a car falls", 0, 7)


@pytest.fixture(scope="module")
def runner():
    pipeline = make_sensitive_pipeline()
    return Runner(pipeline, InferenceConfig(device="cpu", num_inference_steps=1))


def test_frames_match_generate(runner):
    found = explain_prompt(runner, JOB, "a pear grows")
    assert found.other_frames is not None
    for frames, motion in ((found.frames, None), (found.other_frames, "a pear grows")):
        (video,) = runner.generate_videos([Job("1", JOB.prompt, 0, JOB.seed, motion)])
        assert np.abs(frames.astype(int) - video.frames).max() <= 1
    assert found.attention.shape[0] == len(found.frames)
    assert 0 <= found.attention.min() <= found.attention.max() <= 1
    expected = np.abs(found.frames.astype(float) - found.other_frames).mean(axis=-1) / 255
    assert np.allclose(found.difference, expected, atol=1e-6)
    assert found.difference.max() > 2 / 255


def test_second_motion_defaults_to_the_negative_prompt():
    job = replace(JOB, motion="it falls", negative_prompt="snow", speed="1.4x")
    assert replace_motion_prompt(job, None) == replace(job, motion="snow", speed=None)
    assert replace_motion_prompt(job, "") == replace(job, motion="", speed=None)
    assert replace_motion_prompt(job, "0: rises; 2: falls") == replace(
        job, motion="0: rises; 2: falls"
    )


def test_input_video_keeps_its_frames(runner):
    frames = np.random.default_rng(0).integers(0, 256, (4, 32, 32, 3), np.uint8)
    found = explain_video(runner, frames, JOB, "a pear grows")
    assert (found.frames == frames).all()
    assert found.other_frames is None
    assert found.attention.shape == found.difference.shape
    assert 0 <= found.attention.min() <= found.attention.max() <= 1
    assert found.difference.max() > 0
    same = explain_video(runner, frames, JOB, JOB.prompt)
    assert same.difference.max() < 1e-5
    assert (same.attention == found.attention).all()
    reseeded = explain_video(runner, frames, replace(JOB, seed=8), JOB.prompt)
    assert (reseeded.attention != found.attention).any()


def test_seed_selects_the_start_frame(runner, tmp_path):
    frames = np.random.default_rng(0).integers(0, 256, (24, 32, 32, 3), np.uint8)
    file = tmp_path / "long.mp4"
    write_video(frames, file, 8, "mp4")
    first, again, other = (
        read_clip(file, runner.config.model_copy(update={"seed": seed})) for seed in (1, 1, 2)
    )
    assert np.array_equal(first, again)
    assert not np.array_equal(first, other)


@pytest.mark.parametrize(("frames", "columns", "other"), [(16, COLUMNS, True), (3, 2, False)])
def test_image_has_one_row_per_visualization(frames, columns, other):
    video = np.full((frames, 32, 32, 3), (90, 10, 200), np.uint8)
    maps = np.zeros((frames, 4, 4), np.float32)
    second = np.full_like(video, (10, 90, 200)) if other else None
    picture = draw_explanation(Explanation(video, maps, maps, second), "a car falls", "it grows")
    pixels = np.asarray(picture)
    side = 160
    own = (pixels == (90, 10, 200)).all(axis=-1)
    assert own.sum() == 2 * columns * side * side  # the frames row, and the flow row with no arrows
    assert ((pixels == (10, 90, 200)).all(axis=-1)).sum() == other * columns * side * side
    assert picture.height > (5 if other else 4) * side
    assert (pixels[:40] < 100).any()


@pytest.mark.parametrize("is_generated", [False, True])
def test_long_prompt_does_not_hide_the_range_of_a_heatmap(is_generated):
    """Scaling the map changes only the range in its label."""
    video = np.zeros((3, 32, 32, 3), np.uint8)
    maps = np.eye(4, dtype=np.float32)[None].repeat(3, axis=0)
    second = video if is_generated else None
    one, other = (
        draw_explanation(Explanation(video, maps, maps * scale, second), "a car", NEGATIVE_PROMPT)
        for scale in (1, 2)
    )
    assert one != other


@pytest.fixture
def workdir(tmp_path, tiny_folder):
    link_or_copy(tmp_path / "model", tiny_folder)
    write_video(np.zeros((6, 48, 48, 3), np.uint8), tmp_path / "clip.mp4", 8, "mp4")
    (tmp_path / "broken.mp4").write_bytes(b"no video")
    return tmp_path


WORDS = ("explain", "--model", "model", "--steps", "1")


@pytest.mark.parametrize(
    "words",
    [
        ("clip.mp4", "--prompt", "a car falls", "--width", "48", "--against", "a pear grows"),
        ("a car falls", "--against", "0: rises; 2: falls"),
        ("clip.mp4", "--prompt", "a car falls", "--motion", "0: falls", "--motion", "2: grows"),
    ],
)
def test_command_writes_a_png(workdir, words):
    options = ("--seed", 5, "--guidance", 2.5, "--out", "new/why.png")
    function = explain_video if "clip.mp4" in words else explain_prompt
    with patch.object(explanation, function.__name__, wraps=function) as explain:
        done = in_process.run(workdir, *WORDS, *words, *options)
    assert (done.returncode, slashes(done.stdout)) == (0, "new/why.png\n"), done.stderr
    with Image.open(workdir / "new" / "why.png") as picture:
        assert picture.format == "PNG"
    assert len(list((workdir / "new").iterdir())) == 1
    runner, *args = explain.call_args.args
    (job,) = (arg for arg in args if isinstance(arg, Job))
    assert (job.seed, runner.config.guidance_scale) == (5, 2.5)
    against = args[2 if function is explain_video else 1]
    assert against == (words[-1] if "--against" in words else None)


@pytest.mark.parametrize("option", [(), ("--motion-prompt", "it walks")])
def test_the_title_has_the_adverb_of_a_speed(tmp_path, option):
    words = ("explain", "a dog walks", *option, "--model", "tiny", "--speed", "slow")
    with (
        patch("demo_t2v.inference.model_loading.plan_and_load"),
        patch.object(explanation, "explain_prompt"),
        patch.object(explanation, "draw_explanation", return_value=Image.new("L", (1, 1))) as draw,
    ):
        done = in_process.run(tmp_path, *words)
    assert done.returncode == 0, done.stderr
    assert draw.call_args.args[1].endswith("walks slowly")


def test_figure_follows_the_size_of_the_video(workdir):
    widths = []
    for width in (32, 64):
        options = ("--height", 32, "--width", width, "--out", f"{width}.png")
        done = in_process.run(workdir, *WORDS, "a car falls", *options)
        assert done.returncode == 0, done.stderr
        with Image.open(workdir / f"{width}.png") as figure:
            widths.append(figure.width)
    assert widths[0] < widths[1]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (
            "clip.mp4",
            "clip.mp4 is a video, so you must also pass its prompt. Run `demo-t2v explain",
        ),
        ("model", "model is a video, so you must also pass its prompt"),
        ("model --prompt car", "The folder contains no images"),
        ("none.mp4 --prompt car", "Cannot read none.mp4"),
        ("broken.mp4 --prompt car", "broken.mp4: "),
        ("car --prompt car", "both as an argument and with --prompt"),
        ("' '", "The prompt is empty"),
        ("car --out why.jpg", "--out must be a .png file, but got why.jpg"),
        ("car --motion-strength 0", "`--motion-strength 0` disables the motion branch"),
        ("car --frames 1", "`--frames` must be at least 2 to show motion, but got 1"),
        ("clip.mp4 --prompt car --frames 5", "Set `--frames` to at most 4"),
        ("car --against '0: rises; 9: falls'", "frame 9 is past the end of the video"),
        ("car --model sprites-base", "sprites-base has no motion branch"),
    ],
)
def test_bad_input(workdir, words, line):
    before = sorted(workdir.iterdir())
    command = in_process.keep_last_model(*WORDS, *shlex.split(words))
    assert_one_line(in_process.run(workdir, *command), 2, line)
    assert sorted(workdir.iterdir()) == before


def test_arrows_appear_where_the_motion_is() -> None:
    """Arrows appear only on the right half, where a bright square moves."""
    video = np.full((2, 64, 64, 3), 30, np.uint8)
    video[0, 20:40, 35:55] = video[1, 20:40, 38:58] = 220
    picture = np.asarray(draw_flow([video]).convert("RGB"), int)
    plain = np.asarray(Image.fromarray(video[0]).resize((160, 160)), int)
    drawn = np.abs(picture - plain).sum(axis=-1) > 60
    assert drawn.any()
    assert not drawn[:, :20].any()
    still = np.asarray(draw_flow([np.stack([video[0]] * 2)]).convert("RGB"), int)
    assert np.abs(still - plain).max() == 0


def test_high_attention_is_bright() -> None:
    frames = np.full((4, 32, 32, 3), 128, np.uint8)
    attention = np.zeros((4, 4, 4), np.float32)
    attention[:, 0, 0] = 1
    picture = np.asarray(draw_attention(frames, [attention]).convert("L"), int)
    assert picture[5, 5] > picture[150, 150] + 80
    flat = draw_attention(frames, [np.ones((4, 4, 4), np.float32)])
    assert np.ptp(np.asarray(flat.convert("L"))[:, :160]) == 0


def test_frame_indices_are_evenly_spaced() -> None:
    assert get_evenly_spaced_indices(2, 2) == [0, 1]
    assert get_evenly_spaced_indices(16, 6) == [0, 3, 6, 9, 12, 15]
    assert get_evenly_spaced_indices(4, 6) == [0, 1, 1, 2, 2, 3]


def test_default_name_keeps_the_figure_of_another_prompt(workdir):
    prompts = ("a car falls", "a pear grows", "a car falls")
    first, second, again = (
        in_process.run(workdir, *WORDS, text).stdout.strip() for text in prompts
    )
    assert first == again == "explanation.png"
    assert (workdir / first).read_bytes() != (workdir / second).read_bytes()
