"""Tests for half-precision training on a GPU, and for features that are not finite."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from demo_t2v.core.errors import ClipError
from demo_t2v.loaders import fingerprint
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.training.data import features, frozen_encoder
from demo_t2v.training.distributed.base import PRECISIONS, LossModule, TrainingStopped
from demo_t2v.training.tasks import denoiser
from demo_t2v.training.trainer import train
from helpers.datasets import configure
from helpers.program import ENVIRONMENT, ON_GPU, ROOT, TIMEOUT, build_python_path, run
from helpers.reference_packages import needs_references
from helpers.stages import metrics, prepared_task
from helpers.systems import needs_sparse_files

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks")

TWO_LEVELS = ("model.block_out_channels=[8,8]", "model.attention=[true,false]")
FIRST_LAYERS = {
    "vae": "encoder.conv_in.weight",
    "clip": "vision_model.embeddings.patch_embedding.weight",
}


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Take the GPU's branches on the CPU."""
    monkeypatch.setattr(frozen_encoder, "is_cpu_training", lambda: False)
    monkeypatch.setattr(Tensor, "is_cpu", False)


def build(world: Path, folder: Path, precision: str, *overrides: str) -> Any:
    """Build a small uncached task."""
    defaults = ("latents=null", "num_frames=2", "train_dataset.clips=1", "model.dropout=0")
    config = configure(world, folder, "sprites", *defaults, "p_zero=0", *overrides)
    return prepared_task(config.model_copy(update={"mixed_precision": precision}))


def encode(task: Any, number: int = 0) -> dict[str, Tensor]:
    batch = task.encode_batch_frames(task.batch(range(number, number + 1)))
    return {"vae": batch.latents, "clip": batch.image}


def compute_loss(task: Any) -> Tensor:
    module = LossModule(task, torch.device("cpu"), PRECISIONS[task.config.mixed_precision])
    return module.train()(task.batch(range(1)))[0]


def scale_first_layer(world: Path, folder: Path, model: str, factor: float) -> Path:
    """Copy the models, and scale a layer whose output is normalized afterwards."""
    copy = Path(shutil.copytree(world, folder / "models"))
    (file,) = (world / model).glob("*.safetensors")
    weights = load_file(file)
    weights[FIRST_LAYERS[model]] = weights[FIRST_LAYERS[model]] * factor
    save_file(weights, copy / model / file.name, {"format": "pt"})
    return copy


@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize("option", ["seed=0", "sample_latents=true", "encode_in_step=true"])
def test_fp16_features_differ_by_rounding(world: Path, tmp_path: Path, option: str) -> None:
    half, full = (encode(build(world, tmp_path, kind, option)) for kind in ("fp16", "no"))
    for name, expected in full.items():
        assert 0 < (half[name] - expected).norm() / expected.norm() < 1e-2


@pytest.mark.parametrize("case", ["cpu", "bf16", "cached"])
def test_other_runs_encode_in_fp32(
    world: Path, tmp_path: Path, request: pytest.FixtureRequest, case: str
) -> None:
    expected = encode(build(world, tmp_path, "no"))
    if case != "cpu":
        request.getfixturevalue("gpu")
    cache = [f"latents={tmp_path / 'cache'}"] * (case == "cached")
    task = build(world, tmp_path, "bf16" if case == "bf16" else "fp16", *cache)
    torch.testing.assert_close(encode(task), expected, rtol=0, atol=0)


@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("clip", ""),
        ("vae", ""),
        pytest.param("vae", "sample_latents=true", marks=pytest.mark.slow),
        ("vae", "sample_latents=true encode_in_step=true"),
    ],
)
def test_overflow_warns_once_and_gives_the_fp32_features(
    world: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, model: str, options: str
) -> None:
    models = scale_first_layer(world, tmp_path, model, 1e6)
    half, full = (build(models, tmp_path, kind, *options.split()) for kind in ("fp16", "no"))
    for number in range(2):
        assert torch.equal(encode(half, number)[model], encode(full, number)[model])
    (warning,) = (line for line in caplog.messages if "fp16" in line)
    assert model.upper() in warning


@pytest.mark.parametrize(("model", "feature"), [("vae", "latents"), ("clip", "image")])
def test_nan_features_reach_neither_the_cache_nor_the_weights(
    world: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, model: str, feature: str
) -> None:
    models = scale_first_layer(world, tmp_path, model, float("nan"))
    with pytest.raises(ClipError, match=f"`{feature}` feature of clip .* cannot be cached"):
        build(models, tmp_path, "no", f"latents={tmp_path / 'cache'}")
    assert not list((tmp_path / "cache").glob("*.safetensors"))
    task = build(models, tmp_path, "no", "num_steps=1")
    with pytest.raises(TrainingStopped, match="not finite"):
        list(train(task, task.config))
    assert f"`{feature}` feature of clip" in caplog.text
    assert all(weight.isfinite().all() for weight in task.model.parameters())


def test_feature_beyond_the_range_of_float16_is_not_cached() -> None:
    large = features.FeatureSpec("flow", "", lambda: lambda _: torch.tensor([1e5]))
    with pytest.raises(ClipError, match=r"clip a\.mp4"):
        features.FeatureExtractor([large], for_cache=True)(mock.Mock(key="a.mp4"), ["flow"])


@pytest.mark.parametrize("case", ["fp16", "bf16", "cpu", "one fp32 layer"])
def test_unet_skips_autocast_only_with_fp16_weights_on_a_gpu(
    world: Path, tmp_path: Path, request: pytest.FixtureRequest, case: str
) -> None:
    if case != "cpu":
        request.getfixturevalue("gpu")
    precision = "bf16" if case == "bf16" else "fp16"
    task = build(world, tmp_path, precision, "text_motion_weight=1e-3")
    task.unet.enable_gradient_checkpointing()
    expected = task.loss(task.batch(range(1)))[0]
    task.model.to(PRECISIONS[precision])  # as DeepSpeed does
    if case == "one fp32 layer":
        task.unet.conv_out.float()
    autocast, maps = [], []
    task.unet.mid_block.resnets[0].register_forward_pre_hook(
        lambda *_: autocast.append(torch.is_autocast_enabled("cpu"))
    )
    task.unet.register_forward_hook(lambda _, __, output: maps.extend(output.eot_attention))
    loss = compute_loss(task)
    loss.backward()
    assert autocast == [case != "fp16"] * 2  # the forward pass and its recomputation
    assert maps[0].dtype == (torch.half if case == "cpu" else torch.float32)
    assert loss.item() == pytest.approx(expected.item(), rel=3e-2)


class CountingRaft(nn.Module):
    calls = 0

    def forward(self, first: Tensor, second: Tensor) -> list[Tensor]:
        self.calls += 1
        return [(second - first)[:, :2]]


@pytest.mark.slow
@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize(
    "case",
    [
        *("recipe", "fp32 weights", "overflow", "raft_large", "latents={}"),
        *("regularization_weight=0", "encode_in_step=true", "resolution=16"),
    ],
)
def test_raft_runs_once_only_if_half_precision_frees_the_memory(
    world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    raft = Raft(network=CountingRaft())
    raft.large = case == "raft_large"
    monkeypatch.setattr(denoiser, "make_flow_estimator", lambda _: raft)
    monkeypatch.setattr(denoiser, "_OFFICIAL_CLIP_PIXELS", 2 * 32 * 32)
    models = scale_first_layer(world, tmp_path, "vae", 1e6) if case == "overflow" else world
    options = [case.format(tmp_path / "cache")] * ("=" in case)
    task = build(models, tmp_path, "fp16", *TWO_LEVELS, *options)
    if case != "fp32 weights":
        task.model.half()
    assert compute_loss(task).isfinite()
    assert raft.network.calls == (1 if case == "recipe" else 2)


@pytest.mark.slow
def test_cli_trains_on_the_gpu_with_a_vae_that_overflows(world: Path, tmp_path: Path) -> None:
    config = configure(scale_first_layer(world, tmp_path, "vae", 1e6), tmp_path)
    options = ("latents=null", "mixed_precision=fp16", "num_steps=4", "tensorboard=off")
    options += ("model.motion=false", "model.temporal=false", "stills=true")
    done = run(tmp_path, "train", "--config", "train.yaml", *options, command=ON_GPU)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("overflowed in fp16") == 1
    assert "loss" in metrics(config.log_dir)[-1]


@needs_references
@needs_sparse_files
@pytest.mark.extended
def test_official_recipe_stays_within_its_operation_budget() -> None:
    done = subprocess.run(
        [sys.executable, "scripts/gpu/recipe_operations.py"],
        cwd=ROOT,
        env=ENVIRONMENT
        | {"PYTHONPATH": build_python_path(ROOT / "tests/helpers/torchvision_on_cpu")},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    rows = [line.replace(",", "").split("|")[2:-1] for line in done.stdout.splitlines()[1:3]]
    operations, _, gigabytes, peak = (sum(map(float, pair)) for pair in zip(*rows, strict=True))
    assert operations <= 22_000
    assert gigabytes <= 560
    assert peak <= 10.5


def test_model_hash_keeps_its_value_and_reads_large_weights_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(fingerprint, "_MIN_CACHED_BYTES", 1)
    monkeypatch.setattr(fingerprint, "_MIN_AGE_SECONDS", -1)
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    with mock.patch.object(fingerprint, "hash_path", wraps=fingerprint.hash_path) as read:
        assert {features.hash_model_folder(tmp_path) for _ in range(2)} == {"e8f0525d4efc0878"}
    assert read.call_count == 1
