"""Feature caches of older video readers are recomputed only where their frames would be wrong."""

from fractions import Fraction

import av
import numpy as np
import pytest
from safetensors import safe_open
from safetensors.torch import load, save_file

from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from helpers.remuxed_videos import write_joined, write_packed


@pytest.fixture
def config(tmp_path, flat_folder):
    (tmp_path / "clips").mkdir()
    (tmp_path / "clips/a.txt").write_text("a frog falls", "utf-8")
    dataset = {"type": "folder", "folder": tmp_path / "clips", "split_videos": False}
    sizes = {"num_steps": 1, "batch_size": 1, "lr": 1, "num_frames": 2, "resolution": 32}
    paths = {"log_dir": tmp_path, "base": flat_folder, "latents": tmp_path / "cache"}
    return DenoiserTrainConfig(
        task="denoiser", train_dataset=dataset, regularization_weight=0, **sizes, **paths
    )


def read_metadata(file):
    with safe_open(file, "pt") as stored:
        return stored.metadata()


def list_recomputed(config, reader, deleted=None):
    """Label a cache with an older reader, and return the features that the next run writes."""
    prepare_feature_cache(config)
    files = {file.name.split(".")[1]: file for file in config.latents.glob("*.safetensors")}
    for file in files.values():
        save_file(load(file.read_bytes()), file, read_metadata(file) | {"reader": reader})
    if deleted:
        files[deleted].unlink()
    prepare_feature_cache(config)
    return {name for name, file in files.items() if read_metadata(file)["reader"] != reader}


@pytest.mark.parametrize(
    ("write", "expected"), [(write_joined, {"latents", "flow", "tokens"}), (write_packed, set())]
)
def test_cache_of_0_9_is_recomputed_for_joined_videos(config, tmp_path, write, expected):
    write(tmp_path / "clips/a.mp4")
    assert list_recomputed(config, "2") == expected


@pytest.mark.parametrize(
    ("rate", "reader", "deleted", "expected"),
    [
        ("30000/1001", "1", "flow", {"latents", "flow"}),
        ("30000/1001", "1", None, set()),
        ("30000/1001", "1", "tokens", {"tokens"}),
        ("30000/1001", "2", "flow", {"flow"}),
        ("30", "1", "flow", {"flow"}),
    ],
)
def test_features_of_a_clip_share_their_frames(config, tmp_path, rate, reader, deleted, expected):
    with av.open(str(tmp_path / "clips/a.mp4"), "w") as video:
        stream = video.add_stream("libx264", Fraction(rate), width=32, height=32)
        for number in range(30):
            frame = av.VideoFrame.from_ndarray(np.full((32, 32), 8 * number, np.uint8), "gray")
            video.mux(stream.encode(frame))
        video.mux(stream.encode())
    assert list_recomputed(config, reader, deleted) == expected


@pytest.mark.parametrize(
    ("tags", "expected"), [({"alpha_mode": "1"}, {"latents", "flow", "tokens"}), ({}, set())]
)
def test_cache_of_0_29_is_recomputed_if_transparency_was_lost(config, tmp_path, tags, expected):
    with av.open(str(tmp_path / "clips/a.webm"), "w") as video:
        stream = video.add_stream("libvpx-vp9", 8, width=32, height=32, pix_fmt="yuva420p")
        stream.metadata.update(tags)  # a copied tag is written in upper case
        for number in range(30):
            pixels = np.full((32, 32, 4), 8 * number, np.uint8)
            video.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "rgba")))
        video.mux(stream.encode())
    assert list_recomputed(config, "4") == expected
