"""Places where CUDA differs from the CPU: TF32, allocation errors, cuDNN and kernel limits."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.jit._script import script  # torch 2.16 no longer exports it

from demo_t2v.diffusion.guided_denoiser import GuidedDenoiser
from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.extractors.image_encoders import ClipFidExtractor
from demo_t2v.evaluation.extractors.video_encoders import I3D
from demo_t2v.losses.optical_flow import clip_flow, lucas_kanade
from demo_t2v.models.device_layers import scaled_dot_product_attention
from demo_t2v.pipeline import DemoPipeline
from helpers.gpu_commands import read_frames
from helpers.tiny_clip import write_tiny_clip


def make_moving_clip(frames: int, size: int, speed: int) -> torch.Tensor:
    """Return a smooth texture (F, H, W, 3), from 0 to 255, that moves right by `speed` pixels."""
    texture = nn.functional.interpolate(
        torch.rand(1, 3, size // 8, size // 8), (size, size), mode="bicubic"
    )
    clip = torch.cat([texture.roll(speed * frame, dims=-1) for frame in range(frames)])
    return clip.clamp(0, 1).movedim(1, -1) * 255


def compute_relative_error(actual, expected) -> float:
    actual, expected = (torch.as_tensor(x).cpu().double() for x in (actual, expected))
    return float((actual - expected).norm() / expected.norm())


class ConvolutionalI3D(nn.Module):
    """Has I3D's interface, and convolutions that are wide enough for cuDNN to use TF32."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Conv3d(3, 64, 1), nn.ReLU(), nn.Conv3d(64, 64, 3))

    def forward(
        self, x: torch.Tensor, rescale: bool, resize: bool, return_features: bool
    ) -> torch.Tensor:
        assert rescale
        assert resize
        assert return_features
        return self.layers(x / 255)


def load_extractor(name: str, folder: Path, device: str):
    torch.manual_seed(0)
    if name == "i3d":
        script(ConvolutionalI3D()).save(str(folder / "i3d.pt"))
        return I3D(folder / "i3d.pt", device=device)
    if name == "clip":
        return ClipFidExtractor(str(write_tiny_clip(folder / device)), device=device)
    return FlowStatisticsExtractor.from_lucas_kanade(device)


@pytest.mark.parametrize(("name", "tolerance"), [("i3d", 2e-5), ("clip", 2e-5), ("flow", 2e-3)])
def test_evaluation_features_match_those_of_the_cpu(device, tmp_path, name, tolerance):
    """TF32 would differ by about 3e-4. The flow is iterative, which amplifies rounding."""
    frames = make_moving_clip(8, 32, speed=1).byte().numpy()
    actual = load_extractor(name, tmp_path, device).extract(frames)
    assert torch.backends.cudnn.allow_tf32, "The caller's setting was not restored."
    (tmp_path / "reference").mkdir()
    expected = load_extractor(name, tmp_path / "reference", "cpu").extract(frames)
    assert compute_relative_error(actual, expected) < tolerance


@pytest.mark.slow
@pytest.mark.extended_on_cpu
def test_typed_float32_gives_the_pixels_of_the_cpu(cli, gpu_cli, tmp_path):
    words = ("generate", "a dog runs in the park", "--steps", 2, "--frames", 4, "--format", "png")
    gpu_cli(*words, "--dtype", "float32", "--out", "gpu")
    assert torch.backends.cudnn.allow_tf32, "The caller's setting was not restored."
    cli(*words, "--device", "cpu", "--out", "cpu")
    difference = np.abs(read_frames(tmp_path / "gpu") - read_frames(tmp_path / "cpu"))
    assert difference.max() <= 1
    assert difference.mean() < 0.005  # few values are this close to a rounding boundary


def test_decoding_that_runs_out_of_memory_is_retried(
    cli, device, flat_folder, tmp_path, monkeypatch
):
    """The allocation really fails, and the frames are already decoded one at a time."""
    words = ("generate", "a car falls", "--model", flat_folder, "--device", device)
    words += ("--decode-batch", 1, "--format", "png")
    denoise, calls = GuidedDenoiser.__call__, []

    def count_call(*args, **options):  # unlike a hook on the UNet, this also sees a graph's replays
        calls.append(None)
        return denoise(*args, **options)

    monkeypatch.setattr(GuidedDenoiser, "__call__", count_call)
    cli(*words, "--out", "expected")
    expected_calls = len(calls)
    calls.clear()
    decode = DemoPipeline.decode_latents
    sizes = [1 << 50]

    def fail_once(pipeline, latents, *args, **options):
        if sizes:
            torch.empty(sizes.pop(), dtype=torch.uint8, device=device)
        return decode(pipeline, latents, *args, **options)

    monkeypatch.setattr(DemoPipeline, "decode_latents", fail_once)
    cli(*words, "--out", "retried")
    assert not sizes
    assert len(calls) == expected_calls > 0, "The retry must reuse the latents."
    assert np.abs(read_frames(tmp_path / "retried") - read_frames(tmp_path / "expected")).max() <= 1


@pytest.mark.slow
def test_generating_on_the_cpu_does_not_initialize_cuda(shell, flat_folder):
    """Running out of memory is the hard case, because the GPU is then checked for errors."""
    program = """if True:
        import atexit, sys, torch
        from demo_t2v.cli import main
        from demo_t2v.pipeline import DemoPipeline

        decode = DemoPipeline.decode_latents

        def fail_once(*args, **options):
            DemoPipeline.decode_latents = decode
            torch.empty(1 << 50, dtype=torch.uint8)

        DemoPipeline.decode_latents = fail_once
        atexit.register(lambda: print("CUDA is initialized:", torch.cuda.is_initialized()))
        main()
    """
    words = ("generate", "a car falls", "--model", flat_folder, "--device", "cpu")
    assert "CUDA is initialized: False" in shell.run("python", "-c", program, *words).output


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)
def test_attention_gradients_are_finite_with_64_keys(device, dtype):
    """cuDNN gives NaN if all logits of a row are below -89 (pytorch/pytorch#196678)."""
    inputs = [0.1 * torch.randn(16, 64, 20, 64) for _ in range(3)]
    inputs[0][..., 0], inputs[1][..., 0] = 8, -120
    query, keys, values = (x.to(device, dtype).transpose(1, 2).requires_grad_() for x in inputs)
    output = scaled_dot_product_attention(query, keys, values)
    output.backward(torch.randn_like(output))
    assert [bool(x.grad.isfinite().all()) for x in (query, keys, values)] == [True] * 3


def test_flow_works_on_large_clips(device):
    """CUDA's antialiasing cannot shrink by more than about 90x (pytorch/pytorch#103589)."""
    size = 1024 if device == "cuda" else 128
    clip = make_moving_clip(2, size, speed=size // 128)[None]
    flow = clip_flow(lucas_kanade, clip.to(device), (32, 32))
    assert flow[0, 0, 0].median().item() == pytest.approx(32 / 128, rel=0.1)

    frames = (clip[0].movedim(-1, 1) / 127.5 - 1).to(device).requires_grad_()
    lucas_kanade(frames[:1], frames[1:]).square().mean().backward()
    assert frames.grad.isfinite().all()
    assert frames.grad.any()
