"""Tests that run the metrics on photographs with real pretrained weights from the Hub."""

from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import hf_hub_download
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.evaluation.extractors.image_encoders import ClipEmbedder, DinoEmbedder
from demo_t2v.evaluation.metrics.embeddings import clipsim, subject_consistency
from demo_t2v.evaluation.videos import VideoClip
from helpers.reference_packages import FOLDER, needs_references

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.network, needs_references]


def require_repository(repository: str) -> str:
    """Return the repository ID, or skip the test if it cannot be downloaded."""
    try:
        hf_hub_download(repository, "config.json")
    except Exception as error:  # the client re-raises any error from its HTTP library
        pytest.skip(f"{repository} cannot be downloaded: {error}")
    return repository


def pan(photograph: str) -> NDArray[np.uint8]:
    """Build a video (8, 256, 256, 3) that pans right across a scikit-image photograph."""
    with Image.open(Path(FOLDER, "skimage", "data", photograph)) as image:
        wide = np.array(image.convert("RGB").resize((480, 256)))
    return np.stack([wide[:, 32 * number :][:, :256] for number in range(8)])


def test_ordered_frames_are_more_consistent_than_shuffled_ones() -> None:
    network, frames = DinoEmbedder(require_repository("facebook/dinov2-small")), pan("chelsea.png")
    shuffled = frames[[0, 5, 2, 7, 1, 6, 3, 4]]
    ordered, other = (
        subject_consistency(VideoClip("cat", each, 8), network) for each in (frames, shuffled)
    )
    assert 1 > ordered > other > 0


@pytest.mark.parametrize("name", ["google/siglip-base-patch16-224", "openai/clip-vit-base-patch32"])
def test_matching_caption_scores_higher(name: str) -> None:
    network = ClipEmbedder(require_repository(name))
    captions = {"chelsea.png": "a photo of a cat", "coffee.png": "a photo of a cup of coffee"}
    for photograph, expected in captions.items():
        found = {
            caption: clipsim(VideoClip(photograph, pan(photograph), 8, caption), network)
            for caption in captions.values()
        }
        assert max(found, key=lambda caption: found[caption] or 0) == expected
