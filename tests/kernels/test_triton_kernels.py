"""The Triton kernels without a GPU: in Triton's interpreter, and compiled for each architecture."""

import json
import subprocess
import sys

import pytest
import torch

from demo_t2v.models import fused_kernels
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path
from helpers.variations import extended

TRITON = ROOT / ".venv/triton"
SHARED_MEMORY_KIB = {80: 163, 86: 99, 89: 99, 90: 227}
"""The most that one program may use, by compute capability."""
IN_CI = {"float16": [86], "bfloat16": []}
"""The capability with the least shared memory, in the default dtype."""
EXTENDED = pytest.mark.extended

needs_triton = pytest.mark.skipif(
    not TRITON.is_dir(), reason=f"{TRITON} does not exist. Run `make slow` on Linux to create it."
)


def run_with_triton(tmp_path, *arguments, **variables):
    variables |= {"PYTHONPATH": build_python_path(TRITON, ROOT / "src", ROOT / "tests")}
    done = subprocess.run(
        [sys.executable, "-m", "helpers.triton_kernels", *map(str, arguments)],
        env=ENVIRONMENT | variables | {"TRITON_CACHE_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
@needs_triton
@pytest.mark.parametrize("direction", ["forward", extended("backward")])
def test_kernels_match_float64_in_the_interpreter(tmp_path, direction):
    found = run_with_triton(tmp_path, direction, TRITON_INTERPRET="1")
    assert all(error < 0.5 for error in found["cases"].values()), found["cases"]
    assert found["failure"] is None
    assert found["unet"]["kernels"] < 1.2 * found["unet"]["pytorch"]
    assert len(found["counts"]) == (5 if direction == "forward" else 6)
    assert not found["unsupported"]


@pytest.mark.slow
@needs_triton
def test_gradients_pass_the_self_test_in_the_interpreter(tmp_path):
    found = run_with_triton(tmp_path, "self-test", TRITON_INTERPRET="1")
    assert found["failure"] is None
    assert len(found["counts"]) == 6


@pytest.mark.slow
@needs_triton
@pytest.mark.parametrize(
    ("capability", "dtype"),
    [
        pytest.param(capability, dtype, marks=() if capability in IN_CI[dtype] else EXTENDED)
        for capability in SHARED_MEMORY_KIB
        for dtype in IN_CI
    ],
)
def test_kernels_compile_within_the_shared_memory(tmp_path, capability, dtype):
    variants = run_with_triton(tmp_path, "compile", capability, dtype)
    assert len(variants) == 18
    assert max(variants.values()) <= SHARED_MEMORY_KIB[capability] * 1024


@pytest.mark.parametrize(
    ("capability", "dtype", "hip", "expected"),
    [
        ((8, 0), torch.float16, None, True),
        ((12, 0), torch.bfloat16, None, True),
        ((7, 5), torch.float16, None, False),
        ((9, 0), torch.float32, None, False),
        ((9, 4), torch.float16, "7.0", False),
    ],
)
def test_kernels_need_half_precision_on_ampere(monkeypatch, capability, dtype, hip, expected):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(torch.version, "hip", hip)
    assert fused_kernels.is_supported(torch.device("cuda:1"), dtype) is expected


@pytest.mark.slow
def test_cpu_never_imports_the_kernels():
    program = (
        "import sys, torch; from demo_t2v.models.unet import DemoUNet;"
        "from helpers.triton_kernels import SMALL_UNET; torch.set_grad_enabled(False);"
        "unet = DemoUNet(**SMALL_UNET).bfloat16(); unet.fused_kernels = True;"
        "text = torch.ones(1, 2, 16).bfloat16();"
        "unet(torch.ones(1, 4, 2, 2, 2).bfloat16(), 1, text, text);"
        "print('demo_t2v.kernels' in sys.modules)"
    )
    variables = ENVIRONMENT | {"PYTHONPATH": build_python_path(ROOT / "src", ROOT / "tests")}
    done = subprocess.run([PYTHON, "-c", program], env=variables, capture_output=True, check=True)
    assert done.stdout.strip() == b"False"
