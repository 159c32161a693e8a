"""Tests for the optical flow estimators on images with a known displacement."""

import importlib.util
from pathlib import Path
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.testing import assert_close

from demo_t2v.losses.motion import text_motion_loss
from demo_t2v.losses.optical_flow import Raft, lucas_kanade, resize, resize_flow, video_flow, warp
from helpers.program import PYTHON, ROOT, run
from helpers.reference_packages import needs_references


def texture(x: Tensor, y: Tensor) -> Tensor:
    """Evaluate a smooth pattern at arbitrary real coordinates."""
    waves = torch.sin(x / 3.1 + 0.4) + torch.cos(y / 2.7) + torch.sin((x + 2 * y) / 6.3)
    return waves / 3


def render(shift_x: float = 0.0, shift_y: float = 0.0, side: int = 32) -> Tensor:
    """Render the texture as (1, 1, side, side), shifted right and down by the given pixels."""
    coords = torch.arange(side, dtype=torch.float32)
    return texture(coords[None, :] - shift_x, coords[:, None] - shift_y)[None, None]


@settings(max_examples=25, deadline=None)
@given(x=st.floats(-2.5, 2.5), y=st.floats(-2.5, 2.5))
def test_lucas_kanade_recovers_a_global_shift(x: float, y: float) -> None:
    flow = lucas_kanade(render(), render(x, y))
    inner = flow[0, :, 6:-6, 6:-6]
    assert (inner[0] - x).abs().mean() < 0.25
    assert (inner[1] - y).abs().mean() < 0.25


def test_lucas_kanade_tracks_a_small_moving_object() -> None:
    coords = torch.arange(32, dtype=torch.float32)

    def spot(x: float) -> Tensor:
        across, down = -((coords - x) ** 2) / 12, -((coords - 16) ** 2) / 12
        return (across.exp()[None, :] * down.exp()[:, None])[None, None]

    flow = lucas_kanade(spot(14), spot(16))
    assert flow[0, 0, 16, 15].item() == pytest.approx(2.0, abs=0.3)
    assert flow[0, :, 16, 15][1].abs() < 0.2
    assert flow[0, :, 2, 2].abs().max() < 0.05  # the blank corner has no flow


def test_uniform_frames_have_zero_flow_and_finite_gradients() -> None:
    first = torch.zeros(2, 3, 16, 16, requires_grad=True)
    second = torch.full((2, 3, 16, 16), 0.5, requires_grad=True)
    flow = lucas_kanade(first, second)
    assert_close(flow, torch.zeros(2, 2, 16, 16))
    flow.square().sum().backward()
    for frame in (first, second):
        assert frame.grad is not None
        assert frame.grad.isfinite().all()


def test_video_flow_batches_all_frame_pairs_in_order() -> None:
    calls = []

    def estimator(first: Tensor, second: Tensor) -> Tensor:
        calls.append(len(first))
        return torch.cat([first, second - first], dim=1)

    number = torch.arange(6.0).view(2, 1, 3, 1, 1) ** 2  # clips 0, 1, 4 and 9, 16, 25
    flow = video_flow(estimator, number.expand(2, 1, 3, 4, 4))
    assert calls == [4]
    assert flow[:, :, :, 0, 0].tolist() == [[[0, 1], [1, 3]], [[9, 7], [16, 9]]]
    with pytest.raises(ValueError, match="needs at least 2 frames, but got 1"):
        video_flow(estimator, number[:, :, :1])


def test_resizing_rescales_flow_and_antialiases_images() -> None:
    flow = torch.tensor([3.0, -1.0]).view(1, 2, 1, 1).expand(1, 2, 4, 6)
    wider = resize_flow(flow, (8, 18))
    assert_close(wider, torch.tensor([9.0, -2.0]).view(1, 2, 1, 1).expand(1, 2, 8, 18))
    stripes = torch.tensor([1.0, -1.0] * 8).expand(1, 1, 16, 16)
    assert resize(stripes, (4, 4))[..., 1:3, 1:3].abs().max() < 0.2


def test_warp_follows_the_flow_and_repeats_the_edge() -> None:
    ramp = torch.arange(6.0).expand(1, 1, 4, 6)
    flow = torch.zeros(1, 2, 4, 6)
    flow[:, 0] = 1.5
    assert_close(warp(ramp, flow)[0, 0, 0], torch.tensor([1.5, 2.5, 3.5, 4.5, 5.0, 5.0]))
    assert_close(warp(render(2.0, 0.0), flow.new_zeros(1, 2, 32, 32)), render(2.0, 0.0))


class FakeRaft(nn.Module):
    """A stand-in for RAFT whose flow is the difference between the frame means."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.sizes: list[tuple[int, ...]] = []

    def forward(self, first: Tensor, second: Tensor) -> list[Tensor]:
        self.sizes.append(tuple(first.shape))
        step = self.weight * (second - first).mean((1, 2, 3))
        flow = step.view(-1, 1, 1, 1).expand(-1, 2, *first.shape[2:])
        return [0 * flow, flow]


def test_raft_resizes_its_input_and_rescales_the_final_flow() -> None:
    network = FakeRaft()
    first = torch.zeros(3, 1, 36, 60, requires_grad=True)
    flow = Raft(network=network)(first, torch.ones(3, 1, 36, 60))
    assert network.sizes == [(3, 3, 128, 216)]
    # One pixel at 128x216 corresponds to 36/128 by 60/216 pixels at the input size.
    assert_close(flow[:, 0], torch.full((3, 36, 60), 60 / 216))
    assert_close(flow[:, 1], torch.full((3, 36, 60), 36 / 128))
    flow.sum().backward()
    assert first.grad is not None
    assert first.grad.abs().sum() > 0
    assert network.weight.grad is None  # frozen


@needs_references
@pytest.mark.slow
def test_raft_has_the_flow_and_gradients_of_torchvision(tmp_path: Path) -> None:
    program = """if True:
        import sys, torch
        sys.path.insert(0, sys.argv[1])
        from torchvision.models.optical_flow import raft_large, raft_small
        from demo_t2v.losses.optical_flow import Raft
        torch.manual_seed(0)
        frames = torch.rand(2, 1, 3, 128, 152, requires_grad=True)
        for build in (raft_small, raft_large):
            raft = Raft(network=build())
            flows = raft(*frames), raft.network(*frames)[-1]
            torch.testing.assert_close(*flows, rtol=1e-4, atol=1e-4)
            ours, theirs = (torch.autograd.grad(flow.square().sum(), frames)[0] for flow in flows)
            print(float((ours - theirs).norm() / theirs.norm()))
    """
    done = run(
        tmp_path, "-c", program, ROOT / "tests/helpers/torchvision_on_cpu", command=(PYTHON,)
    )
    assert done.returncode == 0, done.stderr
    assert [float(line) < 1e-3 for line in done.stdout.split()] == [True, True]


class ConvRaft(nn.Module):
    """A nonlinear stand-in for RAFT that records its batch sizes."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(6, 2, 1)
        self.batch_sizes: list[int] = []

    def forward(self, first: Tensor, second: Tensor) -> list[Tensor]:
        self.batch_sizes.append(len(first))
        return [self.conv(torch.cat([first, second], dim=1)).tanh()]


def test_chunked_raft_matches_one_call_and_saves_no_activations() -> None:
    network = ConvRaft()
    frames = torch.randn(2, 40, 3, 128, 128, requires_grad=True)
    saved: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda t: saved.append(t) or t, lambda t: t):
        flow = Raft(network=network)(*frames)
    assert network.batch_sizes == [32, 8]
    input_storage = frames.untyped_storage().data_ptr()
    assert all(not t.numel() or t.untyped_storage().data_ptr() == input_storage for t in saved)
    expected, weights = network(*frames)[-1], torch.randn_like(flow)
    assert_close(flow, expected)
    assert_close(*(torch.autograd.grad(f, frames, weights) for f in (flow, expected)))


@pytest.mark.parametrize(("pairs", "size"), [(270, 4), (15, 256), (15, 576), (2, 1440)])
def test_raft_stays_within_the_batch_limit_of_cudnn(pairs: int, size: int) -> None:
    """RAFT's `grid_sample` has one batch element per 8x8 pixels."""
    with torch.device("meta"):
        network, frames = ConvRaft(), torch.empty(pairs, 3, size, size)
        assert Raft(network=network)(frames, frames).shape == (pairs, 2, size, size)
    assert max(network.batch_sizes) * (max(size, 128) // 8) ** 2 <= 65_535


@pytest.mark.parametrize(
    ("clips", "pairs", "calls"),
    [(1, 60, [60]), (4, 240, [240]), (1, 61, [60, 1, 1, 60]), (8, 480, [240] * 4)],
)
def test_raft_recomputes_only_maps_that_exceed_one_chunk(
    clips: int, pairs: int, calls: list[int]
) -> None:
    network = ConvRaft().to("meta")
    frames = torch.empty(pairs, 1, 128, 128, device="meta", requires_grad=True)
    with mock.patch("demo_t2v.losses.optical_flow.resize", lambda frames, _: frames):
        Raft(network=network)(frames, frames, clips).sum().backward()
    assert network.batch_sizes == calls


def test_text_motion_loss_is_the_same_with_one_call_per_size() -> None:
    torch.manual_seed(0)
    maps = [torch.rand(3, n, n + n // 2, 2, requires_grad=True) for n in (4, 32, 8, 4)]
    flow, prompted = torch.randn(3, 1, 2, 16, 24), torch.tensor([True, False, True])
    results = []
    for together, sizes in ((False, [2, 2, 2]), (True, [4, 2])):
        estimator = mock.Mock(wraps=lucas_kanade)
        loss = text_motion_loss(maps, estimator, flow, 16, prompted, together)
        assert [len(call.args[0]) for call in estimator.call_args_list] == sizes
        results.append((loss, torch.autograd.grad(loss, maps)))
    assert_close(*results, rtol=1e-3, atol=1e-5)


def test_raft_weights_are_read_from_a_file(tmp_path: Path) -> None:
    torch.save({"weight": torch.tensor(2.0)}, tmp_path / "raft.pth")
    raft = Raft(tmp_path / "raft.pth", network=FakeRaft())
    flow = raft(torch.zeros(1, 3, 128, 128), torch.ones(1, 3, 128, 128))
    assert_close(flow, torch.full((1, 2, 128, 128), 2.0))
    torch.save({"other": torch.zeros(2)}, tmp_path / "other.pth")
    with pytest.raises(ValueError, match=r"other\.pth does not contain weights for this RAFT"):
        Raft(tmp_path / "other.pth", network=FakeRaft())


@pytest.mark.skipif(
    importlib.util.find_spec("torchvision") is not None, reason="torchvision is installed"
)
def test_raft_without_torchvision_reports_the_install_command() -> None:
    with pytest.raises(ValueError, match=r"pip install .torchvision"):
        Raft()


def test_loading_raft_draws_no_random_numbers(tmp_path, monkeypatch):
    def build(**_):
        return nn.Sequential(nn.Conv2d(3, 4, 1), nn.BatchNorm2d(4))

    def fill_with_garbage(network, device):
        for tensor in to_empty(network, device=device).state_dict().values():
            tensor.fill_(77)

    to_empty = nn.Module.to_empty
    monkeypatch.setattr(nn.Module, "to_empty", fill_with_garbage)
    models = mock.Mock(raft_small=build)
    monkeypatch.setattr("demo_t2v.losses.optical_flow._import_raft_models", lambda: models)
    state = build().state_dict()
    torch.save({key: state[key] for key in state if "tracked" not in key}, tmp_path / "raft.pth")
    before = torch.get_rng_state()
    raft = Raft(tmp_path / "raft.pth")
    assert torch.equal(torch.get_rng_state(), before)
    assert_close(raft.network.state_dict(), state, rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("side", [4, 8])
def test_half_precision_flow_is_resized_with_gradients_on_a_cpu(dtype, side) -> None:
    """RAFT returns such a flow under autocast, which is the default on CPUs with bfloat16."""
    flow = torch.full((1, 2, 8, 8), 2.0, dtype=dtype, requires_grad=True)
    resized = resize_flow(flow, (side, side))
    resized.sum().backward()
    assert_close(resized, torch.full((1, 2, side, side), side / 4, dtype=dtype))
    assert flow.grad.float().sum().item() == pytest.approx(2 * side**3 / 8, rel=0.01)
