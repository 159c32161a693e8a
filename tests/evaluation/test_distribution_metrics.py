"""Tests for FID, KID, Inception Score and FVD: reference values, properties and caching."""

import json
import os
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import VideoMAEConfig, VideoMAEForVideoClassification, VideoMAEModel

from demo_t2v.core.errors import EvaluationError, UserError, WeightsChangedError
from demo_t2v.data.video import write_video
from demo_t2v.evaluation import distances
from demo_t2v.evaluation.distances import (
    compute_jackknife_estimate,
    compute_video_frechet_distance,
    frechet_distance,
    inception_score,
    kernel_distance,
)
from demo_t2v.evaluation.errors import TooFewVideosError
from demo_t2v.evaluation.extractors import inception
from demo_t2v.evaluation.extractors.base import VideoFeatureExtractor
from demo_t2v.evaluation.extractors.inception import InceptionV3
from demo_t2v.evaluation.extractors.video_encoders import I3D, VideoMAE
from demo_t2v.evaluation.measured_video import FeatureFile, MeasuredVideo, MetricOutput
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.metrics.distribution import FID, FVD, KID
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.videos import VideoClip, VideoSource
from helpers.in_process import run
from helpers.precision import record_tf32, uses_tf32
from helpers.reference_packages import needs_references, run_with_references
from helpers.systems import needs_posix
from helpers.tiny_i3d import write_tiny_i3d
from helpers.weight_edits import flip_bit


class Pixels(VideoFeatureExtractor):
    """A feature extractor that returns the raw pixels of each frame."""

    name = "pixels"
    sha256 = "0" * 64

    def __init__(self, feature_cache=None, scale=1.0, max_frames=None):
        self.preprocessing = {"scale": scale}
        self.calls = 0
        super().__init__(feature_cache, max_frames)

    def extract(self, frames):
        self.calls += 1
        return frames.reshape(len(frames), -1).astype(np.float32) * self.preprocessing["scale"]


def clip(name, frames=2, size=2, seed=0):
    shape = (frames, size, size, 3)
    return VideoClip(name, np.random.default_rng(seed).integers(256, size=shape, dtype=np.uint8), 8)


def source(name, fps=8.0, **changes):
    return VideoSource(name, clip(name, **changes).frames, fps=fps)


def rows(videos, prompts=()):
    """Build measured videos with the given features (n, D) stored under "FID"."""
    file = FeatureFile()
    return [
        MeasuredVideo(
            prompt=prompt,
            findings={"FID": MetricOutput(file.store(np.asarray(features, np.float32)))},
        )
        for features, prompt in zip(videos, prompts or [""] * len(videos), strict=True)
    ]


def fid(generated, real):
    return compute_video_frechet_distance("FID", rows(generated), rows(real))


def gaussian_videos(count, width, seed, scale=1.0, shift=0.0):
    rng = np.random.default_rng(seed)
    return rng.normal(shift, scale, (count, 1, width))


def test_values_match_recorded_torch_fidelity_results():
    """Recorded with torch-fidelity 0.4.0 and a subset size of 30."""
    rng = np.random.default_rng(1)
    videos = rows(rng.normal(0, 1, (61, 1, 24))), rows(rng.normal(0, 1.5, (60, 1, 24)))
    for summary, value in (
        (compute_video_frechet_distance, 12.2940651),
        (kernel_distance, 0.0361682),
        (inception_score, 1.4355869),
    ):
        assert summary("FID", *videos).value == pytest.approx(value, rel=1e-5)


def test_frechet_distance_handles_singular_covariances():
    # For rank-one C1 = a a^T and C2 = b b^T, tr((C1 C2)^(1/2)) = |a . b|.
    a, b, zero = np.array([3.0, 0, 4]), np.array([1.0, 2, 2]), np.zeros(3)
    distance = frechet_distance(zero, np.outer(a, a), zero, np.outer(b, b))
    assert distance == pytest.approx(25 + 9 - 2 * 11, abs=1e-9)


def test_jackknife_extrapolates_to_infinite_sample_size():
    # d(N) = 7 + 30 / N, evaluated at N = 100 and at N = 90 (one tenth left out).
    interval, extrapolated = compute_jackknife_estimate(7 + 30 / 100, [7 + 30 / 90] * 10)
    assert extrapolated == pytest.approx(7)
    assert interval == pytest.approx((7.3, 7.3))


def coverage(estimates):
    """Return the fraction of intervals that contain the expected value."""
    expected = np.mean([estimate.value for estimate in estimates])
    return np.mean(
        [estimate.interval[0] <= expected <= estimate.interval[1] for estimate in estimates]
    )


@pytest.mark.slow
def test_frechet_intervals_have_95_percent_coverage():
    """Also checks that the extrapolation approaches the true distance."""
    estimates = [
        fid(gaussian_videos(80, 4, seed), gaussian_videos(80, 4, seed + 500, scale=2.0))
        for seed in range(300)
    ]
    assert 0.93 < coverage(estimates) < 0.97
    expected = np.mean([estimate.value for estimate in estimates])
    extrapolated = np.mean([estimate.extra["extrapolated to infinite N"] for estimate in estimates])
    assert abs(extrapolated - 4) < 0.5 * abs(expected - 4)


def test_small_sample_sizes_are_noted():
    estimate = fid(gaussian_videos(9, 16, 1), gaussian_videos(30, 16, 2))
    assert (estimate.count, estimate.extra["real videos"], estimate.interval) == (9, 30, None)
    assert "extrapolated to infinite N" not in estimate.extra
    assert "only 9 generated videos for 16 feature dimensions" in estimate.notes[0]
    assert ["20 distinct prompts" in note for note in estimate.notes] == [False, True]
    # Frames of the same video are correlated, so they do not add to the sample size.
    for count, notes in ((8, 2), (9, 1)):
        several = np.repeat(gaussian_videos(count, 8, 1), 3, axis=1)
        assert len(fid(several, gaussian_videos(30, 8, 2)).notes) == notes
    with pytest.raises(TooFewVideosError, match="at least 2 real samples, but got 1"):
        fid(gaussian_videos(9, 16, 1), gaussian_videos(1, 16, 2))


def test_kernel_distance_is_unbiased_and_separates_distributions():
    """Correlated frames of the same video are never paired with each other."""

    def videos(seed, shift=0.0):
        return np.repeat(gaussian_videos(20, 64, seed, shift=shift), 4, axis=1)

    def kid(*sets):
        return kernel_distance("FID", *map(rows, sets))

    estimates = [kid(videos(seed), videos(seed + 50)) for seed in range(5)]
    assert np.mean([estimate.value for estimate in estimates]) == pytest.approx(0, abs=0.1)
    assert all(estimate.interval[0] < 0 < estimate.interval[1] for estimate in estimates)
    far = kid(videos(1), videos(2, shift=1.0))
    assert far.interval[0] > 1
    assert far.extra["videos of a subset"] == 10
    with pytest.raises(TooFewVideosError, match="at least 4 distinct prompts, but got 3"):
        kid(videos(1), videos(2)[:3])


@pytest.mark.extended
def test_kernel_distance_intervals_have_95_percent_coverage(monkeypatch):
    """Also checks that intervals narrow as the number of videos grows."""
    monkeypatch.setattr(distances, "SUBSETS", 20)  # speeds up the test
    widths = []
    for count, repeats in ((20, 600), (80, 30)):
        estimates = [
            kernel_distance(
                "FID",
                rows(gaussian_videos(count, 32, seed)),
                rows(gaussian_videos(count, 32, seed + 1000, shift=0.5)),
            )
            for seed in range(repeats)
        ]
        widths.append(np.mean([np.ptp(estimate.interval) for estimate in estimates]))
        if count == 20:
            assert 0.93 < coverage(estimates) < 0.97
    assert widths[1] < 0.55 * widths[0]  # four times as many videos


def test_inception_score_intervals_have_95_percent_coverage():
    estimates = [
        inception_score("FID", rows(gaussian_videos(40, 6, seed, scale=2.0))) for seed in range(400)
    ]
    assert 0.93 < coverage(estimates) < 0.97


def test_inception_score_is_averaged_over_splits():
    # Each video shows all three classes, so each of the ten splits does.
    videos = [np.eye(3) * 1000] * 20
    estimate = inception_score("FID", rows(videos))
    assert estimate.value == pytest.approx(3)
    assert estimate.interval == pytest.approx((3, 3))
    assert "only 6 frames per split" in estimate.notes[0]
    with pytest.raises(TooFewVideosError, match="at least 10 videos, but got 9"):
        inception_score("FID", rows(videos[:9]))
    repeated = inception_score("FID", rows(videos, ["a", "b"] * 10))
    assert (repeated.value, repeated.interval) == (estimate.value, None)


def test_inception_score_interval_uses_the_sample_standard_deviation():
    """Five splits score 2 and five score 4, so the standard error is 1/3."""
    videos = [np.eye(4)[:classes] * 1000 for classes in (2, 4) * 5]
    interval = inception_score("FID", rows(videos)).interval
    assert interval == pytest.approx((3 - 2.2622 / 3, 3 + 2.2622 / 3))


def test_kernel_distance_samples_every_video_of_a_prompt():
    """With features 0 or 1, a quarter of the generated pairs have a kernel of 8 instead of 1."""
    zeros = np.zeros((20, 1, 1))
    generated = rows([*zeros, *(zeros + 1)], [*map(str, range(20))] * 2)
    assert kernel_distance("FID", generated, rows(zeros)).value == pytest.approx(7 / 4, abs=0.3)


def test_repeats_of_a_prompt_do_not_narrow_intervals():
    """Duplicating every video adds no information."""
    videos, real = gaussian_videos(40, 4, 1), gaussian_videos(40, 4, 2, shift=0.5)
    prompts = [str(number) for number in range(40)]
    once = rows(videos, prompts), rows(real)
    twice = rows([*videos, *videos], prompts * 2), rows(real)
    assert kernel_distance("FID", *twice) == replace(kernel_distance("FID", *once), count=80)
    widths = [
        np.ptp(compute_video_frechet_distance("FID", *each).interval) for each in (once, twice)
    ]
    assert widths[1] == pytest.approx(widths[0], rel=0.05)


def test_metrics_of_one_network_share_its_features():
    network = Pixels(max_frames=3)
    metrics = [each.with_extractor(network) for each in (FID, KID)]
    ramp = np.arange(9, dtype=np.uint8)[:, None, None, None] * np.ones((1, 1, 3), np.uint8)
    videos = [VideoSource(str(number), ramp) for number in range(4)]
    fid, kid = compute_metrics(metrics, videos, real=videos, subject="").metrics
    assert network.calls == 8
    # Frames 0, 4 and 8 of 9.
    assert network.features(videos[0].read())[:, 0].tolist() == [0, 4, 8]
    assert fid.depends_on["frames of a video"] == 3
    assert (fid.figure.value, kid.figure.count) == (pytest.approx(0, abs=1e-9), 4)


def test_memory_does_not_grow_with_the_number_of_videos():
    def peak(videos):
        features = np.random.default_rng(0).normal(size=(16, 64)).astype(np.float32)
        tracemalloc.start()
        file = FeatureFile()
        found = [MetricOutput(file.store(features + number)) for number in range(videos)]
        stored = [MeasuredVideo(findings={"FID": finding}) for finding in found]
        compute_video_frechet_distance("FID", stored, stored)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak_bytes

    peak(1)
    # The 400 additional videos have 1.6 MB of features.
    assert peak(600) - peak(200) < 0.4e6


def test_non_finite_features_raise():
    metric = FID.with_extractor(Pixels(scale=np.nan))
    with pytest.raises(EvaluationError, match="features of mine contain NaN or infinite values"):
        compute_metrics([metric], [source("mine")], subject="")


def test_features_are_computed_once(tmp_path):
    """Simulates resuming an evaluation that was interrupted after three videos."""
    clips = [clip(str(number), seed=number) for number in range(4)]
    first = Pixels(tmp_path)
    expected = [first.features(one) for one in clips[:3]]
    again = Pixels(tmp_path)
    for one, features in zip(clips[:3], expected, strict=True):
        np.testing.assert_array_equal(again.features(one), features)
    assert (first.calls, again.calls) == (3, 0)
    again.features(clips[3])
    assert again.calls == 1
    # Different preprocessing, or the same bytes in a different shape, is a cache miss.
    other = Pixels(tmp_path, scale=2.0)
    assert (other.features(clips[0]) == 2 * expected[0]).all()
    reshaped = replace(clips[0], frames=clips[0].frames.reshape(1, 4, 2, 3))
    assert again.features(reshaped).shape == (1, 24)
    assert (other.calls, again.calls) == (1, 2)


def test_cache_layout_matches_earlier_releases(tmp_path):
    """The folder depends on the name, weights and preprocessing, and the file on the frames."""
    network = Pixels(tmp_path)
    network.features(VideoClip("black", np.zeros((1, 2, 2, 3), np.uint8), 8))
    (file,) = tmp_path.rglob("*.npy")
    folder = tmp_path / "f22d69b405ec93cb" / "69"
    frames = "691b6c2e9924bf623fd1769f6601bb226a3daf0f541a2a110978524ccda3e38c"
    assert file == folder / f"{frames}.npy"


def test_corrupt_cache_entry_is_recomputed(tmp_path):
    one = clip("one")
    expected = Pixels(tmp_path).features(one)
    (file,) = tmp_path.rglob("*.npy")
    file.write_bytes(file.read_bytes()[:-5])
    np.testing.assert_array_equal(Pixels(tmp_path).features(one), expected)
    np.testing.assert_array_equal(np.load(file), expected)


def test_fvd_requires_one_size_and_notes_mixed_frame_rates():
    metric = FVD.with_extractor(Pixels())
    assert metric.name == "FVD (pixels)"
    real = [source("real", seed=number) for number in range(3)]
    for changes, size in (({"frames": 3}, "3 frames of 2x2"), ({"size": 4}, "2 frames of 4x4")):
        problem = f"same size, but b is {size} and real is 2 frames of 2x2. Pass --frames"
        with pytest.raises(EvaluationError, match=problem):
            compute_metrics([metric], [source("b", **changes)], real=real, subject="")
    mine = [source("mine", seed=number, fps=8.0 + number) for number in range(3)]
    (result,) = compute_metrics([metric], mine, real=real, subject="").metrics
    assert "frame rates range from 8 to 10 fps" in result.figure.notes


@pytest.fixture(scope="module")
def i3d_file(tmp_path_factory):
    return write_tiny_i3d(tmp_path_factory.mktemp("i3d") / "i3d.pt")


def test_i3d_is_called_like_in_stylegan_v(i3d_file):
    network = I3D(i3d_file)
    frames = np.zeros((4, 6, 6, 3), np.uint8)
    frames[1, ..., 2] = 255
    # Channels first, then time; black is -1 and white is 1.
    assert network.extract(frames).tolist() == [[-1, -1, -1, -1, -1, 1]]
    assert len(network.sha256) == 64
    with pytest.raises(
        EvaluationError, match=r"one: .*i3d\.pt failed on a video with 1 frames of 6x6"
    ):
        network.features(VideoClip("one", frames[:1], 8))


def test_i3d_receives_non_square_frames_upright(i3d_file, monkeypatch):
    model = Mock(return_value=torch.zeros(1, 400))
    monkeypatch.setattr("torch.jit._serialization.load", lambda *_, **__: Mock(eval=lambda: model))
    frames = np.random.default_rng(0).integers(256, size=(2, 4, 6, 3), dtype=np.uint8)
    I3D(i3d_file).extract(frames)
    np.testing.assert_array_equal(model.call_args.args[0][0], np.einsum("fhwc->cfhw", frames))
    assert model.call_args.kwargs == {"rescale": True, "resize": True, "return_features": True}


def test_i3d_and_inception_run_without_tf32(i3d_file, tmp_path, monkeypatch):
    def network(*_, **__):
        return torch.full((1, 1, 1), float(uses_tf32()))

    loaded = Mock(eval=lambda: network, to=lambda _: network)
    monkeypatch.setattr("torch.jit._serialization.load", lambda *_, **__: loaded)
    monkeypatch.setattr(inception, "_import_inception_class", lambda: Mock(return_value=loaded))
    torch.save({}, tmp_path / "inception.pth")
    for extractor in (I3D(i3d_file), InceptionV3(tmp_path / "inception.pth")):
        assert extractor.features(clip("a")).tolist() == [[0]]


def test_invalid_weight_files_raise(tmp_path):
    (tmp_path / "text.pt").write_text("no network")
    torch.save({"weight": torch.ones(1)}, tmp_path / "weights.pt")
    for name in ("text.pt", "weights.pt"):
        with pytest.raises(EvaluationError, match=rf"{name} is not a TorchScript file.*StyleGAN-V"):
            I3D(tmp_path / name)
    for kind, problem in (
        (I3D, r"Could not find the TorchScript file .*none\.pt"),
        (InceptionV3, r"Cannot read .*none\.pt"),
    ):
        with pytest.raises(EvaluationError, match=problem):
            kind(tmp_path / "none.pt")
    torch.save(torch.ones(1), tmp_path / "tensor.pt")
    for name in ("text.pt", "tensor.pt"):
        with pytest.raises(EvaluationError, match=rf"{name}.*torch-fidelity"):
            InceptionV3(tmp_path / name)


def test_inception_error_names_the_missing_package(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch_fidelity", None)
    # torch < 1.6 did not zip its files, and 2.16 refuses such files.
    for zipped in (True, False) if torch.__version__ < "2.15" else (True,):
        weights = {"weight": torch.ones(1)}
        torch.save(weights, tmp_path / "weights.pt", _use_new_zipfile_serialization=zipped)
        with pytest.raises(EvaluationError, match=r"pip install .torch-fidelity"):
            InceptionV3(tmp_path / "weights.pt")


SIZES = {"image_size": 16, "patch_size": 8, "num_frames": 4, "num_hidden_layers": 1}
WIDTHS = {"hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 16}
VIDEOMAE = VideoMAEConfig(**SIZES, **WIDTHS)


def test_videomae_returns_the_classifier_input(tmp_path):
    network = VideoMAEForVideoClassification(VIDEOMAE).eval()
    network.save_pretrained(tmp_path / "classifier")
    frames = np.random.default_rng(0).integers(256, size=(4, 16, 32, 3), dtype=np.uint8)
    extractor = VideoMAE(tmp_path / "classifier")
    with record_tf32() as used_tf32:
        features = extractor.extract(frames)
    assert used_tf32 == {False}
    pixels = torch.from_numpy(frames).movedim(-1, 1)[None] / 255
    pixels = (pixels[..., ::2] + pixels[..., 1::2]) / 2  # bilinear resizing to half the width
    mean, std = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])
    pixels = (pixels - mean[:, None, None]) / std[:, None, None]
    with torch.no_grad():
        logits = network(pixels).logits
        got = network.classifier(torch.from_numpy(features))
    torch.testing.assert_close(got, logits)
    assert extractor.preprocessing["resize"].startswith("16x16")

    settings = {"do_normalize": False}
    (tmp_path / "classifier" / "preprocessor_config.json").write_text(json.dumps(settings))
    assert VideoMAE(tmp_path / "classifier").preprocessing["image_std"] == [1, 1, 1]

    with pytest.raises(EvaluationError, match=r"requires 4 frames, but got 3\. Pass --frames 4"):
        extractor.extract(frames[:3])


@needs_posix("writing to a memory-mapped file")
def test_overwritten_videomae_gives_no_features(tmp_path):
    VideoMAEModel(VIDEOMAE).save_pretrained(tmp_path)
    extractor = VideoMAE(tmp_path, device="cpu")
    flip_bit(tmp_path / "model.safetensors")
    with pytest.raises(WeightsChangedError):
        extractor.features(VideoClip("clip", np.zeros((4, 16, 16, 3), np.uint8), 8, ""))


def test_videomae_without_a_classifier_averages_all_tokens(tmp_path):
    network = VideoMAEModel(VIDEOMAE).eval()
    network.save_pretrained(tmp_path)
    (tmp_path / "preprocessor_config.json").write_text('{"do_normalize": false}')
    frames = np.random.default_rng(0).integers(256, size=(4, 16, 16, 3), dtype=np.uint8)
    tokens = network(torch.from_numpy(frames).movedim(-1, 1)[None] / 255).last_hidden_state
    features = torch.from_numpy(VideoMAE(tmp_path).extract(frames))
    torch.testing.assert_close(features, tokens.mean(dim=1))


class MaliciousPickle:
    """Creates a folder when unpickled."""

    def __reduce__(self):
        return os.mkdir, ("made",)


def test_videomae_loads_the_official_checkpoint_format(tmp_path, monkeypatch):
    """That is a `pytorch_model.bin` with legacy bias names. Pickled code must not run."""
    monkeypatch.chdir(tmp_path)
    network = VideoMAEForVideoClassification(VIDEOMAE)
    for name, weight in network.named_parameters():
        if name.endswith("bias"):  # biases are initialized to zero
            torch.nn.init.normal_(weight)
    network.save_pretrained("now")
    network.config.save_pretrained("published")
    state = {
        name.replace("query.bias", "q_bias").replace("value.bias", "v_bias"): weight
        for name, weight in network.state_dict().items()
    }
    torch.save(state, "published/pytorch_model.bin")
    frames = np.random.default_rng(0).integers(256, size=(4, 16, 16, 3), dtype=np.uint8)
    now, published = (VideoMAE(name).extract(frames) for name in ("now", "published"))
    np.testing.assert_array_equal(published, now)
    network.config.save_pretrained("unsafe")
    torch.save(state | {"a": MaliciousPickle()}, "unsafe/pytorch_model.bin")
    with pytest.raises(UserError, match=r"^Cannot load the weights in unsafe because the file is"):
        VideoMAE("unsafe")
    assert not Path("made").exists()


def test_videomae_without_a_classifier_needs_all_its_weights(tmp_path):
    with pytest.raises(EvaluationError, match=r"none.*VideoMAE"):
        VideoMAE(tmp_path / "none")
    (tmp_path / "config.json").write_text("no JSON")
    with pytest.raises(UserError, match=r"config\.json.* not a valid"):
        VideoMAE(tmp_path)
    VideoMAEModel(VIDEOMAE).save_pretrained(tmp_path)
    assert VideoMAE(tmp_path).extract(np.zeros((4, 16, 16, 3), np.uint8)).shape == (1, 16)
    weights = load_file(tmp_path / "model.safetensors")
    lost = "encoder.layer.0.output.dense.weight"
    del weights[lost]
    VIDEOMAE.save_pretrained(tmp_path / "partial")
    save_file(weights, tmp_path / "partial" / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(UserError, match=lost):
        VideoMAE(tmp_path / "partial")
    (tmp_path / "config.json").write_text('{"model_type": "clip"}')
    with pytest.raises(EvaluationError, match="of type videomae, but found clip"):
        VideoMAE(tmp_path)


@pytest.mark.parametrize(
    ("installed", "advice"),
    [("5.6.0", 'pip install "transformers>='), ("5.23.0", "Download the model again")],
)
def test_missing_videomae_biases_name_the_fix(tmp_path, monkeypatch, installed, advice):
    monkeypatch.setattr(
        "demo_t2v.evaluation.extractors.video_encoders.version", lambda _: installed
    )
    weights = VideoMAEModel(VIDEOMAE).state_dict()
    del weights["encoder.layer.0.attention.attention.query.bias"]
    VIDEOMAE.save_pretrained(tmp_path)
    save_file(weights, tmp_path / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(UserError, match=advice):
        VideoMAE(tmp_path)


def write_folder(folder, count, seed):
    folder.mkdir()
    rng = np.random.default_rng(seed)
    for number in range(count):
        frames = rng.integers(256, size=(4, 8, 8, 3), dtype=np.uint8)
        write_video(frames, folder / str(number), 8, "png")


def test_a_folder_is_measured_with_a_cache(tmp_path, i3d_file):
    VideoMAEModel(VIDEOMAE).save_pretrained(tmp_path / "videomae")
    write_folder(tmp_path / "mine", 21, 1)
    write_folder(tmp_path / "real", 20, 2)

    def results():
        args = ["--real", "real", "--i3d", i3d_file, "--videomae", "videomae"]
        files = ["--feature-cache", "cache", "--out", "r.json"]
        done = run(tmp_path, "evaluate", "videos", "mine", *args, *files)
        assert (done.returncode, done.stderr) == (0, "")
        return {each.name: each for each in read_results(tmp_path / "r.json").metrics}

    first = results()
    assert len(list((tmp_path / "cache").rglob("*.npy"))) == 2 * 41 + 21  # FVD and flow
    assert "not comparable with published" in first["FVD (VideoMAE)"].figure.notes[-1]
    for name in ("FVD (I3D)", "FVD (VideoMAE)"):
        estimate = first[name].figure
        assert estimate.count == 21
        assert estimate.interval[0] <= estimate.value <= estimate.interval[1]
        assert len(first[name].depends_on["sha256"]) == 64
    note = "published results use different I3D weights (sha256 prefix bec6519f)"
    assert first["FVD (I3D)"].figure.notes[-1].startswith(note)
    for name in ("FID", "KID", "Inception Score"):
        assert first[name].figure is None
        assert "https://" in first[name].not_computed
    assert results() == first


@pytest.mark.extended
@needs_references
def test_values_match_torch_fidelity_end_to_end(tmp_path):
    """Starts from frames and uses random weights."""
    run_with_references("torch_fidelity_package", tmp_path)
    estimates = json.loads((tmp_path / "figures.json").read_text("utf-8"))
    assert estimates.keys() == {"FID from frames", "logits"}
    ours, theirs = estimates["FID from frames"]
    assert ours == pytest.approx(theirs, rel=1e-4)
    # torch-fidelity sums 2,048 products in float32, whose error does not shrink with the logit.
    ours, theirs = estimates["logits"]
    assert ours == pytest.approx(theirs, rel=1e-4, abs=5e-5)


def test_only_the_official_inception_file_skips_the_weights_check(tmp_path, monkeypatch):
    file, network = tmp_path / "weights-inception-2015-12-05-6726825d.pth", Mock()
    file.write_bytes(b"torch.load refuses this file")
    monkeypatch.setattr(torch, "load", Mock(side_effect=RuntimeError))
    monkeypatch.setattr(inception, "_import_inception_class", lambda: network)
    official = "6726825d0af5f729cebd5821db510b11b1cfad8faad88a03f1befd49fb9129b2"
    monkeypatch.setattr(inception, "hash_path", Mock(side_effect=[official[:-1] + "0", official]))
    with pytest.raises(EvaluationError, match=file.name):
        InceptionV3(file)
    network.assert_not_called()
    assert InceptionV3(file).sha256 == official


@pytest.mark.parametrize(("count", "smallest"), [(300, 1), (300, 1e-7), (65, 1e-3), (20, 1)])
def test_frechet_distance_is_accurate_for_nearly_singular_covariances(count, smallest):
    rng = np.random.default_rng(0)
    rotation = np.linalg.qr(rng.normal(size=(64, 64)))[0]
    sets = rng.normal(size=(2, count, 64)) * np.geomspace(1, smallest, 64) @ rotation
    first, second = (sets - sets.mean(axis=1, keepdims=True)) / (count - 1) ** 0.5
    root = np.linalg.norm(first @ second.T, "nuc")
    expected = np.square(first).sum() + np.square(second).sum() - 2 * root
    found = frechet_distance(np.zeros(64), first.T @ first, np.zeros(64), second.T @ second)
    assert found == pytest.approx(expected, abs=1e-6)
