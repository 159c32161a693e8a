"""Wan 2.1 1.3B at its full size and default video size needs the VRAM that the manual says."""

from pathlib import Path

import pytest
from filelock import FileLock

from demo_t2v.data.video import read_video
from helpers.backbone_runs import FLAGS, save_wan
from helpers.gpu_commands import Shell
from helpers.program import ROOT
from helpers.systems import needs_sparse_files
from helpers.vram_estimates import TOLERANCE, WAN

SAVE = """
import sys, pathlib, official_sizes
official_sizes.save("Wan 2.1 1.3B", pathlib.Path(sys.argv[1]))
"""


def save_model(shell: Shell, folder: Path) -> None:
    """Save the model once. Its weights are zeros, which use no disk space but as much VRAM."""
    with FileLock(folder.with_suffix(".lock")):
        if folder.exists():
            return
        if shell.on_gpu:
            shell.prepend("PYTHONPATH", ROOT / "scripts/gpu")
            shell.run("python", "-c", SAVE, folder)
        else:
            save_wan(folder, experts=1)


@pytest.mark.extended
@needs_sparse_files
@pytest.mark.parametrize("offload", WAN)
def test_wan_needs_the_documented_vram(shell, shared, reserve, report_peak, offload):
    reserve(vram=TOLERANCE * WAN[offload], ram=16)
    save_model(shell, shared / "wan")
    options = ("--steps", 2, "--offload", *offload.split()) if shell.on_gpu else FLAGS
    command = shell.run("demo-t2v", "generate", "a red panda", "--model", shared / "wan", *options)
    report_peak(f"Wan 2.1 1.3B, --offload {offload}", command, WAN[offload])
    (file,) = shell.folder.glob("outputs/*.mp4")
    assert read_video(file)[0].shape == ((81, 480, 832, 3) if shell.on_gpu else (5, 16, 16, 3))
