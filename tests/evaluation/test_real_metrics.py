"""Metrics by published networks, on photographs: what the hub gives, with its real weights."""

from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import hf_hub_download
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.evaluation.metrics.clipsim import clipsim
from demo_t2v.evaluation.metrics.subject_consistency import subject_consistency
from demo_t2v.evaluation.networks.clip import ClipEmbedder
from demo_t2v.evaluation.networks.dino import Dino
from demo_t2v.evaluation.videos import VideoClip
from helpers.reference_packages import FOLDER, needs_references

pytestmark = [pytest.mark.slow, needs_references]


def needs(repository: str) -> str:
    """The repository's name; the test is skipped where the hub does not give it."""
    try:
        hf_hub_download(repository, "config.json")
    except Exception as error:  # the client passes on whatever its network library raises
        pytest.skip(f"{repository} cannot be downloaded: {error}")
    return repository


def pan(photograph: str) -> NDArray[np.uint8]:
    """A video (8, 256, 256, 3) that moves to the right over a photograph of scikit-image."""
    with Image.open(Path(FOLDER, "skimage", "data", photograph)) as image:
        wide = np.array(image.convert("RGB").resize((480, 256)))
    return np.stack([wide[:, 32 * number :][:, :256] for number in range(8)])


def test_frames_in_their_order_are_more_consistent() -> None:
    network, frames = Dino(needs("facebook/dinov2-small")), pan("chelsea.png")
    shuffled = frames[[0, 5, 2, 7, 1, 6, 3, 4]]
    ordered, other = (
        subject_consistency(VideoClip("cat", each, 8), network) for each in (frames, shuffled)
    )
    assert 1 > ordered > other > 0


@pytest.mark.parametrize("name", ["google/siglip-base-patch16-224", "openai/clip-vit-base-patch32"])
def test_the_right_caption_is_more_similar(name: str) -> None:
    network = ClipEmbedder(needs(name))
    captions = {"chelsea.png": "a photo of a cat", "coffee.png": "a photo of a cup of coffee"}
    for photograph, right in captions.items():
        found = {
            caption: clipsim(VideoClip(photograph, pan(photograph), 8, caption), network)
            for caption in captions.values()
        }
        assert max(found, key=lambda caption: found[caption] or 0) == right
