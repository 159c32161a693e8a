"""`train --clips` with the official model, and the settings that it chooses for each GPU size."""

import math
import shutil

import pytest
import yaml
from safetensors.torch import load_file

from helpers.gpu_commands import read_metrics
from helpers.systems import needs_package
from helpers.vram_estimates import LORA, TOLERANCE

SMALL = ("resolution=64", "num_frames=2", "train_dataset.split_videos=false")


@pytest.mark.slow
@needs_package("peft")
@needs_package("datasets")
@pytest.mark.parametrize(
    ("gib", "batch_size", "frames"),
    [
        pytest.param(80, 16, 16, marks=pytest.mark.extended),
        pytest.param(24, 4, 16, marks=pytest.mark.extended_on_cpu),
        (8, 1, 8),
    ],
)
def test_lora_trains_within_the_documented_vram(
    shell, reserve, make_clone, report_peak, gib, batch_size, frames
):
    reserve(vram=min(gib, TOLERANCE * LORA[gib]), ram=11)
    make_clone()
    clips = shell.folder / "clips"
    clips.mkdir()
    for number in range(batch_size):  # a batch never has more clips than the dataset
        shutil.copy(
            shell.folder / f"data/webvid/videos/{number % 6 + 1}.mp4", clips / f"{number}.mp4"
        )
        (clips / f"{number}.txt").write_text(f"horse number {number} gallops", "utf-8")
    shell.limit_vram(gib)
    overrides = ("log_interval=1", "warmup_steps=0", "num_inference_steps=2")
    overrides += ("fused_kernels=true",)  # as on a GPU of that size, but not on Hopper
    if not shell.on_gpu:
        overrides += (*SMALL, "preview_prompts=[]")
    train = ("train", "--clips", "clips", "--model", "models/demo", "--name", "horses")
    command = shell.run("demo-t2v", *train, "--steps", 3, *overrides)
    report_peak(f"DEMO, LoRA, {gib} GB GPU", command, LORA[gib])

    records = read_metrics(shell.folder / "runs/horses")
    assert [0 < record["grad_norm"] < math.inf for record in records] == [True] * 3
    (file,) = (shell.folder / "runs/horses/final").glob("*.safetensors")
    weights = load_file(file)
    assert all(weight.isfinite().all() for weight in weights.values())
    assert any(weight.any() for name, weight in weights.items() if "lora_B" in name)
    if shell.on_gpu:
        config = yaml.safe_load((shell.folder / "runs/horses.yaml").read_text("utf-8"))
        assert (config["batch_size"], config["num_frames"]) == (batch_size, frames)
        assert command.peak.backward_kernels > 1000
