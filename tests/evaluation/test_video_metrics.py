"""Tests for per-video metrics against known values."""

import json
import math
import shutil
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from sentencepiece import SentencePieceTrainer
from torch import nn
from torch.nn import functional as F
from transformers import (
    BitImageProcessorPil,
    CLIPModel,
    CLIPTokenizer,
    Dinov2Config,
    Dinov2Model,
    SiglipConfig,
    SiglipImageProcessorPil,
    SiglipModel,
    SiglipTokenizer,
)

from demo_t2v.core.errors import EvaluationError, WeightsChangedError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor, compute_visibility_mask
from demo_t2v.evaluation.extractors.image_encoders import ClipEmbedder, DinoEmbedder
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.metrics.embeddings import (
    CLIPSIM,
    clip_consistency,
    clipsim,
    subject_consistency,
)
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.metrics.motion import (
    DYNAMIC_DEGREE,
    FLOW_SCORE,
    dynamic_degree,
    flow_score,
    warp_error,
)
from demo_t2v.evaluation.results import MetricResult, read_results
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.videos import VideoClip, VideoSource
from demo_t2v.losses.optical_flow import FlowEstimator
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.in_process import run
from helpers.precision import record_tf32, uses_tf32
from helpers.program import assert_one_line
from helpers.systems import link_or_copy, needs_posix
from helpers.tiny_clip import SIDE, write_tiny_clip
from helpers.weight_edits import flip_bit


def moving_texture(step: int, frames: int = 4, side: int = 64, seed: int = 0) -> np.ndarray:
    """Build frames (F, side, side, 3) of a random texture moving right `step` pixels per frame."""
    rng = np.random.default_rng(seed)
    width = side + step * (frames - 1)
    wide = np.zeros((side, width))
    for cell in (4, 8, 16):  # coarse structures have more contrast, as in photographs
        noise = torch.tensor(rng.normal(size=(1, 1, side // cell + 1, width // cell + 1)))
        size = (side + cell, (width // cell + 1) * cell)
        wide += F.interpolate(noise, size, mode="bicubic")[0, 0, :side, :width].numpy() * cell
    wide = ((wide - wide.min()) / np.ptp(wide) * 255).astype(np.uint8)
    starts = [width - side - step * index for index in range(frames)]
    return np.stack([wide[:, start : start + side] for start in starts])[..., None].repeat(3, -1)


def uniform_flow(x: float) -> FlowEstimator:
    """Return an estimator that reports a uniform flow of `x` pixels to the right."""

    def estimator(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        flow = torch.zeros(len(second), 2, *first.shape[2:])
        flow[:, 0] = x
        return flow

    return estimator


def clip(frames: np.ndarray, fps: float = 8, prompt: str = "") -> VideoClip:
    return VideoClip("clip", frames, fps, prompt)


@pytest.fixture(scope="module")
def flow() -> FlowStatisticsExtractor:
    return FlowStatisticsExtractor.from_lucas_kanade()


@pytest.fixture(scope="module")
def clip_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_clip(tmp_path_factory.mktemp("clips") / "tiny-clip")


@pytest.fixture(scope="module")
def embedder(clip_folder: Path) -> ClipEmbedder:
    return ClipEmbedder(str(clip_folder))


@needs_posix("writing to a memory-mapped file")
def test_overwritten_extractor_stores_no_features(clip_folder: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(clip_folder, tmp_path / "clip")
    extractor = ClipEmbedder(str(folder), tmp_path / "cache", "cpu")
    (folder / "model.safetensors").touch()
    extractor.embed_prompt("a key falls")
    flip_bit(folder / "model.safetensors")
    with pytest.raises(WeightsChangedError):
        extractor.features(clip(moving_texture(1)))
    with pytest.raises(WeightsChangedError):
        extractor.embed_prompt("a key falls")
    assert not [*tmp_path.glob("cache/**/*.npy")]


def estimate(metric: Metric, *clips: VideoClip) -> Estimate:
    """Compute a metric's estimate over in-memory clips."""
    videos = [VideoSource(each.name, each.frames, each.prompt, fps=each.fps) for each in clips]
    (result,) = compute_metrics([metric], videos, subject="").metrics
    assert result.figure, result.not_computed
    return result.figure


def test_the_flow_score_of_a_translation_is_its_step(flow):
    metric = FLOW_SCORE.with_extractor(flow)
    assert metric.name == "flow score (Lucas-Kanade)"
    for step in (1, 3):
        found = estimate(metric, clip(moving_texture(step)))
        assert found.value == pytest.approx(step, rel=0.05)
        assert found.extra["sides a second"] == pytest.approx(step * 8 / 64, rel=0.05)
        assert found.interval is None
        assert ["one video" in note for note in found.notes] == [True]
    found = estimate(metric, clip(moving_texture(step)), clip(moving_texture(step), fps=16))
    assert found.extra["sides a second"] == pytest.approx(step * 12 / 64, rel=0.05)
    assert "different sizes or frame rates" in found.notes[-1]


@pytest.mark.parametrize("is_portrait", [False, True])
def test_flow_metrics_of_non_square_videos(flow, is_portrait):
    """The texture moves along the longer side, and the score is relative to the shorter side."""
    frames = moving_texture(2, side=96)[:, :48]
    video = clip(frames.swapaxes(1, 2) if is_portrait else frames)
    expected = {"pixels": 2, "sides a second": 2 * 8 / 48}
    assert flow_score(video, flow) == pytest.approx(expected, rel=0.05)
    found = warp_error(video, flow)
    assert found["error"] < 1e-4
    assert found["visible"] > 0.9


def test_flow_statistics_of_a_small_moving_region():
    """The top 5% of the 200 pixels are five with a flow of length 5 and five static ones."""
    field = torch.zeros(1, 2, 10, 20)
    field[0, :, 0, :5] = torch.tensor([[3.0], [-4.0]])
    flow = FlowStatisticsExtractor("region", lambda *_: field)
    video = clip(np.zeros((2, 10, 20, 3), np.uint8))
    assert flow.compute_statistics(video).largest == pytest.approx([2.5])
    assert flow_score(video, flow)["pixels"] == pytest.approx(0.125)
    assert dynamic_degree(video, flow) == 100  # the threshold is 0.23 pixels


def test_flow_interval_is_not_negative(flow):
    metric = FLOW_SCORE.with_extractor(flow)
    clips = [clip(moving_texture(speed)) for speed in (0, 0, 3)]
    assert estimate(metric, *clips).interval[0] == 0


def test_a_still_video_has_no_flow_no_motion_and_no_warp_error(flow):
    still = clip(moving_texture(0))
    assert flow_score(still, flow)["pixels"] == dynamic_degree(still, flow) == 0
    assert warp_error(still, flow)["error"] == 0


def test_flow_is_estimated_once_in_batches():
    estimator = Mock(side_effect=uniform_flow(1))
    flow = FlowStatisticsExtractor("uniform", estimator)
    video = clip(np.zeros((5, 512, 256, 3), np.uint8))
    for metric in (flow_score, dynamic_degree, warp_error):
        metric(video, flow)
    # Forward and backward passes, in batches of two pairs of 2^17 pixels.
    assert [len(call.args[0]) for call in estimator.call_args_list] == [2, 2, 2, 2]


@pytest.mark.parametrize(
    ("pixels", "frames", "fps", "value"),
    [
        (1.4, 16, 8, 0),  # the threshold of 6 pixels at 256 is 1.5 at 64
        (1.6, 16, 8, 100),
        (1.6, 16, 4, 0),  # twice the time between frames, twice the threshold
        (3.1, 16, 4, 100),
        (1.6, 16, 24, 100),  # every third frame is compared
        # In a clip shorter than 1/8 s, the first and last frame are 5 frames apart instead of the
        # usual 6, so the threshold is 1.25 pixels.
        (1.2, 6, 50, 0),
        (1.3, 6, 50, 100),
    ],
)
@pytest.mark.parametrize("size", [(64, 96), (96, 64)])
def test_dynamic_degree_threshold(pixels, frames, fps, value, size):
    video = clip(np.zeros((frames, *size, 3), np.uint8), fps)
    assert dynamic_degree(video, FlowStatisticsExtractor("uniform", uniform_flow(pixels))) == value


def test_a_video_moves_if_a_quarter_of_its_pairs_do():
    def estimator(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        """Report the difference in gray level as the flow."""
        step = (second - first).mean(dim=(1, 2, 3)) * 127.5
        return step.view(-1, 1, 1, 1).expand(-1, 2, *first.shape[2:])

    def video(moving_pairs: int) -> VideoClip:
        levels = np.minimum(np.arange(16), moving_pairs).astype(np.uint8) * 10
        return clip(levels[:, None, None, None] * np.ones((64, 64, 3), np.uint8))

    flow = FlowStatisticsExtractor("levels", estimator)
    assert [dynamic_degree(video(pairs), flow) for pairs in (3, 4)] == [0, 100]
    found = estimate(DYNAMIC_DEGREE.with_extractor(flow), *map(video, (3, 3, 4, 4)))
    assert (found.value, found.interval) == (50, pytest.approx((15.0, 85.0), abs=0.01))


def test_warp_error_is_small_for_translation_and_large_for_unrelated_frames(flow):
    texture = moving_texture(2, frames=8)
    moving = warp_error(clip(texture), flow)["error"]
    assert moving < 1e-4
    unrelated = np.stack([moving_texture(0, seed=seed)[0] for seed in range(4)])
    assert warp_error(clip(unrelated), flow)["error"] > 20 * moving
    frames = np.zeros((2, 16, 16, 3), np.uint8)
    frames[1] = 51  # 0.2
    # With a flow of 20, every pixel leaves the frame, so all pixels are counted.
    for pixels, visible in ((0, 1), (20, 0)):
        found = warp_error(clip(frames), FlowStatisticsExtractor("uniform", uniform_flow(pixels)))
        assert found == {"error": pytest.approx(0.04), "visible": visible}


def test_visible_pixels():
    forward = torch.zeros(1, 2, 8, 8)
    forward[:, 0] = 2
    inside = torch.arange(8).expand(8, 8) <= 5  # the last two columns leave the frame
    assert torch.equal(compute_visibility_mask(forward, -forward)[0], inside)
    assert not compute_visibility_mask(forward, forward).any()  # fails the forward-backward check
    still = torch.zeros(1, 2, 8, 8)
    half = still.clone()
    half[:, 0, :, :4] = 1  # a boundary between columns 3 and 4
    visible = compute_visibility_mask(half, still)[0]
    assert not visible[:, :4].any()
    assert visible[:, 4:].all()


@pytest.mark.parametrize("size", [(6, 10), (10, 6)])
@pytest.mark.parametrize(("x", "y"), [(2, 1), (-1, -2)])
def test_pixels_that_leave_a_non_square_frame_are_not_visible(size, x, y):
    forward = torch.tensor([x, y]).float().view(1, 2, 1, 1).expand(1, 2, *size)
    expected = F.pad(torch.ones(size, dtype=torch.bool), (-x, x, -y, y))
    assert torch.equal(compute_visibility_mask(forward, -forward)[0], expected)


def test_backward_flow_is_read_where_a_pixel_arrives():
    forward = torch.zeros(1, 2, 4, 10)
    forward[:, 0] = 2
    backward = -forward
    backward[..., 5] = 0
    hidden = ~compute_visibility_mask(forward, backward)[0, 0]
    assert hidden.nonzero().flatten().tolist() == [3, 8, 9]


def test_motion_boundaries_are_masked_along_both_axes():
    forward = torch.zeros(1, 2, 6, 10)
    forward[:, 0, :2, :4] = 0.25  # small enough to pass the forward-backward check
    hidden = ~compute_visibility_mask(forward, -forward)[0]
    assert hidden.nonzero().tolist() == [[0, 3], [1, 0], [1, 1], [1, 2], [1, 3]]


@torch.no_grad()
def test_clipsim_is_the_mean_cosine_of_frames_and_prompt(clip_folder, embedder):
    frames = np.random.default_rng(0).integers(0, 256, (20, SIDE, SIDE, 3), np.uint8)
    prompt = "a car moves to the left"
    model = CLIPModel.from_pretrained(clip_folder)
    ids = CLIPTokenizer.from_pretrained(clip_folder)(prompt, return_tensors="pt").input_ids
    # The frames already have CLIP's input size, so only its normalization applies.
    mean = torch.tensor([0.48145466, 0.4578275, 0.40821073])
    std = torch.tensor([0.26862954, 0.26130258, 0.27577711])
    pixels = ((torch.from_numpy(frames) / 255 - mean) / std).movedim(-1, 1)
    output = model(input_ids=ids, pixel_values=pixels)
    expected = F.cosine_similarity(output.image_embeds, output.text_embeds)
    found = clipsim(clip(frames, prompt=prompt), embedder)
    assert found == pytest.approx(expected.mean().item(), 1e-5)
    neighbors = F.cosine_similarity(output.image_embeds[1:], output.image_embeds[:-1])
    found = clip_consistency(clip(frames), embedder)
    assert found == pytest.approx(neighbors.mean().item(), 1e-5)


def test_clip_and_flow_run_without_tf32(embedder):
    def estimate_flow(first, second):
        seen.add(uses_tf32())
        return uniform_flow(1)(first, second)

    video = clip(moving_texture(1))
    with record_tf32() as seen:
        embedder.features(video)
        embedder.embed_prompt("a car")
        FlowStatisticsExtractor("uniform", estimate_flow).features(video)
    assert seen == {False}
    assert uses_tf32()


def write_tiny_siglip(folder: Path) -> Path:
    """Save a randomly initialized SigLIP with a tokenizer trained on a few captions."""
    folder.mkdir()
    (folder / "texts").write_text("a car moves to the left\na key falls\n" * 10)
    SentencePieceTrainer.train(
        input=folder / "texts", model_prefix=folder / "spiece", vocab_size=20, unk_id=2, bos_id=-1,
        eos_id=1, pad_id=0, minloglevel=2,
    )  # fmt: skip
    tower = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    tower |= {"num_attention_heads": 2}
    text = {"vocab_size": 20, "max_position_embeddings": 12, "projection_size": 16}
    config = SiglipConfig(
        text_config=tower | text, vision_config=tower | {"image_size": SIDE, "patch_size": 8}
    )
    SiglipModel(config).save_pretrained(folder)
    SiglipTokenizer(str(folder / "spiece.model"), model_max_length=12).save_pretrained(folder)
    size = {"height": SIDE, "width": SIDE}
    SiglipImageProcessorPil(size=size).save_pretrained(folder)
    return folder


@torch.no_grad()
def test_clipsim_supports_siglip(tmp_path):
    torch.manual_seed(0)
    folder = write_tiny_siglip(tmp_path / "siglip")
    frames = np.random.default_rng(0).integers(0, 256, (3, SIDE, SIDE, 3), np.uint8)
    model = SiglipModel.from_pretrained(folder).eval()
    # Prompts are padded to the length used in training.
    tokenizer = SiglipTokenizer.from_pretrained(folder)
    ids = tokenizer("a key falls", padding="max_length", return_tensors="pt").input_ids
    pixels = torch.from_numpy(frames).movedim(-1, 1) / 127.5 - 1
    output = model(input_ids=ids, pixel_values=pixels)
    expected = F.cosine_similarity(output.image_embeds, output.text_embeds).mean().item()
    found = clipsim(clip(frames, prompt="a key falls"), ClipEmbedder(str(folder)))
    assert found == pytest.approx(expected, abs=1e-5)


def test_subject_consistency_uses_the_previous_and_first_frame(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    Dinov2Model(Dinov2Config(**sizes, image_size=32, patch_size=8)).save_pretrained(tmp_path)
    BitImageProcessorPil(size={"shortest_edge": 32}, do_center_crop=False).save_pretrained(tmp_path)
    network = DinoEmbedder(str(tmp_path))
    frames = moving_texture(3, side=32)
    first, second, third, fourth = network.embed_frames(clip(frames)).double()
    cosines = [first @ second, second @ third, third @ fourth, first @ second, first @ third]
    expected = sum(cosines, start=first @ fourth) / 6
    assert subject_consistency(clip(frames), network) == pytest.approx(expected.item(), abs=1e-6)
    assert subject_consistency(clip(frames[:1].repeat(4, 0)), network) == pytest.approx(1, abs=1e-6)


def test_summary_can_access_videos_by_result_key():
    """Non-finite numbers are omitted from the results."""

    def largest(metric, videos, _):
        assert [row["fps"] for row in videos] == [8, 8, 8]
        assert videos[0][f"{metric}, twice"] == 4
        values = [row[metric] for row in videos if metric in row]
        return Estimate(max(values), None, len(values))

    found = iter([{"once": 2.0, "twice": 4.0}, None, {"once": 1.0, "twice": math.nan}])
    metric = Metric("size", lambda _: next(found), summary=largest)
    results = compute_metrics(
        [metric], [VideoSource(name, moving_texture(1)) for name in "abc"], subject=""
    )
    assert results.estimates["size"] == Estimate(2, None, 2, notes=[])
    metadata_keys = {"name", "prompt", "sha256", "frames", "height", "width", "fps"}
    assert [{*row} - metadata_keys for row in results.videos] == [
        {"size", "size, twice"},
        set(),
        {"size"},
    ]


def test_negative_similarities_are_clamped():
    """For 1, -1, -1, the cosines are -1, 1 to the previous frame and -1, -1 to the first."""
    network = SimpleNamespace(embed_frames=lambda _: torch.tensor([[1.0], [-1.0], [-1.0]]))
    assert subject_consistency(clip(moving_texture(1)), network) == pytest.approx(1 / 4)


def test_embeddings_of_static_and_non_square_videos(embedder):
    assert clip_consistency(clip(moving_texture(0)), embedder) == pytest.approx(1, abs=1e-6)
    # Frames are center-cropped, so the padding has no effect.
    middle = moving_texture(1, side=SIDE)
    wide = np.pad(middle, ((0, 0), (0, 0), (30, 30), (0, 0)))
    assert torch.equal(embedder.embed_frames(clip(wide)), embedder.embed_frames(clip(middle)))


def test_flow_features_are_cached(tmp_path):
    estimator = Mock(side_effect=uniform_flow(1.3))
    video = clip(moving_texture(1))
    plain = flow_score(video, FlowStatisticsExtractor("uniform", estimator))
    for weights, forward_and_backward in (("a", 2), ("a", 0), ("b", 2)):
        estimator.reset_mock()
        cached = FlowStatisticsExtractor("uniform", estimator, {"sha256": weights}, tmp_path)
        assert flow_score(clip(moving_texture(1)), cached) == plain
        assert estimator.call_count == forward_and_backward


def test_hashes_cover_all_weight_shards(tmp_path, clip_folder):
    shutil.copytree(clip_folder, tmp_path, dirs_exist_ok=True)
    (tmp_path / "model.safetensors").unlink()
    CLIPModel.from_pretrained(clip_folder).save_pretrained(tmp_path, max_shard_size="50KB")
    hashes = {shard.name: hash_path(shard) for shard in tmp_path.glob("*.safetensors")}
    assert len(hashes) > 1
    assert ClipEmbedder(str(tmp_path)).cache_key_settings["sha256"] == hashes


def test_clipsim_counts_videos_with_a_prompt(embedder):
    metric, videos = (
        CLIPSIM.with_extractor(embedder),
        [VideoSource("one", moving_texture(1))],
    )
    (result,) = compute_metrics([metric], videos, subject="").metrics
    assert "prompts" in result.not_computed
    assert result.missing_option == "--prompts"
    found = estimate(metric, clip(moving_texture(1)), clip(moving_texture(1), prompt="a key"))
    notes = [
        "skipped 1 video without a prompt",
        "no confidence interval because there is only one video",
    ]
    assert (found.count, found.notes) == (1, notes)


def test_results_name_the_variant_and_weights(tmp_path, clip_folder):
    (tmp_path / "videos").mkdir()
    write_video(moving_texture(1), tmp_path / "videos" / "one", 8, "png")
    (tmp_path / "prompts.csv").write_text("id,prompt\none,a key moves to the left\n")

    def measured(*words: object) -> dict[str, MetricResult]:
        done = run(tmp_path, "evaluate", "videos", "videos", "--out", "r.json", *words)
        assert done.returncode == 0
        assert all(line.startswith("Paired videos with") for line in done.stderr.splitlines())
        return {each.name: each for each in read_results(tmp_path / "r.json").metrics}

    metrics = measured("--clip", clip_folder, "--prompts", "prompts.csv", "--feature-cache", "f")
    clipsim = metrics["CLIPSIM (tiny-clip)"]
    assert clipsim.figure.count == 1
    assert len(clipsim.depends_on["sha256"]["model.safetensors"]) == 64
    assert metrics["flow score (Lucas-Kanade)"].figure.value == pytest.approx(1, rel=0.05)
    raft = metrics["flow score (RAFT)"]
    assert raft.figure is None
    assert "raft_large_C_T_V1-22a6c225.pth from https://" in raft.not_computed
    assert "pass its path with --raft" in raft.not_computed
    clipsim = measured()["CLIPSIM"]
    assert clipsim.figure is None
    assert "openai/clip-vit-base-patch32" in clipsim.not_computed
    tree = json.loads((tmp_path / "r.json").read_bytes())
    options = [metric.pop("missing_option") for metric in tree["metrics"]]
    assert {*options} == {
        *("", "--clip", "--dino", "--raft", "--inception", "--clip-fid", "--i3d", "--videomae"),
        "--real",
    }
    (tmp_path / "old.json").write_text(json.dumps(tree | {"format": 2}))
    assert [each.missing_option for each in read_results(tmp_path / "old.json").metrics] == options


def test_folder_with_missing_tensors_is_named_once(tmp_path, clip_folder):
    folder = shutil.copytree(clip_folder, tmp_path / "partial")
    weights = load_file(clip_folder / "model.safetensors")
    del weights["logit_scale"]
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(EvaluationError, match=r"^--clip.*logit_scale") as error:
        ClipEmbedder(str(folder))
    assert str(error.value).count(str(folder)) == 1


def test_clip_loads_from_the_hub(tmp_path, clip_folder):
    shutil.copytree(clip_folder, tmp_path / "hub/org/clip")
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        assert ClipEmbedder("org/clip").name == "org/clip"
    with refuse() as address, hub_at(address, tmp_path):
        assert ClipEmbedder("org/clip").name == "org/clip"
        with pytest.raises(ConnectionError, match=r"--clip org/other .*Connection refused"):
            ClipEmbedder("org/other")


@pytest.mark.parametrize(("size", "width"), [("small", 32), ("large", 64)])
def test_raft_variant_is_inferred_from_the_weights(tmp_path, monkeypatch, size, width):
    class Network(nn.Module):
        """A RAFT stub with the same first-layer name and width that returns a 2-pixel flow."""

        def __init__(self, weights):
            super().__init__()
            assert weights is None  # nothing is downloaded
            self.feature_encoder = nn.Module()
            self.feature_encoder.convnormrelu = nn.Sequential(nn.Conv2d(3, width, 7, bias=False))

        def forward(self, first, second):
            return [uniform_flow(2)(first, second)]

    models = SimpleNamespace(**{f"raft_{size}": Network})
    monkeypatch.setitem(sys.modules, "torchvision", ModuleType("torchvision"))
    monkeypatch.setitem(sys.modules, "torchvision.models", ModuleType("torchvision.models"))
    monkeypatch.setitem(sys.modules, "torchvision.models.optical_flow", models)
    torch.save(Network(None).state_dict(), tmp_path / "raft.pth")
    flow = FlowStatisticsExtractor.from_raft(tmp_path / "raft.pth")
    assert flow.name == f"RAFT {size}"
    found = flow_score(clip(np.zeros((2, 128, 128, 3), np.uint8)), flow)
    assert found["pixels"] == pytest.approx(2)
    assert flow.cache_key_settings["sha256"] == hash_path(tmp_path / "raft.pth")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--clip", "nowhere"], "nowhere ... org/name"),
        (["--clip", "empty"], f"--clip: {Path('empty/config.json')} is missing"),
        (["--clip", "no-tokenizer"], "must contain either tokenizer.json"),
        (["--clip", "no-preprocessing"], "--clip no-preprocessing: "),
        (["--raft", "none.pth"], "--raft: Cannot read none.pth"),
        (["--raft", "text.pth"], "--raft: text.pth ... RAFT model"),
    ],
)
def test_invalid_weights_print_a_one_line_error(tmp_path, clip_folder, words, problem):
    write_video(moving_texture(1), tmp_path / "one", 8, "png")
    (tmp_path / "empty").mkdir()
    (tmp_path / "text.pth").write_text("no weights at all")
    for name, missing in (("no-tokenizer", "tokenizer"), ("no-preprocessing", "preprocessor")):
        (tmp_path / name).mkdir()
        for file in clip_folder.iterdir():
            if not file.name.startswith(missing):
                link_or_copy(tmp_path / name / file.name, file)
    assert_one_line(run(tmp_path, "evaluate", "videos", ".", *words), 2, *problem.split(" ... "))
