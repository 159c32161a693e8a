"""Tests for Muon against its definition, and for its AdamW fallback against PyTorch."""

from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.testing import assert_close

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
