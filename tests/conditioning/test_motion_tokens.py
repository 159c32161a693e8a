"""Tests for saving, loading, encoding and learning motion tokens."""

import json
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.conditioning.blend import Blend, parse_blend
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import MotionTokenError, VideoError
from demo_t2v.data.clips.table_clips import TableClip
from demo_t2v.data.clips.whole_clips import read_evenly_spaced_frames
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.loaders.motion_tokens import MAX_BYTES, MotionToken, encode_empty_prompt
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import MotionTokenTrainConfig
from demo_t2v.training.motion_tokens import MotionTokenTask, learn_motion_token
from demo_t2v.weights.memory import MemoryPlan
from demo_t2v.weights.resolve import resolve
from helpers import in_process, program
from helpers.numbered_videos import numbers, picture, write_numbered
from helpers.processes import started
from helpers.sensitive_model import make_sensitive_pipeline, save_sensitive_model
from helpers.systems import needs_signals


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    return make_sensitive_pipeline()


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_sensitive_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(autouse=True)
def _without_words(pipeline: DemoPipeline) -> None:
    pipeline.unload_motion_tokens()


def word_for(pipeline: DemoPipeline, text: str = "falls", name: str = "hop") -> MotionToken:
    """Create a motion token from the input embeddings of `text`."""
    ids = pipeline.tokenizer(text, add_special_tokens=False).input_ids
    vectors = pipeline.motion_encoder.embeddings.token_embedding.weight.detach()[ids].clone()
    return MotionToken(name, vectors, encode_empty_prompt(pipeline.make_text_conditioner()))


@pytest.fixture
def file(pipeline: DemoPipeline, tmp_path: Path) -> Path:
    """A motion token file equivalent to the word "falls"."""
    word_for(pipeline).save(tmp_path / "hop.safetensors")
    return tmp_path / "hop.safetensors"


@pytest.fixture
def clip(tmp_path: Path) -> Path:
    """An 8-frame video."""
    return write_numbered(tmp_path / "clip.mp4", 8, size=(32, 32))


def motion_of(pipeline: DemoPipeline, motion: Any, content: str = "a car") -> torch.Tensor:
    states, _ = pipeline.encode_prompt(content, motion)
    assert states.motion is not None
    return states.motion


def test_token_file_is_small_and_has_metadata(file: Path, pipeline: DemoPipeline) -> None:
    vectors = MotionToken.read(file).vectors
    assert torch.equal(vectors, word_for(pipeline).vectors)
    with safe_open(file, "pt") as stored:
        metadata = stored.metadata()
    expected = {"name": "hop", "width": "24", "num_vectors": str(len(vectors))}
    assert metadata == expected | {"motion_word_version": "1", "format": "pt"}
    MotionToken("x" * 64, torch.zeros(16, 2048), torch.ones(2048)).save(file)  # maximum size
    assert file.stat().st_size < MAX_BYTES


def test_motion_encoder_substitutes_the_learned_embeddings(
    file: Path, pipeline: DemoPipeline
) -> None:
    plain, _ = pipeline.encode_prompt("a car", "a fish falls in the snow", "snow")
    pipeline.load_motion_token(file)
    states, negatives = pipeline.encode_prompt("a car", "a fish <hop> in the snow", "snow")
    assert torch.equal(states.motion, plain.motion)
    assert torch.equal(states.content, plain.content)
    assert torch.equal(states.eot_index, plain.eot_index)
    assert torch.equal(negatives.motion, pipeline.encode_prompt("snow")[0].motion)
    pipeline.motion_words["hop"] = pipeline.motion_words["hop"] + 0.1
    changed, _ = pipeline.encode_prompt("a car", "a fish <hop> in the snow")
    position = len(pipeline.tokenizer("a fish", add_special_tokens=False).input_ids) + 1
    same = (changed.motion == plain.motion).all(dim=-1)[0]
    assert same[:position].all()  # the encoder is causal
    assert not same[position]
    assert torch.equal(changed.content, plain.content)


def test_tokens_work_in_lists_timelines_blends_and_long_prompts(
    file: Path, pipeline: DemoPipeline, caplog: pytest.LogCaptureFixture
) -> None:
    pipeline.load_motion_token(file)
    pipeline.load_motion_token(file, name="Drop_2")
    motions = ["a pear <hop>", "a car", [(0, "a pear <Drop_2>"), (2, "<hop><hop>")]]
    states, _ = pipeline.encode_prompt(["a", "b", "c"], motions, num_frames=4)
    alone = motion_of(pipeline, ["a pear falls", "a car", "falls falls"], ["a", "b", "c"])
    for row, frame, text in ((0, 3, 0), (1, 0, 1), (2, 0, 0), (2, 2, 2)):
        assert torch.allclose(states.motion[row, frame], alone[text], atol=1e-5)
    blend = Blend(("a pear <hop>", "<hop><hop>"), (0.75, 0.25))
    mixed = motion_of(pipeline, [blend])
    assert torch.allclose(mixed[0], 0.75 * alone[0] + 0.25 * alone[2], atol=1e-5)
    assert parse_blend("<hop>:0.5") == Blend(("<hop>",), (0.5,))
    assert torch.equal(motion_of(pipeline, "<hop> " * 40), motion_of(pipeline, "falls " * 40))
    assert "longer than 14 tokens" in caplog.text


def test_angle_brackets_are_plain_text_without_loaded_tokens(
    file: Path, pipeline: DemoPipeline
) -> None:
    before = motion_of(pipeline, "a <hop> car", "a <hop> car")
    pipeline.load_motion_token(file)
    other = motion_of(pipeline, None, "a <b> car")  # an ordinary prompt
    pipeline.unload_motion_tokens(["hop"])
    assert torch.equal(motion_of(pipeline, "a <hop> car", "a <hop> car"), before)
    assert torch.equal(motion_of(pipeline, None, "a <b> car"), other)


@pytest.mark.parametrize(
    ("content", "motion", "line"),
    [
        ("a car", "it <hopp>", "Unknown motion token <hopp> .* tokens are: <hop>"),
        ("a car", [[(0, "<hop>"), (2, "<x-1>")]], "Unknown motion token <x-1>"),
        ("a car", [Blend(("<hop>", "<x>"), (1.0, 1.0))], "Unknown motion token <x>"),
        ("a car <hop>", None, "<hop> cannot be used in the content prompt"),
    ],
)
def test_invalid_token_usage_is_rejected(
    file: Path, pipeline: DemoPipeline, content: str, motion: Any, line: str
) -> None:
    pipeline.load_motion_token(file)
    with pytest.raises(MotionTokenError, match=line):
        pipeline.encode_prompt(content, motion, num_frames=4)


NO_WORD = "not a valid motion token file"


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"vectors": torch.zeros(2, 8), "null_state": torch.ones(8)}, "embedding dimension 8"),
        ({"null_state": -torch.arange(24.0)}, "was learned with another model"),
        ({"vectors": torch.zeros(15, 24)}, "15 vectors, but a prompt is limited to 14"),
        ({"vectors": torch.zeros(24)}, "vectors of shape"),
        ({"vectors": torch.zeros(1, 8)}, "have different embedding dimensions"),
        ({"vectors": torch.full((1, 24), torch.nan)}, "contains NaN or infinite values"),
        ({"vectors": None}, NO_WORD),
        ({"surplus": torch.zeros(1)}, NO_WORD),
        ({"motion_word_version": None}, NO_WORD),
        ({"motion_word_version": "2"}, "format version 2, but only version 1"),
        ({"name": "a b"}, "name 'a b'. Use 1 to 64 ASCII letters"),
        ({"name": None}, "name ''. Use 1 to 64 ASCII letters"),
    ],
)
def test_invalid_token_files_are_rejected(
    file: Path, pipeline: DemoPipeline, changes: dict[str, Any], line: str
) -> None:
    with safe_open(file, "pt") as stored:
        metadata = stored.metadata()
    tensors = load_file(file, backend="pread")
    for key, value in changes.items():
        part: dict[str, Any] = metadata if key in metadata else tensors
        part[key] = value
        if value is None:
            del part[key]
    save_file(tensors, file, metadata)
    with pytest.raises(MotionTokenError, match=rf"^{re.escape(str(file))}:? .*{line}.*\Z"):
        pipeline.load_motion_token(file)
    assert not pipeline.motion_words


def test_invalid_token_sources_are_rejected(file: Path, pipeline: DemoPipeline) -> None:
    text, large = file.with_name("text.safetensors"), file.with_name("large")
    text.write_text("no tensors")
    large.write_bytes(bytes(MAX_BYTES + 1))
    pipeline.load_motion_token(file)
    for source, name, message in (
        (
            "nowhere",
            None,
            "Could not find the motion token nowhere. Use a file, a folder that contains",
        ),
        (text, None, NO_WORD),
        (large, None, "larger than 200 kB"),
        (file, None, "<hop> is already loaded. Use a different name"),
        (file, "<b>", "Invalid motion token name"),
    ):
        with pytest.raises(MotionTokenError, match=message):
            pipeline.load_motion_token(source, name)


def test_base_model_rejects_motion_tokens(file: Path, pipeline: DemoPipeline) -> None:
    unet = DemoUNet.from_config({**pipeline.unet.config, "motion": False})
    base = DemoPipeline(**pipeline.components | {"motion_encoder": None, "unet": unet})
    with pytest.raises(MotionTokenError, match="because this model has no motion branch"):
        base.load_motion_token(file)
    config = MotionTokenTrainConfig(log_dir=Path("runs"), name="hop")
    with pytest.raises(MotionTokenError, match="has no motion branch, so it cannot learn"):
        MotionTokenTask(config, base, torch.zeros(1, 4, 4, 4, 4))


def test_generate_command_loads_motion_tokens(file: Path, model: Path, tmp_path: Path) -> None:
    words = ("generate", "--model", model, "--steps", 1, "--motion-token", file)
    entries = []
    for out, word in (("token", "<hop>"), ("plain", "falls"), ("other", "grows")):
        motion = f"0: a {word}; 2: {word}"
        (tmp_path / "prompts.csv").write_text(f"id,prompt,motion\ncar,a car,{motion}")
        done = in_process.run(tmp_path, *words, "--prompts", "prompts.csv", "--out", out)
        assert done.returncode == 0, done.stderr
        entries += read_manifest(tmp_path / out).values()
    assert entries[0]["sha256"] == entries[1]["sha256"] != entries[2]["sha256"]
    assert entries[0]["settings"]["motion_word"] == [file.name]
    assert len(entries[0]["settings"]["motion_word_hash"]) == 16
    unknown = ("--motion", "0: <hop>", "--motion", "2: <x>")
    in_process.assert_refused(tmp_path, "Unknown motion token <x>", *words, "a car", *unknown)


def test_precomputed_embeddings_include_motion_tokens(file: Path, model: Path) -> None:
    config = load(InferenceConfig, None, ["device=cpu", f"motion_word={file}"])
    jobs = make_jobs([("1", "a car", "a fish <hop>"), ("2", "a car", "a fish falls")], 1, 0)
    runner = load_runner(resolve(str(model)), config, MemoryPlan(4, drop_text=True), jobs)
    word, plain = (runner.prompt_embeds[job.text_inputs][0].motion for job in jobs)
    assert torch.equal(word, plain)


def test_frames_are_sampled_across_the_whole_clip(tmp_path: Path) -> None:
    video = write_numbered(tmp_path / "clip.mp4", 31)
    assert numbers(read_evenly_spaced_frames(video, 4, 64)) == [0, 10, 20, 30]
    assert numbers(read_evenly_spaced_frames(video, 31, 64)) == list(range(31))
    folder = tmp_path / "frames"
    write_video(np.stack([picture(n, 64, 128) for n in range(7)]), folder, 8, "png")
    (folder / "notes.txt").write_text("none")
    assert numbers(read_evenly_spaced_frames(folder, 4, 64)) == [0, 2, 4, 6]


def test_invalid_clips_are_rejected(tmp_path: Path) -> None:
    folder, file = tmp_path / "frames", tmp_path / "frames/0.png"
    folder.mkdir()
    with pytest.raises(VideoError, match="The folder contains no images"):
        read_evenly_spaced_frames(folder, 4, 64)
    file.write_text("none")
    for source, frames, message in (
        (folder, 4, "has 1 frame, but a clip needs 4"),
        (folder, 1, r"0\.png is truncated or is not a valid image"),
        (file, 1, "FFmpeg cannot read this file as a video"),
        (write_numbered(tmp_path / "short.mp4", 3), 4, "has 3 frames, but a clip needs 4"),
        (tmp_path / "nowhere.mp4", 4, r"Cannot read .*nowhere\.mp4"),
    ):
        with pytest.raises(VideoError, match=message):
            read_evenly_spaced_frames(source, frames, 64)


def test_training_lowers_the_loss_and_updates_only_the_token(
    pipeline: DemoPipeline, tmp_path: Path
) -> None:
    config = MotionTokenTrainConfig(log_dir=tmp_path, name="hop", content="a car", lr=0.1)
    rng = torch.Generator().manual_seed(0)
    task = MotionTokenTask(config, pipeline, torch.randn(2, 4, 4, 4, 4, generator=rng))
    before = {name: weight.clone() for name, weight in pipeline.unet.state_dict().items()}
    optimizer = torch.optim.AdamW(task.parameter_groups(), config.lr, weight_decay=0)
    losses = []
    for _ in range(4):
        loss, _ = task.loss(task.batch(range(4)))  # the same samples
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    assert losses[-1] < losses[0]
    after = pipeline.unet.state_dict()
    assert all(torch.equal(weight, before[name]) for name, weight in after.items())
    assert all(weight.grad is None for weight in pipeline.motion_encoder.parameters())
    task.export(tmp_path)
    assert torch.equal(MotionToken.read(tmp_path).vectors, task.model.vectors)


@pytest.mark.parametrize("size", [1, 4, 5])
def test_every_clip_is_trained_at_every_noise_level(
    pipeline: DemoPipeline, tmp_path: Path, size: int
) -> None:
    config = MotionTokenTrainConfig(log_dir=tmp_path, name="hop", batch_size=size)
    for count in range(1, 9):
        task = MotionTokenTask(config, pipeline, torch.arange(count).view(-1, 1, 1, 1, 1))
        rows = task.batch(range(count * size)).latents.flatten().tolist()
        for level in range(size):
            assert sorted(rows[level::size]) == list(range(count))
        if size == 4 and count != 5:  # the order of earlier versions
            assert rows == [(n + n // 4) % count for n in range(count * 4)]


def test_samples_depend_only_on_their_indices(pipeline: DemoPipeline, tmp_path: Path) -> None:
    config = MotionTokenTrainConfig(log_dir=tmp_path, name="hop", batch_size=4)
    task = MotionTokenTask(config, pipeline, torch.randn(4, 4, 4, 4, 4))
    whole, half = task.batch(range(4, 8)), task.batch(range(6, 8))
    assert torch.equal(whole.noise[2:], half.noise)
    assert torch.equal(whole.timesteps[2:], half.timesteps)
    uniform = [t / 1000 / (4 - 3 * t / 1000) for t in whole.timesteps.tolist()]  # undo the shift
    assert [int(4 * value) for value in uniform] == [0, 1, 2, 3]
    pairs = {
        (int(row), part)
        for start in range(0, 16, 4)
        for part, latents in enumerate(task.batch(range(start, start + 4)).latents)
        for row in range(4)
        if torch.equal(latents, task.clips[row])
    }
    assert len(pairs) == 16  # every clip is paired with every noise quartile


def test_an_interrupted_run_resumes(clip: Path, model: Path, tmp_path: Path) -> None:
    steps = {"num_steps": 2, "log_interval": 1, "save_ckp_interval": 1}
    config = MotionTokenTrainConfig(log_dir=tmp_path / "runs", name="hop", **steps)

    def learn(out: str) -> Iterator[dict[str, float]]:
        return learn_motion_token(config, resolve(str(model)), [TableClip(clip)], tmp_path / out)

    assert len(list(learn("whole"))) == 2
    assert list((tmp_path / "runs").iterdir()) == []
    stopped = learn("halves")
    next(stopped)
    stopped.close()
    assert not (tmp_path / "halves").exists()
    assert len(list((tmp_path / "runs").glob("*/checkpoints/*"))) == 1
    assert len(list(learn("halves"))) == 1
    whole, halves = (MotionToken.read(tmp_path / out) for out in ("whole", "halves"))
    assert torch.equal(whole.vectors, halves.vectors)


def test_learn_motion_command_writes_a_token_file(
    clip: Path,
    model: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The inputs are a video file and a folder of frames."""
    write_video(np.stack([picture(n, 32, 32) for n in range(4)]), tmp_path / "frames", 8, "png")
    words = ("learn-motion", clip, "frames", "--name", "hop", "--model", model)
    options = ("--content", "a car", "--steps", 1, "--vectors", 3, "--seed", 5)
    with patch("demo_t2v.training.motion_tokens.MotionTokenTask", wraps=MotionTokenTask) as task:
        done = in_process.run(tmp_path, *words, *options)
    assert done.returncode == 0, done.stderr
    assert task.call_args.args[0].seed == 5
    assert capfd.readouterr().out.splitlines() == ["hop.safetensors"]
    assert MotionToken.read(tmp_path / "hop.safetensors").vectors.shape == (3, 24)
    in_process.assert_refused(tmp_path, "already exists. Pass --overwrite", *words)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    in_process.assert_refused(tmp_path, "requires a single process, but 2 were launched", *words)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("clip.mp4 --name a.b", "name 'a.b'. Use 1 to 64 ASCII letters"),
        ("clip.mp4 " * 9 + "--name hop", "Expected 1 to 8 clips, but got 9"),
        ("none.mp4 --name hop", "Cannot read none.mp4"),
        ("clip.mp4 --name hop --content <hop>", "<hop> cannot be used in the content prompt"),
        ("clip.mp4 --name hop --out x/y/z", "Pass a file name in an existing folder"),
    ],
)
def test_learn_motion_command_rejects_invalid_arguments(
    clip: Path, model: Path, words: str, line: str
) -> None:
    command = ("learn-motion", *words.split(), "--model", model)
    in_process.assert_refused(clip.parent, line, *command)
    assert not (clip.parent / "hop.safetensors").exists()


@needs_signals
def test_ctrl_c_leaves_no_file(clip: Path, model: Path, tmp_path: Path) -> None:
    environment = program.ENVIRONMENT | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    words = ("learn-motion", clip, "--name", "hop", "--model", model, "--steps", 100_000)
    options = {"cwd": tmp_path, "env": environment}
    runs = tmp_path / "cache" / "demo-t2v" / "motion-words"
    with started([*program.COMMAND, *words], stderr=subprocess.PIPE, **options) as running:
        deadline = time.monotonic() + program.TIMEOUT
        while not list(runs.glob("*/metrics.jsonl")) and time.monotonic() < deadline:
            assert running.poll() is None, running.communicate()
            time.sleep(0.1)
        running.send_signal(signal.SIGINT)
        _, errors = running.communicate(timeout=program.TIMEOUT)
    assert running.returncode == 130, errors
    assert "run the same command to resume from" in errors
    assert not (tmp_path / "hop.safetensors").exists()
    (state,) = runs.glob("*/checkpoints/*/state.json")
    assert json.loads(state.read_text("utf-8"))["progress"]["step"] > 0


def test_one_token_is_unloaded_by_its_name(pipeline, tmp_path):
    for name in ("hop", "h"):
        word_for(pipeline, name=name).save(tmp_path / f"{name}.safetensors")
        pipeline.load_motion_token(tmp_path / f"{name}.safetensors")
    pipeline.unload_motion_tokens("hop")
    assert list(pipeline.motion_words) == ["h"]
