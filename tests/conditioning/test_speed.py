"""Speed control: adverbs, calibration files, the CLI option and speed measurement."""

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from assets.calibrate_speed import (
    NONLINEAR_MOTIONS,
    WORDS,
    calibrate_speed,
    measure_speed,
    sample_cases,
)
from demo_t2v.conditioning.blend import Blend, parse_blend
from demo_t2v.conditioning.speed import FILE, SpeedAdverbs, SpeedCalibration
from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import SpeedError
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import GeneratedVideo, Job, derive_video_seed
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.fingerprint import compute_fingerprint
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.renderer import SPEEDS, Trajectory, render_clip
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.sensitive_model import save_sensitive_model

CALIBRATION = SpeedCalibration(WORDS, (-1.0, 0.0, 2.0), (0.01, 0.02, 0.04), (0.5, 1.0, 1.8))


@pytest.mark.parametrize(
    ("speed", "knob"),
    [
        ("1px", -1),
        ("2px", 0),
        ("1.5 px", -0.5),
        ("3px", 1),
        ("0.24sides/s", 1),
        ("1.4x", 1),
        (".75x", -0.5),
        ("slow", -1),
        ("fast", 1),
    ],
)
def test_speed_is_converted_to_a_knob(speed: str, knob: float) -> None:
    assert CALIBRATION.speed_to_knob(speed, side=100, fps=8) == pytest.approx(knob)


@pytest.mark.parametrize(
    ("speed", "line"),
    [
        ("2.5", "Invalid speed '2.5'. Use slow, fast, pixels per frame (2.5px)"),
        ("nanpx", "Invalid speed 'nanpx'"),
        ("-1px", "Invalid speed '-1px'"),
        ("brisk", "Invalid speed 'brisk'"),
        ("0.5px", "0.5px is outside the calibrated range. Choose a value from 1px to 4px"),
        ("9px", "Choose a value from 1px to 4px"),
        ("1sides/s", "Choose a value from 0.08sides/s to 0.32sides/s"),
        ("2x", "Choose a value from 0.5x to 1.8x"),
    ],
)
def test_invalid_speeds_are_rejected(speed: str, line: str) -> None:
    with pytest.raises(SpeedError) as error:
        CALIBRATION.speed_to_knob(speed, side=100, fps=8)
    assert line in str(error.value)
    assert "\n" not in str(error.value)


PIECES = ("1", "2", ".5", "px", "x", "sides/s", " ", "\n", "-", "e1", "nan", "\u0661")


@given(st.lists(st.sampled_from(PIECES), max_size=6).map("".join) | st.text())
def test_any_text_is_in_range_or_rejected(text: str) -> None:
    try:
        knob = CALIBRATION.speed_to_knob(text, side=100, fps=8)
    except SpeedError as error:
        (_,) = str(error).splitlines()
    else:
        assert CALIBRATION.knobs[0] <= knob <= CALIBRATION.knobs[-1]


@given(st.floats(1, 4))
def test_knob_round_trips(pixels: float) -> None:
    knob = CALIBRATION.speed_to_knob(f"{pixels!r}px", side=100, fps=8)
    speed = np.interp(knob, CALIBRATION.knobs, CALIBRATION.sides_per_frame)
    assert 100 * speed == pytest.approx(pixels)


def test_printed_range_limits_are_accepted() -> None:
    calibration = SpeedCalibration(WORDS, (-1.0, 1.0), (0.0123456, 0.0654321), (1.0, 2.0))
    assert calibration.speed_to_knob("1.23px", 100, 8) == -1
    with pytest.raises(SpeedError, match=r"Choose a value from 1.23px to 6.54px"):
        calibration.speed_to_knob("6.6px", 100, 8)


@pytest.mark.parametrize(
    ("knobs", "speeds"),
    [
        ((0.0,), (1.0,)),
        ((0.0, 1.0), (1.0,)),
        ((0.0, 1.0), (1.0, 1.0)),
        ((1.0, 0.0), (1.0, 2.0)),
        ((0.0, 1.0), (1.0, float("nan"))),
    ],
)
def test_invalid_calibrations_are_rejected(
    knobs: tuple[float, ...], speeds: tuple[float, ...]
) -> None:
    with pytest.raises(SpeedError):
        SpeedCalibration(WORDS, knobs, speeds, speeds)


@pytest.mark.parametrize("speed", ["slowly", "quickly"])
@pytest.mark.parametrize("knob", [-1.0, 1.0])
def test_adverb_position_matches_the_captions(speed: str, knob: float) -> None:
    plain = write_caption("car", "left", "", "in the sky")
    expected = write_caption("car", "left", SPEEDS[int(knob) + 1], "in the sky")
    for prompt in (plain, write_caption("car", "left", speed, "in the sky")):
        assert WORDS.apply_speed(prompt, knob) == Blend((plain, expected), ((0, 0), (1, 1)))
    blend = WORDS.apply_speed("at night, a car slowly falls.", 1)
    assert blend.prompts == ("at night, a car falls.", "at night, a car falls quickly.")


def test_knob_blends_the_prompt_with_its_adverb() -> None:
    words = SpeedAdverbs("slowly", "quickly")
    half = words.apply_speed("a car falls", -0.5)
    assert half == Blend(("a car falls", "a car falls slowly"), ((0.5, 0.5), (0.5, 0.5)))
    beyond = words.apply_speed("a car falls", 1.5)
    assert beyond == Blend(("a car falls", "a car falls quickly"), ((-0.5, -0.5), (1.5, 1.5)))
    ramp = words.apply_speed(Blend(("a", "b"), ((1, 0), 2.0)), 0.25)
    assert ramp.prompts == ("a", "a quickly", "b", "b quickly")
    assert ramp.endpoint_weights == ((0.75, 0), (0.25, 0), (1.5, 1.5), (0.5, 0.5))
    timeline = words.apply_speed(Timeline((0, 8), ("a", "b:2 + c:1")), 0)
    assert isinstance(timeline, Timeline)
    assert timeline.starts == (0, 8)
    assert [blend.prompts[::2] for blend in timeline.prompts] == [("a",), ("b", "c")]


def test_calibration_is_saved_with_the_model(
    flat_folder: Path, tiny_pipeline: DemoPipeline, tmp_path: Path
) -> None:
    folder = tmp_path / "model"
    shutil.copytree(flat_folder, folder)
    before = compute_fingerprint(folder)
    assert resolve(str(folder)).speed_calibration is None
    CALIBRATION.write(folder)
    assert compute_fingerprint(folder) == before
    assert resolve(str(folder)).speed_calibration == CALIBRATION
    pipeline = DemoPipeline.from_pretrained(folder)
    assert pipeline.speed_calibration == CALIBRATION
    pipeline.save_pretrained(tmp_path / "copy")
    assert SpeedCalibration.read(tmp_path / "copy") == CALIBRATION
    tiny_pipeline.save_pretrained(tmp_path / "copy")
    assert SpeedCalibration.read(tmp_path / "copy") is None


def test_distilled_model_uses_the_current_calibration_of_its_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name, folder in (("sprites", "model"), ("sprites-fast", "fast")):
        shutil.copytree(BUILT_IN[name], tmp_path / folder)
    student = str(tmp_path / "fast")
    first = resolve(student)
    assert first.speed_calibration == SpeedCalibration.read(BUILT_IN["sprites"])
    CALIBRATION.write(tmp_path / "model")
    second = resolve(student)
    assert (second.speed_calibration, second.fingerprint) == (CALIBRATION, first.fingerprint)
    (tmp_path / "model/speed.json").unlink()
    assert resolve(student).speed_calibration is None


def test_calibration_is_uploaded_with_the_model(
    tiny_pipeline: DemoPipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    uploaded: list[list[str]] = []
    upload = MagicMock(side_effect=lambda folder, *_, **__: uploaded.append(os.listdir(folder)))
    monkeypatch.setattr(DemoPipeline, "_upload_folder", upload)
    for module in ("create_repo", "load_or_create_model_card", "populate_model_card"):
        monkeypatch.setattr(f"diffusers.pipelines.pipeline_utils.{module}", MagicMock())
    monkeypatch.setattr(tiny_pipeline, "speed_calibration", CALIBRATION)
    tiny_pipeline.save_pretrained(tmp_path / "m", push_to_hub=True, repo_id="a/b")
    assert [FILE in names for names in uploaded] == [True]


@pytest.mark.parametrize(
    "text", ["{", "[]", "{}", '{"words": 3}', '{"words": {"slow": "a", "fast": "b", "before": []}}']
)
def test_corrupt_files_are_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / "speed.json").write_text(text)
    with pytest.raises(SpeedError, match=r"speed\.json is not a valid speed calibration"):
        SpeedCalibration.read(tmp_path)


@pytest.fixture
def workdir(tmp_path: Path) -> Path:
    save_sensitive_model(tmp_path / "model")
    CALIBRATION.write(tmp_path / "model")
    return tmp_path


def test_generate_with_speed(workdir: Path) -> None:
    words = ("generate", "a car falls", "--model", "model", "--steps", "1")
    done = in_process.run(workdir, *words, "--speed", "1.4x")
    assert done.returncode == 0, done.stderr
    (entry,) = read_manifest(workdir / "outputs").values()
    assert entry["settings"]["speed"] == "1.4x"
    blend = "a car falls:0 + a car falls quickly:1"
    same = in_process.run(workdir, *words, "--motion-prompt", blend, "--out", "blend")
    assert same.returncode == 0, same.stderr
    (other,) = read_manifest(workdir / "blend").values()
    assert other["sha256"] == entry["sha256"]
    assert "speed_calibration" not in other["settings"]
    assert in_process.run(workdir, *words, "--speed", "1.2x", "--out", "slower").returncode == 0
    (slower,) = read_manifest(workdir / "slower").values()
    assert slower["sha256"] != entry["sha256"]
    file = workdir / "model" / "speed.json"
    file.write_text(json.dumps(json.loads(file.read_text("utf-8")) | {"factors": [0.5, 1, 1.9]}))
    again = in_process.run(workdir, *words, "--speed", "1.4x", "--out", "outputs")
    assert again.returncode == 2
    assert "generated with speed_calibration" in again.stderr


def test_explain_with_speed(workdir: Path) -> None:
    write_video(np.zeros((4, 48, 48, 3), np.uint8), workdir / "clip.mp4", 8, "mp4")
    words = ("explain", "clip.mp4", "--prompt", "a car falls", "--model", "model")
    pictures = []
    for speed in ("1.4x", "0.6x"):
        done = in_process.run(workdir, *words, "--speed", speed, "--out", f"{speed}.png")
        assert done.returncode == 0, done.stderr
        pictures.append((workdir / f"{speed}.png").read_bytes())
    assert pictures[0] != pictures[1]


def test_path_speed() -> None:
    steps = np.arange(16.0)
    still = np.full(16, 0.5)
    line = Trajectory(0.2 + 0.03 * steps, 0.2 + 0.04 * steps, still, still)
    assert measure_speed(line, "down-right") == pytest.approx(0.05)
    assert measure_speed(line, "circles") == pytest.approx(0.05)
    shrinking = Trajectory(still, still, 0.5 - 0.01 * steps, still)
    assert measure_speed(shrinking, "shrinks") == pytest.approx(0.01)


class RenderingRunner:
    """A fake runner that renders objects at 0.02 + 0.01 * min(knob, 0) frame widths per frame."""

    config = InferenceConfig()
    cases: ClassVar = {
        write_caption(thing, motion, "", background): (thing, motion, background)
        for thing, motion, background in sample_cases(("left",), 1, 0)
        + sample_cases(NONLINEAR_MOTIONS, 1, 1)
    }

    def generate_videos(self, jobs: Sequence[Job]) -> Iterator[GeneratedVideo]:
        for job in jobs:
            (thing, motion, background), blend = self.cases[job.prompt], parse_blend(job.motion)
            weight = blend.endpoint_weights[1][0]
            knob = min(-weight if "slowly" in blend.prompts[1] else weight, 0)
            steps = (0.02 + 0.01 * knob) * (np.arange(16) - 7.5)
            still = np.zeros(16)
            moves = motion == "left"
            x = 0.5 - (steps if moves else still)
            path = Trajectory(x, still + 0.5, 0.43 + (still if moves else steps / 2), still)
            yield GeneratedVideo(job, render_clip(thing, background, path, 64), 0.0)


@pytest.mark.slow
def test_calibration_drops_knobs_that_do_not_increase_speed() -> None:
    runner: Any = RenderingRunner()
    seen = []
    found = calibrate_speed(runner, 1, 1, (-1, 1), lambda _, speeds: seen.append(speeds))
    assert np.isfinite(seen).tolist() == [[True, True]] * 3
    assert found.knobs == (-1, 0)
    assert found.sides_per_frame == pytest.approx((0.01, 0.02), rel=0.05)
    assert found.factors == pytest.approx((0.5, 1), rel=0.1)


def test_calibration_uses_the_configured_seed() -> None:
    runner = Mock(config=InferenceConfig(seed=5))
    runner.generate_videos.return_value = []
    with pytest.raises(SpeedError):
        calibrate_speed(runner, 1, 1, (-1, 1))
    seeds = {job.seed for call in runner.generate_videos.call_args_list for job in call.args[0]}
    assert seeds == {derive_video_seed(5, name, 0) for name in "01"}
