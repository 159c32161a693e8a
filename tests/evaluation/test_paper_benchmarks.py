"""Tests for running the paper's benchmarks from the datasets as they are downloaded."""

import json
import re
import shutil
from pathlib import Path
from unittest.mock import patch

import av
import numpy as np
import pytest

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.data.video import read_video, write_video
from demo_t2v.data.video.writing import BENCHMARK_ENCODING, write_benchmark_video
from demo_t2v.evaluation.benchmark_config import find_benchmark_config, load_benchmark_config
from demo_t2v.evaluation.benchmark_run import BenchmarkRun, load_prompts
from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.metrics.distribution import FVD, INCEPTION_SCORE, KID
from demo_t2v.evaluation.metrics.metric import describe_shortage
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.visualization import normalized_flow
from helpers import in_process
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.program import assert_one_line
from helpers.published_layout import NEGATIVE_PROMPT
from helpers.systems import link_or_copy
from helpers.tiny_clip import write_tiny_clip
from helpers.tiny_i3d import write_tiny_i3d

pytestmark = pytest.mark.usefixtures("cached_loading")

IDS = ("video7010", "video7011", "video7012")
MSR_VTT = "msr-vtt prompts=test.json num_prompts=3"
WEBVID = "webvid-10m prompts=val.csv num_prompts=3"
WEBVID_TABLE = """\
videoid,contentUrl,duration,page_dir,name
11,https://example.com/11.mp4,PT00H00M30S,1_50,A dog runs.
12,https://example.com/12.mp4,PT00H00M05S,1_50,"Clouds, time lapse
"
13,https://example.com/13.mp4,PT00H00M09S,51_100,A café
"""
NOISE = np.random.default_rng(0).integers(256, size=(4, 32, 32, 3), dtype=np.uint8)


def read_benchmark_prompts(config):
    return load_prompts(config).rows[: config.max_prompts]


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch, flat_folder):
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()
    link_or_copy(tmp_path / "model", flat_folder)
    write_msr_vtt("test.json")
    Path("val.csv").write_text(WEBVID_TABLE, encoding="utf-8")


def write_msr_vtt(name, split="test", captions=range(20), ids=IDS):
    videos = [{"video_id": key, "split": split, "id": int(key[5:])} for key in ids]
    sentences = [{"caption": f"{key} {n}", "video_id": key} for n in captions for key in ids]
    tree = {"info": {"year": "2016"}, "videos": videos, "sentences": sentences}
    Path(name).write_text(json.dumps(tree), encoding="utf-8")


def write_real(*names):
    for name in names:
        file = Path("real", f"{name}.mp4")
        file.parent.mkdir(parents=True, exist_ok=True)
        write_video(NOISE, file, 3)


def load(command):
    name, *overrides = command.split()
    return load_benchmark_config(find_benchmark_config(name), overrides)


def prepare(command):
    config = load(f"{command} real=real max_prompts=1")
    changes = config.find_changed_settings(find_benchmark_config(config.name))
    return BenchmarkRun.prepare(config, changes, Path("out"), ["model=model"])


def run(command):
    return in_process.run(Path.cwd(), "evaluate", *command.split())


def benchmark(options):
    return run(f"{MSR_VTT} --model model --steps 1 num_frames=4 resolution=32 clip=none {options}")


def get_results_file(done):
    assert done.returncode == 0, done.stderr
    return Path(done.stdout.splitlines()[-1])


@pytest.mark.parametrize(
    "name", ["msr-vtt", "msr-vtt-2048", "ucf-101", "webvid-10m", "evalcrafter", "vbench.yaml"]
)
def test_the_benchmarks_have_demos_negative_prompt(name):
    assert load(name).negative_prompt == NEGATIVE_PROMPT


def test_the_negative_prompt_replaces_the_models_default_and_shares_its_folder():
    def run_with(*overrides):
        config = load(f"{MSR_VTT} real=none")
        return BenchmarkRun.prepare(config, {}, Path("out"), ["model=model", *overrides])

    default, pasted = run_with(), run_with(f"negative_prompt='{NEGATIVE_PROMPT}'")
    assert default.work.config.negative_prompt == NEGATIVE_PROMPT
    assert (default.subject, default.work.folder.path) == ("model", pasted.work.folder.path)
    chosen = run_with("negative_prompt=rain")
    assert chosen.work.config.negative_prompt == "rain"
    assert chosen.subject == "model, negative_prompt=rain"
    assert chosen.work.folder.path != default.work.folder.path


def test_msr_vtt_keeps_only_the_test_split():
    tree = json.loads(Path("test.json").read_bytes())
    tree["videos"][0]["split"] = "train"
    Path("all.json").write_text(json.dumps(tree), encoding="utf-8")
    assert [*load_prompts(load("msr-vtt prompts=all.json num_prompts=2")).video_ids] == [*IDS[1:]]


def test_msr_vtt_always_picks_the_same_caption_of_each_video():
    write_msr_vtt("reversed.json", captions=range(19, -1, -1))
    expected = [(key, f"{key} {n}") for key, n in zip(IDS, (18, 7, 18), strict=True)]
    for options in ("", "seed=5", "prompts=reversed.json"):
        assert read_benchmark_prompts(load(f"{MSR_VTT} {options}")) == expected


def test_msr_vtt_2048_has_the_same_videos_in_any_file():
    ids = [f"video{number}" for number in range(7010, 10_000)]
    write_msr_vtt("all.json", captions=range(2), ids=ids)
    rows = read_benchmark_prompts(load("msr-vtt-2048 prompts=all.json"))
    assert len(rows) == 2048
    assert sum(int(key[5:]) for key, _ in rows) == 17_409_253
    assert set(rows) < set(read_benchmark_prompts(load("msr-vtt prompts=all.json")))

    lines = [f"{key}.mp4,a dog" for key in reversed(ids)]
    Path("all.csv").write_text("\n".join(["id,prompt", *lines]), encoding="utf-8")
    others = read_benchmark_prompts(load("msr-vtt-2048 prompts=all.csv"))
    assert [key for key, _ in reversed(others)] == [f"{key}.mp4" for key, _ in rows]


@pytest.mark.parametrize("name", ["msr-vtt-2048", "mine"])
def test_a_subset_counts_videos_instead_of_captions(name):
    config = load(f"msr-vtt-2048 name={name} prompts=test.json num_prompts=null subset=2")
    assert [key for key, _ in read_benchmark_prompts(config)] == ["video7010", "video7012"]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("prompts=test.json num_prompts=3", "`subset` is 2,048, but test.json has only 3 prompts"),
        ("prompts=test.json num_prompts=60 subset=2", "60 prompts for 3 IDs"),
        ("prompts=twice.csv num_prompts=3 subset=2", "3 prompts for 2 IDs"),
        ("prompts=none num_prompts=null sprite_score=true", "Remove the `subset` key"),
        ("prompts=plain.txt num_prompts=2 subset=1", "2 prompts for 0 IDs"),
        ("prompts=test.json num_prompts=3 subset=0", "subset"),
    ],
)
def test_impossible_subsets_are_refused(options, problem):
    Path("twice.csv").write_text("id,prompt\na,x\na,y\nb,z", encoding="utf-8")
    Path("plain.txt").write_text("a dog\na cat", encoding="utf-8")
    assert_one_line(run(f"msr-vtt-2048 {options}"), 2, problem)
    assert read_benchmark_prompts(load(f"msr-vtt-2048 {options} subset=null"))


@pytest.mark.filterwarnings("ignore:`torch.jit.:DeprecationWarning")
def test_msr_vtt_2048_shares_its_rows_with_the_papers_table(tmp_path, caplog):
    write_real(*IDS, "video0")
    write_tiny_i3d(Path("i3d.pt"))
    write_tiny_clip(tmp_path / "hub/openai/clip-vit-base-patch32")
    hub = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    data = "prompts=test.json num_prompts=3 subset=2 real=real i3d=i3d.pt"
    with serve(hub) as address, hub_at(address, tmp_path):
        done = run(f"msr-vtt-2048 {data} --model model --steps 1 num_frames=4 resolution=32")
    file = get_results_file(done)
    assert "2 of 4 real videos" in caplog.text
    assert read_results(file).settings["real_videos"] == 2
    lines = run(f"report {file}").stdout.splitlines()
    for name, quoted in (("FID", "11.77"), ("FVD", "422"), ("CLIPSIM", "0.2965")):
        (cells,) = [line.split(" | ") for line in lines if line.startswith(f"| {name}")]
        assert (cells[1], cells[-1]) == ("2", f"{quoted} |")


@pytest.mark.parametrize("count", ["60", "null"])
def test_msr_vtt_can_keep_every_caption(count):
    prompts = read_benchmark_prompts(load(f"{MSR_VTT} num_prompts={count}"))
    assert prompts == read_prompts(Path("test.json"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_webvid_needs_no_renamed_column(encoding, caplog):
    Path("val.csv").write_text(WEBVID_TABLE, encoding=encoding)
    expected = [("11", "A dog runs."), ("12", "Clouds, time lapse"), ("13", "A café")]
    assert read_benchmark_prompts(load(WEBVID)) == expected
    assert not caplog.text


def test_a_prompt_column_takes_precedence_over_webvids_name():
    Path("val.csv").write_text("videoid,name,caption\n1,first,a dog\n", encoding="utf-8")
    assert read_benchmark_prompts(load(f"{WEBVID} num_prompts=1")) == [("1", "a dog")]


@pytest.mark.parametrize(
    ("command", "ids"),
    [(MSR_VTT, IDS), (f"{MSR_VTT} num_prompts=60", IDS), (WEBVID, ("11", "12", "13"))],
)
def test_annotations_select_the_real_videos(command, ids, caplog):
    write_real(f"a/{ids[0]}", f"b/c/{ids[2]}", f"copy/{ids[0]}", "video0")
    prepared = prepare(command)
    assert [video.name for video in prepared.real] == [f"a/{ids[0]}.mp4", f"b/c/{ids[2]}.mp4"]
    for part in (
        "Using the 2 of 4",
        "missing 1 of the 3",
        f"({ids[1]})",
        str(Path("copy", ids[0])),
    ):
        assert part in caplog.text


@pytest.mark.parametrize("command", [MSR_VTT, WEBVID])
def test_different_real_videos_with_one_id_are_refused(command):
    write_real("a/11", "b/11", f"a/{IDS[0]}", f"b/{IDS[0]}")
    for file in Path("real/a").iterdir():
        write_video(255 - NOISE, file, 3)
    with pytest.raises(UserError, match=r"a.(11|video7010)\.mp4.*b.\1\.mp4.*real=FOLDER"):
        prepare(command)
    shutil.rmtree("real/a")
    assert len(prepare(command).real) == 1


def test_webvids_page_and_the_best_format_decide_between_real_videos_with_one_id(caplog):
    write_real("0_other/11", "1_50/11", "1_50/12", "13")
    write_video(255 - NOISE, Path("real/0_other/11.mp4"), 3)
    write_video(NOISE, Path("real/13.gif"), 3)
    assert {video.name for video in prepare(WEBVID).real} == {
        "1_50/11.mp4",
        "1_50/12.mp4",
        "13.mp4",
    }
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize(
    ("table", "ids"),
    [
        ("id,prompt\n1,a\n2,b", "12"),
        ("file_name,prompt\nclips/1.mp4,a", "1"),
        ("id,prompt\n1,a\n2,b\n3,c", "123"),
        ("id,prompt\nx,a", "123"),
        ("prompt\na", "123"),
    ],
)
def test_a_table_that_names_real_videos_selects_them(table, ids):
    write_real(1, 2, 3)
    Path("mine.csv").write_text(table, encoding="utf-8")
    assert [v.id for v in prepare("msr-vtt prompts=mine.csv num_prompts=null").real] == [*ids]


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("msr-vtt prompts=train.json", "test split.*test_videodatainfo.json"),
        ("msr-vtt prompts=silent.json", "no caption for video7010"),
        ("msr-vtt prompts=cut.json", "cut.json.*JSON"),
        ("webvid-10m prompts=val.csv", "expects 5000.*validation split"),
        (MSR_VTT, "video7010.*video0.mp4"),
    ],
)
def test_wrong_data_is_refused_before_generation(command, problem):
    write_msr_vtt("train.json", split="train")
    write_msr_vtt("silent.json", captions=())
    Path("cut.json").write_bytes(Path("test.json").read_bytes()[:99])
    write_real("video0")
    with pytest.raises(UserError, match=problem):
        prepare(command)
    assert not Path("out").exists()


@pytest.mark.parametrize("options", ["", "fps=8", "fps=8 consecutive_frames=false"])
def test_ucf_101_warns_if_fps_does_not_apply_to_the_real_videos(options, caplog):
    write_real("a")
    prepare(f"ucf-101 repeats=1 {options}")
    assert ("consecutive_frames=false" in caplog.text) == (options == "fps=8")


@pytest.mark.filterwarnings("ignore:`torch.jit.:DeprecationWarning")
def test_one_run_names_the_missing_metrics_and_all_broken_videos(caplog):
    write_real(IDS[0])
    broken = [Path("real", f"{key}.mp4") for key in IDS[1:]]
    for file, content in zip(broken, (b"<html>404</html>", b""), strict=True):
        file.write_bytes(content)
    assert_one_line(benchmark("real=real"), 2, *map(str, broken))
    assert "--i3d" in caplog.text
    assert not [*Path("outputs").rglob("*.mp4")]

    get_results_file(benchmark("real=none"))  # a rerun has nothing to generate
    write_tiny_i3d(Path("i3d.pt"))
    assert_one_line(benchmark("real=real i3d=i3d.pt"), 2, *map(str, broken))
    for file in broken:
        file.unlink()
    file = get_results_file(benchmark("real=real"))
    assert "missing 2 of the 3 real videos" in run(f"report {file}").stdout


@pytest.mark.filterwarnings("ignore:`torch.jit.:DeprecationWarning")
def test_too_few_videos_are_named_before_generation(caplog):
    write_real(*IDS)
    write_tiny_i3d(Path("i3d.pt"))
    prepare(f"{MSR_VTT} num_frames=4 resolution=32 clip=none i3d=i3d.pt").run_preflight_checks()
    assert re.search(r"FVD \(I3D\): [^.]* 2 generated videos", caplog.text)


@pytest.mark.parametrize(
    ("metric", "enough", "too_few", "problem"),
    [
        (FVD, ("aa", 2), ("aa", 1), "2 real videos"),
        (KID, ("abcd", 4), ("abcabc", 4), "4 distinct prompts"),
        (KID, ("abcd", 4), ("abcd", 3), "4 real videos"),
        (INCEPTION_SCORE, ("a" * 10, 0), ("a" * 9, 0), "10 generated videos"),
    ],
)
def test_metrics_name_what_they_lack(metric, enough, too_few, problem):
    assert not describe_shortage(metric, *enough)
    assert problem in describe_shortage(metric, *too_few)


def test_benchmark_frames_do_not_depend_on_the_frame_rate():
    decoded = []
    for fps in (3, 25):
        get_results_file(benchmark(f"real=none max_prompts=1 fps={fps} --out {fps}"))
        frames, rate = read_video(next(Path(str(fps)).rglob("*.mp4")))
        assert rate == fps
        decoded.append(frames)
    np.testing.assert_array_equal(*decoded)


def test_benchmark_encoding_of_detailed_frames_does_not_depend_on_the_frame_rate():
    """A random model's frames may be too flat to show a change of the bit rate."""

    def round_trip(write, fps):
        file = Path(f"{write.__name__}-{fps}.mp4")
        write(NOISE, file, fps)
        return read_video(file)[0]

    assert np.array_equal(*(round_trip(write_benchmark_video, fps) for fps in (3, 25)))
    assert not np.array_equal(*(round_trip(write_video, fps) for fps in (3, 25)))


def test_benchmark_colors_are_correct_with_and_without_the_tag():
    green = np.full((2, 32, 32, 3), (30, 200, 40), np.uint8)
    write_benchmark_video(green, Path("a.mp4"), 8)
    with av.open("a.mp4") as container:
        frame = next(container.decode(video=0))
    assert frame.colorspace == 6  # SMPTE 170M
    as_opencv = frame.to_ndarray(format="rgb24", src_colorspace="ITU601")
    for decoded in (as_opencv, read_video("a.mp4")[0]):
        assert np.abs(decoded.astype(int) - green).max() <= 3


@pytest.mark.slow
def test_folders_keep_their_encoding_and_reports_note_a_difference():
    def write_plain(frames, file, fps, _audio):
        write_video(frames, file, fps, "mp4")

    with patch("demo_t2v.data.video.writing.write_benchmark_video", write_plain):
        videos = Path(read_results(get_results_file(benchmark("real=none --out old"))).folder)
    records = [*read_manifest(videos).values()]
    for record in records:  # as in 0.9
        record["settings"] = {k: v for k, v in record["settings"].items() if k != "encoding"}
        del record["version"]
    (videos / "manifest.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    for file in videos.parent.glob("*.json"):
        file.unlink()
    old, new = (get_results_file(benchmark(f"real=none --out {out}")) for out in ("old", "new"))
    assert old.name == new.name
    for file, encoding in ((old, None), (new, BENCHMARK_ENCODING)):
        records = read_manifest(Path(read_results(file).folder)).values()
        assert [record["settings"].get("encoding") for record in records] == [encoding] * 3
    assert "encodings differ" in run(f"report {old} {new}").stdout
    assert "encodings differ" not in run(f"report {new}").stdout
    run(f"videos {Path(read_results(new).folder).relative_to(Path.cwd())} --out again.json")
    assert read_results(Path("again.json")).settings["encoding"] == BENCHMARK_ENCODING

    new.write_bytes(old.read_bytes())  # scores of videos that were deleted and generated again
    assert get_results_file(benchmark("real=none --out new")) != new


def test_a_rerun_estimates_no_flow():
    options = "real=none max_prompts=1 fps=25"  # dynamic degree also needs subsampled frames
    first = get_results_file(benchmark(options)).read_bytes()
    with patch.object(normalized_flow, "estimate_flow", side_effect=AssertionError):
        assert get_results_file(benchmark(options)).read_bytes() == first


@pytest.mark.parametrize("denied", ["pathlib.Path.mkdir", "numpy.save", "numpy.load"])
def test_the_default_flow_works_with_a_read_only_cache(denied, caplog):
    clip = VideoClip("a", NOISE, 8)
    expected = FlowStatisticsExtractor.from_lucas_kanade().features(clip)
    with patch(denied, side_effect=PermissionError(13, "Permission denied")):
        flow = FlowStatisticsExtractor.from_lucas_kanade(feature_cache=Path("cache"))
        np.testing.assert_array_equal(flow.features(clip), expected)
    assert caplog.text.count("metric cache") == 1


def test_each_flow_version_has_its_own_cache(monkeypatch):
    for version in (2, 3):
        monkeypatch.setattr(normalized_flow, "VERSION", version)
        flow = FlowStatisticsExtractor.from_lucas_kanade(feature_cache=Path("cache"))
        flow.compute_statistics(VideoClip("a", NOISE, 8))
    assert len([*Path("cache").rglob("*.npy")]) == 2
