"""Tests for `demo-t2v card`, which writes Hugging Face model cards."""

import json
import shutil
from html import escape
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt
from PIL import Image

from demo_t2v import DemoPipeline
from demo_t2v.evaluation.synthetic.score import (
    ScoreReport,
    SourceScores,
    VideoScore,
    read_report,
    save_report,
)
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.components import DTYPE
from demo_t2v.loaders.fingerprint import compute_fingerprint
from demo_t2v.visualization.grids import CAPTION_WIDTH, FRAME_HEIGHT, GAP
from helpers import in_process
from helpers.program import assert_one_line, slashes
from helpers.tiny_pipeline import make_tiny_pipeline

SPECIAL_CHARS = (
    'a car | <script>alert("1")</script> **falls** ![x](http://example.org/y.png) www.example `now`'
)


def scored(held_out: bool) -> VideoScore:
    """Build the score of a video in which nothing was recognized."""
    requested = ("a car falls", held_out, "car", "falls", "in the sky")
    return VideoScore("a", *requested, None, None, "at night", share=0.0, deviation=None)


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory, flat_folder: Path) -> Path:
    """A folder with a model, its generated videos, its scores and a training config."""
    folder = tmp_path_factory.mktemp("card")
    shutil.copytree(flat_folder, folder / "model")
    prompts = ({"prompt": text} for text in ("a fish falls, in the snow", SPECIAL_CHARS))
    (folder / "two.jsonl").write_text("\n".join(map(json.dumps, prompts)))
    args = ("--prompts", "two.jsonl", "--model", "model", "--steps", "1", "--device", "cpu")
    done = in_process.run(folder, "generate", *args, "--format", "png", "--out", "png")
    assert done.returncode == 0, done.stderr
    manifest = shutil.copytree(folder / "png", folder / "others") / "manifest.jsonl"
    manifest.write_text(manifest.read_text("utf-8").replace('"model_hash": "', '"model_hash": "0'))
    videos = [scored(False)] * 3 + [scored(True)] * 2
    subjects = [SourceScores(role, role, videos) for role in ("model", "base", "real clips")]
    save_report(ScoreReport(0, subjects), folder / "score.json")
    (folder / "train.yaml").write_text(
        "task: denoiser\nlog_dir: /home/somebody/runs\nautoencoder: a\nclip: b\nnum_steps: 7\n"
        "batch_size: 2\nlr: 1.0e-3\nlora: {rank: 4}\nbase: c\n"
        "train_dataset: [{type: webvid, csv_path: /home/somebody/c.csv, video_dir: d},\n"
        "  {type: sprites, clips: 16000}]\n"
    )
    return folder


def written(workspace: Path, *args: object) -> tuple[dict[str, Any], str]:
    """Write a card with the given options and return its front matter and text."""
    done = in_process.run(workspace, "card", "model", "--overwrite", *args)
    assert done.returncode == 0, done.stderr
    assert slashes(done.stdout).splitlines()[0] == "model/README.md"
    card = ModelCard.load(workspace / "model" / "README.md")
    metadata: dict[str, Any] = card.data.to_dict()
    return metadata, card.text


def test_card_without_options(workspace: Path) -> None:
    """The listed components must match `demo-t2v info`."""
    metadata, text = written(workspace)
    assert metadata == {
        "library_name": "diffusers",
        "pipeline_tag": "text-to-video",
        "tags": ["text-to-video", "diffusers", "demo-t2v"],
    }
    assert [line for line in text.splitlines() if line.startswith("#")] == ["# model", "## Usage"]
    assert "4 frames of 32x32 pixels in 3 steps with guidance scale 3." in text
    report = in_process.run(workspace, "info", "--model", "model", "--device", "cpu", "--json")
    for part in json.loads(report.stdout)["parts"]:
        assert f"| `{part['name']}` | {part['class']} | {part['parameters']:,} | " in text


def test_a_card_with_all_options(workspace: Path) -> None:
    metadata, text = written(
        workspace, "--repo", "somebody/fish", "--license", "cc-by-nc-4.0",
        "--base-model", "org/base",
        "--data", "Ten *home* videos.", "--config", "train.yaml", "--scores", "score.json",
        "--samples", "png",
    )  # fmt: skip
    assert (metadata["license"], metadata["base_model"]) == ("cc-by-nc-4.0", "org/base")
    headings = [line.lstrip("# ") for line in text.splitlines() if line.startswith("#")]
    assert headings == ["fish", "Samples", "Usage", "Training", "Evaluation", "License"]
    for part in (
        "--model somebody/fish",
        "Ten *home* videos.",
        "    num_steps: 7",
        "    train_dataset:\n    - type: webvid\n    - type: sprites\n",
        "| this model | trained pairs | 3 | 0.0% (0% to 56%) |",
        "| base model | held-out pairs | 2 |",
    ):
        assert part in text
    for part in ("somebody/runs", "c.csv", "real clips"):
        assert part not in text
    trained, held_out = metadata["model-index"][0]["results"]
    assert trained["metrics"][0] == {"type": "accuracy", "name": "motion right", "value": 0.0}
    assert held_out["dataset"]["split"] == "held-out pairs"


def test_samples_and_escaped_prompts(workspace: Path) -> None:
    _, text = written(workspace, "--samples", "png")
    with Image.open(workspace / "model" / "samples.png") as sheet:
        assert sheet.size == (CAPTION_WIDTH + 6 * (GAP + FRAME_HEIGHT), 2 * FRAME_HEIGHT + GAP)
        frames = sheet.convert("RGB").crop(
            (CAPTION_WIDTH + GAP, 0, CAPTION_WIDTH + GAP + FRAME_HEIGHT, FRAME_HEIGHT)
        )
        assert len(set(frames.get_flattened_data())) > 100
    assert "](samples.png)" in text
    assert "| 1 | a fish falls, in the snow | " in text
    page = MarkdownIt("gfm-like", {"linkify": False}).render(text)
    assert f"<td>{escape(SPECIAL_CHARS)}</td>" in page
    for address in ("http://example", "www.example"):  # these would become links
        assert address not in text


def test_score_report_round_trips(workspace: Path, tmp_path: Path) -> None:
    report = read_report(workspace / "score.json")
    save_report(report, tmp_path / "again.json")
    assert (tmp_path / "again.json").read_bytes() == (workspace / "score.json").read_bytes()


def test_cards_for_built_in_models(tmp_path: Path) -> None:
    folder = Path(shutil.copytree(BUILT_IN["sprites-base"], tmp_path / "base"))
    shutil.copytree(BUILT_IN["sprites"] / "vae", folder / "vae", dirs_exist_ok=True)
    index = folder / "model_index.json"
    defaults = {"negative_prompt": "ugly, <b>static"}
    index.write_text(json.dumps(json.loads(index.read_text("utf-8")) | defaults))
    done = in_process.run(tmp_path, "card", "base")
    assert (done.returncode, slashes(done.stdout)) == (0, "base/README.md\n"), done.stderr
    text = (folder / "README.md").read_text("utf-8")
    assert "a base model for DEMO" in text
    expected = (
        "in 8 steps with guidance scale 2.5 at noise levels from 0.3 to 1 and the negative prompt "
    )
    assert f"{expected}“ugly, \\<b\\>static”." in text
    assert_one_line(in_process.run(tmp_path, "card", "base"), 2, "README.md already exists")
    done = in_process.run(tmp_path, "card", BUILT_IN["sprites-fast"])
    assert_one_line(done, 2, "fast is a distilled model")


def test_scores_are_attributed_to_the_dataset_of_the_model(workspace: Path, tmp_path: Path) -> None:
    shutil.copytree(BUILT_IN["toys"], tmp_path / "model", copy_function=shutil.copyfile)
    metadata, _ = written(tmp_path, "--scores", workspace / "score.json")
    results = metadata["model-index"][0]["results"]
    assert {result["dataset"]["type"] for result in results} == {"demo-t2v-toys"}


@pytest.mark.parametrize(
    ("args", "parts"),
    [
        (("nowhere",), ["nowhere/model_index.json is missing"]),
        (("model", "--scores", "two.jsonl"), ["two.jsonl, line 2: Invalid JSON"]),
        (("model", "--scores", "none.json"), ["none.json cannot be read"]),
        (("model", "--samples", "model"), ["model ", "manifest.jsonl"]),
        (("model", "--samples", "others"), ["others", "no videos", "by model"]),
        (("model", "--config", "two.jsonl"), ["two.jsonl"]),
        (("model", "--license", "My Own"), ["--license must be", "'My Own'"]),
        (("model", "--repo", "fish"), ["--repo must be", "'fish'", "org/name"]),
        (("model", "--data", " "), ["--data is empty"]),
        (("model", "--prompt", " "), ["--prompt is empty"]),
    ],
)
def test_bad_input(workspace: Path, args: tuple[str, ...], parts: list[str]) -> None:
    (workspace / "model/README.md").write_text("mine")
    done = in_process.run(workspace, "card", *args, "--overwrite")
    assert_one_line(done, 2, *parts)
    assert (workspace / "model/README.md").read_text("utf-8") == "mine"


def test_card_hides_credentials(workspace: Path) -> None:
    (workspace / "custom.yaml").write_text(
        "task: denoiser\nbase: c\nlog_dir: run\nnum_steps: 7\nbatch_size: 2\nlr: 1.0e-3\n"
        "train_dataset:\n- type: custom\n  class: my_data:Clips\n"
        "  args: {token: hidden, urls: ['https://me:hidden@example.org'], labels: [{0: cat}]}\n"
    )
    _, text = written(workspace, "--config", "custom.yaml")
    assert "hidden" not in text
    assert "num_steps: 7" in text


@pytest.mark.parametrize("path", ["/home/alice/clips", "~alice/clips", r"C:\Users\alice\clips"])
def test_card_omits_paths_in_dataset_arguments(workspace: Path, path: str) -> None:
    (workspace / "paths.yaml").write_text(
        "task: denoiser\nbase: c\nlog_dir: run\nnum_steps: 7\nbatch_size: 2\nlr: 1.0e-3\n"
        "train_dataset:\n  type: custom\n  class: my_data:Clips\n"
        f"  args: {{folder: '{path}', more: ['{path}'], split: a/b}}\n"
    )
    _, text = written(workspace, "--config", "paths.yaml", "--overwrite")
    assert "alice" not in text
    assert "my_data:Clips" in text


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, 0),
        ({"model_hash": None}, 0),
        ({"model_hash": [1]}, 0),
        ({"model_hash": "0123"}, 2),
        ({"lora": "hop"}, 2),
    ],
)
@pytest.mark.parametrize("name", ["a.json", "model/eval/a.json"])  # changes the fingerprint
def test_scores_of_other_weights_are_refused(workspace, changes, code, name):
    settings = {"model_hash": compute_fingerprint(workspace / "model")} | changes
    subjects = [
        SourceScores("model", "a", [scored(False)], settings=settings),
        SourceScores("base", "b", [scored(False)], settings={"model_hash": "4567"}),
    ]
    file = workspace / name
    file.parent.mkdir(exist_ok=True)
    save_report(ScoreReport(0, subjects), file)
    done = in_process.run(workspace, "card", "model", "--overwrite", "--scores", name)
    file.unlink()
    assert done.returncode == code, done.stderr
    assert (name in slashes(done.stderr)) == bool(code)


@pytest.fixture(scope="module")
def scored_model(tmp_path_factory):
    """A folder with a float16 model whose UNet config omits a default, and the model's scores."""
    folder = tmp_path_factory.mktemp("scored")
    make_tiny_pipeline().to(torch.float16).save_pretrained(folder / "model")
    file = folder / "model/unet/config.json"
    config = json.loads(file.read_bytes())
    del config["patch_size"]
    file.write_text(json.dumps(config))
    options = ("--dataset", "sprites", "--trained", "1", "--held-out", "0", "--out", "score.json")
    done = in_process.run(folder, "evaluate", "synthetic", "--model", "model", *options)
    assert done.returncode == 0, done.stderr
    return folder


def nudge(network):
    """Change one weight by less than float16 can represent."""
    list(network.parameters())[-2].data.view(-1)[0] *= 1 + 1e-6


@pytest.mark.parametrize(
    ("change", "is_accepted"),
    [
        (lambda _: None, True),
        (lambda pipe: pipe("a frog", num_inference_steps=1), True),
        (lambda pipe: nudge(pipe.unet), False),
        (lambda pipe: nudge(pipe.motion_encoder), False),
        (lambda pipe: pipe.vae.register_to_config(scaling_factor=0.5), False),
        (lambda pipe: pipe.scheduler.register_to_config(beta_end=0.5), False),
        (lambda pipe: pipe.content_encoder.config.update({"hidden_act": "relu"}), False),
        (lambda pipe: setattr(pipe.tokenizer, "pad_token", pipe.tokenizer.bos_token), False),
        (lambda pipe: pipe.register_to_config(guidance_scale=1.5), False),
    ],
    ids=["same", "used", "unet", "encoder", "vae", "scheduler", "config", "tokenizer", "default"],
)
def test_scores_fit_a_saved_copy_unless_it_changed(scored_model, tmp_path, change, is_accepted):
    pipeline = DemoPipeline.from_pretrained(scored_model / "model", **{DTYPE: torch.float32})
    change(pipeline)
    pipeline.save_pretrained(tmp_path / "copy", max_shard_size="100KB")
    done = in_process.run(tmp_path, "card", "copy", "--scores", scored_model / "score.json")
    assert done.returncode == (0 if is_accepted else 2), done.stderr
    assert (tmp_path / "copy/README.md").exists() == is_accepted
    assert ("score.json" in done.stderr) != is_accepted


def test_scores_of_format_2_identify_the_model_by_its_files(scored_model, tmp_path):
    tree = json.loads((scored_model / "score.json").read_bytes())
    for subject in tree["subjects"]:
        del subject["content_hash"]
    (tmp_path / "old.json").write_text(json.dumps(tree | {"format": 2}))
    shutil.copytree(scored_model / "model", tmp_path / "model")
    metadata, _ = written(tmp_path, "--scores", "old.json")
    assert metadata["model-index"][0]["results"]
