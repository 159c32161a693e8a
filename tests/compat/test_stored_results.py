"""Results, benchmark folders and evaluation caches of earlier releases open next to new ones."""

import json
import shutil
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest

from helpers.program import assert_one_line
from helpers.stored_data import (
    add_model_with_variants,
    copy_files,
    former_colors,
    locate,
    read_frames,
    read_json,
    read_lines,
    read_times,
    run,
    succeed,
    unpack,
    write_json,
)
from helpers.variations import slow

FLICKERING = "temporal flickering"
BENCHMARK_SETTINGS = ("prompts_sha256", "real_videos")


def write_report(stored: Path, *files: object, out: str = "report") -> str:
    """Write a report, and return its Markdown version."""
    succeed(stored, "evaluate report", *files, "--out", out)
    return (stored / out / "report.md").read_text("utf-8")


def shows_frames(stored: Path) -> bool:
    """Return True if the latest report found the evaluated videos."""
    return "data:video/mp4" in (stored / "report/report.html").read_text("utf-8")


def list_rows(report: str) -> list[list[str]]:
    """Return the cells of each table row."""
    rows = (line for line in report.splitlines() if line.startswith("|"))
    return [[cell.strip() for cell in row.strip("|").split("|")] for row in rows]


def list_tested_metrics(report: str, one: str, other: str) -> list[str]:
    """Return the metrics with a paired test, whose rows name both subjects in one cell."""
    return [row[0] for row in list_rows(report) if one in row[1] and other in row[1]]


def read_metrics(results: Path) -> dict[str, Any]:
    """Return the computed metrics by name."""
    return {metric["name"]: metric for metric in read_json(results)["metrics"] if metric["figure"]}


def read_values(results: Path) -> dict[str, float]:
    return {name: metric["figure"]["value"] for name, metric in read_metrics(results).items()}


def copy_as_one_group(source: Path, target: Path) -> None:
    """Copy videos, and give all the same model and settings, so that they get one score."""
    manifest = shutil.copytree(source, target) / "manifest.jsonl"
    if manifest.exists():
        records = [json.loads(line) for line in read_lines(manifest)]
        shared = {key: records[0].get(key) for key in ("model", "model_hash", "settings")}
        manifest.write_text("".join(json.dumps(each | shared) + "\n" for each in records), "utf-8")


def read_benchmark_commands(stored: Path) -> list[str]:
    """Return the stored commands, with the model's own negative prompt that they once used."""
    lines = read_lines(stored / "benchmarks.txt")
    return [line.replace(" --out ", " --negative= --out ") for line in lines]


def find_results(folder: Path) -> Path:
    (file,) = folder.glob("*.json")
    return file


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "model", "scores"),
    [
        ("0.1", "runs/demo/final", "scores.json"),
        ("0.3", "runs/model/final", "sprites.json"),
        ("0.4", "runs/model/final", "sprites.json"),
        ("0.5", "runs/model/final", "toys.json"),
        ("0.6", "converted", "tiny.json"),
        ("0.29", "runs/full/final", "sprites.json"),
    ],
)
def test_synthetic_scores_go_into_cards_and_reports(release, model, scores, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    assert write_report(stored, scores)
    assert not shows_frames(stored)  # the scored videos were not kept
    tree = read_json(stored / scores)
    if tree["subjects"][0].get("settings", {}).pop("model_hash", None):  # of a built-in model
        assert_one_line(run(stored, f"card {model} --scores {scores}"), 2, "other weights")
        write_json(stored / scores, tree)
    succeed(stored, f"card {model} --scores {scores}")


@pytest.mark.parametrize(
    ("release", "patterns"),
    [
        # In format 1, `folder` is relative to the working directory instead of the file.
        ("0.3", "videos.json real.json protocol/*.json"),
        slow("0.4", "videos.json real.json vbench.json protocol/*.json"),
        slow("0.5", "videos.json one-prompt.json"),
        slow("0.6", "videos.json clips.json"),
        ("0.28", "videos.json"),
        ("0.29", "videos.json comparison/*.json"),
        ("0.30", "comparison/*.json"),
        ("0.31", "comparison/*.json"),
        slow("0.32", "videos.json comparison/fast-*-0.json"),
    ],
)
def test_report_finds_the_evaluated_videos(release, patterns, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    before = read_times(stored, *patterns.split())
    for file in before:
        assert write_report(stored, file)
        assert shows_frames(stored), file
    assert read_times(stored, *patterns.split()) == before


@pytest.mark.parametrize("command", ["evaluate report", "card model --scores"])
def test_results_of_a_newer_release_are_refused(command: str, tmp_path: Path) -> None:
    stored = unpack("0.28", tmp_path, "model", "videos.json")
    write_json(stored / "videos.json", read_json(stored / "videos.json") | {"format": 99})
    before = read_times(stored, "**/*")
    done = run(stored, command, "videos.json")
    assert_one_line(done, 2, "videos.json", "newer")
    assert "upgrade" in done.stderr.lower()
    assert read_times(stored, "**/*") == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "videos", "lengths"),
    [
        ("0.8", "videos", [8, 8]),  # with the pause of the GIF
        ("0.9", "videos", [8, 8]),  # without the pause of the MP4
        ("0.28", "outputs", [4, 4, 4]),
    ],
)
def test_same_metric_version_gives_the_same_value(release, videos, lengths, tmp_path) -> None:
    stored = unpack(release, tmp_path, videos, "videos.json")
    copy_as_one_group(stored / videos, stored / "again")
    with former_colors():
        succeed(stored, "evaluate videos again --out again.json")
    assert [row["frames"] for row in read_json(stored / "again.json")["videos"]] == lengths
    new = read_metrics(stored / "again.json")
    for name, metric in read_metrics(stored / "videos.json").items():
        if new[name]["depends_on"] == metric["depends_on"]:
            expected = pytest.approx(metric["figure"]["value"], rel=0.02, abs=1e-4)
            assert new[name]["figure"]["value"] == expected, name
    write_report(stored, "videos.json", "again.json")
    assert shows_frames(stored)


def test_results_of_other_frame_readers_are_not_tested_against_each_other(tmp_path: Path) -> None:
    """Neither file records its reader. Release 0.6 ignored the GIF's pause, and 0.8 restored it."""
    stored = unpack("0.8", tmp_path, "videos", "videos.json")
    earlier = locate("0.6", "earlier.json")
    report = write_report(stored, earlier, "videos.json")
    assert not list_tested_metrics(report, "earlier", "videos")
    write_json(stored / "copy.json", read_json(earlier) | {"subject": "copy"})
    control = write_report(stored, earlier, "copy.json")
    assert FLICKERING in list_tested_metrics(control, "earlier", "copy")


def test_flow_metrics_of_the_first_estimator_get_their_own_rows(tmp_path: Path) -> None:
    stored = unpack("0.8", tmp_path, "videos", "videos.json")
    rows = list_rows(write_report(stored, locate("0.6", "earlier.json"), "videos.json"))

    def count_rows(*values: str) -> int:
        return sum(all(value in " ".join(row) for value in values) for row in rows)

    assert count_rows("88.8", "89.96") == 1  # temporal flickering
    assert count_rows("1.576") == count_rows("1.343") == 1  # flow score
    assert count_rows("1.576", "1.343") == 0


@pytest.mark.slow
def test_cached_dino_features_are_reused(tmp_path: Path) -> None:
    stored = unpack("0.4", tmp_path)
    (dino,) = (stored / "features").iterdir()
    before = read_times(dino, "**/*")
    with former_colors():  # features are stored under the hash of their frames
        succeed(
            stored, "evaluate videos outputs --dino dino --feature-cache features --out new.json"
        )
    assert read_times(dino, "**/*") == before
    succeed(stored, "evaluate videos outputs --feature-cache flow --out flow.json")
    (flow,) = (stored / "flow").iterdir()
    assert {path.name for path in (stored / "features").iterdir()} == {dino.name, flow.name}
    old, new = (
        # Release 0.8 corrected the default flow estimator.
        {name: value for name, value in read_values(file).items() if "Lucas-Kanade" not in name}
        for file in (stored / "videos.json", stored / "new.json")
    )
    assert new == pytest.approx(old, rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "videos", "results", "options"),
    [
        ("0.10", "clips", "clips.json", "--frames 4 --fps 10 --resolution 32"),
        ("0.28", "outputs", "videos.json", ""),
        ("0.29", "outputs", "videos.json", ""),
    ],
)
def test_cached_flow_is_neither_rewritten_nor_stale(
    release, videos, results, options, tmp_path
) -> None:
    stored = unpack(release, tmp_path, videos, results, "features")
    copy_as_one_group(stored / videos, stored / "again")
    before = read_times(stored, "features/**/*.npy")
    succeed(stored, f"evaluate videos again {options} --out fresh.json")
    succeed(stored, f"evaluate videos again {options} --feature-cache features --out cached.json")
    expected = pytest.approx(read_values(stored / "fresh.json"), rel=0.02, abs=1e-4)
    assert read_values(stored / "cached.json") == expected
    assert before.items() <= read_times(stored, "features/**/*.npy").items()
    old, fresh = read_metrics(stored / results), read_metrics(stored / "fresh.json")
    if all(old[name]["depends_on"] == fresh[name]["depends_on"] for name in old):
        assert len(list((stored / "features").iterdir())) == 1  # the estimator has the same key
    write_report(stored, results, "cached.json")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.29", "0.30", "0.31"])
def test_comparison_is_repeated_without_generating_a_video(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    out = stored / "comparison"
    videos = read_times(out, "*/*.mp4", "*/manifest.jsonl")
    scores = {file: read_values(file) for file in out.glob("*.json")}
    contents = {file.name: file.read_bytes() for file in scores}
    succeed(stored, *(line for line in read_lines(stored / "scoring.txt") if "compare" in line))
    assert read_times(out, "*/*.mp4", "*/manifest.jsonl") == videos
    assert sorted(out.glob("*.json")) == sorted(scores)
    for file, values in scores.items():
        found = read_values(file)
        # 0.29 lacked the metric, but stored the run's clips. The pruned step 3 is not scored.
        if release == "0.29" and file.stem != "step-3":
            assert -1 <= found.pop("motion similarity") <= 1
        assert found.keys() == values.keys()
        assert found[FLICKERING] == pytest.approx(values[FLICKERING], rel=0.02), file
    # The scores of the former flow estimator are kept, and the report is recognized as unedited.
    kept = {file.name: file.read_bytes() for file in out.glob(".changed/*/*")}
    replaced = {file.name for file in scores if file.read_bytes() != contents[file.name]}
    assert "base.json" in replaced
    assert kept == {name: contents[name] for name in replaced}


@pytest.mark.slow
def test_unchanged_mixed_folder_gets_a_column_for_each_group(tmp_path: Path) -> None:
    stored = unpack("0.28", tmp_path, "outputs", "videos.json")
    succeed(stored, "evaluate videos outputs --out scores")
    columns = [read_json(file)["videos"] for file in stored.glob("scores/*.json")]
    assert len(columns) > 1
    expected = [row["name"] for row in read_json(stored / "videos.json")["videos"]]
    assert sorted(row["name"] for rows in columns for row in rows) == sorted(expected)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.3", "0.4"])
def test_trial_of_a_benchmark_is_continued(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    command = "evaluate mine.yaml --model runs/model/final --out protocol"
    assert run(stored, command).returncode == 2  # the stored video has an earlier encoding
    for options, videos in (("max_prompts=1", 1), ("--overwrite", 2)):
        succeed(stored, f"{command} {options}")
        assert len(list(stored.glob("protocol/*/*.mp4"))) == videos


@pytest.mark.slow
def test_benchmarks_reuse_their_videos_and_evalcrafter_gets_its_file_names(tmp_path) -> None:
    stored = unpack("0.9", tmp_path)
    (numbered,) = stored.glob("evalcrafter/*-numbered")
    expected = {name: (numbered / name).read_bytes() for name in ("0000.mp4", "0001.mp4")}
    shutil.rmtree(numbered)
    for command in read_benchmark_commands(stored):
        out = stored / command.split()[-1]
        write_report(stored, find_results(out))
        before = read_times(out, "*/*-0.mp4")
        succeed(stored, command)
        assert read_times(out, "*/*-0.mp4") == before, command
    assert {name: (numbered / name).read_bytes() for name in expected} == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["msr-vtt", "webvid-10m"])
def test_benchmark_keeps_its_videos_but_adds_none_in_another_encoding(
    name: str, tmp_path: Path
) -> None:
    stored = unpack("0.10", tmp_path)
    out = stored / name
    write_report(stored, find_results(out))
    old = read_json(find_results(out))["settings"]
    find_results(out).unlink()
    lost, kept = sorted(out.glob("*/*.mp4"))
    (command,) = (line for line in read_benchmark_commands(stored) if name in line)
    times = read_times(out, "*/*.mp4")
    succeed(stored, command)
    assert read_times(out, "*/*.mp4") == times
    reused = read_json(find_results(out))["settings"]
    assert reused["encoding"] == reused["generation"]["encoding"] == "h264-qp8-bt601"
    find_results(out).unlink()
    frames = read_frames(lost)
    lost.unlink()
    refused = run(stored, command)
    assert (refused.returncode, "--overwrite" in refused.stderr) == (2, True)
    assert sorted(out.glob("*/*.mp4")) == [kept]
    succeed(stored, f"{command} --overwrite")
    assert np.abs(read_frames(lost) - frames).mean() < 3
    with av.open(str(lost)) as video:
        assert video.streams.video[0].codec_context.colorspace == 6  # BT.601
    new = read_json(find_results(out))["settings"]
    assert [new[key] for key in BENCHMARK_SETTINGS] == [old[key] for key in BENCHMARK_SETTINGS]


@pytest.mark.slow
def test_benchmark_finds_its_videos_under_the_fingerprint_of_the_model(tmp_path: Path) -> None:
    stored = unpack("0.11", tmp_path)
    add_model_with_variants(stored)
    write_report(stored, find_results(stored / "msr-vtt"))
    old = read_json(find_results(stored / "msr-vtt"))["settings"]
    for command in read_benchmark_commands(stored):
        out = stored / command.split()[-1]
        kept = read_times(out, "*/*.mp4")
        if len(kept) < 2:  # the folder is found, and has another encoding
            assert run(stored, command).returncode == 2
        succeed(stored, command + " --overwrite" * (len(kept) < 2))
        videos = read_times(out, "*/*.mp4")
        assert len(videos) == 2
        assert kept.keys() <= videos.keys()
        assert len(kept) < 2 or kept == videos
        for video in videos.keys() - kept.keys():
            expected = read_frames(stored / "expected" / video.relative_to(stored))
            assert np.abs(read_frames(video) - expected).mean() < 1.5
        for file in out.glob("*.json"):  # the scores of the former flow estimator stay
            new = read_json(file)["settings"]
            assert all(new[key] == old[key] for key in BENCHMARK_SETTINGS)


@pytest.mark.slow
def test_benchmark_of_a_renamed_model_reuses_its_videos_and_intervals(tmp_path: Path) -> None:
    stored = unpack("0.12", tmp_path, "model", "classes", "classes.csv", "classes.yaml")
    out = stored / "classes"
    assert write_report(stored, find_results(out))
    old, videos = read_metrics(find_results(out)), read_times(out, "*/*.mp4")
    find_results(out).unlink()
    (stored / "model").rename(stored / "renamed")
    succeed(stored, "evaluate classes.yaml --model renamed --out classes")
    assert read_times(out, "*/*.mp4") == videos
    new = read_metrics(find_results(out))
    for name in (FLICKERING, *(name for name in old if "Lucas-Kanade" not in name)):
        found, expected = new[name]["figure"], old[name]["figure"]
        assert np.isclose(found["value"], expected["value"], rtol=1e-2), name
        assert np.isclose(np.ptp(found["interval"]), np.ptp(expected["interval"]), rtol=0.05), name


@pytest.mark.slow
def test_vbench_scores_are_imported_for_an_early_export(tmp_path: Path) -> None:
    scores = "for-vbench/evaluation_results/results_1_eval_results.json"
    done = succeed(unpack("0.4", tmp_path), f"evaluate vbench import {scores} --export for-vbench")
    assert "motion smoothness" in done.stdout


def test_vbench_export_keeps_its_settings_and_family(tmp_path: Path) -> None:
    stored = copy_files("0.21", tmp_path, "export.json")
    generation = read_json(locate("0.21", "generation.json"))
    videos = [{"video_path": "videos/a dog runs-0.mp4", "video_results": 0.9}]
    write_json(stored / "scores.json", {"motion_smoothness": [0.9, videos]})
    succeed(stored, "evaluate vbench import scores.json --export . --out new.json")
    settings = read_json(stored / "new.json")["settings"]
    assert settings["generation"].items() >= generation.items()
    assert settings["family"] == "DEMO"


def test_report_names_the_generation_settings_that_differ(tmp_path: Path) -> None:
    stored = copy_files("0.21", tmp_path)
    results, video, defaults = (
        read_json(locate("0.21", f"{name}.json")) for name in ("results", "video", "generation")
    )

    def compare(*columns: tuple[dict, dict]) -> str:
        """Report two results, each with its own generation settings and other settings."""
        for number, (changes, settings) in enumerate(columns):
            generation = defaults | changes
            for key in settings.get("mixed_settings", ()):
                generation.pop(key, None)
            column = {
                "subject": f"folder{number}",
                "settings": results["settings"] | {"generation": generation} | settings,
                "videos": [video | {"sha256": f"{number}" * 64, FLICKERING: 98.1}],
            }
            write_json(stored / f"{number}.json", results | column)
        return write_report(stored, "0.json", "1.json")

    blurry, wan = {"negative_prompt": "blurry"}, {"family": "Wan or LTX"}
    assert "blurry" in compare((blurry, {}), ({}, {}))
    assert "blurry" not in compare((blurry, {}), (blurry, {}))
    mixed = {"mixed_settings": ["negative_prompt"]}
    columns = (({}, mixed | {"default_negative_prompt": text}) for text in ("", "blurry"))
    assert "blurry" in compare(*columns)
    quantized = {"transformer": "quantized.gguf", "transformer_hash": "0123456789abcdef"}
    assert "quantized" in compare((quantized, wan), ({}, wan))
    assert "quantized" not in compare((quantized, wan), ({}, {}))
    assert "quantized" not in compare(
        (quantized, wan), ({}, wan | {"mixed_settings": [*quantized]})
    )


@pytest.mark.parametrize("change", ["none", "line endings", "text"])
def test_report_is_backed_up_only_if_it_was_edited(change: str, tmp_path: Path) -> None:
    stored = copy_files("0.24", tmp_path, "results.json", "report")
    write_json(stored / "results.json", read_json(stored / "results.json") | {"subject": "second"})
    file = stored / "report/report.md"
    content = {
        "none": file.read_bytes(),
        "line endings": file.read_bytes().replace(b"\n", b"\r\n"),
        "text": file.read_bytes() + b"\nMy own conclusion.\n",
    }[change]
    file.write_bytes(content)
    assert "second" in write_report(stored, "results.json")
    root = stored / "report/.changed"
    backups = {path.relative_to(root).as_posix(): path.read_bytes() for path in root.glob("*/*")}
    assert backups == ({"1/report.md": content} if change == "text" else {})


def test_report_shows_the_note_about_a_mixed_folder(tmp_path: Path) -> None:
    stored = copy_files("0.24", tmp_path, "results.json", "notes.json")
    results = read_json(stored / "results.json") | read_json(stored / "notes.json")
    write_json(stored / "results.json", results)
    assert "1-a-frog-falls-0.mp4" in write_report(stored, "results.json")  # only in the note


def test_flow_scores_of_two_estimator_versions_get_their_own_rows(tmp_path: Path) -> None:
    earlier = unpack("0.31", tmp_path, "comparison") / "comparison/base.json"
    stored = unpack("0.32", tmp_path, "comparison")
    report = write_report(stored, earlier, "comparison/fast-training-seed-0.json")
    rows = [row for row in list_rows(report) if row[0].startswith("flow score")]
    assert [row[2:4] for row in rows] == [["0", "-"], ["-", "0"]], report


def test_labeled_comparison_is_repeated_without_generating_a_video(tmp_path: Path) -> None:
    stored = unpack("0.32", tmp_path)
    out = stored / "comparison"
    videos = read_times(out, "*/*.mp4", "*/manifest.jsonl")
    scores = {file: read_values(file) for file in out.glob("*.json")}
    contents = {file.name: file.read_bytes() for file in scores}
    (out / "report.md").unlink()
    succeed(stored, read_lines(stored / "scoring.txt")[0])
    assert read_times(out, "*/*.mp4", "*/manifest.jsonl") == videos
    assert sorted(out.glob("*.json")) == sorted(scores)
    for file, values in scores.items():
        assert read_values(file) == pytest.approx(values, rel=0.02), file
    assert FLICKERING in list_tested_metrics((out / "report.md").read_text("utf-8"), "slow", "fast")
    # The scores of the former flow estimator are kept.
    assert {file.name: file.read_bytes() for file in out.glob(".changed/*/*")} == contents


@pytest.mark.slow
def test_comparison_reads_the_step_of_a_model_from_its_export_record(tmp_path: Path) -> None:
    stored = unpack("0.32", tmp_path, "model", "runs/full/final")  # no other record of the step
    succeed(stored, "compare dog --steps 1 --frames 4 --run runs/full --model model --out new")
    assert "final (step 2)" in (stored / "new/report.md").read_text("utf-8")
