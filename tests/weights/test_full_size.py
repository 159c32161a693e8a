"""Converting full-size checkpoints through the CLI."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from demo_t2v.weights.convert.files import read_weights
from demo_t2v.weights.convert.key_maps import (
    build_modelscope_vae,
    convert_unet_to_official,
    convert_vae_from_official,
)
from demo_t2v.weights.convert.openclip import convert_to_openclip
from helpers.published_layout import BASE, DEMO, denoiser, write_published

MEASURED = """
import resource, subprocess, sys
code = subprocess.call([sys.executable, "-m", "demo_t2v", *sys.argv[1:]], stdout=2)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024)
sys.exit(code)
"""


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="relies on Linux's ru_maxrss")
def test_full_size_conversion_is_complete_and_uses_little_memory(tmp_path: Path) -> None:
    files = write_published(tmp_path, *BASE[1:], *DEMO, full=True)
    out = tmp_path / "model"
    command = [sys.executable, "-c", MEASURED, "convert", str(tmp_path), str(out)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    written = sum(file.stat().st_size for file in out.rglob("*.safetensors"))
    peak = int(result.stdout)
    print(f"peak {peak / 2**30:.2f} GiB, written {written / 2**30:.2f} GiB: {peak / written:.2f}")
    assert peak < 1.3 * written

    state = convert_unet_to_official(read_weights(out / "unet"), denoiser(motion=True, full=True))
    assert len(state) == 1896
    with torch.device("meta"):
        vae = build_modelscope_vae()
    for actual, expected in (
        (state, files["demo.pth"]),
        (
            convert_to_openclip(read_weights(out / "content_encoder")),
            files["open_clip_pytorch_model.bin"],
        ),
        (convert_to_openclip(read_weights(out / "motion_encoder")), files["motion_encoder.pth"]),
        (read_weights(out / "vae"), convert_vae_from_official(files["VQGAN_autoencoder.pth"], vae)),
    ):
        assert actual
        assert [key for key in actual if not torch.equal(actual[key], expected[key])] == []
