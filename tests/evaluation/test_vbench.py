"""Tests for the VBench integration: file names, export, commands and import.

The file formats follow VBench 0.1.5: `{prompt}-{index}.mp4`, `VBench_full_info.json`, and
`*_eval_results.json` with `{dimension: [value, [{video_path, video_results}, ...]]}`.
"""

import hashlib
import json
import os
import re
import shlex
import subprocess
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v.data.video import write_video
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.vbench import CUSTOM, export_videos, format_video_name
from helpers.in_process import run
from helpers.program import assert_one_line
from helpers.systems import needs_bash

LONG = "a dog " * 60
PROMPTS = ("a red bird", "A dog-3", "either/or", LONG, "ブランコ " * 40, "")


def write_clip(file: Path, frames: int = 2, level: int = 0) -> Path:
    write_video(np.full((frames, 16, 16, 3), level, np.uint8), file, 8, "mp4")
    return file


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    """The smallest video that VBench can evaluate."""
    return write_clip(tmp_path_factory.mktemp("clip") / "clip.mp4")


def vbench(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    return run(folder, "evaluate", "vbench", *words)


def generate(folder: Path, clip: Path, *samples: tuple[str, int], **fields: object) -> Path:
    """Create a `demo-t2v generate` output folder with the given (prompt, seed) videos."""
    folder.mkdir()
    content = clip.read_bytes()
    lines = []
    for number, (prompt, seed) in enumerate(samples):
        file = f"{number}.mp4"
        (folder / file).write_bytes(content)
        entry = {"id": str(number), "prompt": prompt, "repeat": 0, "seed": seed, "file": file}
        entry |= {"sha256": hashlib.sha256(content).hexdigest(), "model": "mine"}
        lines.append(json.dumps(entry | {"model_hash": "f", "settings": {"fps": 8}} | fields))
    (folder / "manifest.jsonl").write_text("\n".join(lines) + "\n")
    return folder


def read_name(name: str) -> tuple[str, int]:
    """Parse the prompt and index from a file name as VBench does."""
    prompt, index = re.fullmatch(r"(.*)-(\d+)", Path(name).stem, re.DOTALL).groups()
    return prompt, int(index)


def write_scores(file: Path, **dimensions: object) -> Path:
    file.write_text(json.dumps(dimensions, indent=4))
    return file


def score(value: float, **videos: object) -> list[object]:
    """Build one dimension's entry of an *_eval_results.json file."""
    return [
        value,
        [{"video_path": f"videos/{k}.mp4", "video_results": v} for k, v in videos.items()],
    ]


@given(st.text(alphabet=st.characters(codec="utf-8", exclude_categories=["Cc"],
                                      exclude_characters='<>:"/\\|?*'), max_size=60),
       st.integers(0, 10**6))  # fmt: skip
def test_valid_prompt_is_used_as_the_file_name(prompt, index):
    assert format_video_name(prompt, index) == f"{prompt}-{index}.mp4"
    assert read_name(format_video_name(prompt, index)) == (prompt, index)


@given(st.text(st.characters(), max_size=400), st.text(st.characters(), max_size=400))
def test_names_are_unique_and_valid_on_all_file_systems(one, other):
    """Includes lone surrogates, which can occur in a manifest."""
    names = {format_video_name(one, 0), format_video_name(other, 0)}
    assert len(names) == len({one, other})
    for name in names:
        assert len(name.encode()) <= 255
        assert not re.search(r'[\x00-\x1f<>:"/\\|?*]', name)


def test_removed_video_that_was_generated_again_under_another_name_is_skipped(tmp_path, clip):
    folder = generate(tmp_path / "mine", clip, ("a dog", 7), ("a dog", 7))
    (folder / "0.mp4").unlink()
    assert [video["name"] for video in export_videos(folder, tmp_path / "vb").videos] == ["1.mp4"]


def test_videos_are_numbered_by_seed_and_keep_their_bytes(tmp_path, clip):
    samples = [(prompt, seed) for seed in (7, 3, 11) for prompt in PROMPTS]
    generate(tmp_path / "mine", clip, *samples)
    done = vbench(tmp_path, "export", "mine", "--out", "vb")
    assert (done.returncode, done.stderr) == (0, "")
    export = json.loads((tmp_path / "vb" / "export.json").read_text("utf-8"))
    assert [(v["prompt"], v["index"], v["seed"], v["name"]) for v in export["videos"][:3]] == [
        ("a red bird", 0, 3, "6.mp4"),
        ("a red bird", 1, 7, "0.mp4"),
        ("a red bird", 2, 11, "12.mp4"),
    ]
    first = export["videos"][0]
    assert (first["frames"], first["height"], first["width"], first["fps"]) == (2, 16, 16, 8)
    videos = list((tmp_path / "vb" / "videos").iterdir())
    assert {"a red bird-0.mp4", "A dog-3-2.mp4", "-1.mp4"} < {video.name for video in videos}
    assert all(file.read_bytes() == clip.read_bytes() for file in videos)
    assert (tmp_path / "vb/videos/a red bird-0.mp4").samefile(tmp_path / "mine" / "6.mp4")
    prompts = json.loads((tmp_path / "vb" / "prompts.json").read_text("utf-8"))
    assert sorted((prompts[video.name], read_name(video.name)[1]) for video in videos) == sorted(
        (prompt, index) for prompt in PROMPTS for index in range(3)
    )


def test_export_copies_files_if_hard_links_are_unsupported(tmp_path, clip, monkeypatch):
    monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    export_videos(generate(tmp_path / "mine", clip, ("a", 1)), tmp_path / "vb")
    assert (tmp_path / "vb" / "videos" / "a-0.mp4").read_bytes() == clip.read_bytes()


def test_name_collision_prints_a_one_line_error(tmp_path, clip, monkeypatch):
    lower = "demo_t2v.evaluation.vbench.format_video_name"
    monkeypatch.setattr(lower, lambda prompt, index: f"{prompt.lower()}-{index}.mp4")
    generate(tmp_path / "mine", clip, ("a dog", 1), ("A dog", 1))
    done = vbench(tmp_path, "export", "mine", "--out", "vb")
    assert_one_line(done, 2, "mine/1.mp4", "'a dog-0.mp4'")


@needs_bash
def test_prompts_that_differ_in_case_survive_a_case_insensitive_export(tmp_path, clip, monkeypatch):
    def exists(path):
        return path.name.lower() in [file.name.lower() for file in path.parent.glob("*")]

    prompts = ("a dog", "A dog", "A DOG")
    names = {f"{prompt}-0.mp4" for prompt in prompts}
    generate(tmp_path / "mine", clip, *((prompt, 1) for prompt in prompts))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "exists", exists)
        done = vbench(tmp_path, "export", "mine", "--out", "vb")
    files = [*tmp_path.glob("vb/**/*.mp4")]
    assert {file.name for file in files} == names
    assert len({str(file).lower() for file in files}) == 3
    (copy,) = (line for line in done.stdout.splitlines() if line.startswith("cp "))
    if not (tmp_path / "VB").exists():  # the real file system is case-sensitive
        subprocess.run(["bash"], input=copy, cwd=tmp_path / "vb", text=True, check=True)
        assert {file.name for file in (tmp_path / "vb/videos").iterdir()} == names


@needs_bash
def test_commands_for_custom_prompts(tmp_path, clip):
    """The script runs inside an active environment, which `deactivate` would also leave."""
    generate(tmp_path / "mine", clip, ("a dog", 0))
    out = tmp_path / "my 'folder'"
    script = vbench(tmp_path, "export", "mine", "--out", out).stdout
    lines = script.splitlines()
    assert "pip install vbench==0.1.5" in lines
    assert not any("detectron2" in line for line in lines)
    measured = [line for line in lines if line.startswith("vbench evaluate")]
    assert [shlex.split(line)[5] for line in measured] == list(CUSTOM)
    suffix = " --mode custom_input --prompt_file prompts.json"
    assert all(line.endswith(suffix) for line in measured)
    assert lines[-1].startswith("demo-t2v evaluate vbench import evaluation_results/*")

    programs = tmp_path / "programs"
    programs.mkdir()
    for name in ("pip", "vbench", "demo-t2v", "python3.11"):
        (programs / name).write_text(f'#!/bin/sh\necho "{name} in $PWD $VIRTUAL_ENV"\n')
        (programs / name).chmod(0o755)
    (tmp_path / "vbench-env/bin").mkdir(parents=True)
    (tmp_path / "vbench-env/bin/activate").write_text("export VIRTUAL_ENV=vbench PATH=$PATH:\n")
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", "VIRTUAL_ENV": "ours"}
    output = subprocess.check_output(
        ["bash"], input=script, cwd=tmp_path, env=os.environ | environment, text=True
    ).splitlines()
    assert output[:3] == [f"python3.11 in {tmp_path} ours", *[f"pip in {tmp_path} vbench"] * 2]
    assert set(output[3:-1]) == {f"vbench in {out} vbench"}
    assert output[-1] == f"demo-t2v in {out} ours"


def test_incomplete_coverage_is_reported(tmp_path, clip):
    five = [("a red bird", seed) for seed in range(6)]
    generate(tmp_path / "mine", clip, *five, ("a red dog", 0), ("still", 1), ("mine", 1))
    dimensions = {"a red bird": ["color"], "a red dog": ["color"], "still": ["temporal_flickering"]}
    dimensions["a cat"] = ["scene", "object_class"]
    info = [{"prompt_en": prompt, "dimension": names} for prompt, names in dimensions.items()]
    (tmp_path / "info.json").write_text(json.dumps(info))
    done = vbench(tmp_path, "export", "mine", "--out", "vb", "--full-info", "info.json")
    assert done.returncode == 0
    expected = [
        "object_class, scene",
        "temporal_flickering: 1 of 1 .* 25 videos.*'still'",
        "color: 1 of 2 .* 5 videos.*'a red dog'",
        "ignore 1 video",
        "ignore 1 .*'mine'",
    ]
    for pattern, warning in zip(expected, done.stderr.splitlines(), strict=True):
        assert re.search(pattern, warning)
    lines = done.stdout.splitlines()
    assert [line for line in lines if line.startswith("vbench")] == [
        "vbench static_filter --videos_path videos",
        "vbench evaluate --videos_path filter_results/filtered_videos "
        "--dimension temporal_flickering",
        "vbench evaluate --videos_path videos --dimension color",
    ]
    assert any("detectron2" in line for line in lines)
    setup = done.stdout.partition("vbench static_filter")[0]
    assert "pip install 'torch<2.6'" in setup
    assert "init_submodules(['dynamic_degree'])" in setup
    for index in range(5):
        assert (tmp_path / "vb" / "videos" / f"a red bird-{index}.mp4").is_file()
    write_scores(tmp_path / "x.json", color=score(1.0, **{"a red bird-0": 1.0}))
    vbench(tmp_path, "import", "x.json", "--export", "vb", "--out", "r.json")
    (metric,) = read_results(tmp_path / "r.json").metrics
    assert "too few videos for 1 of 2 prompts" in metric.figure.notes
    assert metric.depends_on["prompts"] == "VBench's"


def test_vbench_results_are_imported(tmp_path, clip):
    generate(tmp_path / "mine", clip, ("a dog", 4), ("a dog", 2), (LONG, 1))
    vbench(tmp_path, "export", "mine", "--out", "vb")
    (long,) = [n for n in os.listdir(tmp_path / "vb" / "videos") if n.startswith("a dog a")]
    names = ["a dog-0", "a dog-1", long.removesuffix(".mp4")]
    measured = {
        "dynamic_degree": (2 / 3, dict(zip(names, (True, False, True), strict=True))),
        "imaging_quality": (0.5, dict(zip(names, (40.0, 50.0, 60.0), strict=True))),
        "subject_consistency": (0.93, dict(zip(names[1:], (0.9, 0.94), strict=True))),
    }
    for dimension, (value, videos) in measured.items():
        write_scores(tmp_path / f"{dimension}.json", **{dimension: score(value, **videos)})
    files = [f"{dimension}.json" for dimension in measured]
    words = ["--export", "vb", "--vbench-version", "0.1.5", "--out", "r.json"]
    done = vbench(tmp_path, "import", *files, *words)
    assert (done.returncode, done.stderr) == (0, "")
    assert "imaging" in done.stdout
    found = read_results(tmp_path / "r.json")
    assert (found.folder, found.settings["fingerprint"]) == (str(tmp_path / "mine"), "f")
    assert found.versions["vbench"] == "0.1.5"
    # Sorted by seed: the file with seed 2 is "a dog-0".
    assert [
        (row["name"], row["prompt"], row["seed"], row["VBench imaging quality"])
        for row in found.videos
    ] == [("1.mp4", "a dog", 2, 0.4), ("0.mp4", "a dog", 4, 0.5), ("2.mp4", LONG, 1, 0.6)]
    assert found.videos[0]["sha256"] == hashlib.sha256(clip.read_bytes()).hexdigest()
    metrics = {metric.name: metric for metric in found.metrics}
    figure = metrics["VBench dynamic degree"].figure
    assert (figure.value, figure.count) == (2 / 3, 3)
    assert figure.interval[0] < 2 / 3 < figure.interval[1]
    assert metrics["VBench dynamic degree"].depends_on == {
        "package": "vbench",
        "version": "0.1.5",
        "dimension": "dynamic_degree",
        "prompts": "custom",
    }
    assert metrics["VBench dynamic degree"].better == ""  # more motion is not always better
    assert metrics["VBench subject consistency"].better == "higher"
    figure = metrics["VBench subject consistency"].figure
    assert (figure.value, figure.interval) == (0.93, None)
    assert "mean of 0.92" in figure.notes[0]
    assert "1 of 3" in figure.notes[1]


def test_videos_dropped_by_the_static_filter_are_not_reported_missing(tmp_path, clip):
    """VBench evaluates temporal flickering only on static videos."""
    generate(tmp_path / "mine", clip, ("a dog", 0), ("a cat", 0), ("a cow", 0))
    vbench(tmp_path, "export", "mine", "--out", "vb")
    still = {"a dog-0": 0.9, "a cat-0": 0.7}
    write_scores(tmp_path / "x.json", temporal_flickering=score(0.8, **still))
    vbench(tmp_path, "import", "x.json", "--export", "vb", "--out", "r.json")
    (metric,) = read_results(tmp_path / "r.json").metrics
    assert metric.figure.notes == ["static videos score 1"]


def test_imports_of_two_models_are_comparable(tmp_path):
    """VBench skips different videos for each model and renumbers the static ones."""
    for model, value, level in (("one", "a-0", 0), ("two", "b-0", 99)):
        video_file = write_clip(tmp_path / "own.mp4", level=level)
        generate(tmp_path / model, video_file, ("a", 0), ("b", 0))
        vbench(tmp_path, "export", model, "--out", f"{model}-vb")
        still = {"video_path": f"filtered_videos/{value}.mp4", "video_results": 0.9}
        scores = {"color": score(0.5, **{value: 0.5}), "temporal_flickering": [0.9, [still]]}
        write_scores(tmp_path / f"{model}-scores.json", **scores)
        words = [f"{model}-scores.json", "--export", f"{model}-vb", "--out", f"{model}.json"]
        done = vbench(tmp_path, "import", *words)
        assert done.returncode == 0, done.stderr
    done = run(tmp_path, "evaluate", "report", "one.json", "two.json")
    assert done.returncode == 0, done.stderr
    rows = read_results(tmp_path / "one.json").videos
    assert [(row["prompt"], row.get("VBench color")) for row in rows] == [("a", 0.5), ("b", None)]


def test_prompts_come_from_file_names_without_an_export(tmp_path):
    names = ("a dog-3-10", "a dog-3-9", "a cat")
    scores = {"color": score(0.5, **dict.fromkeys(names, 0.5))}
    scores["temporal_flickering"] = score(float("nan"), **dict.fromkeys(names, float("nan")))
    write_scores(tmp_path / "x_eval_results.json", **scores)
    done = vbench(tmp_path, "import", "x_eval_results.json", "--out", "r.json")
    assert done.returncode == 0
    found = read_results(tmp_path / "r.json")
    assert found.videos == [
        {"name": f"videos/{name}.mp4", "prompt": prompt, "VBench color": 0.5}
        for name, prompt in zip(names[::-1], ("a cat", "a dog-3", "a dog-3"), strict=True)
    ]
    flickering, color = found.metrics
    assert flickering.figure is None
    assert flickering.not_computed == "VBench returned a non-finite value."
    assert color.depends_on["version"] == "not stated"
    assert color.figure.interval is None
    assert ["same value" in note for note in color.figure.notes] == [False, True]


def edit_manifest(old: str, new: str):
    """Return a function that replaces the last occurrence of `old` in a folder's manifest."""

    def edit(folder: Path) -> None:
        manifest = folder / "manifest.jsonl"
        manifest.write_text(new.join(manifest.read_text("utf-8").rsplit(old, 1)))

    return edit


@pytest.mark.parametrize(
    ("spoil", "problem"),
    [
        (lambda mine: (mine / "manifest.jsonl").unlink(), "manifest.jsonl is missing or empty"),
        (lambda mine: (mine / "1.mp4").unlink(), "mine/1.mp4: "),
        (lambda mine: (mine / "0.mp4").write_text("no video"), "0.mp4: FFmpeg cannot read"),
        (lambda mine: write_clip(mine / "0.mp4", level=255), "mine/0.mp4 ... checksum"),
        (lambda mine: write_clip(mine / "0.mp4", frames=1), "0.mp4 is too short"),
        (edit_manifest('"b"', '"a"'), "0.mp4 ... 1.mp4 ... same prompt"),
        (edit_manifest('"f"', '"g"'), "0.mp4 ... 1.mp4 ... `model_hash`"),
        (edit_manifest('"seed": 1', '"seed": "one"'), "1.mp4 ... valid ... seed"),
        (edit_manifest('"fps": 8', '"fps": 8, "height": 64'), "different `height` values"),
        (edit_manifest('"fps": 8', '"fps": 9, "float32_retry": true'), "different `fps` values"),
        (edit_manifest("0.mp4", "0.gif"), "0.gif ... new folder"),
        (lambda mine: (mine.parent / "vb").mkdir(), "vb already exists"),
    ],
)
def test_bad_folder_prints_a_one_line_error(tmp_path, clip, spoil, problem):
    spoil(generate(tmp_path / "mine", clip, ("a", 1), ("b", 1)))
    done = vbench(tmp_path, "export", "mine", "--out", "vb")
    assert_one_line(done, 2, *problem.split(" ... "))
    assert not list(tmp_path.glob("vb/*"))


@pytest.fixture(scope="module")
def exported(tmp_path_factory, clip):
    """A folder with videos, their export, and VBench scores for one dimension."""
    folder = tmp_path_factory.mktemp("exported")
    generate(folder / "mine", clip, ("a", 1))
    vbench(folder, "export", "mine", "--out", "vb")
    write_scores(folder / "y.json", scene=score(1, **{"a-0": 1}))
    (folder / "export.json").write_text("{}")
    return folder


EXPORT = "export mine --out new --full-info x.json"
IMPORT = "import y.json x.json --export vb"


@pytest.mark.parametrize(
    ("words", "content", "problem"),
    [
        (EXPORT, "{}", "x.json ... VBench_full_info.json"),
        (EXPORT, "no JSON", "x.json, line 1: Invalid JSON"),
        (EXPORT, '[{"prompt_en": "a", "dimension": ["beauty"]}]', "'beauty' is not a VBench"),
        (EXPORT, '[{"prompt_en": "c", "dimension": ["color"]}]', "mine contains none of VBench's"),
        (IMPORT, "no JSON", "x.json, line 1: Invalid JSON"),
        (IMPORT, "[]", "x.json ... *_eval_results.json"),
        (IMPORT, "{}", "x.json ... *_eval_results.json"),
        (IMPORT, '{"i2v_subject": [1, []]}', "'i2v_subject' ... dimension"),
        (IMPORT, '{"color": 0.5}', "x.json: color ... [value, [videos]]"),
        (IMPORT, {"color": [1, [{"video_path": "a"}]]}, "x.json: color ... [value, [videos]]"),
        (IMPORT, '{"color": [0.5, []]}', "x.json ... no videos ... color"),
        (IMPORT, {"color": [1, 2 * score(1, a=1)[1]]}, "duplicate ... color ... 'videos/a.mp4'"),
        (IMPORT, {"scene": score(1, a=1)}, "x.json ... y.json ... scene"),
        (IMPORT, {"color": score(1, a=1)}, "videos/a.mp4 ... export.json"),
        ("import none.json", "", "none.json ... No such file"),
        ("import y.json --export none", "", "none/export.json cannot be read"),
        ("import y.json --export .", "", "export.json ... vbench export`"),
    ],
)
def test_bad_file_prints_a_one_line_error(exported, words, content, problem):
    text = content if isinstance(content, str) else json.dumps(content)
    (exported / "x.json").write_text(text)
    before = {*exported.iterdir()}
    assert_one_line(vbench(exported, *words.split()), 2, *problem.split(" ... "))
    assert {*exported.iterdir()} == before


@pytest.mark.parametrize(
    ("first", "common"),
    [
        ({"dtype": "float32", "float32_retry": True}, {"dtype": "float16", "seed": 0}),
        ({"seed": 1}, {"dtype": "float16"}),
    ],
)
def test_other_seeds_and_float32_retries_are_exported(tmp_path, clip, first, common):
    usual = {"dtype": "float16", "seed": 0}
    folder = generate(tmp_path / "mine", clip, ("a", 1), ("a", 2), settings=usual | first)
    edit_manifest(json.dumps(usual | first), json.dumps(usual))(folder)
    export = export_videos(folder, tmp_path / "vb")
    assert (len(export.videos), export.settings) == (2, common)
