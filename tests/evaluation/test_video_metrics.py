"""Metrics of single videos against known answers."""

import math
import shutil
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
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

from demo_t2v.core.atomic_io import digest
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.measurement import measure
from demo_t2v.evaluation.metrics import clipsim as clipsim_file
from demo_t2v.evaluation.metrics import dynamic_degree as dynamic_degree_file
from demo_t2v.evaluation.metrics import flow_score as flow_score_file
from demo_t2v.evaluation.metrics.clip_consistency import clip_consistency
from demo_t2v.evaluation.metrics.clipsim import clipsim
from demo_t2v.evaluation.metrics.dynamic_degree import dynamic_degree
from demo_t2v.evaluation.metrics.flow_score import flow_score
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.metrics.subject_consistency import subject_consistency
from demo_t2v.evaluation.metrics.warp_error import warp_error
from demo_t2v.evaluation.networks.clip import ClipEmbedder
from demo_t2v.evaluation.networks.dino import Dino
from demo_t2v.evaluation.networks.flow import VideoFlow, visible_pixels
from demo_t2v.evaluation.results import MetricResult, read_results
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.videos import VideoClip, VideoSource
from demo_t2v.losses.optical_flow import FlowEstimator
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.in_process import run
from helpers.program import assert_one_line
from helpers.tiny_clip import SIDE, write_tiny_clip


def moving_texture(step: int, frames: int = 4, side: int = 64, seed: int = 0) -> np.ndarray:
    """Frames (F, side, side, 3) of a random texture that moves right by `step` pixels a frame."""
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
    """An estimator by which every pixel moves right by `x` pixels."""

    def estimator(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        flow = torch.zeros(len(second), 2, *first.shape[2:])
        flow[:, 0] = x
        return flow

    return estimator


def clip(frames: np.ndarray, fps: float = 8, prompt: str = "") -> VideoClip:
    return VideoClip("clip", frames, fps, prompt)


@pytest.fixture(scope="module")
def flow() -> VideoFlow:
    return VideoFlow.lucas_kanade()


@pytest.fixture(scope="module")
def clip_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_clip(tmp_path_factory.mktemp("clips") / "tiny-clip")


@pytest.fixture(scope="module")
def embedder(clip_folder: Path) -> ClipEmbedder:
    return ClipEmbedder(str(clip_folder))


def figure(metric: Metric, *clips: VideoClip) -> Estimate:
    """The figure of a metric over clips in memory."""
    videos = [VideoSource(each.name, each.frames, each.prompt, fps=each.fps) for each in clips]
    (result,) = measure([metric], videos, subject="").metrics
    assert result.figure, result.not_computed
    return result.figure


def test_the_flow_score_of_a_translation_is_its_step(flow):
    metric = flow_score_file.METRIC.by(flow)
    assert metric.name == "flow score (Lucas-Kanade)"
    for step in (1, 3):
        found = figure(metric, clip(moving_texture(step)))
        assert found.value == pytest.approx(step, rel=0.05)
        assert found.extra["sides a second"] == pytest.approx(step * 8 / 64, rel=0.05)
        assert found.notes == ["no interval for one video"]
    found = figure(metric, clip(moving_texture(step)), clip(moving_texture(step), fps=16))
    assert found.extra["sides a second"] == pytest.approx(step * 12 / 64, rel=0.05)
    assert "different sizes or frame rates" in found.notes[-1]


def test_a_still_video_has_no_flow_no_motion_and_no_warp_error(flow):
    still = clip(moving_texture(0))
    assert flow_score(still, flow)["pixels"] == dynamic_degree(still, flow) == 0
    assert warp_error(still, flow)["error"] == 0


def test_flow_is_estimated_once_for_all_metrics_and_in_parts():
    estimator = Mock(side_effect=uniform_flow(1))
    flow = VideoFlow("uniform", estimator)
    video = clip(np.zeros((5, 512, 256, 3), np.uint8))
    for metric in (flow_score, dynamic_degree, warp_error):
        metric(video, flow)
    # Forward and backward, two pairs of 2^17 pixels at once.
    assert [len(call.args[0]) for call in estimator.call_args_list] == [2, 2, 2, 2]


@pytest.mark.parametrize(
    ("pixels", "frames", "fps", "value"),
    [
        (1.4, 16, 8, 0),  # the threshold of 6 pixels at 256 is 1.5 at 64
        (1.6, 16, 8, 100),
        (1.6, 16, 4, 0),  # twice the time between frames, twice the threshold
        (3.1, 16, 4, 100),
        (1.6, 16, 24, 100),  # each third frame is compared
        # Shorter than an eighth of a second: the first and the last frame are 5 of the usual 6
        # frames apart, for 1.25 pixels.
        (1.2, 6, 50, 0),
        (1.3, 6, 50, 100),
    ],
)
def test_the_threshold_of_the_dynamic_degree(pixels, frames, fps, value):
    video = clip(np.zeros((frames, 64, 64, 3), np.uint8), fps)
    assert dynamic_degree(video, VideoFlow("uniform", uniform_flow(pixels))) == value


def test_a_video_moves_if_a_quarter_of_its_pairs_do():
    def estimator(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        """The flow is the difference in grey levels."""
        step = (second - first).mean(dim=(1, 2, 3)) * 127.5
        return step.view(-1, 1, 1, 1).expand(-1, 2, *first.shape[2:])

    def video(moving_pairs: int) -> VideoClip:
        levels = np.minimum(np.arange(16), moving_pairs).astype(np.uint8) * 10
        return clip(levels[:, None, None, None] * np.ones((64, 64, 3), np.uint8))

    flow = VideoFlow("levels", estimator)
    assert [dynamic_degree(video(pairs), flow) for pairs in (3, 4)] == [0, 100]
    found = figure(dynamic_degree_file.METRIC.by(flow), video(3), video(4))
    assert (found.value, found.interval) == (50, pytest.approx((9.45, 90.55), abs=0.01))


def test_the_warp_error(flow):
    """It is small for a translation and large for shuffled frames."""
    texture = moving_texture(2, frames=8)
    moving = warp_error(clip(texture), flow)["error"]
    assert moving < 1e-4
    assert warp_error(clip(texture[[3, 7, 0, 5, 1, 6, 2, 4]]), flow)["error"] > 20 * moving
    frames = np.zeros((2, 16, 16, 3), np.uint8)
    frames[1] = 51  # 0.2
    # Pixels that move by 20 leave the frame: none is visible, and all count.
    for pixels, visible in ((0, 1), (20, 0)):
        found = warp_error(clip(frames), VideoFlow("uniform", uniform_flow(pixels)))
        assert found == {"error": pytest.approx(0.04), "visible": visible}


def test_visible_pixels():
    forward = torch.zeros(1, 2, 8, 8)
    forward[:, 0] = 2
    inside = torch.arange(8).expand(8, 8) <= 5  # the last two columns leave the frame
    assert torch.equal(visible_pixels(forward, -forward)[0], inside)
    assert not visible_pixels(forward, forward).any()  # the flow back does not return
    still = torch.zeros(1, 2, 8, 8)
    half = still.clone()
    half[:, 0, :, :4] = 1  # a boundary between columns 3 and 4
    visible = visible_pixels(half, still)[0]
    assert not visible[:, :4].any()
    assert visible[:, 4:].all()


@torch.no_grad()
def test_clipsim_is_the_mean_cosine_of_frames_and_prompt(clip_folder, embedder):
    frames = np.random.default_rng(0).integers(0, 256, (20, SIDE, SIDE, 3), np.uint8)
    prompt = "a car moves to the left"
    model = CLIPModel.from_pretrained(clip_folder)
    ids = CLIPTokenizer.from_pretrained(clip_folder)(prompt, return_tensors="pt").input_ids
    # The frames have CLIP's size; its mean and deviation of colours are published constants.
    mean = torch.tensor([0.48145466, 0.4578275, 0.40821073])
    deviation = torch.tensor([0.26862954, 0.26130258, 0.27577711])
    pixels = ((torch.from_numpy(frames) / 255 - mean) / deviation).movedim(-1, 1)
    output = model(input_ids=ids, pixel_values=pixels)
    expected = F.cosine_similarity(output.image_embeds, output.text_embeds)
    found = clipsim(clip(frames, prompt=prompt), embedder)
    assert found == pytest.approx(expected.mean().item(), 1e-5)
    neighbours = F.cosine_similarity(output.image_embeds[1:], output.image_embeds[:-1])
    found = clip_consistency(clip(frames), embedder)
    assert found == pytest.approx(neighbours.mean().item(), 1e-5)


def write_tiny_siglip(folder: Path) -> Path:
    """A SigLIP of random weights, whose tokenizer is made of a few captions."""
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
def test_clipsim_takes_siglip(tmp_path):
    torch.manual_seed(0)
    folder = write_tiny_siglip(tmp_path / "siglip")
    frames = np.random.default_rng(0).integers(0, 256, (3, SIDE, SIDE, 3), np.uint8)
    model = SiglipModel.from_pretrained(folder).eval()
    # Texts are as long as in its training, and the rest is padding.
    tokenizer = SiglipTokenizer.from_pretrained(folder)
    ids = tokenizer("a key falls", padding="max_length", return_tensors="pt").input_ids
    pixels = torch.from_numpy(frames).movedim(-1, 1) / 127.5 - 1
    output = model(input_ids=ids, pixel_values=pixels)
    expected = F.cosine_similarity(output.image_embeds, output.text_embeds).mean().item()
    found = clipsim(clip(frames, prompt="a key falls"), ClipEmbedder(str(folder)))
    assert found == pytest.approx(expected, abs=1e-5)


def test_subject_consistency_compares_with_the_frame_before_and_the_first(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    Dinov2Model(Dinov2Config(**sizes, image_size=32, patch_size=8)).save_pretrained(tmp_path)
    BitImageProcessorPil(size={"shortest_edge": 32}, do_center_crop=False).save_pretrained(tmp_path)
    network = Dino(str(tmp_path))
    frames = moving_texture(3, side=32)
    first, second, third, fourth = network.frames(clip(frames)).double()
    cosines = [first @ second, second @ third, third @ fourth, first @ second, first @ third]
    expected = sum(cosines, start=first @ fourth) / 6
    assert subject_consistency(clip(frames), network) == pytest.approx(expected.item(), abs=1e-6)
    assert subject_consistency(clip(frames[:1].repeat(4, 0)), network) == pytest.approx(1, abs=1e-6)


def test_a_summary_may_read_videos_as_results_have_them():
    """By the names of their values. Results leave out numbers that are not finite."""

    def largest(metric, videos, _):
        assert [row["fps"] for row in videos] == [8, 8, 8]
        assert videos[0][f"{metric}, twice"] == 4
        values = [row[metric] for row in videos if metric in row]
        return Estimate(max(values), None, len(values))

    found = iter([{"once": 2.0, "twice": 4.0}, None, {"once": 1.0, "twice": math.nan}])
    metric = Metric("size", lambda _: next(found), summary=largest)
    results = measure(
        [metric], [VideoSource(name, moving_texture(1)) for name in "abc"], subject=""
    )
    assert results.figures["size"] == Estimate(2, None, 2, notes=[])
    facts = {"name", "prompt", "sha256", "frames", "height", "width", "fps"}
    assert [{*row} - facts for row in results.videos] == [{"size", "size, twice"}, set(), {"size"}]


def test_opposite_frames_count_as_different_ones():
    """Of 1, -1, -1 the cosines are -1, 1 with the frame before and -1, -1 with the first."""
    network = SimpleNamespace(frames=lambda _: torch.tensor([[1.0], [-1.0], [-1.0]]))
    assert subject_consistency(clip(moving_texture(1)), network) == pytest.approx(1 / 4)


def test_embeddings_of_still_videos_and_of_any_shape(embedder):
    assert clip_consistency(clip(moving_texture(0)), embedder) == pytest.approx(1, abs=1e-6)
    # The short side is scaled and the centre cropped: the sides do not count.
    middle = moving_texture(1, side=SIDE)
    wide = np.pad(middle, ((0, 0), (0, 0), (30, 30), (0, 0)))
    assert torch.equal(embedder.frames(clip(wide)), embedder.frames(clip(middle)))


def test_the_flow_of_a_network_is_computed_once(tmp_path):
    estimator = Mock(side_effect=uniform_flow(1.3))
    video = clip(moving_texture(1))
    plain = flow_score(video, VideoFlow("uniform", estimator))
    for weights, forward_and_backward in (("a", 2), ("a", 0), ("b", 2)):
        estimator.reset_mock()
        cached = VideoFlow("uniform", estimator, {"sha256": weights}, tmp_path)
        assert flow_score(clip(moving_texture(1)), cached) == plain
        assert estimator.call_count == forward_and_backward


def test_the_hashes_are_those_of_all_shards(tmp_path, clip_folder):
    shutil.copytree(clip_folder, tmp_path, dirs_exist_ok=True)
    (tmp_path / "model.safetensors").unlink()
    CLIPModel.from_pretrained(clip_folder).save_pretrained(tmp_path, max_shard_size="50KB")
    hashes = {shard.name: digest(shard) for shard in tmp_path.glob("*.safetensors")}
    assert len(hashes) > 1
    assert ClipEmbedder(str(tmp_path)).depends_on["sha256"] == hashes


def test_clipsim_counts_videos_with_a_prompt(embedder):
    metric, videos = clipsim_file.METRIC.by(embedder), [VideoSource("one", moving_texture(1))]
    (result,) = measure([metric], videos, subject="").metrics
    assert "needs prompts: no video has one" in result.not_computed
    found = figure(metric, clip(moving_texture(1)), clip(moving_texture(1), prompt="a key"))
    notes = ["1 videos have no prompt", "no interval for one video"]
    assert (found.count, found.notes) == (1, notes)


def test_the_command_names_variant_and_weights(tmp_path, clip_folder):
    (tmp_path / "videos").mkdir()
    write_video(moving_texture(1), tmp_path / "videos" / "one", 8, "png")
    (tmp_path / "prompts.csv").write_text("id,prompt\none,a key moves to the left\n")

    def measured(*words: object) -> dict[str, MetricResult]:
        done = run(tmp_path, "evaluate", "videos", "videos", "--out", "r.json", *words)
        assert (done.returncode, done.stderr) == (0, "")
        return {each.name: each for each in read_results(tmp_path / "r.json").metrics}

    metrics = measured("--clip", clip_folder, "--prompts", "prompts.csv", "--feature-cache", "f")
    clipsim = metrics["CLIPSIM (tiny-clip)"]
    assert clipsim.figure.count == 1
    assert len(clipsim.depends_on["sha256"]["model.safetensors"]) == 64
    assert metrics["flow score (Lucas-Kanade)"].figure.value == pytest.approx(1, rel=0.05)
    raft = metrics["flow score (RAFT)"]
    assert raft.figure is None
    assert "raft_large_C_T_V1-22a6c225.pth by --raft" in raft.not_computed
    clipsim = measured()["CLIPSIM"]
    assert clipsim.figure is None
    assert "openai/clip-vit-base-patch32" in clipsim.not_computed


def test_a_repository_of_the_hub(tmp_path, clip_folder):
    shutil.copytree(clip_folder, tmp_path / "hub/org/clip")
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        assert ClipEmbedder("org/clip").name == "org/clip"
    with refuse() as address, hub_at(address, tmp_path):
        assert ClipEmbedder("org/clip").name == "org/clip"
        with pytest.raises(ConnectionError, match=r"--clip org/other: .*Connection refused"):
            ClipEmbedder("org/other")


@pytest.mark.parametrize(("size", "width"), [("small", 32), ("large", 64)])
def test_raft_s_weights_select_the_network(tmp_path, monkeypatch, size, width):
    class Network(nn.Module):
        """In RAFT's place: its first layer has RAFT's name and width, and its flow is 2 pixels."""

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
    flow = VideoFlow.raft(tmp_path / "raft.pth")
    assert flow.name == f"RAFT {size}"
    found = flow_score(clip(np.zeros((2, 128, 128, 3), np.uint8)), flow)
    assert found["pixels"] == pytest.approx(2)
    assert flow.depends_on["sha256"] == digest(tmp_path / "raft.pth")


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--clip", "nowhere"], "--clip nowhere: is neither a folder nor a repository as org/name"),
        (["--clip", "empty"], "--clip empty: "),
        (["--clip", "no-tokenizer"], "has no tokenizer.json"),
        (["--clip", "no-preprocessing"], "--clip no-preprocessing: "),
        (["--raft", "none.pth"], "--raft none.pth: cannot be read"),
        (["--raft", "text.pth"], "--raft text.pth: does not hold this RAFT network's weights"),
    ],
)
def test_wrong_weights_are_one_line(tmp_path, clip_folder, words, problem):
    write_video(moving_texture(1), tmp_path / "one", 8, "png")
    (tmp_path / "empty").mkdir()
    (tmp_path / "text.pth").write_text("no weights at all")
    for name, missing in (("no-tokenizer", "tokenizer"), ("no-preprocessing", "preprocessor")):
        (tmp_path / name).mkdir()
        for file in clip_folder.iterdir():
            if not file.name.startswith(missing):
                (tmp_path / name / file.name).symlink_to(file)
    assert_one_line(run(tmp_path, "evaluate", "videos", ".", *words), 2, problem)
