"""Tests for `info` and `card` on a LoRA."""

import json
import re
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from huggingface_hub import ModelCard
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.data.video import read_video
from demo_t2v.loaders.lora_record import RECORD_KEY
from demo_t2v.synthetic.sprites.export import write_sprite_dataset
from helpers import in_process
from helpers.program import assert_one_line


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory, flat_folder: Path) -> Path:
    """A LoRA run of two steps on a local model, at another size than the model's."""
    folder = tmp_path_factory.mktemp("private")
    write_sprite_dataset(folder / "clips", 2, resolution=32, frames=4)
    keys = "num_steps=2 save_ckp_interval=1 num_frames=3 resolution=16 train_dataset.sample_fps=5"
    keys += " preview_prompts=[] tensorboard=off lora.rank=2"
    options = "--clips", folder / "clips", "--name", "walk", "--model", flat_folder
    done = in_process.run(folder, "train", *options, *keys.split())
    assert done.returncode == 0, done.stderr
    return folder / "runs/walk"


def describe(folder: Path, *words: object) -> dict[str, Any]:
    done = in_process.run(folder, "info", "--json", *words)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def write_card(lora: Path, *words: object) -> ModelCard:
    done = in_process.run(lora.parent, "card", lora, "--overwrite", *words)
    assert done.returncode == 0, done.stderr
    return ModelCard.load(done.stdout.splitlines()[0])


def copy_lora(run: Path, file: Path, **changes: Any) -> Path:
    """Copy the run's LoRA with a changed record, or without a record."""
    with safe_open(run / "final" / LORA_WEIGHTS, "pt") as stored:
        metadata = stored.metadata()
    record = json.loads(metadata.pop(RECORD_KEY))
    metadata |= {RECORD_KEY: json.dumps(record | changes)} if changes else {}
    save_file(load_file(run / "final" / LORA_WEIGHTS), file, metadata)
    return file


@pytest.mark.parametrize("option", ["--model", "--lora"])
@pytest.mark.parametrize(
    ("path", "step"), [("final", 2), (f"final/{LORA_WEIGHTS}", 2), ("checkpoints/00000001", 1)]
)
def test_info_shows_the_record(
    run: Path, flat_folder: Path, option: str, path: str, step: int
) -> None:
    report = describe(run, option, path)
    expected = {"base": flat_folder.name, "step": step, "frames": 3, "width": 16, "ranks": [2]}
    assert report["lora"].items() >= expected.items()
    assert ("parts" in report) == (option == "--model" and step == 1)  # a checkpoint is a model too
    assert "16x16" in in_process.run(run, "info", option, path).stdout


def test_card_has_a_working_command_and_no_local_path(
    run: Path, flat_folder: Path, tmp_path: Path
) -> None:
    lora = shutil.copytree(run / "final", tmp_path / "walk/final")
    text = write_card(lora).text
    (command,) = (line for line in text.splitlines() if line.startswith("demo-t2v generate"))
    words = [{"BASE": flat_folder, "FOLDER": lora}.get(word, word) for word in shlex.split(command)]
    done = in_process.run(tmp_path, *words[1:], "--steps", 1, "--out", "videos")
    assert done.returncode == 0, done.stderr
    frames, fps = read_video(next((tmp_path / "videos").glob("*.mp4")))
    assert (frames.shape, fps) == ((3, 16, 16, 3), 5)

    manifest = tmp_path / "videos/manifest.jsonl"
    record = json.loads(manifest.read_text("utf-8").splitlines()[-1])
    record["settings"]["motion_word"] = [str(run / "token.safetensors")]
    manifest.write_text(json.dumps(record) + "\n")
    custom = {"type": "custom", "class": "a:B", "args": {"folder": str(run)}}
    config = tmp_path / "train.yaml"
    keys = yaml.safe_load(run.with_suffix(".yaml").read_bytes())
    config.write_text(json.dumps(keys | {"train_dataset": [keys["train_dataset"], custom]}))
    card = write_card(lora, "--samples", tmp_path / "videos", "--config", config)
    assert "# walk\n" in card.text
    assert "| 1 | your prompt |" in card.text
    assert "lora" in card.data.tags
    assert card.data.base_model is None
    for private in (run.parents[1].name, tmp_path.name, tmp_path.parent.name):
        assert private not in str(card)
    other = run / "checkpoints/00000001"
    refused = in_process.run(tmp_path, "card", other, "--samples", "videos")
    assert_one_line(refused, 2, "contains no videos generated")


@pytest.mark.slow
def test_examples_use_the_strength_of_the_samples(
    run: Path, flat_folder: Path, tmp_path: Path
) -> None:
    lora = shutil.copytree(run / "final", tmp_path / "lora")
    assert not re.search("strength|set_adapters", write_card(lora).text)
    options = "--model", flat_folder, "--lora", lora, "--lora-strength", 0.3, "--steps", 1
    assert in_process.run(tmp_path, "generate", "a car", *options, "--out", "out").returncode == 0
    shell, python = write_card(lora, "--samples", "out").text.split("```")[1::2]
    assert "--lora-strength 0.3" in shell
    for placeholder, folder in (("BASE", flat_folder), ("FOLDER", lora)):
        python = python.replace(placeholder, folder.as_posix())
    names: dict[str, Any] = {}
    exec(python.removeprefix("python").partition("video =")[0], names)
    layers = [layer for layer in names["pipe"].unet.modules() if hasattr(layer, "lora_A")]
    assert {round(x.scaling["lora"] * x.r["lora"] / x.lora_alpha["lora"], 6) for x in layers} == {
        0.3
    }


def test_run_folder_needs_a_current_export(run: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(run, tmp_path / "run")
    copy_lora(run, copy / "final" / LORA_WEIGHTS, step=1)
    refused = in_process.run(tmp_path, "card", "run")
    assert_one_line(refused, 2, "has trained further")
    for command, step in zip(re.findall("`demo-t2v (.+?)`", refused.stderr), (2, 1), strict=True):
        folder = command.partition(" ")[2].strip("'\"")
        assert f"| training step | {step} |" in write_card(tmp_path / folder).text
    shutil.rmtree(copy / "checkpoints/00000002")
    assert "| training step | 1 |" in write_card(copy).text


def test_card_links_a_base_on_the_hub(run: Path, tmp_path: Path) -> None:
    file = copy_lora(run, tmp_path / "walk.safetensors", base="Ryan-PR/DEMO")
    card = write_card(file, "--repo", "me/walk")
    assert (card.data.base_model, card.data["base_model_relation"]) == ("Ryan-PR/DEMO", "adapter")
    assert "--model Ryan-PR/DEMO --lora me/walk/walk.safetensors --height 16" in card.text
    assert "from_pretrained" not in card.text  # the official files must be converted first


def test_recorded_name_stays_text(run: Path, tmp_path: Path) -> None:
    text = write_card(copy_lora(run, tmp_path / LORA_WEIGHTS, base="<b>$(x)\n```")).text
    assert "<b>" not in text
    assert "--model BASE --lora FOLDER" in text


@pytest.mark.parametrize("kind", ["earlier", "invalid", "foreign"])
def test_lora_without_a_record_is_accepted(run: Path, tmp_path: Path, kind: str) -> None:
    file = copy_lora(
        run, tmp_path / "a.safetensors", **{"frames": "x"} if kind == "invalid" else {}
    )
    if kind == "foreign":
        matrices = {"down": torch.ones(2, 5), "up": torch.ones(5, 2)}
        save_file({f"blocks.0.q.lora_{k}.weight": w for k, w in matrices.items()}, file)
    report = describe(tmp_path, "--model", file)["lora"]
    assert (report["base"], report["step"], report["ranks"]) == (None, None, [2])
    card = write_card(file, "--base-model", "org/base")
    assert card.data.base_model == "org/base"
    assert "--model org/base --lora FOLDER/a.safetensors\n" in card.text


def test_corrupt_lora_is_refused(run: Path, tmp_path: Path) -> None:
    (tmp_path / LORA_WEIGHTS).write_bytes((run / "final" / LORA_WEIGHTS).read_bytes()[:-9])
    for command in (("info", "--model"), ("info", "--lora"), ("card",)):
        assert_one_line(in_process.run(tmp_path, *command, tmp_path), 2, LORA_WEIGHTS)
    assert not (tmp_path / "README.md").exists()
