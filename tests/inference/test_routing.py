"""Commands without `--model`: prompt files, LoRAs and a local folder `tiny`."""

import json
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch

from demo_t2v.config import InferenceConfig
from demo_t2v.data.video import write_video
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.synthetic.default_model import choose_common_model, route_prompt
from demo_t2v.loaders.base_model import find_built_in_base
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.loaders.motion_tokens import MotionToken, encode_empty_prompt
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process, program
from helpers.systems import link_or_copy, needs_launcher, needs_package
from helpers.variations import extended

SHORT = ("--steps", "1", "--frames", "2", "--device", "cpu")
PROMPTS = ("a dog runs", "a strawberry falls", "a deer in the snow", "a frog jumps")
MODELS = dict.fromkeys(PROMPTS, "tiny")


def succeed(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return done


def records(folder: Path) -> dict[str, dict[str, Any]]:
    return {record["prompt"]: record for record in read_manifest(folder).values()}


def models(folder: Path) -> dict[str, str]:
    return {prompt: record["model"] for prompt, record in records(folder).items()}


@pytest.fixture
def workdir(tmp_path: Path) -> Path:
    (tmp_path / "mixed.txt").write_text("\n".join(PROMPTS))
    return tmp_path


def test_a_prompt_file_uses_one_model(workdir: Path, caplog: pytest.LogCaptureFixture) -> None:
    command = ("generate", "--prompts", "mixed.txt", *SHORT)
    assert succeed(workdir, *command).stdout.splitlines() == [
        f"outputs/{number}-{prompt.replace(' ', '-')}-0.mp4"
        for number, prompt in enumerate(PROMPTS, start=1)
    ]
    assert models(workdir / "outputs") == MODELS
    written = records(workdir / "outputs")
    assert "substitute" not in written["a dog runs"]
    assert written["a deer in the snow"]["substitute"] == "a horse in the snow"
    assert "sprites" in caplog.text

    caplog.clear()
    (workdir / "outputs" / written["a frog jumps"]["file"]).unlink()
    report = json.loads(succeed(workdir, *command, "--json").stdout)
    assert [video["prompt"] for video in report["videos"]] == ["a frog jumps"]
    assert (report["model"], report["skipped"], report["failed"]) == ("tiny", 3, 0)
    assert "deer" not in caplog.text


@pytest.mark.parametrize(
    ("prompts", "model"),
    [
        (["a frog bounces", "a strawberry falls"], "sprites"),
        (["a frog bounces", "a car moves to the left"], "sprites"),
        (["a frog bounces", "a dog runs"], "tiny"),
        (["a car moves to the left"], "tiny"),
    ],
)
def test_sprites_is_chosen_only_if_it_alone_shows_all_prompts(
    prompts: list[str], model: str
) -> None:
    assert choose_common_model([(prompt, None) for prompt in prompts]).name == model


def test_the_example_prompts_fit_the_default_model() -> None:
    for _, prompt in read_prompts(Path(__file__).parents[2] / "prompts/examples.csv"):
        model, substitute = route_prompt(prompt)
        assert (model.name, substitute.message) == ("tiny", ""), prompt


@pytest.mark.slow
def test_only_an_automatic_model_generates_the_substitute(workdir: Path) -> None:
    def video(prompt: str, out: str, *options: str) -> dict[str, Any]:
        succeed(workdir, "generate", prompt, *SHORT, "--out", out, *options)
        return records(workdir / out)[prompt]

    automatic = video("a deer runs", "automatic")
    assert automatic["sha256"] == video("a horse runs", "horse")["sha256"]
    typed = video("a deer runs", "typed", "--model", "tiny")
    assert "substitute" not in typed
    assert typed["sha256"] != automatic["sha256"]
    command = ("generate", "a deer runs", *SHORT, "--out", "automatic", "--model", "tiny")
    program.assert_one_line(in_process.run(workdir, *command), 2, "substitute 'a horse runs'")


def test_a_local_folder_named_tiny_needs_the_model_option(workdir: Path, flat_folder: Path) -> None:
    link_or_copy(workdir / "tiny", flat_folder)
    succeed(workdir, "generate", "a dog runs", *SHORT)
    succeed(workdir, "generate", "a cat runs", *SHORT, "--model", "tiny")
    written = records(workdir / "outputs")
    assert written["a dog runs"]["model_hash"] != written["a cat runs"]["model_hash"]
    assert [record["settings"]["height"] for record in written.values()] == [128, 32]
    assert succeed(workdir, "generate", "a dog runs", *SHORT).stdout == ""
    assert json.loads(succeed(workdir, "info", "--json").stdout)["video"]["height"] == 128


@pytest.mark.slow
@pytest.mark.parametrize("base", ["toys", extended("sprites")])
def test_loras_and_motion_tokens_select_their_base(workdir: Path, base: str) -> None:
    pipeline = DemoPipeline.from_pretrained(base)
    token = MotionToken(
        "hop", torch.ones(2, 128), encode_empty_prompt(pipeline.make_text_conditioner())
    )
    token.save(workdir / "old.safetensors")  # records no base, like files before version 0.6
    replace(token, base_model="tiny").save(workdir / "new.safetensors")
    add_lora(pipeline.unet, pipeline.motion_encoder, "all", rank=1)
    pipeline.save_lora_weights(workdir / "lora")

    succeed(workdir, "generate", "a deer runs", *SHORT, "--lora", "lora")
    options = ("--motion-word", "old.safetensors", "--motion-prompt", "<hop>")
    succeed(workdir, "generate", "a car", *SHORT, *options)
    assert models(workdir / "outputs") == {"a deer runs": base, "a car": base}
    assert "substitute" not in records(workdir / "outputs")["a deer runs"]
    config = InferenceConfig(motion_word=(str(workdir / "new.safetensors"),))
    assert choose_common_model([("a frog", None)], config).name == "tiny"
    if base == "sprites":
        wrong = ("generate", "a dog", *SHORT, "--lora", "lora", "--model", "tiny")
        done = in_process.run(workdir, *wrong)
        assert done.returncode == 2
        assert "--model sprites" in done.stderr


@pytest.mark.slow
def test_a_grid_has_one_model(workdir: Path) -> None:
    contents = ("--content", "a dog", "--content", "a car")
    motions = ("--motion", "it moves to the left", "--motion", "it moves up")
    assert succeed(workdir, "grid", *contents, *motions, *SHORT).stdout.endswith("grid.mp4\n")
    written = read_manifest(workdir / "outputs").values()
    assert {(record["prompt"], record["model"]) for record in written} == {
        ("a dog", "tiny"),
        ("a car", "tiny"),
    }
    assert [record.get("substitute_motion") for record in written].count("a dog jumps") == 1


@pytest.mark.slow
def test_explain_routes_prompts_and_videos(workdir: Path, caplog: pytest.LogCaptureFixture) -> None:
    succeed(workdir, "explain", "a toad grows", "--against", "it naps", *SHORT)
    assert "Using sprites because tiny has no frog." in caplog.text
    assert "the motion 'a frog stands still' instead of 'it naps'" in caplog.text
    video = succeed(workdir, "generate", "a dog runs", *SHORT, "--model", "toys").stdout.strip()
    succeed(workdir, "explain", video, "--prompt", "a dog runs", *SHORT)
    assert f"Using toys because it generated {video}." in caplog.text


@pytest.mark.extended
def test_learn_motion_routes_by_content(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(workdir / "cache"))
    write_video(np.zeros((16, 32, 32, 3), np.uint8), workdir / (clip := "clip.mp4"), 8, "mp4")
    for base, content in (("tiny", "a dog in the park"), ("sprites", "a frog on the grass")):
        succeed(workdir, "learn-motion", clip, "--name", base, "--content", content, "--steps", 1)
        assert find_built_in_base(workdir / f"{base}.safetensors") == base


@pytest.mark.slow
def test_an_interrupted_sprites_run_of_learn_motion_keeps_its_model(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(workdir / "cache"))
    write_video(np.zeros((16, 32, 32, 3), np.uint8), workdir / "clip.mp4", 8, "mp4")
    command = ("learn-motion", "clip.mp4", "--name", "hop", "--content", "a dog", "--steps", 1)
    with patch.object(MotionToken, "read", side_effect=KeyboardInterrupt):
        assert in_process.run(workdir, *command, "--model", "sprites").returncode == 130
    succeed(workdir, *command)
    assert find_built_in_base(workdir / "hop.safetensors") == "sprites"


def test_an_empty_prompt_is_an_error(workdir: Path) -> None:
    in_process.assert_refused(workdir, "The prompt is empty. Describe what", "generate", " ")


@needs_launcher
@pytest.mark.extended
@pytest.mark.parametrize("backend", ["torchrun", pytest.param("ray", marks=needs_package("ray"))])
@pytest.mark.usefixtures("ray_home")
def test_distributed_backends_use_one_model(workdir: Path, backend: str) -> None:
    words = ("generate", "--prompts", "mixed.txt", *SHORT, "--batch-size", "1", "--json")
    if backend == "ray":
        command = ("env", "RAY_worker_niceness=0", *program.COMMAND)
        done = program.run(workdir, *words, "--engine", "ray", "--workers", 1, command=command)
    else:
        launcher = ("-m", "torch.distributed.run", "--nproc-per-node", "2", "--standalone")
        done = program.run(workdir, *words, command=(program.PYTHON, *launcher, "-m", "demo_t2v"))
    assert done.returncode == 0, done.stderr
    assert [video["prompt"] for video in json.loads(done.stdout)["videos"]] == list(PROMPTS)
    assert models(workdir / "outputs") == MODELS
    assert done.stderr.count("instead of 'a deer in the snow'") == 1
