"""Tests for `demo-t2v evaluate videos`, which accepts videos from any source."""

import errno
import io
import json
import os
import re
import sys
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import av
import numpy as np
import pytest
import torch
from PIL import Image
from transformers import BitImageProcessorPil, Dinov2Config, Dinov2Model

from demo_t2v.core.errors import EvaluationError
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.video import ClipSamplingConfig, write_video
from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.extractors.video_encoders import I3D
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.metrics.motion import temporal_flickering
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.videos import VideoClip, VideoSource, list_videos
from helpers.in_process import run
from helpers.numbered_videos import numbers, write_numbered
from helpers.program import ROOT, assert_one_line, slashes
from helpers.systems import link_or_copy

BLACK = np.zeros((8, 32, 32, 3), np.uint8)
BLINKING = BLACK.copy()
BLINKING[1::2] = 255
SPRITE_BENCHMARK = "sprites.yaml --model flat max_prompts=1 --steps 1"


def write(folder, **videos):
    folder.mkdir(parents=True)
    for name, frames in videos.items():
        write_video(frames, folder / name, 8, "png")
    return folder


def test_static_and_blinking_videos(tmp_path):
    """Brackets in the folder name must not be parsed as markup."""
    write(tmp_path / "clips[old] a[/b]", still=BLACK, blinking=BLINKING)
    done = run(tmp_path, "evaluate", "videos", "clips[old] a[/b]", "--out", "r.json")
    assert (done.returncode, done.stderr) == (0, "")
    assert "clips[old] a[/b]" in slashes(done.stdout)
    assert "temporal flickering" in done.stdout
    assert done.stdout.splitlines()[-1].startswith("Not computed: the metrics of --real, --clip, ")
    assert not re.search("sides|visible|https", done.stdout)
    results = read_results(tmp_path / "r.json")
    assert slashes(results.subject) == "clips[old] a[/b]"
    rows = {row["name"]: row["temporal flickering"] for row in results.videos}
    assert rows == {"still": 100.0, "blinking": 0.0}
    (estimate,) = [each.figure for each in results.metrics if each.name == "temporal flickering"]
    assert (estimate.value, estimate.count) == (50, 2)
    assert estimate.interval is None


def test_prompts_and_ids_come_from_the_manifest(tmp_path):
    write(tmp_path / "all" / "mine", one=BLACK, two=BLACK)
    entries = {"file": "one", "prompt": "a dog, running"}, {"file": "two", "id": "frog"}
    lines = [json.dumps(entry) for entry in entries]
    (tmp_path / "all" / "mine" / "manifest.jsonl").write_text("\n".join(lines))
    write_video(BLACK, tmp_path / "all" / "three.mp4", 5, "mp4")
    videos = list_videos(tmp_path / "all")
    assert [(v.name, v.id, v.prompt) for v in videos] == [
        ("mine/one", "one", "a dog, running"),
        ("mine/two", "frog", ""),
        ("three.mp4", "three", ""),
    ]
    assert videos[2].read().fps == 5


def test_dots_in_names(tmp_path):
    """Files have extensions, but folders of frames do not."""
    folder = write(tmp_path / "all", **{"shot": BLACK, "shot.2": BLACK})
    write_video(BLACK, folder / "take.1.mp4", 8, "mp4")
    assert [video.id for video in list_videos(folder)] == ["shot", "shot.2", "take.1"]
    names = [strip_media_extension(name) for name in ("a/shot.2", "take.1.mp4", "take.WebP")]
    assert names == ["a/shot.2", "take.1", "take"]


@pytest.mark.parametrize("sampling", [None, ClipSamplingConfig(frames=4, fps=4, resolution=16)])
def test_in_memory_frames_match_frames_on_disk(tmp_path, sampling):
    (file,) = list_videos(write(tmp_path / "all", one=BLINKING))
    memory = VideoSource("one", BLINKING, "a lamp")
    clips = [video.read(sampling) for video in (file, memory)]
    assert (clips[0].frames == clips[1].frames).all()
    assert clips[0].fps == clips[1].fps
    assert (clips[1].name, clips[1].prompt) == ("one", "a lamp")
    metadata = memory.build_metadata(clips[1])
    assert metadata["sha256"] != VideoSource("two", BLACK).sha256


def test_frames_of_any_png_are_read_in_rgb(tmp_path):
    for mode in ("RGBA", "L", "P"):
        (tmp_path / mode / "one").mkdir(parents=True)
        for number in range(3):
            image = Image.new("RGB", (32, 40), "white").convert(mode)
            image.save(tmp_path / mode / "one" / f"{number}.png")
        (video,) = list_videos(tmp_path / mode)
        assert (video.read().frames == np.full((3, 40, 32, 3), 255)).all()


def test_frames_are_sorted_numerically(tmp_path):
    """Uses 16-bit images, whose upper 8 bits are kept."""
    (tmp_path / "all/one").mkdir(parents=True)
    for number in range(12):
        image = np.full((32, 32), number * 5000, np.uint16)
        Image.fromarray(image).save(tmp_path / f"all/one/frame{number}.png")
    (video,) = list_videos(tmp_path / "all")
    expected = [number * 5000 >> 8 for number in range(12)]
    for sampling in (None, ClipSamplingConfig(frames=12, fps=8, resolution=32)):
        assert video.read(sampling).frames[:, 0, 0, 0].tolist() == expected


def test_single_video_file_is_accepted(tmp_path):
    for name in ("one.mp4", "two.mp4"):
        write_numbered(tmp_path / name, 4, size=(64, 64))
    (video,) = list_videos(tmp_path / "two.mp4")
    assert (video.name, video.folder) == ("two.mp4", tmp_path)


def test_a_rotated_video_is_upright(tmp_path):
    """The left half of the frame is red, so a 90-degree rotation moves it to one end."""
    write_numbered(tmp_path / "one.mp4", 4, size=(64, 128), rotation=90)
    (video,) = list_videos(tmp_path)
    whole = video.read().frames
    assert whole.shape == (4, 128, 64, 3)
    clip = video.read(ClipSamplingConfig(frames=4, fps=30, resolution=64)).frames
    assert np.abs(whole[:, 32:96].astype(int) - clip).mean() < 4


@pytest.mark.parametrize("shift", [0, 30], ids=["timestamps reset", "timestamps continue"])
def test_concatenated_segments_are_read_as_one_video(tmp_path, shift):
    write_numbered(tmp_path / ".piece", 30, bf="0")
    with (tmp_path / "one.ts").open("wb") as joined:
        for first in (0, shift):
            piece = io.BytesIO()
            with av.open(tmp_path / ".piece") as source, av.open(piece, "w", "mpegts") as target:
                stream = target.add_stream_from_template(source.streams.video[0])
                for packet in source.demux(video=0):
                    if packet.dts is not None:
                        packet.pts += int(first / 30 / packet.time_base)
                        packet.dts += int(first / 30 / packet.time_base)
                        packet.stream = stream
                        target.mux(packet)
            joined.write(piece.getvalue())
    (video,) = list_videos(tmp_path)
    for sampling in (None, ClipSamplingConfig(frames=60, fps=30, resolution=64)):
        assert numbers(video.read(sampling).frames) == [*range(30), *range(30)]


def test_video_with_changing_size_raises(tmp_path):
    for name, size in ((".a", (64, 64)), (".b", (32, 32))):
        write_numbered(tmp_path / name, 4, size=size, format="mpeg", codec="mpeg1video")
    joined = (tmp_path / ".a").read_bytes() + (tmp_path / ".b").read_bytes()
    (tmp_path / "one.mpg").write_bytes(joined)
    (video,) = list_videos(tmp_path)
    with pytest.raises(EvaluationError, match=r"one\.mpg: .*same size"):
        video.read()


def test_mismatched_or_corrupt_frames_raise(tmp_path):
    folder = tmp_path / "all" / "one"
    folder.mkdir(parents=True)
    for number in range(3):
        Image.new("RGB", (32, 32 + number)).save(folder / f"{number}.png")
    (video,) = list_videos(tmp_path / "all")
    with pytest.raises(EvaluationError, match=r"one: .*same size"):
        video.read()
    (folder / "1.png").write_bytes(b"no picture")
    with pytest.raises(EvaluationError, match=r"one: 1\.png .*truncated"):
        video.read()


def test_grid_contact_sheets_are_skipped(tmp_path):
    write(tmp_path / "all", one=BLACK, grid=BLACK)
    assert [video.name for video in list_videos(tmp_path / "all")] == ["grid", "one"]
    (tmp_path / "all" / "manifest.jsonl").write_text('{"file": "one"}\n')
    assert [video.name for video in list_videos(tmp_path / "all")] == ["one"]
    # a sheet renamed to avoid a collision
    write_video(BLACK, tmp_path / "all" / "grid-seed-5.mp4", 8, "mp4")
    assert [video.name for video in list_videos(tmp_path / "all")] == ["one"]


def test_clip_starts_at_the_first_frame_and_reports_its_frame_rate(tmp_path):
    ramp = np.broadcast_to(np.arange(16, dtype=np.uint8)[:, None, None, None] * 10, (16, 40, 64, 3))
    (video,) = list_videos(write(tmp_path / "videos", ramp=ramp))  # 8 fps
    clip = video.read(ClipSamplingConfig(frames=4, fps=2, resolution=32))
    assert clip.frames.shape == (4, 32, 32, 3)
    assert clip.frames[:, 0, 0, 0].tolist() == [0, 40, 80, 120]
    for fps, rate in (
        (4, 4),
        (8, 8),
        (24, 8),  # limited by the source frame rate
        (2, 8 / 3),  # the video is too short for 2 fps, so the stride is 15 / 5 = 3 frames
    ):
        clip = video.read(ClipSamplingConfig(frames=6, fps=fps, resolution=32))
        assert clip.fps == pytest.approx(rate)


@pytest.mark.parametrize("entry", ['"settings": {"fps": 24}', '"fps": 24, "settings": "a text"'])
def test_image_folders_use_the_manifest_frame_rate(tmp_path, entry):
    folder = write(tmp_path / "videos", one=BLACK, two=BLACK)
    (folder / "manifest.jsonl").write_text(f'{{"file": "one", {entry}}}\n')
    videos = list_videos(folder)
    assert [video.read().fps for video in videos] == [24, 8]
    sampling = ClipSamplingConfig(frames=2, fps=12, resolution=32)
    assert [video.read(sampling).fps for video in videos] == [12, 8]


LENGTH = Metric("length", lambda clip: float(len(clip.frames)), needs_real=True)


def test_real_videos_are_identified_by_content(tmp_path):
    videos = list_videos(write(tmp_path / "videos", one=BLACK))
    folders = {
        "real": {"one": BLACK, "two": BLINKING},
        "renamed": {"b": BLACK, "a": BLINKING},
        "other": {"one": BLACK, "two": BLACK},
    }
    hashes = []
    for name, contents in folders.items():
        real = list_videos(write(tmp_path / name, **contents))
        hashes.append(compute_metrics([LENGTH], videos, subject="v", real=real).real_sha256)
    assert hashes[0] == hashes[1] != hashes[2]
    assert compute_metrics([LENGTH], videos, subject="v").real_sha256 == ""


@pytest.mark.parametrize("option", [[], ["--real", "real"]])
def test_corrupt_file_is_detected_before_evaluation_starts(tmp_path, option):
    """The header and first frames are intact. Scoring would stop at the first of the two files."""
    noise = np.random.default_rng(0).integers(0, 256, (40, 64, 64, 3), np.uint8)
    write(tmp_path / "videos", fine=BLACK)
    write(tmp_path / "real", fine=BLACK)
    file = tmp_path / (option[-1] if option else "videos") / "torn.mp4"
    write_video(noise, file, 8, "mp4")
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    file.with_name("worn.mp4").write_bytes(file.read_bytes())
    done = run(tmp_path, "evaluate", "videos", "videos", *option)
    assert_one_line(done, 2, "torn.mp4: FFmpeg", "worn.mp4")


def test_short_real_video_is_accepted_without_fid_and_fvd(tmp_path):
    write(tmp_path / "videos", fine=BLACK)
    write(tmp_path / "real", short=BLACK[:3])
    sizes = ("--frames", 4, "--fps", 8, "--resolution", 32)
    done = run(tmp_path, "evaluate", "videos", "videos", "--real", "real", *sizes)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("first", "prompts"), [(0, ["a cat", "a fish"]), (1, ["a dog", "a cat"])])
def test_first_number_selects_the_rows_of_numbered_videos(tmp_path, first, prompts):
    write(tmp_path / "videos", **{"1": BLACK, "2": BLINKING})
    (tmp_path / "a.txt").write_text("a dog\na cat\na fish\n", "utf-8")
    options = ("--prompts", "a.txt", "--first-number", first, "--out", "r.json")
    done = run(tmp_path, "evaluate", "videos", "videos", *options)
    assert done.returncode == 0, done.stderr
    rows = json.loads((tmp_path / "r.json").read_text("utf-8"))["videos"]
    assert [row["prompt"] for row in rows] == prompts


def test_dino_option_adds_subject_consistency(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = Dinov2Model(Dinov2Config(**sizes, image_size=32, patch_size=8))
    for part in (model, BitImageProcessorPil(size={"shortest_edge": 32}, do_center_crop=False)):
        part.save_pretrained(tmp_path / "net")
    write(tmp_path / "videos", black=BLACK, blinking=BLINKING)
    done = run(tmp_path, "evaluate", "videos", "videos", "--dino", "net", "--out", "r.json")
    assert done.returncode == 0, done.stderr
    rows = json.loads((tmp_path / "r.json").read_text("utf-8"))["videos"]
    black, blinking = (row["subject consistency (net)"] for row in rows)
    assert black == pytest.approx(1, abs=1e-5)
    assert blinking < 0.99


def test_install_command_for_raft_keeps_the_installed_torch(tmp_path, monkeypatch):
    write(tmp_path / "videos", black=BLACK)
    torch.save({"weight": torch.zeros(1)}, tmp_path / "raft.pth")
    monkeypatch.setitem(sys.modules, "torchvision.models.optical_flow", None)
    done = run(tmp_path, "evaluate", "videos", "videos", "--raft", "raft.pth")
    assert_one_line(done, 2, "torchvision", f"torch=={torch.__version__.partition('+')[0]}")


def test_documented_custom_metric_works(tmp_path):
    guide = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"^```python\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
    names = {}
    exec(code, names)
    videos = list_videos(write(tmp_path / "videos", black=BLACK, blinking=BLINKING))
    results = compute_metrics([names["BRIGHTNESS"]], videos, subject="")
    assert [row["brightness"] for row in results.videos] == [0, 50]
    assert results.metrics[0].figure.value == 25


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    folder = tmp_path_factory.mktemp("folders")
    write(folder / "videos", still=BLACK)
    write(folder / "single", still=BLACK[:1])
    write(folder / "empty")
    (write(folder / "broken") / "a.mp4").write_bytes(b"no video" * 100)
    return folder


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["none"], "none ... not a folder"),
        (["empty"], "empty ... no videos ... gif"),
        (["videos", "--frames", "4"], "--frames ... --fps ... --resolution"),
        (["videos", "--real", "empty"], "empty contains no videos"),
        (["broken"], "broken/a.mp4 ... cannot read"),
        (["videos", "--frames", 9, "--fps", 8, "--resolution", 32], "8 frames ... needs 9"),
        (["videos", "--fps", "-1", "--frames", 2, "--resolution", 32], "must be positive"),
        (["single"], "still ... 2 frames ... got 1"),
    ],
)
def test_bad_input_prints_a_one_line_error(folders, words, problem):
    done = run(folders, "evaluate", "videos", *words, "--out", "refused.json")
    assert_one_line(done, 2, *problem.split(" ... "))
    assert not (folders / "refused.json").exists()


@pytest.mark.parametrize("device", ["cuda:99", "graphics card", "meta"])
def test_device_errors_match_those_of_generate(folders, device):
    done = run(folders, "evaluate", "videos", "videos", "--device", device)
    assert_one_line(done, 2, device)
    assert done.stderr == run(folders, "generate", "a dog runs", "--device", device).stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["videos .", SPRITE_BENCHMARK])
@pytest.mark.usefixtures("auto_device")
def test_metrics_run_on_the_requested_device(tmp_path, monkeypatch, flat_folder, command):
    """The default device is unavailable here, so any use of it fails."""
    link_or_copy(tmp_path / "flat", flat_folder)
    write(tmp_path / "videos", still=BLACK)
    monkeypatch.setattr("demo_t2v.core.devices._get_accelerator_type", lambda: "meta")
    load = Mock(wraps=FlowStatisticsExtractor.from_lucas_kanade)
    monkeypatch.setattr(FlowStatisticsExtractor, "from_lucas_kanade", load)
    done = run(tmp_path, "evaluate", *command.split(), "--device", "cpu")
    assert done.returncode == 0, done.stderr
    assert {call.args for call in load.call_args_list} == {("cpu",)}


@pytest.mark.parametrize("command", ["synthetic", "sprites"])
@pytest.mark.parametrize(
    "problem", ["Conv3D is not supported on MPS", "\"addmm\" not implemented for 'Half'"]
)
def test_commands_without_a_device_option_do_not_recommend_it(
    tmp_path, monkeypatch, flat_folder, command, problem
):
    monkeypatch.setattr("torch.nn.functional.conv2d", Mock(side_effect=RuntimeError(problem)))
    options = ("--model", flat_folder, "--dataset", "sprites", "--trained", 1, "--held-out", 0)
    done = run(tmp_path, "evaluate", command, *options)
    assert_one_line(done, 2, "does not support", "--write-prompts")
    assert not re.search("--device|--dtype", done.stderr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("videos .", "flickering"),
        ("sensitivity --model sprites --groups 2", "verb (motion)"),
        ("disentanglement --model flat --contents 2 --motions 2 --steps 1", "correct"),
        ("vbench import x_eval_results.json", "smoothness"),
        (SPRITE_BENCHMARK, "flickering"),
        ("sprites --model flat --base= --trained 1 --held-out 0", "100.0%"),
    ],
)
def test_scores_are_printed_if_the_disk_is_full(tmp_path, monkeypatch, flat_folder, command, shown):
    link_or_copy(tmp_path / "flat", flat_folder)
    write(tmp_path / "videos", still=BLACK)
    scores = {"motion_smoothness": [0.5, [{"video_path": "a-0.mp4", "video_results": 0.5}]]}
    (tmp_path / "x_eval_results.json").write_text(json.dumps(scores))

    def replace(old, new, replace=os.replace):
        if "r.json" in (Path(new).name, Path(new).parent.name):
            raise OSError(errno.ENOSPC, "No space left on device")
        replace(old, new)

    monkeypatch.setattr(os, "replace", replace)
    done = run(tmp_path, "evaluate", *command.split(), "--out", "r.json")
    assert done.returncode == 1
    assert "No space left" in done.stderr
    assert shown in done.stdout


def test_default_process_count_respects_cpu_affinity(tmp_path, monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0}, raising=False)
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    score = Mock(side_effect=EvaluationError("stop"))
    monkeypatch.setattr("demo_t2v.evaluation.synthetic.scoring.score_folder", score)
    run(tmp_path, "evaluate", "sprites", "--videos", ".")
    assert score.call_args.kwargs["processes"] == 1


def test_flicker_does_not_copy_the_video():
    clip = VideoClip("", np.tile(BLINKING, (20, 2, 2, 1)), 8)
    tracemalloc.start()
    temporal_flickering(clip)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < clip.frames.nbytes / 4


def test_i3d_gets_a_contiguous_input(tmp_path, monkeypatch):
    network = Mock(return_value=torch.zeros(1, 400))
    monkeypatch.setattr(
        "torch.jit._serialization.load", lambda *_, **__: Mock(eval=lambda: network)
    )
    (tmp_path / "i3d.pt").write_bytes(b"weights")
    I3D(tmp_path / "i3d.pt").extract(BLACK)
    assert network.call_args.args[0].is_contiguous()
