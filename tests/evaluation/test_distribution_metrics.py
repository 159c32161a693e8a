"""FID, KID, Inception Score and FVD: known answers, known properties, features on disk."""

import json
import os
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import VideoMAEConfig, VideoMAEForVideoClassification, VideoMAEModel

from demo_t2v.core.errors import UserError
from demo_t2v.data.video import write_video
from demo_t2v.evaluation import distances
from demo_t2v.evaluation.distances import (
    frechet,
    frechet_distance,
    inception_score,
    jackknife,
    kernel_distance,
)
from demo_t2v.evaluation.errors import EvaluationError, TooFewVideosError
from demo_t2v.evaluation.measured_video import Finding, MeasuredVideo
from demo_t2v.evaluation.measurement import measure
from demo_t2v.evaluation.metrics import fid as fid_file
from demo_t2v.evaluation.metrics import fvd as fvd_file
from demo_t2v.evaluation.metrics import kid as kid_file
from demo_t2v.evaluation.networks.i3d import I3D
from demo_t2v.evaluation.networks.inception import InceptionV3
from demo_t2v.evaluation.networks.network import FeatureNetwork
from demo_t2v.evaluation.networks.videomae import VideoMAE
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.stored_features import FeatureFile
from demo_t2v.evaluation.videos import VideoClip, VideoSource
from helpers.in_process import run
from helpers.reference_packages import needs_references, run_with_references
from helpers.tiny_i3d import write_tiny_i3d


class Pixels(FeatureNetwork):
    """A network whose features are the pixels of each frame."""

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
    """Rows with the features (n, D) of each video, as FID."""
    file = FeatureFile()
    return [
        MeasuredVideo(
            prompt=prompt, findings={"FID": Finding(file.store(np.asarray(features, np.float32)))}
        )
        for features, prompt in zip(videos, prompts or [""] * len(videos), strict=True)
    ]


def fid(generated, real):
    return frechet("FID", rows(generated), rows(real))


def gaussian_videos(count, width, seed, scale=1.0, shift=0.0):
    rng = np.random.default_rng(seed)
    return rng.normal(shift, scale, (count, 1, width))


def test_figures_are_those_of_torch_fidelity():
    """Recorded with its version 0.4.0, in subsets of 30 videos."""
    rng = np.random.default_rng(1)
    videos = rows(rng.normal(0, 1, (61, 1, 24))), rows(rng.normal(0, 1.5, (60, 1, 24)))
    for summary, value in (
        (frechet, 12.2940651),
        (kernel_distance, 0.0361682),
        (inception_score, 1.4355869),
    ):
        assert summary("FID", *videos).value == pytest.approx(value, rel=1e-5)


def test_the_distance_of_singular_covariances():
    # Rank one, C1 = a a^T and C2 = b b^T: the root of the product has the trace |a . b|.
    a, b, zero = np.array([3.0, 0, 4]), np.array([1.0, 2, 2]), np.zeros(3)
    distance = frechet_distance(zero, np.outer(a, a), zero, np.outer(b, b))
    assert distance == pytest.approx(25 + 9 - 2 * 11, abs=1e-9)


def test_the_line_over_one_over_n_meets_zero():
    # d(N) = 7 + 30 / N at N = 100 and at 90, which is left of 100 without a tenth.
    interval, extrapolated = jackknife(7 + 30 / 100, [7 + 30 / 90] * 10)
    assert extrapolated == pytest.approx(7)
    assert interval == pytest.approx((7.3, 7.3))


def coverage(figures):
    """The share of the intervals that hold the expected value."""
    expected = np.mean([figure.value for figure in figures])
    return np.mean([figure.interval[0] <= expected <= figure.interval[1] for figure in figures])


def test_95_percent_of_the_intervals_hold_the_expected_distance():
    """And extrapolations the true one."""
    figures = [
        fid(gaussian_videos(80, 4, seed), gaussian_videos(80, 4, seed + 500, scale=2.0))
        for seed in range(300)
    ]
    assert 0.93 < coverage(figures) < 0.97
    expected = np.mean([figure.value for figure in figures])
    extrapolated = np.mean([figure.extra["extrapolated to infinite N"] for figure in figures])
    assert abs(extrapolated - 4) < 0.5 * abs(expected - 4)


def test_few_videos_are_said():
    figure = fid(gaussian_videos(9, 16, 1), gaussian_videos(30, 16, 2))
    assert (figure.count, figure.extra["real videos"], figure.interval) == (9, 30, None)
    assert "extrapolated to infinite N" not in figure.extra
    assert "9 generated videos, no more than the 16 features" in figure.notes[0]
    assert figure.notes[1:] == ["no interval for fewer than 20 videos of different prompts"]
    # Frames of one video are much alike and do not count.
    for count, notes in ((8, 2), (9, 1)):
        several = np.repeat(gaussian_videos(count, 8, 1), 3, axis=1)
        assert len(fid(several, gaussian_videos(30, 8, 2)).notes) == notes
    with pytest.raises(TooFewVideosError, match="1 real samples: a covariance takes 2 or more"):
        fid(gaussian_videos(9, 16, 1), gaussian_videos(1, 16, 2))


def test_the_kernel_distance_has_no_bias_and_tells_sets_apart():
    """Although the frames of a video are alike: they make no pair."""

    def videos(seed, shift=0.0):
        return np.repeat(gaussian_videos(20, 64, seed, shift=shift), 4, axis=1)

    def kid(*sets):
        return kernel_distance("FID", *map(rows, sets))

    figures = [kid(videos(seed), videos(seed + 50)) for seed in range(5)]
    assert np.mean([figure.value for figure in figures]) == pytest.approx(0, abs=0.1)
    assert all(figure.interval[0] < 0 < figure.interval[1] for figure in figures)
    far = kid(videos(1), videos(2, shift=1.0))
    assert far.interval[0] > 1
    assert far.extra["videos of a subset"] == 10
    with pytest.raises(TooFewVideosError, match="3 videos of different prompts: two halves take 4"):
        kid(videos(1), videos(2)[:3])


def test_95_percent_of_the_intervals_hold_the_expected_kernel_distance(monkeypatch):
    """And they are narrower for more videos."""
    monkeypatch.setattr(distances, "SUBSETS", 20)  # which takes less time
    widths = []
    for count, repeats in ((20, 600), (80, 30)):
        figures = [
            kernel_distance(
                "FID",
                rows(gaussian_videos(count, 32, seed)),
                rows(gaussian_videos(count, 32, seed + 1000, shift=0.5)),
            )
            for seed in range(repeats)
        ]
        widths.append(np.mean([np.ptp(figure.interval) for figure in figures]))
        if count == 20:
            assert 0.93 < coverage(figures) < 0.97
    assert widths[1] < 0.55 * widths[0]  # four times as many videos


def test_95_percent_of_the_intervals_hold_the_expected_inception_score():
    figures = [
        inception_score("FID", rows(gaussian_videos(40, 6, seed, scale=2.0))) for seed in range(400)
    ]
    assert 0.93 < coverage(figures) < 0.97


def test_the_inception_score_of_splits():
    # Each video shows all three classes, so each of the ten splits does.
    videos = [np.eye(3) * 1000] * 20
    figure = inception_score("FID", rows(videos))
    assert figure.value == pytest.approx(3)
    assert figure.interval == pytest.approx((3, 3))
    assert "6 frames in a split" in figure.notes[0]
    with pytest.raises(TooFewVideosError, match="9 videos: 10 splits take 10 or more"):
        inception_score("FID", rows(videos[:9]))
    repeated = inception_score("FID", rows(videos, ["a", "b"] * 10))
    assert (repeated.value, repeated.interval) == (figure.value, None)


def test_repeats_of_a_prompt_do_not_narrow_intervals():
    """Two equal videos of each prompt say as much as one."""
    videos, real = gaussian_videos(40, 4, 1), gaussian_videos(40, 4, 2, shift=0.5)
    prompts = [str(number) for number in range(40)]
    once = rows(videos, prompts), rows(real)
    twice = rows([*videos, *videos], prompts * 2), rows(real)
    assert kernel_distance("FID", *twice) == replace(kernel_distance("FID", *once), count=80)
    widths = [np.ptp(frechet("FID", *each).interval) for each in (once, twice)]
    assert widths[1] == pytest.approx(widths[0], rel=0.05)


def test_metrics_of_one_network_share_its_features():
    network = Pixels(max_frames=3)
    metrics = [each.METRIC.by(network) for each in (fid_file, kid_file)]
    ramp = np.arange(9, dtype=np.uint8)[:, None, None, None] * np.ones((1, 1, 3), np.uint8)
    videos = [VideoSource(str(number), ramp) for number in range(4)]
    fid, kid = measure(metrics, videos, real=videos, subject="").metrics
    assert network.calls == 8
    # Frames 0, 4 and 8 of 9.
    assert network.features(videos[0].read())[:, 0].tolist() == [0, 4, 8]
    assert fid.depends_on["frames of a video"] == 3
    assert (fid.figure.value, kid.figure.count) == (pytest.approx(0, abs=1e-9), 4)


def test_memory_does_not_grow_with_the_videos():
    def peak(videos):
        features = np.random.default_rng(0).normal(size=(16, 64)).astype(np.float32)
        tracemalloc.start()
        file = FeatureFile()
        found = [Finding(file.store(features + number)) for number in range(videos)]
        stored = [MeasuredVideo(findings={"FID": finding}) for finding in found]
        frechet("FID", stored, stored)
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return most

    peak(1)
    # 400 videos more have 1.6 MB of features.
    assert peak(600) - peak(200) < 0.4e6


def test_features_that_are_no_numbers():
    metric = fid_file.METRIC.by(Pixels(scale=np.nan))
    with pytest.raises(EvaluationError, match="mine: has features that are no finite numbers"):
        measure([metric], [source("mine")], subject="")


def test_features_are_computed_once(tmp_path):
    """A stopped evaluation resumes: it has those of the first three videos."""
    clips = [clip(str(number), seed=number) for number in range(4)]
    first = Pixels(tmp_path)
    expected = [first.features(one) for one in clips[:3]]
    again = Pixels(tmp_path)
    for one, features in zip(clips[:3], expected, strict=True):
        np.testing.assert_array_equal(again.features(one), features)
    assert (first.calls, again.calls) == (3, 0)
    again.features(clips[3])
    assert again.calls == 1
    # Other preprocessing, and other frames of the same bytes, are other features.
    other = Pixels(tmp_path, scale=2.0)
    assert (other.features(clips[0]) == 2 * expected[0]).all()
    turned = replace(clips[0], frames=clips[0].frames.reshape(1, 4, 2, 3))
    assert again.features(turned).shape == (1, 24)
    assert (other.calls, again.calls) == (1, 2)


def test_features_that_earlier_versions_stored_are_found(tmp_path):
    """By a folder for name, weights and preprocessing, and by the hash of the frames."""
    network = Pixels(tmp_path)
    network.features(VideoClip("black", np.zeros((1, 2, 2, 3), np.uint8), 8))
    (file,) = tmp_path.rglob("*.npy")
    folder = tmp_path / "f22d69b405ec93cb" / "69"
    frames = "691b6c2e9924bf623fd1769f6601bb226a3daf0f541a2a110978524ccda3e38c"
    assert file == folder / f"{frames}.npy"


def test_a_damaged_file_of_the_cache_is_computed_again(tmp_path):
    one = clip("one")
    expected = Pixels(tmp_path).features(one)
    (file,) = tmp_path.rglob("*.npy")
    file.write_bytes(file.read_bytes()[:-5])
    np.testing.assert_array_equal(Pixels(tmp_path).features(one), expected)
    np.testing.assert_array_equal(np.load(file), expected)


def test_fvd_takes_videos_of_one_size_and_says_other_frame_rates():
    metric = fvd_file.METRIC.by(Pixels())
    assert metric.name == "FVD (pixels)"
    real = [source("real", seed=number) for number in range(3)]
    for changes, size in (({"frames": 3}, "3 frames of 2x2"), ({"size": 4}, "2 frames of 4x4")):
        problem = f"b: has {size}, real has 2 frames of 2x2; .* takes one size: give --frames"
        with pytest.raises(EvaluationError, match=problem):
            measure([metric], [source("b", **changes)], real=real, subject="")
    mine = [source("mine", seed=number, fps=8.0 + number) for number in range(3)]
    (result,) = measure([metric], mine, real=real, subject="").metrics
    assert "frame rates from 8 to 10 a second" in result.figure.notes


@pytest.fixture(scope="module")
def i3d_file(tmp_path_factory):
    return write_tiny_i3d(tmp_path_factory.mktemp("i3d") / "i3d.pt")


def test_i3d_gets_the_video_and_the_arguments_of_stylegan_v(i3d_file):
    network = I3D(i3d_file)
    frames = np.zeros((4, 6, 6, 3), np.uint8)
    frames[1, ..., 2] = 255
    # Channels first, then time; black is -1 and white is 1.
    assert network.extract(frames).tolist() == [[-1, -1, -1, -1, -1, 1]]
    assert len(network.sha256) == 64
    with pytest.raises(EvaluationError, match=r"one: .*i3d\.pt does not take 1 frames of 6x6"):
        network.features(VideoClip("one", frames[:1], 8))


def test_files_that_are_no_network(tmp_path):
    (tmp_path / "text.pt").write_text("no network")
    torch.save({"weight": torch.ones(1)}, tmp_path / "weights.pt")
    for name in ("text.pt", "weights.pt"):
        with pytest.raises(EvaluationError, match=rf"{name}: is no TorchScript file; .*StyleGAN-V"):
            I3D(tmp_path / name)
    for kind, problem in ((I3D, "there is no such TorchScript"), (InceptionV3, "cannot be read")):
        with pytest.raises(EvaluationError, match=rf"none\.pt: {problem}"):
            kind(tmp_path / "none.pt")
    torch.save(torch.ones(1), tmp_path / "tensor.pt")
    for name in ("text.pt", "tensor.pt"):
        with pytest.raises(EvaluationError, match=rf"{name}: holds no weights; .*torch-fidelity"):
            InceptionV3(tmp_path / name)


def test_inception_names_the_package_that_it_needs(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch_fidelity", None)
    for zipped in (True, False):  # files of torch before 1.6 are not
        weights = {"weight": torch.ones(1)}
        torch.save(weights, tmp_path / "weights.pt", _use_new_zipfile_serialization=zipped)
        with pytest.raises(EvaluationError, match="pip install 'torch-fidelity"):
            InceptionV3(tmp_path / "weights.pt")


SIZES = {"image_size": 16, "patch_size": 8, "num_frames": 4, "num_hidden_layers": 1}
WIDTHS = {"hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 16}
VIDEOMAE = VideoMAEConfig(**SIZES, **WIDTHS)


def test_videomae_gives_what_its_classifier_gets(tmp_path):
    network = VideoMAEForVideoClassification(VIDEOMAE).eval()
    network.save_pretrained(tmp_path / "classifier")
    frames = np.random.default_rng(0).integers(256, size=(4, 16, 16, 3), dtype=np.uint8)
    extractor = VideoMAE(tmp_path / "classifier")
    features = extractor.extract(frames)
    pixels = torch.from_numpy(frames).movedim(-1, 1)[None] / 255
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

    with pytest.raises(EvaluationError, match="has 3 frames, VideoMAE takes 4: give --frames 4"):
        extractor.extract(frames[:3])


class Harmful:
    """Makes a folder when it is unpickled."""

    def __reduce__(self):
        return os.mkdir, ("made",)


def test_videomae_as_it_is_published(tmp_path, monkeypatch):
    """A `pytorch_model.bin` alone, with old names of the biases; no code of it is run."""
    monkeypatch.chdir(tmp_path)
    network = VideoMAEForVideoClassification(VIDEOMAE)
    for name, weight in network.named_parameters():
        if name.endswith("bias"):  # else zero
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
    torch.save(state | {"a": Harmful()}, "published/pytorch_model.bin")
    with pytest.raises(UserError, match=r"^published: its weights are damaged, or name code"):
        VideoMAE("published")
    assert not Path("made").exists()


def test_videomae_without_a_classifier_needs_all_its_weights(tmp_path):
    with pytest.raises(EvaluationError, match="this takes a VideoMAE model of transformers"):
        VideoMAE(tmp_path / "none")
    (tmp_path / "config.json").write_text("no JSON")
    with pytest.raises(UserError, match=r"config\.json: is not the JSON of a model"):
        VideoMAE(tmp_path)
    VideoMAEModel(VIDEOMAE).save_pretrained(tmp_path)
    assert VideoMAE(tmp_path).extract(np.zeros((4, 16, 16, 3), np.uint8)).shape == (1, 16)
    weights = load_file(tmp_path / "model.safetensors")
    lost = "encoder.layer.0.output.dense.weight"
    del weights[lost]
    save_file(weights, tmp_path / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(UserError, match=lost):
        VideoMAE(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "clip"}')
    with pytest.raises(EvaluationError, match="holds clip; videomae is needed here"):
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
        words = ["--real", "real", "--i3d", i3d_file, "--videomae", "videomae"]
        files = ["--feature-cache", "cache", "--out", "r.json"]
        done = run(tmp_path, "evaluate", "videos", "mine", *words, *files)
        assert (done.returncode, done.stderr) == (0, "")
        return {each.name: each for each in read_results(tmp_path / "r.json").metrics}

    first = results()
    assert len(list((tmp_path / "cache").rglob("*.npy"))) == 2 * 41
    for name in ("FVD (I3D)", "FVD (VideoMAE)"):
        figure = first[name].figure
        assert figure.count == 21
        assert figure.interval[0] <= figure.value <= figure.interval[1]
        assert len(first[name].depends_on["sha256"]) == 64
    note = "published figures have other weights of I3D, with sha256 bec6519f"
    assert first["FVD (I3D)"].figure.notes[-1].startswith(note)
    for name in ("FID", "KID", "Inception Score"):
        assert first[name].figure is None
        assert "https://" in first[name].not_computed
    assert results() == first


@pytest.mark.slow
@needs_references
def test_figures_equal_those_of_torch_fidelity(tmp_path):
    """From frames, with random weights."""
    run_with_references("torch_fidelity_package", tmp_path)
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert figures.keys() == {"FID from frames", "logits"}
    for name, (ours, theirs) in figures.items():
        assert ours == pytest.approx(theirs, rel=1e-4), name
