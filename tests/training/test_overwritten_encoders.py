"""No cache stores features under the hash of weights that did not compute them."""

import shutil

import numpy as np
import pytest

from demo_t2v.core.errors import WeightsChangedError
from demo_t2v.data.clips import CaptionedClip
from demo_t2v.training.data import features
from helpers.datasets import LATENTS, configure
from helpers.systems import needs_posix
from helpers.weight_edits import flip_bit, replace_by_renaming

pytestmark = needs_posix("writing to a memory-mapped file")
CLIP = CaptionedClip(np.zeros((2, 16, 16, 3), np.uint8), "a dog", "dog", ())


@pytest.mark.parametrize(
    "define",
    [
        features.make_latents_feature,
        lambda config: features.make_posterior_features(config)[1],
        features.make_content_feature,
        features.make_image_feature,
    ],
    ids=["latents", "posterior", "content", "image"],
)
def test_encoding_stops_if_its_model_has_other_weights(world, tmp_path, monkeypatch, define):
    monkeypatch.setattr(features, "is_cpu_training", lambda: True)
    config = configure(world, tmp_path, "sprites", *LATENTS)
    copies = {key: tmp_path / "models" / key for key in ("autoencoder", "clip")}
    for key, copy in copies.items():
        shutil.copytree(getattr(config, key), copy)
    config = config.model_copy(update=copies)
    files = [*tmp_path.glob("models/**/*.safetensors")]

    def prepare():
        feature = define(config)
        extractor = features.FeatureExtractor([feature], for_cache=True)
        return lambda: extractor(CLIP, [feature.name])

    loaded, unloaded = prepare(), prepare()
    loaded()
    for file in files:
        file.touch()
    loaded()
    for file in files:
        flip_bit(file)
    with pytest.raises(WeightsChangedError):
        loaded()
    for file in files:
        flip_bit(file)
        replace_by_renaming(file)
    with pytest.raises(WeightsChangedError):
        unloaded()
