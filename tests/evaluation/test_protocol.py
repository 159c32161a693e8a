"""Tests for benchmark configs and `demo-t2v evaluate BENCHMARK`."""

import contextlib
import shutil
import subprocess
import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest
from diffusers import LTXPipeline

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError, EvaluationError
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.all_metrics import FeatureExtractorConfig, make_metrics
from demo_t2v.evaluation.benchmark_config import (
    find_benchmark_config,
    list_builtin_benchmarks,
    load_benchmark_config,
    split_overrides,
)
from demo_t2v.evaluation.benchmark_run import (
    RESIZING,
    BenchmarkRun,
    hash_prompts,
    load_prompts,
    select_video_folder,
)
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.report.comparable import describe_settings_mismatch
from demo_t2v.evaluation.results import EvaluationResults, read_results
from demo_t2v.evaluation.statistics import FIXED_CLASSES_NOTE
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.synthetic.scoring import make_accuracy_metric
from demo_t2v.evaluation.videos import VideoClip, VideoSource
from demo_t2v.inference.jobs import derive_video_seed
from demo_t2v.inference.outputs import OutputFolder, read_manifest
from demo_t2v.inference.request import build_manifest_settings
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.renderer import render_clip, sample_trajectory
from demo_t2v.weights.resolve import resolve
from helpers import in_process, program
from helpers.backbone_runs import save_wan
from helpers.numbered_videos import numbers, write_numbered
from helpers.remuxed_videos import write_packed
from helpers.systems import link_or_copy, needs_launcher, path_pattern
from helpers.tiny_i3d import write_tiny_i3d
from helpers.tiny_ltx2 import save_ltx2
from helpers.tiny_networks import FLAT, tiny_unet
from helpers.tiny_video_models import ltx_components

pytestmark = pytest.mark.usefixtures("cached_loading")

PROTOCOL = """\
name: tiny
version: 3
prompts: prompts.csv
num_prompts: 2
repeats: 2
seed: 7
num_frames: 4
fps: 8
resolution: 32
real: real
"""
FILES = {
    "tiny.yaml": PROTOCOL,
    "prompts.csv": "id,prompt\na,a car falls\nb,a pear grows\n",
    "videos": PROTOCOL,  # named like a command
    "up.yaml": "name: ../up\nversion: 1\n",
    "without.yaml": "name: without\nversion: 1\n",
    "text": "hello\n",
}
MODEL = ("--model", "model", "--steps", "1")
EVALUATE = ("evaluate", "tiny.yaml", *MODEL, "batch_size=1")


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory, flat_folder: Path) -> Path:
    """A folder with benchmark configs, prompts, three real videos, a model and an I3D file."""
    folder = tmp_path_factory.mktemp("protocol")
    for name, text in FILES.items():
        (folder / name).write_text(text)
    link_or_copy(folder / "model", flat_folder)
    (folder / "empty").mkdir()
    (folder / "real").mkdir()
    for number in range(3):
        frames = np.random.default_rng(number).integers(0, 256, (5, 40, 48, 3), np.uint8)
        write_video(frames, folder / "real" / f"{number}.mp4", 8, "mp4")
    write_tiny_i3d(folder / "i3d.pt")
    return folder


@pytest.fixture(scope="module")
def results_file(workspace: Path) -> Path:
    """Run the benchmark and return its result file."""
    done = in_process.run(workspace, *EVALUATE, "i3d=i3d.pt")
    assert done.returncode == 0, done.stderr
    return workspace / done.stdout.splitlines()[-1]


def test_results_record_their_settings(workspace: Path, results_file: Path) -> None:
    results = read_results(results_file)
    fingerprint = results.settings["fingerprint"]
    name = f"model-num-inference-steps-1-{fingerprint[:8]}.json"
    assert results_file == workspace / "outputs" / "tiny" / name
    expected = {"protocol": "tiny", "protocol_version": 3, "protocol_changes": {}, "model": "model"}
    expected |= {"frames": 4, "fps": 8, "seed": 7, "repeats": 2, "prompts": 2, "real_videos": 3}
    expected |= {"resolution": 32, "resizing": RESIZING}
    assert {key: results.settings[key] for key in expected} == expected
    assert results.settings["generation"]["num_inference_steps"] == 1
    assert (results.subject, results.real) == ("model, num_inference_steps=1", "real")
    assert [(row["name"], row["seed"]) for row in results.videos] == [
        (f"{key}-{words}-{repeat}.mp4", derive_video_seed(7, key, repeat))
        for key, words in (("a", "a-car-falls"), ("b", "a-pear-grows"))
        for repeat in (0, 1)
    ]
    assert {(row["frames"], row["fps"], row["height"]) for row in results.videos} == {(4, 8, 32)}
    figures = {result.name: result for result in results.metrics}
    fvd = figures["FVD (I3D)"]
    assert fvd.figure is not None
    assert fvd.figure.count == 4
    assert fvd.depends_on["extractor"] == "I3D"
    assert "weights-inception" in figures["FID"].not_computed
    manifest = read_manifest(results_file.with_suffix(""))
    assert {entry["model_hash"] for entry in manifest.values()} == {fingerprint}


@pytest.mark.parametrize(
    "save",
    [
        lambda folder: save_wan(folder, experts=1),
        lambda folder: LTXPipeline(**ltx_components()).save_pretrained(folder),
        pytest.param(save_ltx2, marks=pytest.mark.slow),
    ],
    ids=["wan", "ltx-video", "ltx-2"],
)
def test_benchmark_runs_on_other_backbones(tmp_path: Path, save: Callable[[Path], object]) -> None:
    save(tmp_path / "model")
    (tmp_path / "mine.txt").write_text("a car falls\n")
    (tmp_path / "mine.yaml").write_text(
        "name: mine\nversion: 1\nprompts: mine.txt\nnum_frames: 9\nfps: 12\n"
    )
    words = ("--model", "model", "--steps", 2, "height=64", "width=96")
    done = in_process.run(tmp_path, "evaluate", "mine.yaml", *words)
    assert done.returncode == 0, done.stderr
    results = read_results(tmp_path / done.stdout.splitlines()[-1])
    assert results.settings["fingerprint"] == resolve(str(tmp_path / "model")).fingerprint
    (video,) = results.videos
    assert [video[key] for key in ("frames", "fps", "height", "width")] == [9, 12, 64, 96]
    (flicker,) = (metric for metric in results.metrics if "flicker" in metric.name.lower())
    assert flicker.figure.count == 1


def test_interrupted_evaluation_resumes(workspace: Path, results_file: Path) -> None:
    """Only the missing parts are recreated: the results, one video and one video's features."""
    text = results_file.read_text("utf-8")
    results_file.unlink()
    next(results_file.with_suffix("").glob("*.mp4")).unlink()
    features = list(results_file.parent.rglob("*.npy"))
    assert len(features) == 7 + 4  # I3D features of all videos, and the flow of the generated ones
    features[0].unlink()
    kept = [*features[1:], *results_file.with_suffix("").glob("*.mp4")]
    times = {file: file.stat().st_mtime_ns for file in kept}
    done = in_process.run(workspace, *EVALUATE, "i3d=i3d.pt")
    assert done.returncode == 0, done.stderr
    assert results_file.read_text("utf-8") == text
    assert times == {file: file.stat().st_mtime_ns for file in times}


def test_missing_video_is_named_in_the_error(
    workspace: Path, results_file: Path, tmp_path: Path
) -> None:
    shutil.copytree(results_file.parent, tmp_path / "out")
    with contextlib.chdir(workspace):
        run = prepare(tmp_path / "out", "steps=1")
    assert not run.work.missing
    gone = next((tmp_path / "out").rglob("b-a-pear-grows-1.mp4"))
    gone.unlink()
    with pytest.raises(EvaluationError, match=path_pattern(f"Cannot read {gone}")):
        run.measure()


@pytest.mark.slow
@needs_launcher
def test_all_ranks_generate_and_rank_0_evaluates(workspace: Path, results_file: Path) -> None:
    """Each rank generates one video, and the results record the overridden settings."""
    launch = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    changes = ("repeats=1", "resolution=null", "real=none", "--out", "two")
    words = [program.PYTHON, *launch, "-m", "demo_t2v", *EVALUATE, *changes]
    limits = {"env": program.ENVIRONMENT, "timeout": program.TIMEOUT}
    done = subprocess.run(words, cwd=workspace, capture_output=True, text=True, **limits)
    assert done.returncode == 0, done.stderr
    (file,) = (workspace / "two").glob("*.json")
    assert file.stem == f"{results_file.stem}-repeats-1-resolution-none"
    assert done.stdout.count(str(file.relative_to(workspace))) == 1
    results = read_results(file)
    assert results.settings["protocol_changes"] == {"repeats": 1, "resolution": None}
    alone = [row["sha256"] for row in read_results(results_file).videos]
    assert len(set(alone)) == 4
    assert [row["sha256"] for row in results.videos] == alone[::2]  # the first video of each prompt


@pytest.mark.parametrize(("protocol", "model"), [("tiny.yaml", "tiny"), ("sprites", "sprites")])
def test_default_model_is_tiny_except_for_the_sprite_score(
    workspace: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, protocol: str, model: str
) -> None:
    monkeypatch.chdir(workspace)
    settings = load_benchmark_config(find_benchmark_config(protocol), ["max_prompts=1"])
    assert BenchmarkRun.prepare(settings, {}, tmp_path).work.config.model == model


def prepare(folder: Path, *overrides: str, protocol: str = "tiny") -> BenchmarkRun:
    """Prepare a benchmark run for the model in the working directory."""
    settings = load_benchmark_config(find_benchmark_config(f"{protocol}.yaml"))
    return BenchmarkRun.prepare(settings, {}, folder, ["model=model", *overrides])


def test_prompt_override_is_refused(workspace: Path) -> None:
    done = in_process.run(workspace, "evaluate", "tiny.yaml", "--model", "model", "prompt=a frog")
    assert done.returncode == 2
    assert "benchmark" in done.stderr


def test_each_model_and_option_set_gets_a_separate_folder(
    workspace: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(workspace)
    runs = [
        prepare(tmp_path),
        prepare(tmp_path, "num_inference_steps=1", "motion_strength=0"),
        prepare(tmp_path, "preset=fast"),
    ]
    assert [run.subject for run in runs] == [
        "model",
        "model, num_inference_steps=1, motion_strength=0.0",
        "model, scheduler=dpm++, num_inference_steps=2, content_guidance_interval=[0.5, 1.0], "
        "motion_guidance_interval=[0.5, 1.0]",
    ]
    assert runs[1].subject_options == {"num_inference_steps": "1", "motion_strength": "0.0"}
    assert len({run.work.folder.path for run in runs}) == 3


def test_model_without_a_motion_branch_ignores_only_the_motion_column(
    workspace: Path, tiny_pipeline: DemoPipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(workspace)
    parts = {**tiny_pipeline.components, "motion_encoder": None, "unet": tiny_unet(False, **FLAT)}
    DemoPipeline(**parts).save_pretrained(tmp_path / "base")
    header = "id,prompt,motion,seed,negative_prompt\n"
    runs = []
    for name, seed in (("one", 0), ("two", 6)):
        file = tmp_path / f"{name}.csv"
        file.write_text(f"{header}a,a car,it falls,{seed},rain\nb,a pear,,,\n")
        settings = load_benchmark_config(
            Path("tiny.yaml"), [f"prompts={file}", "repeats=1", "real=none"]
        )
        model = [f"model={tmp_path / 'base'}"]
        runs.append(BenchmarkRun.prepare(settings, {}, tmp_path / "out", model))
    first, second = runs[0].work.jobs
    assert not first.motion
    assert (first.negative_prompt, first.seed) == ("rain", derive_video_seed(0, "a", 0))
    assert (second.negative_prompt, second.seed) == (None, derive_video_seed(7, "b", 0))
    # Per-row seeds are part of the prompt hash.
    assert hash_prompts(runs[0].prompts) != hash_prompts(runs[1].prompts)


def test_saving_does_not_overwrite_different_results(
    workspace: Path, results_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(workspace)
    results = read_results(results_file)
    run = prepare(tmp_path, "num_inference_steps=1")
    other_prompts = {**results.settings, "prompts_sha256": "0123456789"}
    without_fvd = [each for each in results.metrics if each.name != "FVD (I3D)"]
    for suffix, change in (
        ("", {}),
        ("-2", {"settings": other_prompts}),
        ("-3", {"real_sha256": "abcdefabcdef"}),
        ("-4", {"metrics": without_fvd}),
        ("-5", {"videos": results.videos[:1]}),
        ("-6", {"settings": {**results.settings, "resolution": 8}}),
        ("-7", {"settings": {**results.settings, "protocol_version": 9}}),
        ("", {}),
    ):
        saved = run.save(replace(results, **change))
        assert saved == tmp_path / f"{results_file.stem}{suffix}.json"
    earlier = tmp_path / results_file.name
    assert read_results(earlier) == results
    for unreadable in ('{"format": 99, "metrics": []}', '{"format": 1, "metr'):
        earlier.write_text(unreadable)
        assert run.save(results) != earlier
        assert earlier.read_text("utf-8") == unreadable


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        ("none.yaml", ["none.yaml is not a command (", "or a built-in benchmark (", "msr-vtt"]),
        (
            "protocol nonsense",
            ["nonsense", "evalcrafter"],
        ),
        ("videos none", ["none", "not a folder"]),  # the command, not the file
        ("msr-vtt", ["data/msr-vtt/prompts.csv does not exist", "prompts=FILE"]),
        ("ucf-101", ["real videos, data/ucf-101/videos, is not a folder", "real=none"]),
        ("tiny.yaml max_frames=3", ["`max_frames`", "benchmark config"]),
        ("tiny.yaml num_prompts=3", ["prompts.csv has 2 prompts", "tiny expects 3"]),
        ("tiny.yaml prompts=none.csv", ["none.csv does not exist"]),
        ("tiny.yaml real=empty", ["empty contains no videos"]),
        ("tiny.yaml resolution=null", ["Real videos must be resized", "Set `resolution`"]),
        ("tiny.yaml sprite_score=true", ["`sprite_score` uses built-in prompts"]),
        ("tiny.yaml i3d=text --out new", ["text is not a TorchScript file"]),
        ("tiny.yaml num_frames=6 i3d=i3d.pt --out new", ["real/0.mp4", "has 5 frames"]),
        ("sprites.yaml --frames 4", ["at least 8 frames, but got 4"]),
        (
            "up.yaml",
            ["up.yaml: name: ", "lowercase"],
        ),
        ("without.yaml", ["without", "prompts=FILE"]),
    ],
)
@pytest.mark.usefixtures("results_file")
def test_bad_input_prints_a_one_line_error(workspace: Path, words: str, parts: list[str]) -> None:
    """No files may be created."""
    before = set(workspace.rglob("*.*"))
    model = () if words == "videos none" else MODEL
    done = in_process.run(workspace, "evaluate", *words.split(), *model)
    program.assert_one_line(done, 2, *parts)
    assert set(workspace.rglob("*.*")) == before


def test_hub_is_queried_only_once() -> None:
    with patch("huggingface_hub.HfApi.model_info", side_effect=OSError("no route")) as asked:
        _, missing = make_metrics(FeatureExtractorConfig(clip="org/clip"), with_real=False)
    problems = {each.name: each.not_computed for each in missing}
    for name in ("CLIPSIM", "CLIP temporal consistency"):
        assert "no route" in problems[name]
    asked.assert_called_once()


def test_built_in_benchmarks() -> None:
    found = {name: load_benchmark_config(file) for name, file in list_builtin_benchmarks().items()}
    for name, protocol in found.items():
        assert protocol.name == name
        assert find_benchmark_config(name) == find_benchmark_config(f"{name}.yaml")
        assert protocol.real is None or protocol.resolution is not None
    videos = {name: (p.subset or p.num_prompts) * p.repeats for name, p in found.items()}
    assert videos == {
        "evalcrafter": 700,
        "msr-vtt": 2990,
        "msr-vtt-2048": 2048,
        "sprites": 324,
        "ucf-101": 10_100,
        "vbench": 4730,
        "webvid-10m": 5000,
    }
    ucf = load_prompts(found["ucf-101"].model_copy(update={"real": None})).rows
    assert len({prompt for _, prompt in ucf}) == 101
    assert ("WalkingWithDog", "walking with dog") in ucf


def test_overrides_are_split_between_benchmark_and_generation() -> None:
    benchmark, generation = split_overrides(["seed=1", "batch_size=2", "fps=3", "ddim_timesteps=4"])
    assert (benchmark, generation) == (["seed=1", "fps=3"], ["batch_size=2", "ddim_timesteps=4"])
    with pytest.raises(ConfigError, match="benchmark config"):
        split_overrides(["infer_dataset.csv_path=x"])


def test_sprite_score_is_the_percentage_of_correct_videos() -> None:
    prompts = list_prompts()
    trained, held_out = prompts[0], prompts[-1]
    metric, videos = make_accuracy_metric(prompts), []
    wrong = "falls" if trained.motion != "falls" else "grows"
    for prompt, motion, value in (
        (trained, trained.motion, 100),
        (trained, wrong, 0),
        (held_out, held_out.motion, 100),
    ):
        path = sample_trajectory(motion, prompt.speed, np.random.default_rng(prompt.seed), 8)
        frames = render_clip(prompt.thing, prompt.background, path, 32)
        videos.append(VideoSource(prompt.id, frames, prompt.prompt))
        assert compute_metrics([metric], videos, subject="").videos[-1]["sprite score"] == value
    estimate = compute_metrics([metric], videos, subject="").metrics[0].figure
    assert estimate
    assert estimate.value == pytest.approx(200 / 3)
    assert estimate.interval == pytest.approx((20.8, 93.9), abs=0.05)  # Wilson interval for 2 of 3
    assert estimate.extra["both, trained"] == 50
    assert estimate.extra["content, trained"] == 100
    assert estimate.extra["motion, held out"] == 100
    with pytest.raises(EvaluationError, match="benchmark prompts"):
        metric.function(VideoClip("x", np.zeros((16, 64, 64, 3), np.uint8), 8, "a dog"))


def test_sprite_benchmark_uses_per_prompt_seeds(
    workspace: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(workspace)
    jobs = prepare(tmp_path, protocol="sprites").work.jobs
    assert [(job.prompt, job.seed) for job in jobs] == [
        (prompt.prompt, prompt.seed) for prompt in list_prompts()
    ]


def test_sprite_benchmark_generates_and_scores_the_prompts_of_its_seed(tmp_path: Path) -> None:
    settings = load_benchmark_config(find_benchmark_config("sprites"), ["seed=5", "max_prompts=1"])
    benchmark = BenchmarkRun.prepare(settings, {}, tmp_path)
    expected = list_prompts(seed=5)
    (job,) = benchmark.work.jobs
    assert (job.prompt, job.seed) in [(prompt.prompt, prompt.seed) for prompt in expected]
    prompt = next(prompt for prompt in expected if prompt.prompt == job.prompt)
    assert job.prompt not in [other.prompt for other in list_prompts(seed=0)]
    accuracy = benchmark._build_metrics(None)[0][0]
    clip = VideoClip("", prompt.render_video(16, 64), 8, job.prompt)
    assert accuracy.function(clip)["right"] == 100


def test_ucf_101_reads_consecutive_frames_at_any_rate(tmp_path: Path, flat_folder: Path) -> None:
    write_packed(tmp_path / "packed.avi")
    write_numbered(tmp_path / "fast.mp4", 40, rate=30)
    write_numbered(tmp_path / "short.mp4", 15)
    config = load_benchmark_config(
        find_benchmark_config("ucf-101"), ["max_prompts=1"], {"real": tmp_path}
    )
    run = BenchmarkRun.prepare(config, {}, tmp_path / "out", options={"model": str(flat_folder)})
    *videos, short = run.real
    assert [numbers(video.read(run.sampling).frames) for video in videos] == [[*range(16)]] * 2
    with pytest.raises(EvaluationError, match=r"short\.mp4.* 15 frames, but a clip needs 16"):
        short.read(run.sampling)


def test_switch_to_consecutive_frames_keeps_videos_and_results(
    workspace: Path, tmp_path: Path
) -> None:
    files = []
    for text in (PROTOCOL, PROTOCOL.replace("version: 3", "version: 4\nconsecutive_frames: true")):
        (tmp_path / "a.yaml").write_text(text)
        done = in_process.run(workspace, "evaluate", tmp_path / "a.yaml", *MODEL, "--out", tmp_path)
        files.append(Path(done.stdout.splitlines()[-1]))
    assert [read_results(file).settings["protocol_version"] for file in files] == [3, 4]
    assert len([*tmp_path.rglob("*.mp4")]) == 4
    report = in_process.run(workspace, "evaluate", "report", *files)
    assert "not tested against each other" in report.stdout, report.stderr


def test_unreadable_real_video_is_named_and_scores_are_kept(
    workspace: Path, results_file: Path, tmp_path: Path
) -> None:
    real = shutil.copytree(workspace / "real", tmp_path / "real")
    (real / "broken.avi").write_bytes(b"RIFF")
    files = [results_file, *results_file.parent.rglob("*.npy")]
    before = [file.read_bytes() for file in files]
    done = in_process.run(workspace, *EVALUATE, "i3d=i3d.pt", "--real", real)
    assert done.returncode == 2
    assert "broken.avi" in done.stderr
    assert [file.read_bytes() for file in files] == before


def test_evalcrafter_leaves_videos_numbered_from_zero(workspace: Path, tmp_path: Path) -> None:
    words = ("evaluate", "evalcrafter", *MODEL, "prompts=prompts.csv", "num_prompts=2", "clip=none")
    words += ("num_frames=4", "repeats=2", "--out", tmp_path)
    for count in (2, 1):  # the second run must not leave a stale video
        done = in_process.run(workspace, *words, f"max_prompts={count}")
        results = read_results(Path(done.stdout.splitlines()[-1]))
        folder = Path(f"{results.folder}-numbered")
        assert folder.name in done.stderr
        assert {file.name: file.read_bytes() for file in folder.iterdir()} == {
            f"000{number}.mp4": Path(results.folder, row["name"]).read_bytes()
            for number, row in enumerate(results.videos[::2])
        }


def evaluate(workspace: Path, out: Path, *words: str | Path) -> EvaluationResults:
    done = in_process.run(
        workspace, *in_process.keep_last_model(*EVALUATE, "real=none", "--out", out, *words)
    )
    assert done.returncode == 0, done.stderr
    return read_results(Path(done.stdout.splitlines()[-1]))


def test_fixed_classes_change_only_the_intervals(
    workspace: Path, results_file: Path, tmp_path: Path
) -> None:
    out = shutil.copytree(results_file.parent, tmp_path / "out")
    fixed, sampled = evaluate(workspace, out, "fixed_classes=true"), read_results(results_file)
    assert fixed.videos == sampled.videos
    assert FIXED_CLASSES_NOTE in fixed.estimates["temporal flickering"].notes
    assert not describe_settings_mismatch(fixed, sampled)


def test_videos_are_reused_for_the_same_weights_and_options(
    workspace: Path, results_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(workspace)
    out = shutil.copytree(results_file.parent, tmp_path / "out")
    moved = f"model={shutil.copytree(workspace / 'model', tmp_path / 'moved')}"
    assert not prepare(out, "steps=1", moved).work.missing
    for options in (["steps=2"], ["steps=1", "dtype=float32"]):
        assert len(prepare(out, *options, moved).work.missing) == 4


def test_videos_are_reused_for_another_path_to_the_same_lora(
    flat_folder: Path, tmp_path: Path
) -> None:
    model = resolve(str(flat_folder))
    default = model.resolve_config(InferenceConfig(model=model.name))
    folders = []
    for name, content in (("a", b"same"), ("b", b"same"), ("c", b"other")):
        file = tmp_path / f"{name}.safetensors"
        file.write_bytes(content)
        config = default.model_copy(update={"lora": str(file)})
        _, folder = select_video_folder(tmp_path, model, config, default, overwrite=False)
        folder.mkdir(exist_ok=True)
        settings = build_manifest_settings(config, model)
        record = {"file": f"{name}.mp4", "model": model.public_name, "settings": settings}
        OutputFolder(folder).append_record(record)
        folders.append(folder)
    assert folders[0] == folders[1] != folders[2]


@pytest.mark.parametrize("change", ["fps=30", "num_frames=3"])
def test_other_frame_rate_or_length_gets_its_own_folder(
    workspace: Path, tmp_path: Path, change: str
) -> None:
    one = ("max_prompts=1", "repeats=1")
    runs = ([change], [], [change], ["--overwrite"], ["--model", workspace / "model"])
    first, second, *later = (evaluate(workspace, tmp_path, *one, *each).folder for each in runs)
    assert second == f"{first}-4-frames-8-fps"
    assert later == [first, second, second]


def test_benchmark_accepts_257_frames() -> None:
    config = load_benchmark_config(find_benchmark_config("msr-vtt"), ["num_frames=257"])
    assert config.num_frames == 257


def simulate_overflow(monkeypatch: pytest.MonkeyPatch, *dtypes: str) -> list[tuple[str, str]]:
    """Make video `b` overflow in `dtypes`, and return a growing list of the attempts."""
    attempts, denoise = [], Runner.denoise

    def overflow(runner, jobs, *args):
        batch = denoise(runner, jobs, *args)
        attempts.append((jobs[0].id, runner.dtype))
        fails = jobs[0].id == "b" and runner.dtype in dtypes
        return replace(batch, latents=batch.latents * np.nan) if fails else batch

    dtype = property(lambda runner: runner.config.dtype.replace("auto", "float16"))
    monkeypatch.setattr(Runner, "dtype", dtype)
    monkeypatch.setattr(Runner, "denoise", overflow)
    return attempts


def test_overflowing_video_is_retried_in_float32(
    workspace: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = simulate_overflow(monkeypatch, "float16")
    for _ in range(2):  # a rerun generates nothing and keeps the note
        results = evaluate(workspace, tmp_path, "repeats=1")
        assert attempts == [("a", "float16"), ("b", "float16"), ("b", "float32")]
        assert "1 of the 2 videos in float32" in results.notes[0]
        assert "b-a-pear-grows-0.mp4" in results.notes[0]
        assert results.float32_retries == 1
        assert results.estimates["temporal flickering"].count == 2


@pytest.mark.parametrize(("dtype", "count"), [("auto", 3), ("bfloat16", 2)])
def test_video_that_keeps_overflowing_is_named_and_others_are_kept(
    workspace: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dtype: str, count: int
) -> None:
    attempts = simulate_overflow(monkeypatch, "float16", "bfloat16", "float32")
    done = in_process.run(workspace, *EVALUATE, "repeats=1", "--dtype", dtype, "--out", tmp_path)
    assert (done.returncode, len(attempts)) == (1, count)
    assert "a pear grows" in done.stderr.splitlines()[-1]
    assert ("Try --dtype float32" in done.stderr) == (dtype != "auto")
    assert [file.name for file in tmp_path.rglob("*.mp4")] == ["a-a-car-falls-0.mp4"]
    assert not [*tmp_path.glob("*.json")]


def test_video_model_is_freed_before_scoring(
    workspace: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(workspace)
    run = prepare(tmp_path, "steps=1")
    run.work.run(Mock())
    (unet,) = (weakref.ref(runner.pipeline.unet) for runner in run.work.loaded.values())
    alive = []
    run.measure(lambda: alive.append(unet() is not None))
    assert alive == [False] * 4
