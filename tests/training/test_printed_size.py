"""After training with buckets, the printed command generates at the most common size."""

import numpy as np
import pytest
import yaml
from safetensors.numpy import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.core.shell import split_command
from demo_t2v.data.video import read_video, write_video
from demo_t2v.inference.synthetic.limits import warn_about_size
from demo_t2v.loaders.lora_record import LoraRecord
from demo_t2v.weights.resolve import resolve
from helpers import in_process


@pytest.mark.usefixtures("quick_models")
@pytest.mark.parametrize(
    ("has_buckets", "wide_weight", "overrides", "size"),
    [
        (True, 0.5, "lora.rank=1 latents=cache", (64, 16)),
        (True, 2, "", (16, 64)),
        (False, 1, "lora.rank=1", (32, 32)),
    ],
)
def test_printed_command_has_the_training_size(
    has_buckets, wide_weight, overrides, size, flat_folder, tmp_path
):
    datasets = []
    for name, shape, weight in (("wide", (32, 128), wide_weight), ("tall", (128, 32), 1)):
        (tmp_path / name).mkdir()
        write_video(np.zeros((3, *shape, 3), np.uint8), tmp_path / name / "a.mp4", 8, "mp4")
        (tmp_path / name / "a.txt").write_text("a car", encoding="utf-8")
        options = {"weight": weight, "aspect_ratio_buckets": has_buckets}
        datasets.append({"type": "folder", "folder": name, **options})
    config = {"task": "denoiser", "base": str(flat_folder), "train_dataset": datasets}
    config |= {"log_dir": "run", "num_steps": 1, "batch_size": 1, "lr": 1e-3, "num_frames": 2}
    config |= {"text_motion_weight": 0, "regularization_weight": 0, "tensorboard": None}
    (tmp_path / "a.yaml").write_text(yaml.safe_dump(config), encoding="utf-8")
    done = in_process.run(tmp_path, "train", "--config", "a.yaml", *overrides.split())
    assert done.returncode == 0, done.stderr
    command = split_command(done.stderr.strip().rpartition("run: ")[2])
    generated = in_process.run(tmp_path, *command[1:], "--steps", 1)
    assert generated.returncode == 0, generated.stderr
    (video,) = tmp_path.glob("outputs/*.mp4")
    assert read_video(video)[0].shape[1:3] == size


@pytest.mark.parametrize("lora", [None, "final"])
def test_size_warning_allows_for_the_training_size_of_a_lora(lora, tmp_path):
    lora = lora and str(tmp_path / lora)
    model = resolve("tiny")
    config = model.resolve_config(InferenceConfig(height=160, width=96))
    warnings = []
    warn_about_size(model, config.model_copy(update={"lora": lora}), warnings.append)
    assert ("LoRA" in warnings[0]) == bool(lora)


@pytest.mark.parametrize(
    ("trained", "requested", "is_silent"),
    [
        ((8, 128), (8, 128), True),
        ((8, 128), (12, 128), True),
        ((16, 64), (16, 64), True),
        ((8, 128), (4, 128), False),
        ((16, 128), (8, 128), False),
        ((16, 128), (16, 64), False),
        (None, (8, 128), False),
    ],
)
def test_warnings_are_silent_only_for_what_a_lora_learned(trained, requested, is_silent, tmp_path):
    metadata = None
    if trained:
        sizes = {"frames": trained[0], "height": trained[1], "width": trained[1]}
        metadata = LoraRecord(
            base="tiny", base_fingerprint="", step=1, fps=8, **sizes
        ).to_metadata()
    file = tmp_path / "a.safetensors"
    save_file({"unet.conv_in.lora_A.weight": np.ones(1)}, file, metadata)
    (frames, side), model, warnings = requested, resolve("tiny"), []
    config = InferenceConfig(lora=str(file), num_frames=frames, height=side, width=side)
    warn_about_size(model, model.resolve_config(config), warnings.append)
    assert len(warnings) == (not is_silent)
