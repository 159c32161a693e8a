"""The README's commands with `tiny` give the CPU's videos on a GPU, up to rounding."""

import math
import shlex

import numpy as np
import pytest

from demo_t2v.data.video import read_video, write_video
from helpers.gpu_commands import read_frames, read_metrics
from helpers.program import ROOT
from helpers.systems import needs_package

pytestmark = pytest.mark.slow
extended_on_cpu = pytest.mark.extended_on_cpu

DOG = '"a dog runs in the park"'
COMMANDS = {
    "plain": DOG,
    "motion-prompt": f'{DOG} --motion-prompt "a dog jumps"',
    "speed": f"{DOG} --speed slow",
    "timeline": '"a cat in the snow" --motion "0: it walks to the right" --motion "8: it jumps"',
    "prompt-file": "--prompts prompts/examples.csv",
}
MAX_MEAN_ERROR = 0.5
"""In 8-bit levels, between float16 and float32. On a CPU, four steps differ by 0.02."""


def test_commands_are_those_of_the_readme():
    readme = (ROOT / "README.md").read_text("utf-8")
    assert [
        words for words in COMMANDS.values() if f"demo-t2v generate {words}" not in readme
    ] == []


def assert_same_videos(cli, gpu_cli, device, folder, *words):
    """Generate with the GPU's default precision, and in float32 on the CPU."""
    precision = () if device == "cuda" else ("--dtype", "float32")  # CPUs are slow in float16
    gpu_cli("generate", *words, *precision, "--format", "png", "--out", "gpu")
    cli("generate", *words, "--device", "cpu", "--format", "png", "--out", "cpu")
    expected = read_frames(folder / "cpu")
    assert expected.std() > 10
    assert np.abs(read_frames(folder / "gpu") - expected).mean() < MAX_MEAN_ERROR


@pytest.mark.parametrize(
    "name",
    [
        name if name == "timeline" else pytest.param(name, marks=extended_on_cpu)
        for name in COMMANDS
    ],
)
def test_videos_match_those_of_the_cpu(cli, gpu_cli, device, tmp_path, name):
    """Only one case uses all steps, because the CPU's videos take most of the time."""
    (tmp_path / "prompts").mkdir()
    lines = (ROOT / "prompts/examples.csv").read_text("utf-8").splitlines(keepends=True)
    (tmp_path / "prompts/examples.csv").write_text("".join(lines[:3]), "utf-8")
    steps = () if (name, device) == ("plain", "cuda") else ("--steps", 4 if device == "cuda" else 1)
    assert_same_videos(cli, gpu_cli, device, tmp_path, *shlex.split(COMMANDS[name]), *steps)


@needs_package("peft")
@needs_package("datasets")
@pytest.mark.extended_on_cpu
def test_lora_trains_and_compares(cli, gpu_cli, shell, device, tmp_path):
    small = () if shell.on_gpu else ("--frames", 4, "--steps", 1)
    clips = tmp_path / "backward-clips"
    clips.mkdir()
    for number, caption in enumerate(("a dog walks in the park", "a man walks in the snow")):
        cli("generate", caption, *small, "--out", f"{number}.mp4")
        frames, fps = read_video(tmp_path / f"{number}.mp4")
        write_video(frames[::-1], clips / f"{number}.mp4", fps)
        (clips / f"{number}.txt").write_text(caption, "utf-8")

    overrides = ["log_interval=1", "warmup_steps=0"]
    overrides += (
        ["--steps", 4] if shell.on_gpu else ["--steps", 1, "num_frames=4", "preview_prompts=[]"]
    )
    command = shell.run("demo-t2v", "train", "--clips", clips, "--name", "backward", *overrides)
    assert (command.peak is not None) == shell.on_gpu
    run = shell.folder / "runs/backward"
    assert {0 < record["grad_norm"] < math.inf for record in read_metrics(run)} == {True}

    prompt = "a tiger walks in the city"
    cli("compare", prompt, "--run", run, *small, "--out", "compared")
    assert (tmp_path / "compared/figure.png").is_file()
    assert (tmp_path / "compared/report.html").is_file()
    base, *_, adapted = (read_video(file)[0] for file in sorted(tmp_path.glob("compared/*/*.mp4")))
    assert not np.array_equal(base, adapted)

    steps = small or ("--steps", 4)
    assert_same_videos(cli, gpu_cli, device, tmp_path, prompt, "--lora", run / "final", *steps)
