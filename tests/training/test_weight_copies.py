"""Starting a run, exporting and merging a LoRA hold the model in RAM once, with exact weights."""

import math
import shutil
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from demo_t2v.config import load
from demo_t2v.models.state_dicts import is_finite
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.distributed.engines import make_engine
from demo_t2v.training.tasks import make_task
from demo_t2v.training.tasks.pretrained import make_denoiser
from demo_t2v.weights.checkpoint_pipeline import load_checkpoint
from helpers.live_bytes import LiveBytes

CONFIG = {
    "task": "denoiser", "log_dir": "run", "train_dataset": {"type": "sprites"}, "num_steps": 1,
    "batch_size": 1, "lr": 0.01, "text_motion_weight": 0, "regularization_weight": 0,
}  # fmt: skip
WEIGHTS = "unet/diffusion_pytorch_model.safetensors"


class HostBytes(LiveBytes):
    """Tracks the tensors that are allocated in RAM, as opposed to meta and mapped tensors."""

    def _storages(self, tree):
        storages = super()._storages(tree).items()
        return {key: s for key, s in storages if s.device.type == "cpu" and s.resizable()}


@pytest.fixture
def base(flat_folder, tmp_path):
    return shutil.copytree(flat_folder, tmp_path / "base")


def configure(base, *overrides):
    return load(AnyTrainConfig, None, overrides, CONFIG | {"base": base})


def store_as(file, *dtypes):
    """Rewrite a weight file, alternating between `dtypes`, and return its tensors."""
    tensors = {
        key: value.to(dtypes[number % len(dtypes)], copy=True)
        for number, (key, value) in enumerate(load_file(file).items())
    }
    save_file(tensors, file, {"format": "pt"})
    return tensors


def count_bytes(model):
    return sum(weight.nbytes for weight in model.parameters())


@pytest.mark.parametrize(
    "dtypes",
    [[torch.half], [torch.bfloat16], [torch.half, torch.float], [torch.half, torch.bfloat16]],
)
def test_run_starts_from_one_exact_copy(base, dtypes):
    stored = store_as(base / WEIGHTS, *dtypes)
    with HostBytes() as memory:
        unet = make_denoiser(configure(base), (4, 2, 8, 8))
    expected = {key: value.float() for key, value in stored.items()}
    torch.testing.assert_close(unet.state_dict(), expected, rtol=0, atol=0)
    assert len(dtypes) > 1 or memory.peak < 1.3 * count_bytes(unet)


@pytest.mark.parametrize("ema", ["null", "0.9"])
def test_export_holds_one_copy(base, monkeypatch, ema):
    config = configure(base, f"ema_decay={ema}")
    engine = make_engine(make_task(config), config)
    engine.wrap()
    monkeypatch.setattr(torch.Tensor, "cpu", torch.Tensor.clone)  # as from a GPU
    with HostBytes() as memory:
        engine.prepare_export()
    assert 1 <= memory.peak / count_bytes(engine.task.model) < 1.3


@pytest.mark.parametrize("kind", ["float32", "float16", "shared"])
def test_merge_holds_one_copy_and_changes_no_source(base, tmp_path, kind):
    file = base / WEIGHTS
    stored = store_as(file, torch.half if kind == "float16" else torch.float)
    if kind == "shared":
        by_shape = {value.shape: value for value in stored.values()}
        stored = {key: by_shape[value.shape] for key, value in stored.items()}
        file.unlink()
        file = file.with_suffix(".bin")
        torch.save(stored, file)
    content = file.read_bytes()
    task = make_task(configure(base, "lora={target: network, rank: 2, alpha: 3}"))
    lora = {k: torch.randn(v.shape) for k, v in task.model.named_parameters() if v.requires_grad}
    save_file(lora, tmp_path / "lora")
    checkpoint = SimpleNamespace(
        state=SimpleNamespace(model=task.describe_model()), files=[tmp_path / "lora"]
    )
    with HostBytes() as memory:
        unet = load_checkpoint(checkpoint, lambda _: base).unet
    for key, weight in unet.state_dict().items():
        expected = stored[key].float()
        up, down = (f"unet.{key.removesuffix('.weight')}.lora_{x}.default.weight" for x in "BA")
        if up in lora:
            update = lora[up].flatten(1) @ lora[down].flatten(1)
            expected = expected + 1.5 * update.view(weight.shape)
        assert torch.equal(weight, expected), key
    assert memory.peak < 1.5 * count_bytes(unet)
    assert file.read_bytes() == content


@pytest.mark.parametrize("dtype", [torch.half, torch.bfloat16, torch.float, torch.float8_e5m2])
def test_finiteness_check_is_exact(dtype):
    largest = torch.finfo(dtype).max
    for values in ([], [1, 2], [largest] * 4):
        assert is_finite(torch.tensor(values).to(dtype))
        for bad in ([math.nan], [math.inf], [-math.inf], [math.inf, -math.inf]):
            assert not is_finite(torch.tensor(values + bad).to(dtype))
