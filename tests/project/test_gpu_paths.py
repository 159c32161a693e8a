"""CPU tests for GPU-specific code paths: kernel limits, CUDA errors and memory management."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.models.device_layers import MAX_ATTENTION_BATCH_SIZE, scaled_dot_product_attention
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process
from helpers.pipelines import latents_of, load_saved
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path, free_port, run
from helpers.systems import needs_deepspeed, needs_launcher


def generate(place: Path, *more: object) -> subprocess.CompletedProcess[str]:
    words = ("generate", "--prompts", "three.csv", "--model", "model", "--steps", "1")
    return in_process.run(place, *words, "--frames", "2", *more)


@pytest.mark.parametrize(
    ("more", "parts"),
    [(0, []), (1, [1]), (MAX_ATTENTION_BATCH_SIZE + 1, [MAX_ATTENTION_BATCH_SIZE, 1])],
)
def test_large_attention_batch_is_split_into_chunks(
    monkeypatch: pytest.MonkeyPatch, more: int, parts: list[int]
) -> None:
    sizes: list[int] = []
    attention = F.scaled_dot_product_attention

    def counted(query: Tensor, **others: Any) -> Tensor:
        sizes.append(len(query))
        return attention(query, **others)

    monkeypatch.setattr(F, "scaled_dot_product_attention", counted)
    query = torch.empty(MAX_ATTENTION_BATCH_SIZE + more, 1, 2, 4, device="meta")
    assert scaled_dot_product_attention(query, query, query).shape == query.shape
    assert sizes == [MAX_ATTENTION_BATCH_SIZE, *parts]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "text", "made"),
    [
        (torch.OutOfMemoryError, "CUDA out of memory.", 3),
        (torch.AcceleratorError, "CUDA error: invalid configuration argument", 3),
        (torch.AcceleratorError, "CUDA error: out of memory", 3),
        (torch.AcceleratorError, "CUDA error: an illegal memory access was encountered", 0),
    ],
)
def test_recoverable_device_error_halves_the_batch(
    place: Path, monkeypatch: pytest.MonkeyPatch, kind: type[Exception], text: str, made: int
) -> None:
    forward = DemoUNet.forward

    def limited(self: DemoUNet, sample: Tensor, *more: Any, **options: Any) -> Any:
        if len(sample) > 2:  # one video with CFG
            raise kind(text)
        return forward(self, sample, *more, **options)

    monkeypatch.setattr(DemoUNet, "forward", limited)
    done = generate(place)
    assert len(done.stdout.splitlines()) == made
    assert done.returncode == (0 if made else 1)


@needs_deepspeed
def test_weights_are_sharded_before_moving_to_the_device(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    to = DemoPipeline.to
    monkeypatch.setattr(
        "demo_t2v.inference.backends.deepspeed.shard_denoiser",
        lambda *_: order.append("shard") is not None,
    )
    monkeypatch.setattr(
        DemoPipeline, "to", lambda self, *place: order.append("to") or to(self, *place)
    )
    settings = ROOT / "configs/deepspeed/inference_zero3_offload.json"
    assert generate(place, "--deepspeed-config", settings).returncode == 0
    assert order == ["shard", "to"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"offload_type": "leaf_level"}, {"num_blocks_per_group": 1}], ids=["layer", "block"]
)
def test_group_offloading_does_not_change_the_output(
    tiny_folder: Path, options: dict[str, Any]
) -> None:
    expected = latents_of(load_saved(tiny_folder))
    pipeline = load_saved(tiny_folder)
    pipeline.enable_group_offload(torch.device("cpu"), **options)
    assert torch.equal(latents_of(pipeline), expected)


@needs_launcher
def test_collective_timeout_allows_for_long_previews(tmp_path: Path) -> None:
    """The default timeout is 10 minutes for NCCL and 30 minutes for Gloo."""
    program = """if True:
        import json, sys, torch
        from pathlib import Path
        from demo_t2v.training.distributed.engines import make_engine
        from helpers.tiny_task import TinyTask
        from helpers.tiny_training import config
        wanted = config(Path(sys.argv[1]))
        make_engine(TinyTask(wanted), wanted)
        group = torch.distributed.group.WORLD._get_backend(torch.device("cpu"))
        print(json.dumps(group.options._timeout.total_seconds()))
        torch.distributed.destroy_process_group()
    """
    file = tmp_path / "timeout.py"
    file.write_text(program)
    launcher = [PYTHON, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    done = subprocess.run(
        [*launcher, "--master-port", str(free_port()), file, tmp_path],
        env=ENVIRONMENT | {"PYTHONPATH": build_python_path(ROOT / "src", ROOT / "tests")},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    timeouts = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(timeouts) == 2
    assert min(timeouts) >= 12 * 3600


def test_text_motion_loss_has_the_cpu_gradient_without_faulty_kernels(tmp_path: Path) -> None:
    """MPS lacks one backward kernel, and another is wrong on CUDA for channels-last inputs.

    CUDA's antialiasing also cannot shrink large frames in one step.
    """
    program = """if True:
        import sys, torch
        sys.path.insert(0, sys.argv[1])
        import fake_gpu
        from demo_t2v.losses.motion import text_motion_loss
        from demo_t2v.losses.optical_flow import lucas_kanade, resize
        def checked(op, *args, compute=fake_gpu.compute, **kwargs):
            assert "_aa_backward" not in op.name()
            if "_aa" in op.name():
                assert max(old / new for old, new in zip(args[0].shape[2:], args[1])) < 90
            assert "avg_pool2d_backward" not in op.name() or args[1].is_contiguous()
            return compute(op, *args, **kwargs)
        fake_gpu.compute = checked
        fake_gpu.install()
        torch.manual_seed(0)
        maps = torch.rand(2, 8, 11, 1) + 0.1 * torch.rand(2, 8, 11, 3)
        flow = torch.randn(2, 2, 2, 32, 44)
        gradients = []
        for device in ("cpu", fake_gpu.KIND):
            attention = maps.clone().to(device).requires_grad_()
            text_motion_loss([attention], lucas_kanade, flow.to(device)).backward()
            gradients.append(attention.grad.cpu())
        large = torch.rand(1, 1, 1024, 1024)
        shrunk = resize(large.to(fake_gpu.KIND), (8, 8)).cpu()
        torch.testing.assert_close(shrunk, resize(large, (8, 8)))
        print(float((gradients[1] - gradients[0]).norm() / gradients[0].norm()))
    """
    done = run(tmp_path, "-c", program, ROOT / "scripts/gpu", command=(PYTHON,))
    assert done.returncode == 0, done.stderr
    assert float(done.stdout) < 5e-3
