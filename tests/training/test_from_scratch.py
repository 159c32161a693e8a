"""Tests for `train --clips --from-scratch`, and for the parts that it adds to training."""

import csv
import json
import logging
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline
from PIL import Image

from demo_t2v.config import load
from demo_t2v.core.errors import ClipError, ConfigError
from demo_t2v.core.shell import split_command
from demo_t2v.data.clips import VideoClips, video_clips
from demo_t2v.data.clips.cut_videos import FormerTimeRange
from demo_t2v.data.clips.decoded import DecodedClips, decode_videos, read_index
from demo_t2v.data.pairing.unread_numbers import UnreadNumberCheck
from demo_t2v.data.video import ClipSamplingConfig, write_video
from demo_t2v.models.autoencoder import encode_frames, to_pixels
from demo_t2v.models.linear_autoencoder import LinearAutoencoder
from demo_t2v.training.base_check import diagnose_base_model, measure_psnr
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.recipe import from_scratch
from demo_t2v.training.recipe.from_scratch import prepare_from_scratch
from demo_t2v.training.recipe.scratch_stages import choose_size
from demo_t2v.training.tasks import make_task
from helpers import in_process, stages
from helpers.program import COMMAND, ENVIRONMENT, assert_one_line
from helpers.run_files import list_warnings, refused

ROWS = [("a red box", "rises"), ("a red box", "falls"), ("a green box", "rises")]
SHORT = ["num_steps=2", "batch_size=2", "tensorboard=off", "num_inference_steps=2"]


def write_table(folder: Path, rows: Sequence[Sequence[str]]) -> None:
    with (folder / "metadata.csv").open("w", newline="") as stream:
        header = ["file_name", "caption", "content", "motion"][: len(rows[0])]
        csv.writer(stream).writerows([header, *rows])


def write_ramp(file: Path, count: int, fps: int, height: int = 16, width: int = 16) -> None:
    """Write a video whose frame n has the gray level 2 n."""
    levels = 2 * np.arange(count, dtype=np.uint8)[:, None, None, None]
    write_video(levels + np.zeros((1, height, width, 3), np.uint8), file, fps, "mp4")


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three videos of a moving box, with separate content and motion captions."""
    folder = tmp_path_factory.mktemp("boxes")
    for number, (content, motion) in enumerate(ROWS):
        frames = np.full((4, 16, 16, 3), 128, np.uint8)
        for index, frame in enumerate(frames[:: 1 if motion == "falls" else -1]):
            frame[3 * index : 3 * index + 6, 4:10, int("green" in content)] = 255
        write_video(frames, folder / f"{number}.mp4", 8, "mp4")
    write_table(folder, [(f"{n}.mp4", " ".join(row), *row) for n, row in enumerate(ROWS)])
    return folder


@pytest.mark.slow
def test_killed_run_resumes_and_produces_a_working_model(clips: Path, tmp_path: Path) -> None:
    words = ["train", "--clips", str(clips), "--from-scratch", "--name", "mine", *SHORT]
    options = {"cwd": tmp_path, "env": ENVIRONMENT, "stderr": subprocess.PIPE, "text": True}
    # A long `base` stage ensures that the run is killed before it can finish.
    with subprocess.Popen([*COMMAND, *words, "base.num_steps=9999"], **options) as first:
        lines = []
        for line in first.stderr:
            lines.append(line)
            if line.startswith("stage 3 of 4"):
                first.kill()
    run = tmp_path / "runs/mine"
    assert (run / "stills/final").is_dir(), lines
    assert not (run / "final").exists()
    plan = next(line for line in lines if all(map(line.count, ("4 frames", "16x16", "8 fps"))))
    assert " steps on clips" in plan  # fixed step counts ignore the time budget

    generate = ("generate", "a red box", "--steps", "1", "--out", "early", "--model")
    for model in ("runs/mine", "runs/mine/final"):
        early = in_process.run(tmp_path, *generate, model)
        assert_one_line(early, 2, "runs/mine is unfinished. Use runs/mine/stills for")
    assert in_process.run(tmp_path, *generate, "runs/mine/stills").returncode == 0

    done = in_process.run(tmp_path, *words, "base.num_steps=2", "--json")
    assert done.returncode == 0, done.stderr
    headings = [line for line in done.stderr.splitlines() if line.startswith("stage ")]
    assert [line.endswith(": finished") for line in headings] == [True, True, False, False]
    last = json.loads((run / "demo/metrics.jsonl").read_text("utf-8").splitlines()[-1])
    assert {"text_motion", "video_motion", "regularization"} <= last.keys()
    assert list(run.glob("demo/samples/00000002-*-motion.mp4"))
    assert "green" in json.loads((run / "final/vocabulary.json").read_text("utf-8"))["words"]

    command = split_command(done.stderr.splitlines()[-1].partition("run: ")[2])[1:]
    generated = in_process.run(tmp_path, *command, "--motion", "0: rises; 2: falls")
    assert generated.returncode == 0, generated.stderr
    assert len(list(tmp_path.glob("outputs/*.mp4"))) == 1
    plain = DiffusionPipeline.from_pretrained(run / "final", trust_remote_code=True)
    assert isinstance(plain.vae, LinearAutoencoder)

    assert_one_line(in_process.run(tmp_path, *words, "resolution=32"), 2, "without resolution=32")
    lora = in_process.run(tmp_path, "train", "--clips", clips, "--name", "mine")
    assert_one_line(lora, 2, "was started with --from-scratch")


@pytest.mark.slow
def test_an_unfinished_run_accepts_and_remembers_time_columns(tmp_path: Path) -> None:
    clips, run = tmp_path / "clips", tmp_path / "run"
    clips.mkdir()
    write_ramp(clips / "a.mp4", 48, 8)
    (clips / "metadata.csv").write_text("file,a,b,caption\na.mp4,1,3,a light")
    with patch.object(UnreadNumberCheck, "ask"):  # as an earlier release started the run
        prepare_from_scratch(clips, run, overrides=SHORT)
    with pytest.raises(ClipError, match="--time-columns none"):
        prepare_from_scratch(clips, run)
    for option, frames in (("none", 48), ("a,b:s", 16), ("none", 48)):
        prepare_from_scratch(clips, run, overrides=[f"train_dataset.time_columns={option}"])
        prepare_from_scratch(clips, run)
        assert sum(segment.length for segment in read_index(run / "clips")[1]) == frames


@pytest.mark.slow
@pytest.mark.parametrize(("times", "is_kept"), [("100,130", True), ("1,3", False)])
def test_none_keeps_the_clips_that_0_32_decoded_whole(tmp_path: Path, times, is_kept) -> None:
    clips, run = tmp_path / "clips", tmp_path / "run"
    clips.mkdir()
    write_ramp(clips / "a.mp4", 48, 8)
    (clips / "metadata.csv").write_text(f"file,start,end,caption\na.mp4,{times},a light")
    with (
        patch.object(video_clips, "TimeRange", FormerTimeRange),
        patch.object(from_scratch, "READER_VERSION", 5),
    ):
        prepare_from_scratch(clips, run, overrides=SHORT)
    frames = run / "clips/frames.bin"
    os.utime(frames, (1, 1))
    for overrides in (["train_dataset.time_columns=none"], []):
        prepare_from_scratch(clips, run, overrides=overrides)
        assert (frames.stat().st_mtime == 1) == is_kept
        assert sum(segment.length for segment in read_index(run / "clips")[1]) == 48


@pytest.mark.slow
def test_an_unfinished_run_provides_its_vae_and_repeats_its_preparation(clips, tmp_path) -> None:
    run = tmp_path / "mine"
    prepare_from_scratch(clips, run, overrides=SHORT)
    other = prepare_from_scratch(
        clips, tmp_path / "other", overrides=[*SHORT, f"autoencoder={run}"]
    )
    assert other.load_stage(other.config.stages[-1]).autoencoder.samefile(run)
    for name in ("configs", "vae"):  # as after Ctrl-C while the VAE is fitted
        shutil.rmtree(run / name)
    prepare_from_scratch(clips, run, overrides=SHORT)
    assert (run / "configs/recipe.yaml").is_file()


@pytest.mark.parametrize("model", ["runs/mine", "runs/mine/final"])
def test_an_unfinished_run_names_its_latest_usable_stage(tmp_path, monkeypatch, model) -> None:
    monkeypatch.chdir(tmp_path)
    for file, hint in [
        ("clips/frames.bin", "No stage is usable yet"),
        ("text/checkpoints/00000001/state.json", "No stage is usable yet"),
        ("stills/final/model_index.json", "Use runs/mine/stills "),
        ("base/metrics.jsonl", "Use runs/mine/stills "),
        ("demo/checkpoints/00000001/state.json", "Use runs/mine/demo "),
        ("base/final/model_index.json", "Use runs/mine/demo "),
    ]:
        Path("runs/mine", file).parent.mkdir(parents=True, exist_ok=True)
        Path("runs/mine", file).touch()
        for words in (["generate", "a box", "--model", model], ["convert", model, "out"]):
            assert_one_line(in_process.run(tmp_path, *words), 2, "runs/mine is unfinished", hint)


def test_a_model_folder_may_hold_the_configs_of_its_run(flat_folder, tmp_path) -> None:
    shared = shutil.copytree(flat_folder, tmp_path / "shared")
    (shared / "configs").mkdir()
    (shared / "configs/source.json").write_text("{}", "utf-8")
    done = in_process.run(tmp_path, "convert", "shared", "served", "--for-servers")
    assert done.returncode == 0, done.stderr
    config = stages.load(tmp_path, stages.DENOISER, "run", f"base={shared}", "model={}")
    assert resolve_models(config).base.samefile(shared)
    missing = in_process.run(tmp_path, "generate", "a box", "--model", shared / "final")
    assert_one_line(missing, 2, "shared/final' was not found")


@pytest.mark.slow
@pytest.mark.usefixtures("small_scratch_model")
def test_time_budget_with_pretrained_models(clips, flat_folder, tmp_path, caplog) -> None:
    words = ["--minutes", "0.03", f"autoencoder={flat_folder}", f"clip={flat_folder}", *SHORT[1:]]
    done = in_process.run(tmp_path, "train", "--clips", clips, "--from-scratch", *words)
    assert done.returncode == 0, done.stderr
    assert "stage 1 of 3, stills" in done.stderr
    assert "Changed since" not in caplog.text
    run = tmp_path / "runs" / clips.name
    assert (
        json.loads((run / "final/vae/config.json").read_text("utf-8"))["_class_name"]
        == "AutoencoderKL"
    )
    for stage, plan in json.loads((run / "plan.json").read_text("utf-8")).items():
        last = json.loads((run / stage / "metrics.jsonl").read_text("utf-8").splitlines()[-1])
        assert plan[0] == f"num_steps={last['step']}"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--clips CLIPS --from-scratch --model tiny", "cannot be combined with --model"),
        ("--clips CLIPS --from-scratch --resume none", "To start over, choose another --name"),
        ("--clips CLIPS --from-scratch --minutes 0", "--minutes must be greater than 0"),
        ("--clips CLIPS --minutes 5", "--minutes requires --from-scratch"),
        ("--from-scratch", "captions with --clips FOLDER"),
        ("--clips nowhere --from-scratch", "nowhere is not a folder"),
        ("--clips CLIPS --from-scratch resolution=20", "a multiple of 16"),
        ("--clips CLIPS --from-scratch nonsense=1", "nonsense"),
        ("--clips CLIPS --from-scratch log_dir=runs/again", "have the same `log_dir`"),
        ("--clips CLIPS --recipe recipe.yaml", "--recipe cannot be combined with --clips"),
    ],
)
def test_invalid_options_are_rejected(
    clips: Path, tmp_path: Path, words: str, message: str
) -> None:
    arguments = [clips if word == "CLIPS" else word for word in words.split()]
    done = in_process.run(tmp_path, "train", *arguments)
    assert done.returncode == 2
    assert message in done.stderr.splitlines()[-1]
    assert not list(tmp_path.glob("runs/*/*"))


@pytest.mark.extended
@pytest.mark.usefixtures("small_scratch_model")
def test_run_with_a_photo_prints_json_and_is_not_repeated(clips, tmp_path, capfd) -> None:
    folder = shutil.copytree(clips, tmp_path / "mine")
    Image.new("RGB", (20, 30), (0, 0, 255)).save(folder / "photo.jpg")
    write_table(folder, [("0.mp4", "a box rises"), ("1.mp4", "a box falls"), ("photo.jpg", "sky")])
    words = ["train", "--clips", "mine", "--from-scratch", "--json", "num_steps=1", "batch_size=2"]
    words += ["tensorboard=off", "preview_prompts=[]"]
    done = in_process.run(tmp_path, *words)
    assert done.returncode == 0, done.stderr
    records = [json.loads(line) for line in capfd.readouterr().out.splitlines()]
    assert [record["stage"] for record in records] == ["text", "stills", "base", "demo"]
    run = tmp_path / "runs/mine"
    for record in records:
        logged = json.loads((run / record["stage"] / "metrics.jsonl").read_text("utf-8"))
        assert (record["step"], record["loss"]) == (1, logged["loss"])

    (decoded,) = run.rglob("frames.bin")
    stills = DecodedClips(decoded.parent, ClipSamplingConfig(1, 8, 16))
    samples = [stills.clip(index, 0) for index in range(len(stills))]
    photo = next(sample for sample in samples if sample.caption == "sky")
    assert photo.frames.mean(axis=(0, 1, 2)) == pytest.approx((0, 0, 255), abs=3)

    times = {file: file.stat().st_mtime_ns for file in run.rglob("*.safetensors")}
    again = in_process.run(tmp_path, *words)
    assert (again.returncode, capfd.readouterr().out) == (0, "")
    assert again.stderr.count(": finished") == 4
    assert "--model runs/mine/final" in again.stderr.splitlines()[-1]
    assert times == {file: file.stat().st_mtime_ns for file in run.rglob("*.safetensors")}

    assert in_process.run(tmp_path, *words, "base.lr=0.5").returncode == 2
    for extra in (["base.num_steps=2"], []):
        longer = in_process.run(tmp_path, *words[:5], *extra)
        assert longer.returncode == 0, longer.stderr
        assert sorted(path.relative_to(run).as_posix() for path in run.rglob("*previous-*")) == [
            "base/final-previous-1",
            "demo/previous-1",
            "final-previous-1",
        ]


def test_existing_files_in_the_run_folder_are_kept(clips: Path, tmp_path: Path) -> None:
    videos = shutil.copytree(clips, tmp_path / "clips")
    with refused(tmp_path, tmp_path, "already used", error=ConfigError):
        prepare_from_scratch(videos, tmp_path)


def test_seeds_of_an_independent_run_reach_every_stage(tmp_path):
    folder = tmp_path / "clips"
    folder.mkdir()
    write_ramp(folder / "a.mp4", 12, 8)
    write_table(folder, [("a.mp4", "dusk")])
    overrides = ["seed=10", "base.seed=11", "demo.seed=12", "train_dataset.data_seed=13"]
    recipe = prepare_from_scratch(folder, tmp_path / "run", 30, overrides)
    configs = [recipe.load_stage(stage) for stage in recipe.config.stages]
    assert [config.seed for config in configs] == [10, 10, 11, 12]
    assert [config.train_dataset.data_seed for config in configs] == [13] * 4


def test_still_images_are_rejected(tmp_path: Path) -> None:
    Image.new("RGB", (16, 16)).save(tmp_path / "a.png")
    (tmp_path / "a.txt").write_text("darkness")
    done = in_process.run(tmp_path, "train", "--clips", ".", "--from-scratch", "--name", "mine")
    assert done.returncode == 2
    assert "contains only still images" in done.stderr


@pytest.mark.parametrize(
    ("count", "minutes", "warning"),
    [(1, 30, "only 1 usable video,"), (2, 30, "the same caption"), (2, 0.5, "0.5 is too short")],
)
def test_poor_data_and_short_budgets_get_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, count: int, minutes: float, warning: str
) -> None:
    folder, out = tmp_path / "videos", tmp_path / "run"
    folder.mkdir()
    for number in range(count):
        write_ramp(folder / f"{number}.mp4", 8, 8)
    write_table(folder, [(f"{number}.mp4", "dawn") for number in range(count)])
    prepare_from_scratch(folder, out, minutes)
    assert warning in " ".join(list_warnings(caplog))
    assert [record.levelname for record in caplog.records if "`motion`" in record.message] == [
        "INFO"
    ]
    write_table(folder, [(f"{number}.mp4", "dusk") for number in range(count)])
    prepare_from_scratch(folder, out)
    assert {segment.captions[0] for segment in read_index(out / "clips")[1]} == {"dusk"}
    write_ramp(folder / "forgotten.mp4", 8, 8)
    write_table(folder, [(file.name, "dusk") for file in sorted(folder.glob("*.mp4"))])
    prepare_from_scratch(folder, out)
    assert "forgotten.mp4" in {segment.key for segment in read_index(out / "clips")[1]}
    for file in folder.glob("*.mp4"):
        write_ramp(file, 16, 8)
    with pytest.raises(ConfigError, match="--name"):
        prepare_from_scratch(folder, out)


def test_mixed_sizes_and_frame_rates_give_uniform_clips(tmp_path: Path) -> None:
    """The clips are 4 frames at 4 fps, so the gray level rises by half the video's frame rate."""
    write_ramp(tmp_path / "long.mp4", 120, 12, width=32)
    write_ramp(tmp_path / "fast.mp4", 96, 48, height=48)
    Image.new("RGB", (20, 30)).save(tmp_path / "still.png")
    write_table(tmp_path, [(name, name[:4]) for name in ("long.mp4", "fast.mp4", "still.png")])
    decode_videos(VideoClips(tmp_path, tmp_path, frames=4, fps=4, resolution=16), tmp_path / ".out")
    source = DecodedClips(tmp_path / ".out", ClipSamplingConfig(4, 4, 16))
    levels = {"long": [], "fast": []}
    for clip in (source.clip(index, seed) for index in range(len(source)) for seed in range(8)):
        assert clip.frames.shape == (4, 16, 16, 3)
        levels[clip.caption].append(clip.frames.mean(axis=(1, 2, 3)))
    assert np.diff(levels["long"]) == pytest.approx(6, abs=2.5)
    assert np.diff(levels["fast"]) == pytest.approx(24, abs=2.5)
    assert np.min(levels["long"]) < 10  # the whole video is used
    assert np.max(levels["long"]) > 228
    stills = DecodedClips(tmp_path / ".out", ClipSamplingConfig(1, 4, 16))
    assert {segment.key for segment in stills.segments} == {"long.mp4", "fast.mp4", "still.png"}


@pytest.mark.parametrize("total", [16, 17, 24, 37])
def test_every_frame_of_a_folder_is_decoded(tmp_path: Path, total: int) -> None:
    """Folders of more than 16 frames are decoded in segments of 8."""
    (tmp_path / "dog").mkdir()
    (tmp_path / "dog.txt").write_text("a dog jumps")
    for number in range(total):
        Image.new("RGB", (16, 16), (number,) * 3).save(tmp_path / f"dog/{number:04d}.png")
    decode_videos(VideoClips(tmp_path, tmp_path, frames=2, fps=8, resolution=16), tmp_path / ".out")
    assert set((tmp_path / ".out/frames.bin").read_bytes()) == set(range(total))


def test_decoding_of_4k_videos_stops_at_the_time_limit(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_ramp(tmp_path / "a.mp4", 2, 30, height=3840, width=2160)
    os.link(tmp_path / "a.mp4", tmp_path / "b.mp4")
    write_table(tmp_path, [("a.mp4", "night"), ("b.mp4", "dusk")])
    videos = VideoClips(tmp_path, tmp_path, frames=2, fps=8, resolution=16)
    with caplog.at_level(logging.WARNING):
        decode_videos(videos, tmp_path / ".out", max_seconds=0)
    assert any("1 of 2" in line and "--minutes" in line for line in list_warnings(caplog))
    assert len(read_index(tmp_path / ".out")[1]) == 1
    assert (tmp_path / ".out/frames.bin").stat().st_size == 2 * 16 * 16 * 3


def test_model_size_needs_both_compute_and_footage() -> None:
    budgets = [(120, 10_000), (5000, 60), (5000, 200), (5000, 10_000)]
    shapes = [(size.num_frames, size.resolution) for size in (choose_size(*b) for b in budgets)]
    assert shapes == [(8, 64), (8, 64), (16, 64), (16, 128)]


def test_linear_vae_is_exact_for_frames_in_its_subspace() -> None:
    """Frames made of uniform 4x4 blocks have three degrees of freedom per patch."""
    blocks = torch.randint(256, (16, 4, 4, 3), generator=torch.Generator().manual_seed(0))
    frames = blocks.byte().repeat_interleave(4, 1).repeat_interleave(4, 2)
    exact, lossy = (LinearAutoencoder.fit(to_pixels(frames), 4, count) for count in (3, 2))
    assert measure_psnr(exact, frames) > 80
    assert measure_psnr(lossy, frames) < 20
    latents = encode_frames(exact, frames)
    assert latents.shape == (16, 3, 4, 4)
    assert (latents.mean().item(), latents.std().item()) == pytest.approx((0, 1), abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("cached", [False, True])
def test_separate_captions_are_used_for_a_fraction_of_the_samples(
    clips: Path, flat_folder: Path, tmp_path: Path, cached: bool
) -> None:
    keys = {"task": "denoiser", "log_dir": tmp_path, "base": flat_folder, "num_frames": 4}
    keys |= {"train_dataset": {"type": "folder", "folder": clips}, "num_steps": 1, "lr": 1}
    keys |= {"batch_size": 1, "p_zero": 0, "text_motion_weight": 0, "regularization_weight": 0}
    keys |= {"latents": tmp_path, "encode_text": True, "lora": {}} if cached else {}
    for fraction, count, expected in ((0, 3, {False}), (1, 3, {True}), (0.5, 9, {False, True})):
        config = resolve_models(
            load(AnyTrainConfig, None, [f"p_separate_prompts={fraction}"], keys)
        )
        prepare_feature_cache(config)
        task = make_task(config)
        batch, tokens = task.batch(range(count)), task.condition.tokenize
        allowed = {False: [[" ".join(row)] * 2 for row in ROWS], True: ROWS}
        found = {
            next(key for key in allowed if any(pair.equal(tokens(row)) for row in allowed[key]))
            for pair in torch.stack([batch.content_ids, batch.motion_ids], dim=1)
        }
        assert found == expected
        states = task.condition.encode_ids(batch.content_ids).content
        torch.testing.assert_close(task.encode_content(batch), states, atol=1e-2, rtol=1e-2)


@pytest.mark.parametrize("stage", [stages.AUTOENCODER, stages.CLIP], ids=["vae", "clip"])
@pytest.mark.parametrize("kind", ["folder", "sprites"])
def test_vae_and_clip_train_on_any_dataset(
    clips: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stage: dict, kind: str
) -> None:
    monkeypatch.setattr("demo_t2v.training.tasks.clip.TOKENIZER_SAMPLES", 6)
    dataset = {"type": kind} | ({"folder": str(clips)} if kind == "folder" else {})
    task = make_task(stages.load(tmp_path, stage | {"train_dataset": dataset}, "run"))
    batch = task.batch(range(3))
    pixels = batch[1] if stage is stages.CLIP else batch
    assert pixels.shape == (3, 3, 32, 32)
    assert (pixels[..., -1].abs().max() < 0.1) == (kind == "folder")  # the gray background
    assert task.loss(batch)[0].isfinite()
    if stage is stages.CLIP:
        assert (task.tokenizer.tokenize("box") == ["box</w>"]) == (kind == "folder")


@pytest.mark.slow
def test_lora_run_warns_once_if_the_base_model_cannot_learn_the_clips(tmp_path: Path) -> None:
    folder = tmp_path / "noise"
    folder.mkdir()
    blocks = np.random.default_rng(0).integers(256, size=(2, 16, 16, 3), dtype=np.uint8)
    write_video(blocks.repeat(4, 1).repeat(4, 2), folder / "a.mp4", 8, "mp4")
    (folder / "a.txt").write_text("confetti flutters")
    words = [
        "num_steps=1",
        "num_frames=2",
        "resolution=32",
        "preview_prompts=[]",
        "tensorboard=off",
    ]
    done = in_process.run(tmp_path, "train", "--clips", "noise", *words)
    assert done.returncode == 0, done.stderr
    lines = done.stderr.splitlines()
    first_step = next(n for n, line in enumerate(lines) if line.startswith("step 1 "))
    (warning,) = [line for line in lines if "cannot learn" in line]
    assert warning in lines[:first_step]
    for part in ("cannot learn", " dB", "50% of the words", "--from-scratch", "Ryan-PR/DEMO"):
        assert part in warning


def test_base_model_accepts_its_own_dataset(tmp_path: Path) -> None:
    keys = {"task": "denoiser", "log_dir": tmp_path, "base": "sprites", "num_steps": 1, "lr": 1}
    keys |= {"train_dataset": {"type": "sprites", "clips": 8}, "batch_size": 1, "resolution": 128}
    assert (
        diagnose_base_model(resolve_models(load(AnyTrainConfig, None, (), keys)), tmp_path) is None
    )


@pytest.mark.extended
@pytest.mark.usefixtures("small_scratch_model", "quick_models")
def test_motion_keys_warn_only_if_no_later_stage_gets_them(clips, flat_folder, tmp_path, caplog):
    words = [f"autoencoder={flat_folder}", f"clip={flat_folder}", "preview_prompts=[]", *SHORT]
    words += ["motion_lr=1e-4", "text_motion_weight=0.1", "base.video_motion_weight=1"]
    done = in_process.run(tmp_path, "train", "--clips", clips, "--from-scratch", *words)
    assert done.returncode == 0, done.stderr
    (warning,) = [message for message in caplog.messages if " ignores `" in message]
    assert "base ignores `video_motion_weight`, because" in warning


def test_clip_without_an_image_encoder_disables_a_loss_with_a_warning(
    clips, flat_folder, tmp_path, caplog
):
    prepare_from_scratch(clips, tmp_path / "run", 1, [f"clip={flat_folder}", "resolution=16"])
    assert load(AnyTrainConfig, tmp_path / "run/configs/demo.yaml").regularization_weight == 0
    assert sum("regularization" in line for line in list_warnings(caplog)) == 1
