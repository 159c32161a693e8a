"""Tests for training a LoRA on a frozen base model."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.base_model import CUSTOM, get_public_base_name, read_base_model
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.lora_record import read_lora_record
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.trainer import train
from helpers import in_process, stages
from helpers.pipelines import changed, latents_of, load_saved
from helpers.program import ENVIRONMENT, TIMEOUT, assert_one_line, free_port
from helpers.systems import needs_launcher
from helpers.tiny_networks import FLAT, tiny_unet
from helpers.tiny_training import TORCHRUN

pytestmark = pytest.mark.usefixtures("quick_models")


@pytest.fixture(scope="module")
def base(flat_folder: Path) -> Path:
    return flat_folder


def adapter_stage(base: Path, folder: Path, name: str, *overrides: str) -> Any:
    """Configure four steps of LoRA training on `base`, with a checkpoint every two."""
    times = {"num_steps": 4, "save_ckp_interval": 2, "ema_decay": 0.5, "log_interval": 1}
    stage = {**stages.DENOISER, **times, "model": {}, "regularization_weight": 0}
    stage |= {"text_motion_weight": 0}
    stage |= {"train_dataset": {"type": "sprites", "clips": 2}, "lora": {"rank": 2, "alpha": 5}}
    stage |= dict.fromkeys(("base", "clip", "autoencoder"), str(base)) | {"latents": None}
    return stages.load(folder, stage, name, *overrides)


def test_only_the_lora_is_trained_and_resumes_bit_exactly(base: Path, tmp_path: Path) -> None:
    whole = adapter_stage(base, tmp_path, "whole")
    task = stages.prepared_task(whole)
    layers = [layer for layer in task.model.modules() if hasattr(layer, "lora_A")]
    assert {layer.scaling["default"] for layer in layers} == {5 / 2}
    start = {name: weight.clone() for name, weight in task.model.state_dict().items()}
    list(train(task, whole))
    updated = {
        name for name, w in task.model.state_dict().items() if not torch.equal(start[name], w)
    }
    assert updated == {name for name in start if ".lora_" in name}
    assert {name.partition(".")[0] for name in updated} == {"unet", "motion_encoder"}
    assert [file.name for file in (whole.log_dir / "final").iterdir()] == [LORA_WEIGHTS]
    stored = load_file(whole.log_dir / "checkpoints/00000004/weights.safetensors")
    assert stored.keys() == updated

    checkpoint = whole.log_dir / "checkpoints/00000004" / LORA_WEIGHTS
    assert checkpoint.read_bytes() == (whole.log_dir / "final" / LORA_WEIGHTS).read_bytes()

    stages.assert_resumes(adapter_stage(base, tmp_path, "parts"), whole)

    pipeline = load_saved(base)
    before = latents_of(pipeline)
    pipeline.load_lora_weights(whole.log_dir / "final")
    assert torch.equal(latents_of(pipeline), latents_of(task.build_pipeline()))
    assert not torch.equal(latents_of(pipeline), before)


def test_lora_records_its_training_without_local_paths(base: Path, tmp_path: Path) -> None:
    config = adapter_stage(base, tmp_path, "run")
    list(train(stages.prepared_task(config), config))
    for folder, step in (("checkpoints/00000002", 2), ("final", 4)):
        file = config.log_dir / folder / LORA_WEIGHTS
        record = read_lora_record(file)
        assert (record.base, record.step, record.frames) == (base.name, step, config.num_frames)
        assert (record.height, record.width) == (config.resolution, config.resolution)
        assert read_base_model(file).name == CUSTOM
        assert base.parent.name.encode() not in file.read_bytes()
    state = json.loads((config.log_dir / "checkpoints/00000004/state.json").read_bytes())
    assert record.base_fingerprint == state["sources"]["base"]["fingerprint"]


@pytest.mark.parametrize(
    ("name", "folder", "expected"),
    [
        ("sprites", BUILT_IN["sprites"], "sprites"),
        ("Ryan-PR/DEMO", "/cache/demo-t2v/0123", "Ryan-PR/DEMO"),
        ("org/model", "/cache/hub/models--org--model/snapshots/0123", "org/model"),
        ("alice/model", "alice/model", "model"),
        ("/data/alice/walk/final", "/data/alice/walk/final", "walk"),
        ("/data/alice/walk/checkpoints/00000100", "/cache/demo-t2v/0123", "walk"),
        ("/data/alice/a.pth,/data/alice/b.pth", "/cache/demo-t2v/0123", "a.pth,b.pth"),
        ("/home/alice/final", "/home/alice/final", "final"),
    ],
)
def test_base_is_named_without_its_path(name: str, folder: str, expected: str) -> None:
    assert get_public_base_name(Path(name), Path(folder)) == expected


def test_lora_can_start_from_a_pretrained_lora(base: Path, tmp_path: Path) -> None:
    """The layers, rank and alpha must match."""
    first = adapter_stage(base, tmp_path, "first", "num_steps=1", "warmup_steps=0")
    list(train(stages.prepared_task(first), first))
    start = f"lora.pretrained={first.log_dir}/final"
    stages.prepared_task(adapter_stage(base, tmp_path, "second", start)).export(tmp_path)
    ours, theirs = (load_file(at / LORA_WEIGHTS) for at in (tmp_path, first.log_dir / "final"))
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[name], theirs[name]) for name in ours)
    for override, message in (
        ("lora.rank=3", r"lora\.pretrained`\) has rank 2, but .* 3\. Set `lora\.rank: 2`"),
        ("lora.alpha=2", "alpha 5.* 2.*`lora.alpha: 5`"),
        ("lora.target=network", "with target motion, but .* network. Set `lora.target: motion`"),
        (f"lora.pretrained={tmp_path}/none", "none"),
    ):
        with pytest.raises(UserError, match=message):
            stages.prepared_task(adapter_stage(base, tmp_path, "other", start, override))


def test_lora_of_a_pruned_checkpoint_remains_readable(base: Path, tmp_path: Path) -> None:
    """It is kept until the next checkpoint, because another process may be about to load it."""
    often = ("save_ckp_interval=1", "keep_last=1", "num_steps=3")
    config = adapter_stage(base, tmp_path, "often", *often)
    for line in train(stages.prepared_task(config), config):
        step, saved = int(line["step"]), config.log_dir / "checkpoints"
        there = [folder.name for folder in sorted(saved.iterdir())]
        assert there == [f"{number:08}" for number in (step - 1, step) if number]
        assert find_lora_file(saved / there[0]).is_file()
    assert {file.name for file in (saved / there[0]).iterdir()} == {LORA_WEIGHTS, ".pruned"}


@pytest.mark.slow
def test_identical_lora_file_is_not_rewritten(base: Path, tmp_path: Path) -> None:
    """Older versions wrote metadata in random order, and manifests identify a LoRA by its hash."""
    config = adapter_stage(base, tmp_path, "again", "num_steps=1", "warmup_steps=0")
    stages.run(config)
    file = config.log_dir / "final" / LORA_WEIGHTS
    size = int.from_bytes(file.read_bytes()[:8], "little")
    header = json.loads(file.read_bytes()[8 : 8 + size])
    header["__metadata__"] = dict(reversed(header["__metadata__"].items()))
    text = json.dumps(header, separators=(",", ":")).encode().ljust(size)
    reordered = file.read_bytes()[:8] + text + file.read_bytes()[8 + size :]
    file.write_bytes(reordered)
    stages.run(config)
    assert file.read_bytes() == reordered
    for damaged in (reordered[:-1] + b"1", reordered[:99], b""):
        file.write_bytes(damaged)
        stages.run(config)
        assert file.read_bytes()[8 + size :] == reordered[8 + size :]


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("base=null", "lora: .*`base`"),
        ("freeze_unet=true", "lora: .*`freeze_unet`"),
        ("stop_grad_index=1", "lora: .*`stop_grad_index`"),
        ("pretrained_motion_encoder=a", "lora: .*`pretrained_motion_encoder`"),
    ],
)
def test_options_incompatible_with_lora_are_rejected(
    tmp_path: Path, override: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        adapter_stage(tmp_path, tmp_path, "adapter", override)


def test_motion_losses_are_rejected_for_single_frames(base: Path, tmp_path: Path) -> None:
    adapter_stage(base, tmp_path, "still")
    for key, args in (
        ("video_motion_weight", "train stills=true"),
        ("text_motion_weight", "train num_frames=1 video_motion_weight=0 text_motion_weight=0.1"),
        ("video_motion_weight", "data encode num_frames=1 latents=new"),
    ):
        done = in_process.run(tmp_path, *args.split(), "--config", "still.yaml")
        assert_one_line(done, 2, f"`{key}`", "single frames")
    assert {file.name for file in tmp_path.iterdir()} == {"still.yaml"}


def test_frozen_weights_are_stored_in_bf16_under_mixed_precision(
    base: Path, tmp_path: Path
) -> None:
    """The loss equals the loss with float32 weights, which autocast would round anyway."""
    task = stages.prepared_task(adapter_stage(base, tmp_path, "half", "mixed_precision=bf16"))
    task.model.eval()
    bf16_weights = [weight for weight in task.model.parameters() if weight.dtype == torch.bfloat16]
    assert len(bf16_weights) > 50
    batch = task.batch(range(2))
    with torch.autocast("cpu", torch.bfloat16):
        loss = task.loss(batch)[0]
        for weight in bf16_weights:
            weight.data = weight.data.float()
        assert task.loss(batch)[0] == loss


@pytest.mark.parametrize("word", ["stills=true", "num_frames=1"])
def test_lora_trains_on_single_frames(base: Path, tmp_path: Path, word: str) -> None:
    single = ("video_motion_weight=0", "num_steps=1", "warmup_steps=0", word)
    (line,) = stages.run(adapter_stage(base, tmp_path, "single", *single))
    assert line["step"] == 1


def test_base_without_motion_branch_rejects_motion_lora(
    tiny_pipeline: DemoPipeline, tmp_path: Path
) -> None:
    still = tmp_path / "still"
    unet = tiny_unet(motion=False, **FLAT)
    changed(tiny_pipeline, unet=unet, motion_encoder=None).save_pretrained(still)
    with pytest.raises(UserError, match=r"required by `lora\.target: motion`"):
        stages.prepared_task(adapter_stage(still, tmp_path, "motion"))
    with pytest.raises(ConfigError, match=r"has no motion branch.* `model.motion: true`"):
        stages.prepared_task(adapter_stage(still, tmp_path, "motion", "model={motion: true}"))
    task = stages.prepared_task(adapter_stage(still, tmp_path, "all", "lora={target: all}"))
    trained = [name for name, weight in task.model.named_parameters() if weight.requires_grad]
    assert {(name.partition(".")[0], ".lora_" in name) for name in trained} == {("unet", True)}


@needs_launcher
@pytest.mark.slow
def test_two_processes_match_one_process(base: Path, tmp_path: Path) -> None:
    same = ("model={dropout: 0}", "num_steps=2", "train_dataset.clips=5", "validation_clips=3")
    one, two = (adapter_stage(base, tmp_path, name, *same) for name in ("one", "two"))
    args = [*TORCHRUN, str(free_port()), "-m", "demo_t2v", "train", "--config", "two.yaml", *same]
    done = subprocess.run(
        args, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT
    )
    assert done.returncode == 0, done.stderr
    stages.run(one)
    for ours, theirs in zip(stages.metrics(two.log_dir), stages.metrics(one.log_dir), strict=True):
        assert ours == pytest.approx(theirs, rel=1e-3)
