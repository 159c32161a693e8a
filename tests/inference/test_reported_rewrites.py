"""Every change to a prompt is reported: in one line, or as a count with three examples."""

import json
import logging

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.routing import prepare_workload
from demo_t2v.inference.synthetic.default_model import OTHER_MODELS_HINT, substitute_prompt


@pytest.fixture
def report(tmp_path, caplog):
    """Plan a command with two videos per prompt, and return its (level, message) pairs."""

    def plan(*prompts, **options):
        caplog.clear()
        caplog.set_level(logging.INFO, "demo_t2v")
        config = InferenceConfig(out=str(tmp_path), device="cpu", **options)
        rows = [(str(number), prompt) for number, prompt in enumerate(prompts)]
        prepare_workload(config, make_jobs(rows, 2, 0, config))
        return [(r.levelname, r.message) for r in caplog.records if r.message != OTHER_MODELS_HINT]

    return plan


@pytest.mark.parametrize(
    ("prompt", "level", "line"),
    [
        ("a doggy ran", "INFO", "Generating 'a dog runs' instead of 'a doggy ran'."),
        (
            "a deer runs",
            "WARNING",
            "Generating 'a horse runs' instead of 'a deer runs'. tiny cannot show 'deer'.",
        ),
    ],
)
def test_each_request_reports_its_rewrite_in_one_line(report, prompt, level, line):
    assert report(prompt, "a cat runs") == report(prompt) == [(level, line)]


@pytest.mark.parametrize(
    ("prompt", "options"), [("a dog walks slowly", {"model": "tiny"}), ("a doggy walked lol", {})]
)
def test_adverb_of_the_speed_option_is_reported(report, prompt, options):
    line = f"Generating 'a dog walks quickly' instead of '{prompt}'."
    assert report(prompt, speed="2x", **options) == [("INFO", line)]


def test_many_rewrites_get_a_count_and_three_examples(report):
    reworded = [f"a doggy ran, {'lol ' * 30}{number}" for number in range(30)]
    count, *examples = (line for _, line in report("a cat runs", *reworded, "a deer runs"))
    assert count.startswith("Rewrote 31 prompts, and 1 of them will")
    assert len(examples) == 3
    assert "instead of 'a deer runs'" in examples[0]


def test_change_at_the_end_of_a_long_timeline_is_shown():
    motion = "; ".join([*(f"{frame}: it walks to the left" for frame in range(5)), "8: it ran lol"])
    message = substitute_prompt("tiny", "a dog", motion).message
    assert message == "Generating the motion 'a dog runs' instead of 'it ran lol'."


@pytest.mark.parametrize(
    ("prompt", "model", "substitute", "stays_finished"),
    [
        ("a dog runs, camera pans left", "tiny", "a dog runs to the left", True),
        ("a car, camera tilts up", "sprites", "a car moves up on the grass", True),
        ("a doggy ran", "tiny", "a dog runs to the left", False),  # 0.29 did not rewrite it so
    ],
)
def test_video_of_0_29_with_misread_camera_motion_stays_finished(
    tmp_path, prompt, model, substitute, stays_finished
):
    config = InferenceConfig(out=str(tmp_path), device="cpu")
    jobs = make_jobs([("1", prompt)], 1, 0)
    old = prepare_workload(config.model_copy(update={"model": model}), jobs)
    (tmp_path / "old.mp4").write_bytes(b"video")
    record = {**jobs[0].manifest_fields, **old.plan.shared, "substitute": substitute}
    record |= {"file": "old.mp4", "sha256": old.folder.hash_file("old.mp4")}

    def list_missing(version):
        line = json.dumps(record | {"version": version})
        (tmp_path / "manifest.jsonl").write_text(f"{line}\n", encoding="utf-8")
        return prepare_workload(config, jobs).missing

    if stays_finished:
        assert not list_missing(4)
    with pytest.raises(UserError, match="already exists"):
        list_missing(5 if stays_finished else 4)
