"""Tests for Muon against its definition, and for its AdamW fallback against PyTorch."""

from copy import deepcopy
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode

from demo_t2v.training.config import TrainConfig
from demo_t2v.training.muon import Muon, orthogonalize
from demo_t2v.training.optimizers import make_optimizer


@given(st.integers(1, 24), st.integers(1, 24), st.integers(0, 10_000))
@settings(max_examples=40)
def test_orthogonalization_maps_singular_values_to_about_one(
    rows: int, columns: int, seed: int
) -> None:
    matrix = torch.randn(rows, columns, generator=torch.Generator().manual_seed(seed))
    left, values, right = torch.linalg.svd(matrix, full_matrices=False)
    kept = values > 0.03 * values.max()  # five iterations cannot amplify tiny values enough
    stretched = left.T @ orthogonalize(matrix[None])[0] @ right.T  # same singular vectors
    assert_close(stretched, torch.diag(stretched.diagonal()), atol=1e-3, rtol=0)
    assert (stretched.diagonal()[kept] > 0.5).all()
    assert (stretched.diagonal() < 1.3).all()


def test_update_has_adamw_rms_and_descends() -> None:
    weight = nn.Parameter(torch.zeros(32, 8, 2, 2))  # a convolution: a matrix (32, 32)
    weight.grad = torch.randn(weight.shape) * 1e-4
    Muon([{"params": [weight], "matrices": True}], lr=0.5, weight_decay=0.0).step()
    assert weight.square().mean().sqrt().item() == pytest.approx(0.1, rel=0.2)  # 0.2 lr
    assert (weight * weight.grad).sum() < 0


def test_bf16_training_orthogonalizes_in_bf16(tmp_path: Path) -> None:
    gradient = torch.randn(32, 48, generator=torch.Generator().manual_seed(0))

    def step(precision: str) -> Tensor:
        network = nn.Linear(48, 32, bias=False)
        nn.init.zeros_(network.weight)
        network.weight.grad = gradient.clone()
        settings = {"log_dir": tmp_path, "num_steps": 1, "batch_size": 1, "lr": 1.0}
        config = TrainConfig(**settings, optimizer="muon", mixed_precision=precision)
        make_optimizer(network, [{"params": [network.weight]}], config).step()
        return network.weight.detach()

    exact, rounded = step("no"), step("bf16")
    assert not torch.equal(rounded, exact)
    assert torch.equal(step("fp16"), exact)
    assert_close(rounded, exact, atol=0.02, rtol=0)  # the update's RMS is 0.2


def test_non_matrix_parameters_match_adamw() -> None:
    ours, theirs = nn.Parameter(torch.ones(7)), nn.Parameter(torch.ones(7))
    options = {"lr": 0.01, "weight_decay": 0.1, "betas": (0.8, 0.95), "eps": 1e-3}
    muon = Muon([{"params": [ours]}], **options)
    adamw = torch.optim.AdamW([theirs], **options)
    for _ in range(5):
        ours.grad = torch.randn(7)
        theirs.grad = ours.grad.clone()
        muon.step()
        adamw.step()
    assert_close(ours, theirs)


def make_nearly_rank_one_matrix() -> Tensor:
    return (torch.randn(96, 1) ** 3 * torch.randn(1, 288) + 0.01 * torch.randn(96, 288))[None]


def test_autocast_does_not_change_the_orthogonalization() -> None:
    matrix = make_nearly_rank_one_matrix()
    with torch.autocast("cpu", torch.bfloat16):
        result = orthogonalize(matrix)
    assert torch.equal(result, orthogonalize(matrix))


class Tf32(TorchDispatchMode):
    """Rounds the factors of matrix products to 10 mantissa bits, and records their shapes."""

    def __init__(self):
        super().__init__()
        self.shapes = []

    def __torch_dispatch__(self, function, _types, args=(), kwargs=None):
        if function.overloadpacket.__name__ in ("bmm", "baddbmm"):
            self.shapes.append(args[-1].shape[1:])
            bits = [(x.contiguous().view(torch.int32) + 0x1000) & ~0x1FFF for x in args[-2:]]
            args = (*args[:-2], *(x.view(torch.float32) for x in bits))
        return function(*args, **kwargs or {})


def test_tf32_does_not_enlarge_the_update(request: pytest.FixtureRequest) -> None:
    matrix = make_nearly_rank_one_matrix()
    request.addfinalizer(lambda: torch.set_float32_matmul_precision("highest"))
    torch.set_float32_matmul_precision("high")
    with Tf32():
        result = orthogonalize(matrix)
    assert torch.linalg.matrix_norm(result.double(), 2) < 1.3


@pytest.mark.parametrize(("device", "products"), [("cpu", 1), ("meta", 5)])
def test_only_the_cpu_combines_the_iterations(device: str, products: int) -> None:
    with Tf32() as mode:
        orthogonalize(torch.ones(1, 2, 3, device=device))
    assert mode.shapes.count((2, 3)) == products


def test_deep_copy_takes_the_same_step() -> None:
    groups = [{"params": [nn.Parameter(torch.zeros(4, 6))], "matrices": True}]
    original = Muon(groups, lr=0.5, weight_decay=0.0, precision=torch.bfloat16)
    gradient, weights = torch.randn(4, 6), []
    for optimizer in (original, deepcopy(original)):
        weights += optimizer.param_groups[0]["params"]
        weights[-1].grad = gradient
        optimizer.step()
    assert weights[0].any()
    assert torch.equal(*weights)
