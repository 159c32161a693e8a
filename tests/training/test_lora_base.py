"""Which base model a LoRA run uses, and what it prints if that model is unsuitable."""

import json
import re
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from PIL import Image
from safetensors.torch import save_file

from demo_t2v.cli import training_display
from demo_t2v.config import load
from demo_t2v.core.errors import UserError
from demo_t2v.training.config import DenoiserTrainConfig, resolve_models
from demo_t2v.training.networks import has_motion_branch
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.provenance import fingerprint_sources
from demo_t2v.training.run import RunListener
from demo_t2v.training.settings import RunRequest
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.http_server import refuse
from helpers.hub import hub_at
from helpers.program import assert_one_line
from helpers.released_checkout import write_models

CONFIG = {
    "task": "denoiser",
    "log_dir": "run",
    "base": "models/modelscopet2v",
    "train_dataset": {"type": "sprites"},
    "lora": {"target": "network"},
    "num_steps": 1,
    "batch_size": 1,
    "lr": 1e-3,
}
STATE = {"progress": {"step": 1}, "kind": "torch", "processes": 1, "optimizer": "adamw"}
STATE |= {"averaged_steps": 0, "scaler": {}}
NEED_A_BRANCH = [
    "model.motion=true",
    "lora.target=motion",
    "p_motion_off=0.1",
    "lora.pretrained=motion_attentions.safetensors",
]


@pytest.fixture(scope="module", autouse=True)
def _checkout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("checkout")
    write_models(folder / "models")
    for layer in ("attentions", "motion_attentions"):
        tensors = {f"unet.mid_block.{layer}.0.proj_in.lora_A.weight": torch.zeros(1)}
        save_file(tensors, folder / f"{layer}.safetensors")
    with pytest.MonkeyPatch.context() as patch, refuse() as address, hub_at(address, folder):
        patch.chdir(folder)
        yield


def configure(*overrides: str) -> DenoiserTrainConfig:
    return load(DenoiserTrainConfig, None, overrides, CONFIG)


@pytest.mark.slow
@pytest.mark.parametrize(
    "override", ["lora.target=all", "lora.pretrained=attentions.safetensors", "flow=raft"]
)
def test_lora_trains_on_the_model_that_generation_uses(override: str) -> None:
    assert prepare_config(configure(override)).base == resolve(CONFIG["base"]).folder


@pytest.mark.slow
@pytest.mark.parametrize("override", [*NEED_A_BRANCH, "lora=null"])
def test_branch_is_added_if_the_run_needs_it(override: str) -> None:
    assert has_motion_branch(prepare_config(configure(override)))


@pytest.mark.slow
def test_warning_names_the_override_that_restores_a_motion_loss(caplog) -> None:
    prepare_config(configure())
    prepare_config(configure("video_motion_weight=1", "model.motion=true"))
    assert "ignores" not in caplog.text
    prepare_config(configure("video_motion_weight=1"))
    assert re.search(r"ignores `video_motion_weight`.* `model.motion=true`\.", caplog.text)


@pytest.mark.slow
def test_resumed_run_follows_its_checkpoint(tmp_path: Path) -> None:
    plain = resolve_models(configure())
    added = resolve_models(configure("model.motion=true"))
    file = tmp_path / "checkpoints/00000001/state.json"
    file.parent.mkdir(parents=True)
    config = configure(f"log_dir={tmp_path}")
    file.write_text(json.dumps(STATE))  # before version 0.6
    assert resolve_models(config).base == added.base
    assert resolve_models(config, "none").base == plain.base
    for used, motion in ((added, True), (added, False), (plain, False)):
        sources = {"base": asdict(fingerprint_sources(used)["base"])}
        model = {"lora_scale": 1, "unet": {"motion": motion}}
        file.write_text(json.dumps(STATE | {"sources": sources, "model": model}))
        assert resolve_models(config).base == used.base
    with pytest.raises(UserError, match=r"has no motion branch.* `--resume none`"):
        resolve_models(configure("model.motion=true"), file.parent)


@pytest.mark.parametrize(
    "overrides",
    [
        *([item] for item in NEED_A_BRANCH),
        NEED_A_BRANCH,
        ["base=sprites", "model.motion=false", "lora.target=motion"],
    ],
)
def test_missing_branch_is_refused_with_overrides_that_work(overrides: list[str]) -> None:
    with pytest.raises(UserError, match="motion branch") as error:
        prepare_config(configure("base=sprites-base", *overrides))
    (fix,) = re.findall("Append `(.*?)`", str(error.value))
    prepare_config(configure("base=sprites-base", *overrides, *fix.split()))


@pytest.mark.parametrize("key", ["base", "clip"])
def test_diffusers_folder_must_be_converted(key: str) -> None:
    Path("ms 1.7b").mkdir(exist_ok=True)
    Path("ms 1.7b/model_index.json").write_text('{"_class_name": "TextToVideoSDPipeline"}')
    with pytest.raises(UserError, match=r"`demo-t2v convert .ms 1\.7b. FOLDER`"):
        prepare_config(configure("base=sprites", "resolution=64", f"{key}=ms 1.7b"))


def test_hub_id_points_to_the_downloaded_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = "ali-vilab/modelscope-damo-text-to-video-synthesis"
    with pytest.raises(UserError, match=r"already in models/demo.* `--model models/demo`"):
        resolve("Ryan-PR/DEMO")
    with pytest.raises(UserError, match="`base=models/modelscopet2v`"):
        prepare_config(configure(f"base={base}"))
    monkeypatch.chdir(tmp_path)
    Path("models/modelscopet2v").mkdir(parents=True)
    Path("models/modelscopet2v/open_clip_pytorch_model.bin").touch()
    with pytest.raises(UserError, match="`demo-t2v download base --to models`"):
        resolve(base)


@pytest.fixture
def _skip_training(monkeypatch: pytest.MonkeyPatch) -> None:
    def prepare(request: RunRequest, _: object, listener: RunListener) -> list[object]:
        listener.on_prepared(resolve_models(request.config))
        listener.on_steps_ahead()
        return []

    monkeypatch.setattr(training_display, "train_stage", prepare)


@pytest.mark.usefixtures("_skip_training")
@pytest.mark.parametrize(("previews", "prompt"), [("[]", "frog"), ("[dog]", "dog")])
def test_printed_prompt_is_a_preview_prompt_or_a_caption(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], previews: str, prompt: str
) -> None:
    for name, caption in (("a", "- a cat"), ("b", "frog")):
        Image.new("RGB", (64, 64)).save(tmp_path / f"{name}.png")
        (tmp_path / f"{name}.txt").write_text(caption, "utf-8")
    dataset = ("train_dataset.type=folder", f"train_dataset.folder={tmp_path}")
    config = configure("base=sprites", "num_frames=1", f"preview_prompts={previews}", *dataset)
    training_display.show_training(RunRequest.from_config(config), tmp_path, Path("run.yaml"), None)
    assert f"demo-t2v generate {prompt} --model" in capsys.readouterr().err


@pytest.mark.usefixtures("_skip_training")
@pytest.mark.parametrize(
    ("override", "options"),
    [
        ("num_frames=16", ""),
        ("num_frames=1", ""),
        ("resolution=32", " --height 32 --width 32"),
        ("num_frames=24", " --frames 24 --window-frames 24"),
        ("model.motion=false", " --motion-strength 0"),
        ("guidance_scale=1.25", " --guidance 1.25"),
    ],
)
def test_printed_command_has_the_training_settings(
    capsys: pytest.CaptureFixture[str], override: str, options: str
) -> None:
    config = configure("base=sprites", override)
    training_display.show_training(RunRequest.from_config(config), None, Path("run.yaml"), None)
    assert capsys.readouterr().err.endswith(f"--model sprites --lora run/final{options}\n")


@pytest.mark.slow
@pytest.mark.usefixtures("_skip_training")
def test_old_run_that_removed_the_added_branch_prints_the_original_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "checkpoints/00000001/state.json"
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps(STATE))
    config = configure(f"log_dir={tmp_path}", "model.motion=false")
    training_display.show_training(RunRequest.from_config(config), None, Path("run.yaml"), None)
    printed = capsys.readouterr().err
    assert "--model models/modelscopet2v --lora" in printed
    assert "--motion-strength" not in printed


@pytest.mark.slow
def test_new_lora_with_added_weights_is_refused_but_an_existing_run_resumes(
    tmp_path, flat_folder, monkeypatch, caplog
) -> None:
    config = CONFIG | {"base": str(flat_folder), "num_frames": 2, "tensorboard": None}
    config |= {"regularization_weight": 0, "text_motion_weight": 0}
    config |= {"train_dataset": {"type": "sprites", "clips": 2}}
    (tmp_path / "a.yaml").write_text(json.dumps(config), "utf-8")
    train = partial(in_process.run, tmp_path, "train", "--config", "a.yaml")
    deeper = "model.layers_per_block=2"
    assert_one_line(train(deeper), 2, "without `model.layers_per_block`", "without `lora`")
    assert not (tmp_path / "run").exists()
    assert train(deeper, "lora=null", "log_dir=full").returncode == 0
    assert train("model.dropout=0.2", "log_dir=dropout").returncode == 0
    with monkeypatch.context() as patch:  # as in version 0.15
        patch.setattr("demo_t2v.training.preflight.check_lora_adds_no_weights", Mock())
        assert train(deeper).returncode == 0
    assert train(deeper, "num_steps=2").returncode == 0
    assert "Start a new run without `model.layers_per_block`" in caplog.text
    assert (tmp_path / "run/checkpoints/00000002").is_dir()
    assert train(deeper, "--resume", "none").returncode == 2
