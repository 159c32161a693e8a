"""Computes FID and InceptionV3 logits with both this package and torch-fidelity.

When run as a script, it writes both results for each metric to `figures.json` in the given folder.
"""

import json
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from demo_t2v.evaluation.extractors.inception import InceptionV3
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.metrics.distribution import FID
from demo_t2v.evaluation.videos import VideoSource
from helpers.reference_packages import import_references

LAYERS = ["2048", "logits_unbiased"]


def random_weights(file: Path) -> None:
    """Write random weights that are scaled to keep the features from vanishing."""
    from torch_fidelity import feature_extractor_inceptionv3 as module

    kind = module.FeatureExtractorInceptionV3
    with (
        patch.object(module, "load_state_dict_from_url", lambda *_, **__: {}),
        patch.object(kind, "load_state_dict", lambda *_: None),
    ):
        blank = kind("inception-v3-compat", ["2048"])
    for weight in blank.parameters():
        if weight.ndim > 1:
            torch.nn.init.normal_(weight, std=1.6 * weight[0].numel() ** -0.5)
    torch.save(blank.state_dict(), file)


def from_frames(weights: Path) -> dict[str, tuple[Any, Any]]:
    """Compute the FID of 8 generated and 8 darker real frames, and the logits of one frame."""
    from torch_fidelity import metric_fid
    from torch_fidelity.feature_extractor_inceptionv3 import FeatureExtractorInceptionV3

    package = FeatureExtractorInceptionV3(
        "theirs", LAYERS, feature_extractor_weights_path=str(weights)
    )
    network = InceptionV3(weights)
    videos, statistics = [], []
    rng = np.random.default_rng(0)
    for real in (False, True):
        frames = rng.integers(256, size=(8, 40, 56, 3), dtype=np.uint8) // (1 + real)
        videos.append([VideoSource("", frames)])
        features, logits = package(torch.from_numpy(frames).movedim(-1, 1))
        statistics.append(metric_fid.fid_features_to_statistics(features))
    (theirs,) = metric_fid.fid_statistics_to_metric(*statistics, verbose=False).values()
    (fid,) = compute_metrics(
        [FID.with_extractor(network)], videos[0], real=videos[1], subject=""
    ).metrics
    assert fid.figure
    ours = network.compute_logits(features.double().numpy())
    return {
        "FID from frames": (fid.figure.value, float(theirs)),
        "logits": (ours[0].tolist(), logits[0].tolist()),
    }


def main(out: Path) -> None:
    import_references()
    torch.manual_seed(0)
    random_weights(out / "weights.pth")
    (out / "figures.json").write_text(json.dumps(from_frames(out / "weights.pth")))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
