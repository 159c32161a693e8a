"""Every option that the README advertises works on its prompt with the default model."""

import logging
import re
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.inference.outputs import read_manifest
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.program import ROOT, assert_one_line
from helpers.variations import extended

PROMPT = "a dog runs in the park"
README = (ROOT / "README.md").read_text("utf-8")
QUICK_START = re.findall(r"^demo-t2v generate (\S.*)", README.partition("## Web UI")[0], re.M)
MANUAL_OPTIONS = [
    '--motion-prompt "it comes nearer"',
    '--motion "0: it runs to the right" --motion "8: it runs to the left"',
    '--motion-prompt "it walks:0.7 + it runs:0.3"',
    "--motion-strength 0",
    "--motion-guidance 2",
    "--frames 32",
    "--format gif",
    "--seed 7",
    "--preset fast",
    "--preset best",
    "--max-memory 8GB",
]


@pytest.fixture(autouse=True, scope="module")
def _reuse_model():
    with in_process.reuse_model({}):
        yield


def generate(folder: Path, options: str, prompt: str = PROMPT) -> dict[str, Any]:
    """Generate one video and return its manifest record."""
    steps = () if "--preset" in options else ("--steps", "1")
    done = in_process.run(folder, "generate", prompt, *steps, *shlex.split(options))
    assert done.returncode == 0, done.stderr
    (record,) = read_manifest(folder / "outputs").values()
    return record


def shorten(line: str) -> list[str]:
    """Split a command, and add one step and two frames unless its options depend on them."""
    steps = "--steps 1" * ("--preset" not in line)
    frames = "--frames 2" * (not re.search(r"\d:|\||frames|--speed", line))
    return shlex.split(f"{line} {steps} {frames}")


def test_the_readme_starts_with_commands_that_can_be_pasted() -> None:
    assert README.split("```")[1].splitlines() == ["sh", "make demo", "make test"]
    assert f'"{PROMPT}" --speed slow' in QUICK_START


@pytest.mark.slow
def test_quick_start_and_options_share_a_folder(tmp_path: Path, caplog) -> None:
    """Each command writes new videos, replaces none, and is skipped when it is repeated."""
    folder = tmp_path / "Meine Größe 猫"
    for name in ("configs", "prompts"):
        shutil.copytree(ROOT / name, folder / name)
    (folder / "prompts/examples.csv").write_text("prompt\na car drives\n")
    commands = [
        *QUICK_START,
        *(f'"{PROMPT}" {options}' for options in MANUAL_OPTIONS),
    ]
    commands = [shorten(line) for line in commands]
    files: list[str] = []
    for words in commands:
        done = in_process.run(folder, "generate", *words)
        assert done.returncode == 0, done.stderr
        files += done.stdout.splitlines()
    assert len(files) == len(set(files)) >= len(commands) - 2
    assert {record["model"] for record in read_manifest(folder / "outputs").values()} == {"tiny"}
    (rewrite,) = {message for message in caplog.messages if "instead of" in message}
    assert "slowly" in rewrite  # the adverb of `--speed`
    assert "not trained on" not in caplog.text
    for words in commands:
        done = in_process.run(folder, "generate", *words)
        assert (done.returncode, done.stdout) == (0, ""), words


@pytest.mark.slow
def test_variants_are_named_and_do_not_inherit_from_each_other(tmp_path: Path) -> None:
    def run(*options: object) -> list[str]:
        done = in_process.run(tmp_path, "generate", "a dog runs", "--frames", 2, *options)
        assert done.returncode == 0, done.stderr
        return [Path(line).name for line in done.stdout.splitlines()]

    assert run("--steps", 1, "--speed", "slow") == ["1-a-dog-runs-0.mp4"]
    assert run("--steps", 1) == ["1-a-dog-runs-0-default-speed.mp4"]
    assert run("--steps", 1, "--model", "toys") == ["1-a-dog-runs-0-model-toys.mp4"]
    (other,) = run("--steps", 2)
    records = read_manifest(tmp_path / "outputs")
    assert (records[other]["model"], records[other].get("substitute")) == ("tiny", None)
    assert run("--steps", 2, "--overwrite") == [other]
    assert run("--steps", 1, "--speed", "slow") == run("--steps", 1) == []

    (tmp_path / "one.txt").write_text("prompt,seed\na dog runs,0")
    (tmp_path / "run.yaml").write_text("prompt: a dog runs")
    for words in (("a dog runs", "-o", "outputs"), ("--prompts", "one.txt"), ("--cfg", "run.yaml")):
        done = in_process.run(tmp_path, "generate", *words, "--frames", 3)
        assert_one_line(done, 2, "already exists and was generated with")


@pytest.mark.slow
@pytest.mark.parametrize("model", ["tiny", "toys"])
def test_presets_scale_the_steps(tmp_path: Path, model: str) -> None:
    record = generate(tmp_path, f"--model {model} --preset fast --frames 2")
    assert record["settings"]["num_inference_steps"] == round(resolve(model).defaults.steps / 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prompt", "options", "substitute", "motion"),
    [
        (PROMPT, "--speed 3px", "a dog runs slowly in the park", None),
        extended(PROMPT, "--speed slow --model toys", "a dog runs slowly in the park", None),
        (PROMPT, "--speed fast", None, None),  # running is already the fastest trained speed
        extended(
            "a deer walks left slowly", "--speed 2x", "a horse walks to the left quickly", None
        ),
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
        ("a dog sits", "3px", "only of actions that travel"),
        (PROMPT, "3", "Invalid speed '3'."),
        ("a bell swings", "3px", "motions that travel"),
    ],
)
def test_unsupported_speeds(tmp_path: Path, prompt: str, speed: str, error: str) -> None:
    in_process.assert_refused(tmp_path, error, "generate", prompt, "--speed", speed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--speed 3px", ["4px"]),
        ("--height 64 --width 64", ["128x128"]),
        ("--frames 17", ["timeline"]),
        extended("--frames 17 --motion-prompt 'it walks'", ["timeline"]),
        extended("--frames 17 --motion '0: it walks; 16: it sits'", []),
        extended("--frames 17 --window-frames 17", []),
        ("--frames 2", ["16 frames"]),
    ],
)
def test_only_untrained_settings_warn(tmp_path: Path, options, named, caplog) -> None:
    generate(tmp_path, options)
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == len(named)
    assert all(word in " ".join(warnings) for word in named)


@pytest.mark.slow
@pytest.mark.parametrize("quiet", [False, extended(True)])
def test_decisions_are_no_warnings_and_quiet_hides_them(tmp_path: Path, quiet, caplog, monkeypatch):
    words = ("generate", "a frog bounces", "--steps", 1, "--overwrite", *["--quiet"] * quiet)
    logger = logging.getLogger("demo_t2v")
    in_process.run(tmp_path, *words)
    assert [record.levelname for record in caplog.records] == ([] if quiet else ["INFO"])
    monkeypatch.setattr(logger, "propagate", False)  # bypass pytest's handlers
    done = in_process.run(tmp_path, *words, "--max-memory", "4GB")
    assert done.returncode == 0, done.stderr
    assert ["Using sprites" in done.stderr, ".changed" in done.stderr] == [not quiet] * 2
    assert bool(done.stderr) != quiet
    assert logging.root.manager.disable == logging.NOTSET
