"""Tests for cached, computed and streamed samples, with and without data loader workers."""

import gc
import json
import os
import weakref
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import AutoencoderKL
from PIL import Image
from transformers import CLIPModel, CLIPTextModel
from transformers.models.clip.image_processing_pil_clip import CLIPImageProcessorPil

from demo_t2v.core.errors import ClipError, ConfigError, UserError
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from demo_t2v.data.video import write_video
from demo_t2v.losses.optical_flow import lucas_kanade, resize_flow, video_flow
from demo_t2v.models.text import encode_penultimate_hidden_states
from demo_t2v.synthetic.sprites.clips import SpriteClips
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip
from demo_t2v.training.data.feature_cache import cache_clip_features, prepare_feature_cache
from demo_t2v.training.data.features import FeatureExtractor, list_required_features
from demo_t2v.training.data.prefetch import Prefetcher
from demo_t2v.training.data.samples import Sample, SampleSource, open_samples
from demo_t2v.training.distributed.engines import make_engine
from demo_t2v.training.trainer import train
from helpers.datasets import CLIPS, LATENTS, PARTS, configure
from helpers.stages import (
    AUTOENCODER,
    CLIP,
    DENOISER,
    assert_same_weights,
    load,
    metrics,
    prepared_task,
)
from helpers.systems import needs_fork
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import checkpointed

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks", "few_captions")


def assert_same(ours: Any, theirs: Any) -> None:
    """Assert that two samples or batches are equal, recursively."""
    if isinstance(theirs, torch.Tensor):
        assert torch.equal(ours, theirs)
    elif isinstance(theirs, tuple | list):
        for pair in zip(ours, theirs, strict=True):
            assert_same(*pair)
    elif isinstance(theirs, str | bool) or theirs is None:
        assert ours == theirs
    else:
        assert_same(tuple(vars(ours).values()), tuple(vars(theirs).values()))


def test_sample_features_match_the_model_outputs(world: Path, tmp_path: Path) -> None:
    extractor = FeatureExtractor(list_required_features(configure(world, tmp_path)))
    clip = SpriteClips(CLIPS, resolution=32, frames=4).clip(4, 0)
    sample = Sample.from_features(clip.caption, extractor(clip, PARTS))
    pixels = torch.from_numpy(clip.frames).permute(0, 3, 1, 2).float() / 127.5 - 1  # (F, 3, H, W)
    vae = AutoencoderKL.from_pretrained(world / "vae")
    content = CLIPTextModel.from_pretrained(world / "content_encoder")
    whole = CLIPModel.from_pretrained(world / "clip")
    with torch.no_grad():
        latents = (0.7 * vae.encode(pixels).latent_dist.mean).transpose(0, 1)
        flow = video_flow(lucas_kanade, pixels.transpose(0, 1)[None])[0]
        states = encode_penultimate_hidden_states(content, sample.tokens[None])[0]
        image = whole.get_image_features(pixel_values=pixels[2:3]).pooler_output[0]
    expected = {"latents": latents, "flow": flow, "content": states, "image": image}
    for name, tensor in expected.items():
        assert getattr(sample, name).dtype == torch.float32
        torch.testing.assert_close(getattr(sample, name), tensor, rtol=2e-3, atol=2e-3)
    assert flow.abs().max() > 0.2


def test_flow_is_stored_downscaled(world: Path, tmp_path: Path) -> None:
    config = configure(world, tmp_path, "sprites", "resolution=64")
    extractor = FeatureExtractor(list_required_features(config))
    clip = SpriteClips(CLIPS, resolution=64, frames=4).clip(3, 0)
    video = torch.from_numpy(clip.frames).permute(3, 0, 1, 2)[None].float() / 127.5 - 1
    flow = resize_flow(video_flow(lucas_kanade, video)[0], (32, 32))
    stored = extractor(clip, ["flow"])["flow"]
    torch.testing.assert_close(stored.float(), flow, rtol=2e-3, atol=2e-3)


def test_images_are_preprocessed_for_clip(tmp_path: Path) -> None:
    frame = sample_sprite_clip(np.random.default_rng(0), 50, 1).frames[0]
    square = torch.from_numpy(frame).permute(2, 0, 1)[None]
    plain = ImagePreprocessing.from_resolution(50)(square)
    torch.testing.assert_close(plain, square / 127.5 - 1)
    for size, crop in ((32, 32), (64, 60)):
        processor = CLIPImageProcessorPil(
            size={"shortest_edge": size}, crop_size={"height": crop, "width": crop}
        )
        processor.save_pretrained(tmp_path)
        expected = processor(Image.fromarray(frame), return_tensors="pt").pixel_values
        ours = ImagePreprocessing.read(tmp_path, 1)(square)
        assert ours.shape == expected.shape == (1, 3, crop, crop)
        # Within one 8-bit level, given a channel standard deviation of about 0.25.
        assert (ours - expected).abs().max() < 0.016
        assert (ours - expected).abs().mean() < 0.001


@pytest.mark.parametrize("size", [48, {"shortest_edge": 48}, {"height": 48, "width": 48}])
def test_preprocessor_sizes_from_all_transformers_versions_are_read(
    tmp_path: Path, size: int | dict[str, int]
) -> None:
    saved = {"size": size, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}
    file = tmp_path / "preprocessor_config.json"
    for crop in ({}, {"crop_size": None}, {"crop_size": size}):
        file.write_text(json.dumps(saved | crop))
        assert ImagePreprocessing.read(tmp_path, 32) == ImagePreprocessing.from_resolution(48)
    file.write_text(json.dumps(saved | {"size": {"height": 48, "width": 64}}))
    with pytest.raises(
        UserError, match=r"preprocessor_config\.json: The image size must .* equal height and width"
    ):
        ImagePreprocessing.read(tmp_path, 32)


def open_prepared(config: Any) -> SampleSource:
    prepare_feature_cache(config)
    return open_samples(config)


def epoch(samples: SampleSource, number: int = 0) -> list[Sample]:
    return [samples.sample(place) for place in range(number * CLIPS, (number + 1) * CLIPS)]


@pytest.mark.parametrize(
    "kind", ["sprites", "webvid", pytest.param("custom", marks=pytest.mark.slow)]
)
def test_cached_samples_equal_computed_ones(
    world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.syspath_prepend(world)
    cached = epoch(open_prepared(configure(world, tmp_path, kind)))
    computed = epoch(open_samples(configure(world, tmp_path, kind, "latents=null")))
    assert_same(cached, computed)
    again = epoch(open_samples(configure(world, tmp_path, kind, "seed=1")))
    assert [sample.caption for sample in again] != [sample.caption for sample in cached]


def test_uncached_clips_are_resampled_every_epoch(world: Path, tmp_path: Path) -> None:
    config = configure(world, tmp_path, "webvid", "latents=null", *LATENTS)
    samples = open_samples(config)
    first, second = ({i.caption: i.latents for i in epoch(samples, n)} for n in (0, 1))
    assert first.keys() == second.keys()
    assert sum(not torch.equal(first[key], second[key]) for key in first) > len(first) / 2
    assert_same(samples.sample(9), open_samples(config).sample(9))


def test_cache_uses_the_data_seed_for_frames_and_captions(world: Path, tmp_path: Path) -> None:
    folder = tmp_path / "videos"
    folder.mkdir()
    frames = np.random.default_rng(0).integers(0, 256, (15, 16, 16, 3), np.uint8)
    write_video(frames, folder / "a.mp4", 8)
    (folder / "a.json").write_text(json.dumps({"caption": ["a car", "a fish", "a pear"]}), "utf-8")
    source = {"type": "folder", "folder": str(folder), "sample_fps": 8, "data_seed": 5}
    keys = *LATENTS, "num_frames=8", "resolution=16"
    cached = open_prepared(configure(world, tmp_path, source, *keys))
    computed = open_samples(configure(world, tmp_path, source, *keys, "latents=null"))
    assert_same(cached.sample(0), computed.sample(0))
    for index in range(1, 4):
        assert cached.sample(index).caption == computed.sample(index).caption


def test_streamed_samples_equal_cached_ones(world: Path, tmp_path: Path) -> None:
    config = configure(world, tmp_path, "shards", "latents=null", *LATENTS)
    cached = epoch(open_prepared(configure(world, tmp_path, "shards", *LATENTS)))
    stream = open_samples(config)
    streamed = epoch(stream) + epoch(stream, 1)
    known = {sample.latents.numpy().tobytes(): sample for sample in cached}
    assert len(known) == CLIPS
    for sample in streamed[:CLIPS]:
        assert_same(sample, known[sample.latents.numpy().tobytes()])
    # An index yields the same sample when repeated, requested out of order or resumed.
    assert_same(stream.sample(2 * CLIPS - 1), streamed[-1])
    assert_same(stream.sample(3), streamed[3])
    state = json.loads(json.dumps(stream.state_dict()))
    resumed = open_samples(config)
    resumed.load_state_dict(state)
    assert resumed.state_dict() == state
    assert_same(resumed.sample(4), streamed[4])
    assert_same(open_samples(config).sample(CLIPS + 2), streamed[CLIPS + 2])


def test_each_rank_streams_different_samples(
    world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = configure(world, tmp_path, "shards", "latents=null", *LATENTS)
    monkeypatch.setenv("WORLD_SIZE", "2")
    seen = []
    for rank in (0, 1):
        monkeypatch.setenv("RANK", str(rank))
        samples = open_samples(config)
        seen += [samples.sample(place).caption for place in range(rank, CLIPS, 2)]
    assert len(set(seen)) == CLIPS
    with pytest.raises(ConfigError, match=r"`batch_size` \(3\).* processes \(2\)"):
        open_samples(config.model_copy(update={"batch_size": 3}))


def test_a_stream_can_be_trained_on(world: Path, tmp_path: Path) -> None:
    config = configure(world, tmp_path, "shards", "latents=null", "num_steps=1", "warmup_steps=0")
    (line,) = train(prepared_task(config), config)
    assert np.isfinite(line["loss"])
    assert not (tmp_path / "latents").exists()


def batches(task: Any, config: Any, step: int = 0) -> list[Any]:
    """Return all micro-batches of a run from `step` on."""
    engine = make_engine(task, config)
    with Prefetcher(engine, step, step * config.batch_size) as batches:
        return [
            batch
            for _ in range(step, config.num_steps)
            for batch, _last in batches.iter_step_batches()
        ]


@needs_fork
def test_interrupted_run_with_workers_matches_a_run_without(tmp_path: Path) -> None:
    """Covers gradient accumulation and non-finite samples."""
    settings = {"gradient_accumulation": 2, "poison": (9, 19), "optimizer": "muon"}
    no_workers = checkpointed(tmp_path, **settings)
    with_workers = no_workers.model_copy(update={"num_workers": 2, "log_dir": tmp_path / "beside"})
    run(no_workers)
    stopped = train(TinyTask(with_workers), with_workers)
    list(islice(stopped, 3))
    stopped.close()
    run(with_workers)
    assert metrics(with_workers.log_dir) == metrics(no_workers.log_dir)
    assert_same_weights(with_workers.log_dir / "final", no_workers.log_dir / "final")


@pytest.mark.slow
@needs_fork
@pytest.mark.parametrize(
    ("stage", "words"),
    [
        (AUTOENCODER, []),
        (CLIP, []),
        (DENOISER, ["latents=null"]),
        (DENOISER, ["model.motion=true", "p_motion_phrase=0.5"]),
    ],
    ids=["autoencoder", "clip", "base", "demo"],
)
def test_the_samples_of_every_stage_are_the_same_with_workers(
    stages: Path, stage: dict[str, Any], words: list[str]
) -> None:
    no_workers = load(stages, stage, "workers", *words, "num_steps=2", "gradient_accumulation=2")
    with_workers = no_workers.model_copy(update={"num_workers": 2})
    task = prepared_task(with_workers)
    actual = batches(task, with_workers)
    assert len(actual) == 4
    assert_same(actual, batches(task, no_workers))
    assert_same(batches(task, with_workers, step=1), actual[2:])


class CollectingTask(TinyTask):
    """Runs the garbage collector whenever it builds a batch."""

    def batch(self, numbers: range) -> Any:
        gc.collect()
        return super().batch(numbers)


class Resource:
    """A resource that only the process which created it may finalize."""

    def __init__(self) -> None:
        self.owner, self.cycle = os.getpid(), self

    def __del__(self) -> None:
        if os.getpid() != self.owner:
            os._exit(1)


@needs_fork
def test_workers_do_not_finalize_the_parents_garbage(tmp_path: Path) -> None:
    config = checkpointed(tmp_path, num_steps=2, num_workers=2)
    gc.unfreeze()  # other tests may have frozen the GC
    gc.disable()
    try:
        closed = weakref.ref(Resource())
        list(train(CollectingTask(config), config))
        assert closed() is not None
        closed().cycle = None
        assert gc.get_freeze_count() == 0  # the parent can collect its garbage again
    finally:
        gc.freeze()  # a collection of all objects would take seconds
        gc.enable()


@needs_fork
def test_data_error_from_a_worker_is_one_line(
    world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(world)
    custom = {"type": "custom", "class": "own_clips:Rows", "args": {"videos": 3, "wrong": 1}}
    config = configure(world, tmp_path, custom, *LATENTS, "latents=null", "num_workers=1")
    with pytest.raises(ClipError, match=r"^own_clips:Rows must return .* for video 1\.\Z"):
        batches(prepared_task(config), config)


def test_workers_are_rejected_for_streamed_shards(world: Path, tmp_path: Path) -> None:
    shards = configure(world, tmp_path, "shards", "latents=null", "num_workers=2")
    with pytest.raises(ConfigError, match=r"`num_workers`.* shards"):
        prepared_task(shards)


@pytest.mark.parametrize(
    ("words", "frames"),
    [([], 4), (["stills=true", "model.temporal=false"], 1)],
    ids=["clips", "stills"],
)
def test_encode_in_step_matches_encoding_in_the_loader(
    stages: Path, words: list[str], frames: int
) -> None:
    """The results match up to rounding, and the data loader runs no model."""
    before = load(stages, DENOISER, "encoded", "latents=null", *words)
    now = before.model_copy(update={"encode_in_step": True})
    ours, theirs = prepared_task(now), prepared_task(before)
    actual, known = ours.batch(range(3)), theirs.batch(range(3))
    assert actual.latents.numel() == 0
    assert actual.frames.dtype == torch.uint8
    assert actual.frames.shape == (3, frames, 32, 32, 3)
    latents = ours.encode_batch_frames(actual).latents
    torch.testing.assert_close(latents, known.latents, atol=2e-3, rtol=2e-3)
    for name in ("noise", "timesteps", "content_ids", "motion_ids", "has_motion_prompt"):
        assert torch.equal(getattr(actual, name), getattr(known, name)), name
    losses = []
    for task, batch in ((ours, actual), (theirs, known)):
        torch.manual_seed(0)  # for dropout
        losses.append(task.loss(batch)[0].item())
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


@needs_fork
def test_encode_in_step_uses_float32_in_a_bf16_run(stages: Path) -> None:
    words = [
        "latents=null",
        "encode_in_step=true",
        "num_workers=2",
        "num_steps=1",
        "warmup_steps=0",
    ]
    config = load(stages, DENOISER, "in-step", *words, "mixed_precision=bf16")
    task = prepared_task(config)
    encode, seen = task.encode_batch_frames, []

    def watched(batch: Any) -> Any:
        seen.append((batch, encode(batch)))
        return seen[-1][1]

    task.encode_batch_frames = watched
    assert len(list(train(task, config))) == 1
    (batch, encoded), *_ = seen
    assert torch.equal(encoded.latents, encode(batch).latents)


def test_encode_in_step_cannot_be_combined_with_a_cache(stages: Path) -> None:
    config = load(stages, DENOISER, "both", "encode_in_step=true")
    for use in (prepared_task, cache_clip_features):
        with pytest.raises(ConfigError, match=r"^`encode_in_step`.*`latents`"):
            use(config)
