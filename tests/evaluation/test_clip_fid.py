"""Tests for FID on CLIP features."""

import json
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from PIL import Image
from transformers import CLIPModel

from demo_t2v.data.video import write_video
from demo_t2v.evaluation.results import read_results
from helpers import in_process
from helpers.program import assert_one_line
from helpers.tiny_clip import write_tiny_clip

CLIP_MEAN = (0.48145466, 0.4578275, 0.40821073)
CLIP_STD = (0.26862954, 0.26130258, 0.27577711)
# Frames of 62x50 are resized to 39x32. clean-fid rounds the crop's margin of 3.5 up.
FRAMES = {
    name: np.random.default_rng(top).integers(top, size=(3, 12, 50, 62, 3), dtype=np.uint8)
    for name, top in (("generated", 150), ("real", 256))
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clip_fid")
    write_tiny_clip(folder / "net")
    for name, videos in FRAMES.items():
        (folder / name).mkdir()
        for number, frames in enumerate(videos):
            write_video(frames, folder / name / str(number), 8, "png")
    return folder


def evaluate(folder, options):
    words = f"evaluate videos generated --real real --out scores.json {options}".split()
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return read_results(folder / "scores.json").estimates, done.stdout


def compute_reference(folder, indices):
    """Compute clean-fid's distance without the package's code."""
    model = CLIPModel.from_pretrained(folder / "net").eval()
    moments = []
    for videos in FRAMES.values():
        frames = videos[:, indices].reshape(-1, 50, 62, 3)
        resized = [Image.fromarray(frame).resize((39, 32), Image.BICUBIC) for frame in frames]
        pixels = (np.stack(resized)[:, :, 4:36] / 255 - CLIP_MEAN) / CLIP_STD
        with torch.no_grad():
            pooled = model.vision_model(torch.tensor(pixels).float().permute(0, 3, 1, 2))
            features = model.visual_projection(pooled.pooler_output).double().numpy()
        moments.append((features.mean(0), np.cov(features, rowvar=False)))
    (mean, covariance), (real_mean, real_covariance) = moments
    roots = np.sqrt(np.linalg.eigvals(covariance @ real_covariance).real.clip(0))
    return (
        ((mean - real_mean) ** 2).sum() + np.trace(covariance + real_covariance) - 2 * roots.sum()
    )


@pytest.mark.parametrize(("options", "indices"), [("", range(12)), ("--image-frames 2", (0, 11))])
def test_value_follows_clean_fid(folder, options, indices):
    estimates, _ = evaluate(folder, f"--clip-fid net {options}")
    assert estimates["FID (net)"].value == pytest.approx(
        compute_reference(folder, [*indices]), rel=1e-4
    )


def test_only_its_own_option_computes_it_and_caches_stay_apart(folder):
    estimates, output = evaluate(folder, "--clip net --feature-cache cache")
    assert not [name for name in estimates if name.startswith("FID")]
    assert "--clip-fid" in output.partition("Not computed")[2]

    both, _ = evaluate(folder, "--clip net --clip-fid net --feature-cache cache")
    assert both["FID (net)"].value == pytest.approx(compute_reference(folder, slice(12)), rel=1e-4)
    assert estimates.items() <= both.items()
    with patch("torch.nn.functional.conv2d", side_effect=AssertionError):
        assert evaluate(folder, "--clip net --clip-fid net --feature-cache cache")[0] == both


@pytest.mark.parametrize("kind", ["siglip", "dinov2"])
@pytest.mark.parametrize(
    "command", ["videos {}/generated --clip-fid other", "sprites.yaml clip_fid=other"]
)
def test_other_models_are_refused_before_generation(folder, tmp_path, command, kind):
    (tmp_path / "other").mkdir()
    (tmp_path / "other/config.json").write_text(json.dumps({"model_type": kind}), "utf-8")
    done = in_process.run(tmp_path, "evaluate", *(w.format(folder) for w in command.split()))
    assert_one_line(done, 2, "--clip-fid: ", "other", f"of type clip, but found {kind}")
    assert not [*Path(tmp_path).rglob("*.mp4")]
