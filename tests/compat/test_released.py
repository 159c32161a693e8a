"""Data stored by earlier versions still loads, and programs written for them still run.

`data/released` holds the data, programs and generation commands of each version. These tests must
keep passing without being weakened.
"""

from __future__ import annotations

import hashlib
import io
import json
import lzma
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import tarfile
import warnings
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline
from diffusers.models.autoencoders.vae import Decoder
from PIL import Image

from demo_t2v.data.video import read_video
from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.dataset import find_model_dataset
from helpers import in_process
from helpers.program import COMMAND, ENVIRONMENT, PYTHON, ROOT, TIMEOUT, assert_one_line
from helpers.systems import needs_posix

RELEASED = ROOT / "tests/data/released"
VERSIONS = ("67ecf2a", "e7f372a", "f7b7a1d", "0ab9ff5", "82e2f43")
LOSSES = {
    "67ecf2a": {
        "demo": (2.0953, 1.6693),
        "lora": (1.9399, 1.8047),
        "autoencoder": (0.3254, 0.44987),
    },
    "e7f372a": {
        "demo": (2.0951, 1.6694),
        "lora": (1.9397, 1.8045),
        "autoencoder": (0.3254, 0.4499),
    },
    "f7b7a1d": {
        "demo": (1.36244, 1.41235),
        "lora": (1.41102, 1.51706),
        "autoencoder": (0.3254, 0.44987),
        "buckets": (1.41804, 1.3829),
        "list": (1.4056, 1.49465),
    },
}
"""Losses of steps 3 and 4 in the version that stored the checkpoints of step 2."""
LOSSES["0ab9ff5"] = LOSSES["f7b7a1d"] | {"shards": (1.42139, 1.63983)}
LOSSES["82e2f43"] = {
    "decoder": (0.25569, 0.32169),
    "encoder": (0.63135, 0.85669),
    "stills": (0.21216, 0.23225),
    "paths": (0.33353, 0.37786),
    "finish": (0.44330, 0.45470),
    "table": (0.39615, 0.40572),
}
OF_CLIPS = {"f7b7a1d": (1.47309, 1.30832), "0ab9ff5": (1.59848, 1.30832)}
"""Losses of steps 5 and 6 of the LoRA trained with `--clips`."""
PROGRAMS = {"67ecf2a": 11, "e7f372a": 11, "f7b7a1d": 27, "0ab9ff5": 38, "82e2f43": 24}
PROGRAMS["f6555cb"] = 22
PROGRAMS["271dc34"] = 16
PROGRAMS["aeba304"] = 15
PROGRAMS["fada7bb"] = 12
PROGRAMS["ecac360"] = 8
PROGRAMS["0c84edc"] = 8
PROGRAMS["8206fb5"] = 7
PROGRAMS["7b73405"] = 2
PROGRAMS["4774507"] = 9
PROGRAMS["f153989"] = 8
PROGRAMS["82bf23e"] = 6
PROGRAMS["88cb61c"] = 10
PROGRAMS["53b0412"] = 6
PROGRAMS["7e5c722"] = 3
PROGRAMS["eb0483a"] = 5
PROGRAMS["a5bee9b"] = 7
PROGRAMS["f52c5a9"] = 6
PROGRAMS["8a5f13b"] = 4
PROGRAMS["c4207cc"] = 7
PROGRAMS["b27eabb"] = 5
PROGRAMS["3b4bf01"] = 6
PROGRAMS["de0eb03"] = 3
"""Number of old programs per version. From 0.6 on, they also check all of its stored data."""
LATEST_WITH_DATA = [name for name in PROGRAMS if (RELEASED / name / "stored.tar.xz").exists()][-1]
"""A version that changed no format has only programs."""


@cache
def decompress(archive: Path) -> bytes:
    return lzma.decompress(archive.read_bytes())


@pytest.fixture
def stored(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """Unpack the data stored by one version."""
    (tmp_path / request.param).mkdir()
    # Newer versions have their own archive, so that adding one does not rewrite the shared file.
    own = RELEASED / request.param / "stored.tar.xz"
    content = decompress(own if own.exists() else RELEASED / "stored.tar.xz")
    with tarfile.open(fileobj=io.BytesIO(content)) as packed:
        files = [file for file in packed if file.name.startswith(request.param)]
        packed.extractall(tmp_path, files, filter="data")
    return tmp_path / request.param / "stored"


def versions(*names: str) -> pytest.MarkDecorator:
    """Run a test on the data of each version. Versions 0.1 to 0.5 are marked `slow`."""
    marked = [pytest.param(name, marks=[pytest.mark.slow] * (name in VERSIONS)) for name in names]
    return pytest.mark.parametrize("stored", marked, indirect=True)


@versions(LATEST_WITH_DATA)
@pytest.mark.parametrize("name", ["stored_checkpoint", "stored_outputs"])
def test_data_of_the_latest_releases_opens(stored: Path, name: str, monkeypatch) -> None:
    file = shutil.copy(RELEASED / stored.parent.name / "old_programs.py", stored.parent)
    monkeypatch.chdir(ROOT)
    runpy.run_path(str(file))[name]()  # asserts the release's losses or frames


@versions(*VERSIONS)
def test_checkpoints_resume(stored: Path) -> None:
    caches = cache_times(stored)
    for stage, losses in LOSSES[stored.parent.name].items():
        has_dropout = stage != "autoencoder" and stored.parent.name in VERSIONS[:4]
        dropout = ["model.dropout=0"] if has_dropout else []
        words = ("train", "--config", f"{stage}.yaml", "num_steps=4", *dropout)
        done = in_process.run(stored, *words)
        assert done.returncode == 0, done.stderr
        log = (stored / "runs" / stage / "metrics.jsonl").read_text("utf-8").splitlines()
        resumed = [json.loads(line)["loss"] for line in log[2:]]
        assert resumed == pytest.approx(losses, rel=1e-3)
    assert cache_times(stored) == caches  # reused, not rewritten


def cache_times(stored: Path) -> dict[Path, int]:
    """Return the modification time of each feature cache file."""
    files = (*stored.glob("runs/**/*latents/**/*.safetensors"), *stored.glob("features/**/*.npy"))
    return {file: file.stat().st_mtime_ns for file in files}


@versions(*OF_CLIPS)
def test_lora_run_from_clips_resumes(stored: Path) -> None:
    run = stored / "runs/my-motion"
    clips = ("--clips", "clips", "--name", "my-motion", "--model", "runs/model/final")
    before, caches = sorted(run.rglob("*")), cache_times(stored)
    lora = {file: file.read_bytes() for file in (run / "final").iterdir()}
    own = in_process.run(stored, "train", *clips, "num_steps=4", "lora={target: motion, rank: 2}")
    assert own.returncode == 0, own.stderr
    assert sorted(run.rglob("*")) == before  # no step was taken
    assert lora == {file: file.read_bytes() for file in lora}
    more = ("--config", "runs/my-motion.yaml", "num_steps=6", "log_interval=1")
    done = in_process.run(stored, "train", *more)
    assert done.returncode == 0, done.stderr
    log = (run / "metrics.jsonl").read_text("utf-8").splitlines()
    resumed = [json.loads(line)["loss"] for line in log[-2:]]
    assert resumed == pytest.approx(OF_CLIPS[stored.parent.name], rel=1e-3)
    assert cache_times(stored) == caches
    built_in = ("--lora", "runs/for-sprites/final", "--steps", "1", "--frames", "2")
    made = in_process.run(stored, "generate", "a frog falls", *built_in)
    assert made.returncode == 0, made.stderr


@versions(*VERSIONS)
def test_existing_videos_are_not_regenerated(stored: Path) -> None:
    manifests = {file: file.read_bytes() for file in stored.glob("**/" + MANIFEST)}
    run_commands(stored)
    assert all(file.read_bytes() == lines for file, lines in manifests.items())  # nothing new
    lost = [
        manifest.parent / json.loads(lines.splitlines()[0])["file"]
        for manifest, lines in manifests.items()
        # No command regenerates `outputs-asked`; `outputs-toys` depends on the shipped weights.
        if not {"protocol", "outputs-asked", "outputs-toys"} & set(manifest.parts)
    ]
    frames = {video: read_frames(video) for video in lost}
    for video in lost:
        shutil.rmtree(video) if video.is_dir() else video.unlink()
    run_commands(stored)
    for video in lost:
        difference = np.abs(read_frames(video) - frames[video])  # rounding varies by CPU
        if video.is_dir():
            assert difference.max() <= 1, video
        elif stored.parent.name != VERSIONS[0]:  # 0.1 used other codec settings
            assert difference.mean() < 1, video


def run_commands(stored: Path) -> None:
    """Rerun the commands that generated the stored videos."""
    for line in (RELEASED / stored.parent.name / "commands.txt").read_text("utf-8").splitlines():
        done = in_process.run(stored, *shlex.split(line))
        assert done.returncode == 0, done.stderr


def read_frames(video: Path) -> np.ndarray:
    if video.is_dir():
        pictures = [np.asarray(Image.open(file)) for file in sorted(video.iterdir())]
        return np.stack(pictures).astype(int)
    return read_video(video)[0].astype(int)


@versions(VERSIONS[3])
def test_explicit_settings_override_those_of_the_folder(stored: Path) -> None:
    """The stored folder was generated with older Wan defaults."""
    done = in_process.run(stored, "generate", "--config", "pictures.yaml", "--flow-shift", 5)
    assert done.returncode == 2
    assert "already exists and was generated with flow_shift None, not 5.0" in done.stderr


@versions(VERSIONS[0])
def test_scores_are_read(stored: Path) -> None:
    card = in_process.run(stored, "card", "runs/demo/final", "--scores", "scores.json")
    assert card.returncode == 0, card.stderr
    report = in_process.run(stored, "evaluate", "report", "scores.json", "--out", "report")
    assert report.returncode == 0, report.stderr
    assert (stored / "report/report.md").is_file()


@versions(*VERSIONS[2:4])
def test_results_are_read(stored: Path) -> None:
    card = in_process.run(stored, "card", "runs/model/final", "--scores", "sprites.json")
    assert card.returncode == 0, card.stderr
    for file in (*stored.glob("*.json"), *stored.glob("protocol/*.json")):
        report = in_process.run(stored, "evaluate", "report", file, "--out", "report")
        assert report.returncode == 0, report.stderr
        frames = "data:image/webp" in (stored / "report/report.html").read_text("utf-8")
        assert frames == (file.name != "sprites.json")  # its videos were not kept
    protocol = ("evaluate", "mine.yaml", "--model", "runs/model/final", "--out", "protocol")
    for words, videos in ((("max_prompts=1",), 1), ((), 2)):
        done = in_process.run(stored, *protocol, *words)
        assert done.returncode == 0, done.stderr
        assert len(list(stored.glob("protocol/*/*.mp4"))) == videos


@versions(VERSIONS[3])
def test_features_and_an_export_are_used(stored: Path) -> None:
    caches = cache_times(stored)
    networks = ("--dino", "dino", "--feature-cache", "features")
    done = in_process.run(stored, "evaluate", "videos", "outputs", *networks, "--out", "new.json")
    assert done.returncode == 0, done.stderr
    flow = FlowStatisticsExtractor.from_lucas_kanade("cpu", stored / "features")._cache
    others = {file: time for file, time in cache_times(stored).items() if flow not in file.parents}
    assert others == caches  # only the default flow is new
    assert figures(stored / "new.json") == pytest.approx(figures(stored / "videos.json"), rel=1e-3)
    results = stored / "for-vbench/evaluation_results/results_1_eval_results.json"
    export = ("vbench", "import", results, "--export", "for-vbench")
    done = in_process.run(stored, "evaluate", *export)
    assert done.returncode == 0, done.stderr
    assert "motion smoothness" in done.stdout


def figures(results: Path) -> dict[str, float]:
    metrics = json.loads(results.read_text("utf-8"))["metrics"]
    # Release 0.8 corrected the default flow estimator.
    metrics = [each for each in metrics if "Lucas-Kanade" not in each["name"]]
    return {each["name"]: each["figure"]["value"] for each in metrics if each["figure"]}


@versions(VERSIONS[3])
def test_models_load_in_python(stored: Path) -> None:
    """Also load through diffusers alone. The old programs cover other libraries."""
    folder = stored / "runs/model/final"
    (line, *_) = (stored / "outputs-lora" / MANIFEST).read_text("utf-8").splitlines()
    video = json.loads(line)
    for pipeline in (
        DemoPipeline.from_pretrained(folder),
        DiffusionPipeline.from_pretrained(folder, trust_remote_code=True),
    ):
        pipeline.load_lora_weights(stored / "runs/my-motion/final")
        pipeline.set_adapters(pipeline.get_active_adapters(), video["settings"]["lora_strength"])
        seed = torch.Generator().manual_seed(video["seed"])
        frames = pipeline(video["prompt"], generator=seed, num_frames=4).frames[0] * 255
        assert np.abs(frames - read_frames(stored / "outputs-lora" / video["file"])).max() <= 1
    pipeline.unload_lora_weights()
    seed.manual_seed(video["seed"])
    control = pipeline(video["prompt"], generator=seed, num_frames=4).frames[0] * 255
    assert (control != frames).any()  # this LoRA is too weak to show in the stored 8-bit frames
    student = DemoPipeline.from_pretrained(stored / "runs/student/final")
    assert student("a frog falls", num_frames=2).frames.shape == (1, 2, 16, 16, 3)
    made = in_process.run(stored, "generate", "a frog falls", "--model", "served", "--out", "new")
    assert made.returncode == 0, made.stderr


DECODED: dict[tuple[object, ...], torch.Tensor] = {}


@pytest.fixture
def decode_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reuse the VAE's output for identical weights and latents, which several releases share."""
    forward = Decoder.forward

    def decode(decoder: Decoder, latents: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled():
            return forward(decoder, latents)
        digest = hashlib.sha256()
        for tensor in (latents, *decoder.parameters()):
            digest.update(tensor.detach().float().contiguous().numpy())
        key = (digest.digest(), latents.shape, latents.dtype)
        if key not in DECODED:
            DECODED[key] = forward(decoder, latents)
        return DECODED[key].clone()

    monkeypatch.setattr(Decoder, "forward", decode)


@pytest.mark.slow
@pytest.mark.usefixtures("decode_once")
@versions(*PROGRAMS)
def test_old_programs_run(stored: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = shutil.copy(RELEASED / stored.parent.name / "old_programs.py", stored.parent)
    monkeypatch.chdir(ROOT)
    if stored.parent.name == "fada7bb":  # starts the CLI in a new process
        monkeypatch.setattr(sys, "executable", PYTHON)
        monkeypatch.setenv("PATH", ENVIRONMENT["PATH"])
    if stored.parent.name in ("82e2f43", "f6555cb", "271dc34"):
        # Their Space would mistake the repository's `spaces/` folder for the optional package.
        monkeypatch.setitem(sys.modules, "spaces", None)
    names = runpy.run_path(str(file))
    programs = [each for each in names.values() if getattr(each, "__module__", "") == "<run_path>"]
    assert len(programs) == PROGRAMS[stored.parent.name]
    for program in programs:
        with warnings.catch_warnings(record=True) as noted:
            warnings.simplefilter("always", DeprecationWarning)
            program()
        deprecations = [str(each.message) for each in noted if each.category is DeprecationWarning]
        assert not [message for message in deprecations if "demo_t2v" in message]


@versions("f6555cb")
def test_outputs_of_built_in_models_stay_finished(stored: Path) -> None:
    manifest = stored / "outputs-tiny" / MANIFEST
    before = manifest.read_bytes()
    command = (stored / "commands.txt").read_text("utf-8").splitlines()[0]
    done = in_process.run(stored, *shlex.split(command))
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert manifest.read_bytes() == before


@versions("271dc34")
@pytest.mark.parametrize(
    "base", [None, r"C:\Python\Lib\site-packages\demo_t2v\assets\tiny\model"], ids=["moved", "nt"]
)
def test_distilled_model_finds_its_base_in_this_installation(
    stored: Path, base: str | None
) -> None:
    folder = stored / "runs/distilled/final"
    if base:
        index = json.loads((folder / "model_index.json").read_text("utf-8"))
        (folder / "model_index.json").write_text(json.dumps(index | {"base_model": base}), "utf-8")
    assert resolve(str(folder)).base.samefile(BUILT_IN["tiny-0.7"])
    assert find_model_dataset(folder).name == "toys"


@versions(*VERSIONS[1:])
def test_a_checkpoint_of_a_newer_version_is_left_alone(stored: Path) -> None:
    stage = next(iter(LOSSES[stored.parent.name]))
    file = stored / "runs" / stage / "checkpoints/00000002/state.json"
    file.write_text(json.dumps(json.loads(file.read_text("utf-8")) | {"version": 99}))
    before = sorted(os.walk(stored))
    done = in_process.run(stored, "train", "--config", f"{stage}.yaml", "num_steps=4")
    assert_one_line(done, 2, "00000002 was written by a newer version", "Upgrade demo-t2v")
    assert sorted(os.walk(stored)) == before


@versions("82e2f43")
def test_lora_run_with_validation_resumes_from_a_moved_folder(stored: Path) -> None:
    run = stored / "runs/my-motion"
    before, caches = sorted(run.rglob("*")), cache_times(stored)
    command = (
        "train --clips clips --name my-motion --model runs/model/final num_steps=4 "
        "lora.target=motion lora.rank=1 validation_clips=1 log_interval=1 lr=0.1 "
        "save_ckp_interval=2 keep_last=1 keep_every=null tensorboard=null"
    )
    done = in_process.run(stored, *command.split())
    assert done.returncode == 0, done.stderr
    assert sorted(run.rglob("*")) == before  # the run was already complete
    done = in_process.run(stored, "train", "--config", "runs/my-motion.yaml", "num_steps=6")
    assert done.returncode == 0, done.stderr
    records = [json.loads(line) for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]
    assert [record["loss"] for record in records[4:]] == pytest.approx((1.0004, 0.38145), rel=1e-3)
    assert records[-1]["validation_loss"] == pytest.approx(0.5083, rel=1e-3)
    assert cache_times(stored) == caches


@versions("82e2f43")
def test_checkpoints_load_as_lora_but_a_pruned_one_does_not_resume(stored: Path) -> None:
    pipeline = DemoPipeline.from_pretrained(stored / "runs/model/final")
    for step in (2, 4):
        checkpoint = stored / f"runs/my-motion/checkpoints/{step:08d}"
        pipeline.load_lora_weights(checkpoint, adapter_name=f"step_{step}")
        options = ("--model", "runs/model/final", "--lora", checkpoint, "--out", f"step-{step}")
        done = in_process.run(stored, "generate", "a dog runs", *options)
        assert done.returncode == 0, done.stderr
    resume = ("--resume", "runs/my-motion/checkpoints/00000002")
    done = in_process.run(stored, "train", "--config", "runs/my-motion.yaml", *resume)
    assert_one_line(done, 2, "00000002")


@versions("82e2f43")
def test_model_with_patches_generates_the_same_frames_in_python(stored: Path) -> None:
    """`DemoBlocks` is covered by the old programs."""
    folder, outputs = stored / "runs/model/final", stored / "outputs-checkpoint"
    record = json.loads((outputs / MANIFEST).read_text("utf-8"))
    for pipeline in (
        DemoPipeline.from_pretrained(folder),
        DiffusionPipeline.from_pretrained(folder, trust_remote_code=True),
    ):
        pipeline.load_lora_weights(stored / "runs/my-motion/checkpoints/00000002")
        pipeline.set_adapters(pipeline.get_active_adapters(), record["settings"]["lora_strength"])
        generator = torch.Generator().manual_seed(record["seed"])
        frames = pipeline(record["prompt"], generator=generator).frames[0] * 255
        assert np.abs(frames - read_frames(outputs / record["file"])).max() <= 1
    pipeline.unload_lora_weights()
    generator.manual_seed(record["seed"])
    control = pipeline(record["prompt"], generator=generator).frames[0] * 255
    assert np.abs(control - frames).max() > 2  # an ignored LoRA would fail the comparison


@needs_posix("pseudo-terminals")
@versions("82e2f43")
def test_repeated_interactive_prompts_generate_nothing(stored: Path) -> None:
    manifest = stored / "outputs-asked" / MANIFEST
    before = manifest.read_bytes(), sorted(manifest.parent.glob("*.mp4"))
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"a dog runs\na car drives --steps 1\n--seed 3\n\n")
        done = subprocess.run(
            [*COMMAND, "generate", "--model", "runs/model/final", "--out", "outputs-asked"],
            cwd=stored,
            env=ENVIRONMENT,
            stdin=terminal,
            stdout=terminal,
            stderr=subprocess.PIPE,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert done.returncode == 0, done.stderr
    assert (manifest.read_bytes(), sorted(manifest.parent.glob("*.mp4"))) == before


@versions("82e2f43")
def test_toys_score_and_video_metrics_are_read(stored: Path) -> None:
    card = in_process.run(stored, "card", "runs/model/final", "--scores", "toys.json")
    assert card.returncode == 0, card.stderr
    for name in ("toys.json", "videos.json", "one-prompt.json"):
        report = in_process.run(stored, "evaluate", "report", name, "--out", "report")
        assert report.returncode == 0, report.stderr
        has_frames = "data:image/webp" in (stored / "report/report.html").read_text("utf-8")
        assert has_frames == (name != "toys.json")  # the scored videos were not kept


@versions("82e2f43")
def test_text_encoder_config_trains_with_the_same_losses(stored: Path) -> None:
    done = in_process.run(stored, "train", "--config", "text.yaml")
    assert done.returncode == 0, done.stderr
    log = (stored / "runs/text/metrics.jsonl").read_text("utf-8").splitlines()
    assert [json.loads(line)["loss"] for line in log] == pytest.approx((0.15527, 0.19422), rel=1e-3)
