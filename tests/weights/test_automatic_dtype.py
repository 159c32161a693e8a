"""`--dtype auto` on a CPU: bfloat16 only for large models, and only if the CPU has it natively."""

from dataclasses import replace

import pytest
import torch

from demo_t2v.weights import model as model_module
from demo_t2v.weights.resolve import resolve
from helpers import in_process

OFFICIAL_WIDTHS = (320, 640, 1280, 1280)


def use_cpu(monkeypatch, capability):
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {capability: True})


@pytest.mark.parametrize(
    ("capability", "requested", "expected"),
    [
        ("avx512_bf16", "auto", "bfloat16"),
        ("amx_bf16", "auto", "float32"),  # oneDNN cannot use AMX without avx512_bf16
        ("avx512_f", "auto", "float32"),
        ("bf16", "auto", "float32"),  # Arm
        ("avx512_bf16", "float32", "float32"),
    ],
)
def test_dtype_of_the_official_size(monkeypatch, tiny_folder, capability, requested, expected):
    use_cpu(monkeypatch, capability)
    model = resolve(str(tiny_folder))
    model = replace(model, denoiser={**model.denoiser, "block_out_channels": OFFICIAL_WIDTHS})
    assert model.resolve_device("cpu", requested) == ("cpu", expected)


@pytest.mark.parametrize("name", ["tiny", "sprites", "sprites-fast", "toys"])
def test_built_in_models_stay_in_float32(monkeypatch, name):
    use_cpu(monkeypatch, "avx512_bf16")
    assert resolve(name).resolve_device("cpu", "auto") == ("cpu", "float32")


def test_folder_started_in_float32_resumes_in_bfloat16(monkeypatch, flat_folder, tmp_path):
    def generate(count):
        words = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--out", "out")
        done = in_process.run(tmp_path, *words, "--repeat", count, "--device", "cpu")
        assert done.returncode == 0, done.stderr
        return {file: file.stat().st_mtime_ns for file in tmp_path.glob("out/*.mp4")}

    first = generate(1)
    use_cpu(monkeypatch, "avx512_bf16")
    monkeypatch.setattr(model_module, "_MIN_LARGE_WIDTH", 1)
    both = generate(2)
    assert len(both) == 2
    assert first.items() < both.items()
    assert resolve(str(flat_folder)).load("cpu").unet.dtype == torch.bfloat16
