"""The setup of the GPU tests: their figures, their skips, and their error without a GPU."""

import subprocess
import sys

import pytest

from helpers import vram_estimates
from helpers.gpu_machine import Machine
from helpers.program import ENVIRONMENT, ROOT


def test_estimates_are_those_of_the_manual():
    official = (ROOT / "docs/official.md").read_text("utf-8")
    tables = (vram_estimates.GENERATION, vram_estimates.LORA, *vram_estimates.RECIPE.values())
    figures = [figure for table in tables for figure in table.values()]
    assert [figure for figure in figures if f"| {figure} GiB" not in official] == []
    row = " | ".join(map(str, ["Wan 2.1 1.3B", *vram_estimates.WAN.values()]))
    assert row in (ROOT / "docs/wan_and_ltx.md").read_text("utf-8")


@pytest.mark.parametrize(
    ("vram", "ram", "reason"),
    [(20, 8, "20 GiB of VRAM, but RTX has 8 GiB"), (8, 22, "22 GiB of RAM, but only 14 GiB")],
)
def test_a_machine_that_is_too_small_skips_the_test(tmp_path, vram, ram, reason):
    machine = Machine("RTX", vram=7.7, ram=14, cores=8)
    with machine.reserve(tmp_path, vram=8, ram=8):
        assert machine.workers == 1
    with pytest.raises(pytest.skip.Exception, match=reason), machine.reserve(tmp_path, vram, ram):
        pass


@pytest.mark.slow
def test_gpu_tests_fail_without_a_gpu():
    command = [sys.executable, "-m", "pytest", "tests/gpu", "--gpu", "--numprocesses", "auto"]
    environment = {name: value for name, value in ENVIRONMENT.items() if "XDIST" not in name}
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "The GPU tests need a CUDA GPU." in done.stderr
    assert "Traceback" not in done.stderr
