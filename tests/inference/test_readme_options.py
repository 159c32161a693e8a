"""Every option that the README advertises works on its prompt with the default model."""

import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.core.messages import warn_once
from demo_t2v.inference.manifest import read_manifest
from demo_t2v.model_zoo.resolve import resolve
from helpers import in_process
from helpers.program import ROOT

PROMPT = "a dog runs in the park"
README_OPTIONS = [
    option
    for cell in re.findall(r"^\| (`--[^|]*) \|", (ROOT / "README.md").read_text("utf-8"), re.M)
    for option in re.findall(r"`(--\S+ [^`]+)`", cell)
]


@pytest.fixture(autouse=True)
def _repeat_warnings() -> None:
    warn_once.cache_clear()


def generate(folder: Path, options: str, prompt: str = PROMPT) -> dict[str, Any]:
    """Generate one video and return its manifest record."""
    steps = () if "--preset" in options else ("--steps", "1")
    done = in_process.run(folder, "generate", prompt, *steps, *shlex.split(options))
    assert done.returncode == 0, done.stderr
    (record,) = read_manifest(folder / "outputs").values()
    return record


def test_the_readme_has_the_prompt_and_an_option_table() -> None:
    assert f'generate "{PROMPT}"' in (ROOT / "README.md").read_text("utf-8")
    assert len(README_OPTIONS) >= 8


@pytest.mark.parametrize("options", README_OPTIONS)
def test_readme_option(tmp_path: Path, options: str, caplog: pytest.LogCaptureFixture) -> None:
    record = generate(tmp_path, options)
    assert record["model"] == "tiny"
    assert "instead of" not in caplog.text
    assert "not trained on" not in caplog.text


@pytest.mark.parametrize("model", ["tiny", "toys"])
def test_presets_scale_the_steps(tmp_path: Path, model: str) -> None:
    record = generate(tmp_path, f"--model {model} --preset fast --frames 2")
    assert record["settings"]["num_inference_steps"] == round(resolve(model).defaults.steps / 2)


@pytest.mark.parametrize(
    ("prompt", "options", "substitute", "motion"),
    [
        (PROMPT, "--speed 3px", "a dog runs slowly in the park", None),
        (PROMPT, "--speed slow --model toys", "a dog runs slowly in the park", None),
        (PROMPT, "--speed fast", None, None),  # running is already the fastest trained speed
        ("a deer walks left slowly", "--speed 2x", "a horse walks to the left quickly", None),
        (PROMPT, "--speed fast --motion 'walks | sits'", None, "0: walks quickly; 1: sits"),
    ],
)
def test_speed_without_a_calibration(
    tmp_path: Path, prompt: str, options: str, substitute: str | None, motion: str | None
) -> None:
    record = generate(tmp_path, f"{options} --frames 2", prompt)
    assert record["model"] in ("tiny", "toys")
    assert (record.get("substitute"), record.get("substitute_motion")) == (substitute, motion)
    assert generate(tmp_path, f"{options} --frames 2", prompt) == record


@pytest.mark.parametrize(
    ("prompt", "speed", "error"),
    [
        ("a dog sits", "3px", "tiny supports --speed only for actions that travel"),
        (PROMPT, "3", "Invalid speed '3'."),
        ("a bell swings", "3px", "applies only to motions that travel across the frame"),
    ],
)
def test_unsupported_speeds(tmp_path: Path, prompt: str, speed: str, error: str) -> None:
    in_process.assert_refused(tmp_path, error, "generate", prompt, "--speed", speed)


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("--speed 3px", "Using 4px per frame for --speed 3px"),
        ("--height 64 --width 64", "tiny was trained only at 128x128. At 64x64,"),
        ("--frames 17", "tiny was trained on 16 frames. In longer videos"),
        ("--frames 2", "tiny was trained on 16 frames. Shorter videos"),
    ],
)
def test_untrained_settings_warn(
    tmp_path: Path, options: str, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    generate(tmp_path, options)
    (message,) = caplog.messages
    assert message.startswith(warning)
