"""End-to-end tests of the CLI, using real files and, where necessary, real processes."""

import io
import json
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.cli import app, escape_unencodable_output, main
from demo_t2v.core.launch import get_world_size
from demo_t2v.data.video import read_video
from demo_t2v.inference.outputs import MANIFEST, read_manifest
from demo_t2v.inference.runner import Runner
from helpers import in_process
from helpers.processes import started
from helpers.program import COMMAND, ENVIRONMENT, PYTHON, TIMEOUT, assert_one_line, messages
from helpers.program import run as run_process
from helpers.systems import link_or_copy, needs_posix, needs_signals


def succeed(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return done


def python(folder: Path, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
    streams = {"capture_output": True, "text": True}
    return subprocess.run([PYTHON, *words], cwd=folder, env=ENVIRONMENT, **streams, **options)


@pytest.fixture(scope="module")
def workdir(tmp_path_factory: pytest.TempPathFactory, flat_folder: Path) -> Path:
    """A folder with a model, a prompt file, and a config that refers to both."""
    folder = tmp_path_factory.mktemp("cli")
    link_or_copy(folder / "model", flat_folder)
    (folder / "two.csv").write_text("id,prompt\n3,a fish falls, in the snow\nx,a car falls\n")
    (folder / "run.yaml").write_text(
        "pretrained: model\nout: made\nddim_timesteps: 2\nfps: 5\n"
        "infer_dataset:\n  csv_path: two.csv\n  repeat_times: 2\n"
    )
    return folder


@pytest.fixture(scope="module")
def first(workdir: Path) -> subprocess.CompletedProcess[str]:
    """The result of generating two videos for each of two prompts."""
    return run_process(workdir, "generate", "--config", "run.yaml", "--json", "batch_size=3")


NAMES = ["3-a-fish-falls-in-the-snow-0.mp4", "3-a-fish-falls-in-the-snow-1.mp4"]
NAMES += ["x-a-car-falls-0.mp4", "x-a-car-falls-1.mp4"]


def test_first_run_reports_and_records_all_videos(
    workdir: Path, first: subprocess.CompletedProcess[str]
) -> None:
    assert first.returncode == 0, first.stderr
    report = json.loads(first.stdout)
    assert list(report) == ["model", "videos", "skipped", "failed"]
    assert (report["model"], report["skipped"], report["failed"]) == ("model", 0, 0)
    assert [video["file"] for video in report["videos"]] == [f"made/{name}" for name in NAMES]
    for video in report["videos"]:
        assert list(video) == ["id", "prompt", "repeat", "seed", "file", "seconds"]
        frames, fps = read_video(workdir / video["file"])
        assert frames.shape == (4, 32, 32, 3)
        assert fps == 5
    assert report["videos"][0]["prompt"] == "a fish falls, in the snow"
    assert [video["repeat"] for video in report["videos"]] == [0, 1, 0, 1]
    assert sorted(os.listdir(workdir / "made")) == sorted([*NAMES, MANIFEST])
    entries = [
        json.loads(line) for line in (workdir / "made" / MANIFEST).read_text("utf-8").splitlines()
    ]
    assert [entry["file"] for entry in entries] == NAMES
    assert [entry["seed"] for entry in entries] == [video["seed"] for video in report["videos"]]
    assert entries[0]["settings"]["num_inference_steps"] == 2
    assert entries[0]["settings"]["height"] == 32  # the model's default
    assert entries[0]["settings"]["dtype"] in ("float32", "float16")
    events = [json.loads(line) for line in first.stderr.splitlines()]
    assert [event["file"] for event in events if event["event"] == "made"] == NAMES
    progress = [event for event in events if event["event"] == "progress"]
    assert progress[0]["made"] == 0  # the first event follows the first step
    assert {event["videos"] for event in progress} == {4}
    assert all(event["per_minute"] > 0 <= event["seconds_left"] for event in progress)


def test_finished_run_does_not_import_torch(workdir: Path) -> None:
    words = ("generate", "a car", "--model", "model", "--steps", 1, "--out", "all-finished")
    assert "peak memory" in succeed(workdir, *words).stderr
    # The fork server has already imported torch, so this needs a new interpreter.
    command = (sys.executable, "-X", "importtime", "-m", "demo_t2v")
    done = run_process(workdir, *words, command=command)
    assert done.returncode == 0, done.stderr
    assert "0 generated, 1 already existed" in done.stderr
    modules = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert modules & {"typer", "torch"} == {"typer"}


@pytest.mark.usefixtures("first")
def test_second_run_generates_only_missing_videos(workdir: Path) -> None:
    made = workdir / "made"
    before = {name: (made / name).stat().st_mtime_ns for name in NAMES}
    done = succeed(workdir, "generate", "--config", "run.yaml", "--json")
    assert json.loads(done.stdout) == {"model": "model", "videos": [], "skipped": 4, "failed": 0}
    content = (made / NAMES[2]).read_bytes()
    (made / NAMES[2]).unlink()
    done = succeed(workdir, "generate", "--config", "run.yaml")
    assert done.stdout == f"made/{NAMES[2]}\n"
    assert "1 generated, 3 already existed" in done.stderr
    after = {name: (made / name).stat().st_mtime_ns for name in NAMES}
    assert [name for name in NAMES if before[name] != after[name]] == [NAMES[2]]
    assert (made / NAMES[2]).read_bytes() == content  # even though it was in a different batch


def test_options_and_overrides(workdir: Path) -> None:
    done = succeed(
        *(workdir, "generate", "x = y, a car beside two.csv", "--model", "model", "-o", "one"),
        *("--format", "webm", "format=gif", "--steps", "1", "--frames", "3", "--fps", "4"),
        *("--height", "64", "--negative", "blur", "--json", "--device", "cpu"),
        *("--cache", "none"),
    )
    (video,) = json.loads(done.stdout)["videos"]
    assert video["prompt"] == "x = y, a car beside two.csv"
    assert video["file"] == "one/1-x-y-a-car-beside-two-csv-0.gif"
    frames, fps = read_video(workdir / video["file"])
    assert frames.shape == (3, 64, 32, 3)
    assert fps == 4
    assert messages(done.stderr) == []
    (entry,) = read_manifest(workdir / "one").values()
    assert entry["settings"]["negative_prompt"] == "blur"


def test_json_mode_reports_messages_as_events(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers prompts on stdin with a duplicate id and a long prompt, plus a memory limit."""
    words = ("generate", "--prompts", "-", "--model", "model", "--out", "piped", "--json")
    few = ("--steps", "1", "--frames", "2", "--device", "cpu", "--max-memory", "8GB")
    prompts = f"id,prompt\nx,a fish, at night\nx,{'a car falls ' * 40}\n\n"
    done = python(workdir, "-m", "demo_t2v", *words, *few, input=prompts)
    assert done.returncode == 0, done.stderr
    files = [video["file"] for video in json.loads(done.stdout)["videos"]]
    assert files[0] == "piped/x-a-fish-at-night-0.mp4"
    assert files[1].startswith("piped/x-2-a-car-falls-a-car-falls")
    events = [json.loads(line) for line in done.stderr.splitlines()]
    assert {event["event"] for event in events} == {"message", "progress", "made"}
    repeated, memory, cut = [event["text"] for event in events if event["event"] == "message"]
    assert re.match("standard input, row 2 .*x-2", repeated)
    assert memory.startswith("Memory plan for float32 on cpu")
    assert re.match(
        r"Truncated a prompt longer than \d+ tokens\. Dropped text: '.{60,76} \.\.\.'$", cut
    )
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    done = in_process.run(workdir, *words)
    assert_one_line(done, 2, "standard input", "processes")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--frob"], "No such option: --frob"),
        (["a car", "--out", "x", "width=no"], "width"),
    ],
)
def test_json_mode_reports_errors_as_events(workdir: Path, words: list[str], text: str) -> None:
    done = run_process(workdir, "generate", "--json", *words)
    assert done.returncode == 2
    assert done.stdout == ""
    events = [json.loads(line) for line in done.stderr.splitlines()]
    assert {event["event"] for event in events} <= {"error", "message"}
    assert any(text in event["text"] for event in events)


def test_json_mode_reports_a_failed_video_as_an_event(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    denoise = Runner.denoise

    def fail_for_the_car(runner: Runner, jobs: Any, *arguments: Any, **options: Any) -> Any:
        if any(job.prompt == "a car falls" for job in jobs):
            raise RuntimeError("Denoising\nfailed.")
        return denoise(runner, jobs, *arguments, **options)

    monkeypatch.setattr(Runner, "denoise", fail_for_the_car)
    words = ("--prompts", "two.csv", "--model", "model", "--steps", 1, "--out", "one-failure")
    done = in_process.run(workdir, "generate", *words, "--json")
    assert done.returncode == 1, done.stderr
    events = [json.loads(line) for line in done.stderr.splitlines() if line.startswith("{")]
    (failed,) = (event for event in events if event["event"] == "failed")
    expected = {"id": "x", "repeat": 0, "prompt": "a car falls", "reason": "Denoising failed."}
    assert {key: failed[key] for key in expected} == expected
    assert [event["id"] for event in events if event["event"] == "made"] == ["3"]
    assert json.loads(done.stdout)["failed"] == 1


def test_events_can_be_redirected_to_a_file(tmp_path: Path) -> None:
    command = [PYTHON, "-m", "demo_t2v", "generate", "--json", "--prompts", "none.csv"]
    with (tmp_path / "events.jsonl").open("w") as events:
        done = subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT, stderr=events)
    assert done.returncode == 2
    event = json.loads((tmp_path / "events.jsonl").read_text("utf-8"))
    assert event["event"] == "error"
    assert "Cannot read prompts from none.csv" in event["text"]


def test_every_line_on_stderr_becomes_an_event(tmp_path: Path) -> None:
    """Covers Python warnings, logging, C libraries, subprocesses and progress bars."""
    code = """if True:
        import logging, os, subprocess, sys, warnings
        from demo_t2v.cli.events import convert_stderr_to_json
        warnings.simplefilter("always")
        with convert_stderr_to_json():
            print('{"event": "made", "id": 1}', file=sys.stderr)
            print('{"half', file=sys.stderr)
            logging.warning("from logging")
            warnings.warn("from Python")
            os.write(2, "from C, \u00e9\\n\\n".encode() + b"\\xff x\\n")
            subprocess.run([sys.executable, "-c", "raise SystemExit('from a process')"])
            os.write(2, b"50%\\r100%\\n")
            os.write(2, b"demo-t2v: an error")
        print("plain again", file=sys.stderr)
        """
    *lines, last = python(tmp_path, "-c", code).stderr.splitlines()
    assert last == "plain again"
    events = [json.loads(line) for line in lines]
    assert events[0] == {"event": "made", "id": 1}
    assert events[-1] == {"event": "error", "text": "an error"}
    texts = [event["text"] for event in events[1:-1]]
    assert texts[:2] == ['{"half', "WARNING:root:from logging"]
    assert "UserWarning: from Python" in texts[2]
    assert texts[-5:] == ["from C, \u00e9", "\ufffd x", "from a process", "50%", "100%"]


@needs_posix("file size limits")
@pytest.mark.usefixtures("first")
def test_full_disk_leaves_existing_videos_intact(workdir: Path) -> None:
    """Like a full disk, a file size limit makes a write fail partway through."""
    full = workdir / "full"
    shutil.copytree(workdir / "made", full)
    size = (full / NAMES[1]).stat().st_size // 2
    for name in NAMES[1:3]:
        (full / name).unlink()
    program = f"""if True:
        import resource
        from demo_t2v.cli import app
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, ({size}, limits[1]))
        try:
            app("generate --config run.yaml --out full --json".split())
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        """
    done = python(workdir, "-c", program)
    assert_one_line(done, 1, f"full/{NAMES[1]}: File too large")
    assert json.loads(done.stdout) == {"model": "model", "videos": [], "skipped": 2, "failed": 2}
    assert sorted(os.listdir(full)) == sorted([NAMES[0], NAMES[3], MANIFEST])
    for name in (NAMES[0], NAMES[3]):
        assert (full / name).read_bytes() == (workdir / "made" / name).read_bytes()


@needs_posix("pipes and deleted directories")
def test_generation_continues_when_stderr_is_closed(workdir: Path) -> None:
    """Covers `--json 2>&-`, and `--json 2>&1 | head -1` with FORCE_COLOR set."""
    closed = """if True:
        import os, sys
        from demo_t2v.cli import main
        os.close(2)
        sys.stderr = sys.__stderr__ = None  # as when Python starts without stderr
        main()
        """
    words = ("generate", "--config", "run.yaml", "--json", "--out")
    done = python(workdir, "-c", closed, *words, "unheard")
    assert (len(json.loads(done.stdout)["videos"]), done.stderr) == (4, "")
    program = shlex.join([*COMMAND, *words, "headed", "--batch-size", "1"])
    with_color = ENVIRONMENT | {"FORCE_COLOR": "1"}
    line = subprocess.check_output(
        f"{program} 2>&1 | head -1", shell=True, cwd=workdir, env=with_color
    )
    assert json.loads(line)["event"] in ("message", "progress")
    assert len(read_manifest(workdir / "headed")) == 4


@needs_posix("pseudo-terminals")
def test_interactive_mode(workdir: Path) -> None:
    """Options carry over, errors do not end the loop, and changed settings label the files."""
    lines = (
        "--steps 1",
        "it's a car --seed 3",
        "steps=2",
        "a fish --steps 0",
        "--help",
        "Help",
        "'a fish'",
    )
    terminal, end = os.openpty()
    command = [*COMMAND, "generate", "--model", "model", "--out", "asked", "--frames", "2"]
    with started(
        command, cwd=workdir, env=ENVIRONMENT, stdin=end, stdout=end, stderr=end
    ) as process:
        os.close(end)
        shown = b""
        for line in (*lines, ""):
            os.write(terminal, f"{line}\n".encode())
        with suppress(OSError):  # the CLI closed the terminal
            # The timeout prevents a hang if the empty line does not end the loop.
            while select.select([terminal], [], [], 300)[0] and (text := os.read(terminal, 10_000)):
                shown += text
        assert process.wait(60) == 0, shown
    os.close(terminal)
    assert b"--steps: Input should be greater than" in shown
    assert b"Repeat the last prompt with other options" in shown
    entries = read_manifest(workdir / "asked")
    steps = {name: entry["settings"]["num_inference_steps"] for name, entry in entries.items()}
    assert steps == {
        "1-steps-1-it-s-a-car-0.mp4": 1,
        "1-steps-2-it-s-a-car-0.mp4": 2,
        "1-steps-2-a-fish-0.mp4": 2,
    }
    assert [entry["settings"]["seed"] for entry in entries.values()] == [3, 3, 3]


def test_closed_stdout_exits_quietly(tmp_path: Path) -> None:
    """`demo-t2v ... | head` exits without a message."""
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write) as closed:
        command = [PYTHON, "-m", "demo_t2v", "info", "--json"]
        done = subprocess.run(
            command, cwd=tmp_path, env=ENVIRONMENT, stdout=closed, stderr=subprocess.PIPE
        )
    assert (done.returncode, done.stderr) == (1, b"")


@needs_signals
def test_ctrl_c_keeps_finished_videos(workdir: Path) -> None:
    manifest = workdir / "stopped" / MANIFEST
    words = ("generate", "a car", "--config", "run.yaml", "--out", "stopped", "--repeat", "500")
    with started(
        [*COMMAND, *words, "--batch-size", "1", "--json"],
        cwd=workdir,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        # Once the second video is written, the first is certain to be in the report.
        while not manifest.exists() or manifest.read_text("utf-8").count("\n") < 2:
            assert process.poll() is None, process.communicate()
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)
        stdout, stderr = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 130, stderr
    assert messages(stderr) == ["demo-t2v: stopped"]
    report = json.loads(stdout)
    assert 1 <= len(report["videos"]) < 500
    assert len(report["videos"]) + report["failed"] == 500
    left = {path.name for path in manifest.parent.iterdir()} - {MANIFEST}
    assert {Path(video["file"]).name for video in report["videos"]} <= left
    for name in left:  # only complete videos, no temporary files
        assert len(read_video(manifest.parent / name)[0]) == 4


@needs_posix("pipes and deleted directories")
def test_deleted_working_directory_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with pytest.raises(SystemExit) as end:
        app(["generate", "a car", "--out", str(tmp_path)])
    assert end.value.code == 2
    assert "The current directory no longer exists." in capsys.readouterr().err


def test_unencodable_characters_are_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(raw, "cp1252", write_through=True))
    escape_unencodable_output()
    with pytest.raises(SystemExit) as end:
        app(["info", "--model", "\u5317\udcff"])
    assert end.value.code == 2
    assert raw.getvalue().startswith(b"demo-t2v: The model '\\u5317\\udcff' was not found")


def test_world_size_is_ignored_without_a_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert get_world_size() == 1


def test_openmp_spin_count_is_limited_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    """A spin count or wait policy set by the user takes precedence."""
    monkeypatch.setattr("demo_t2v.cli.app", lambda **_: sys.exit())
    for given, spins in (({}, "2000"), ({"GOMP_SPINCOUNT": "7"}, "7")):
        monkeypatch.setattr(os, "environ", dict(given))
        with pytest.raises(SystemExit):
            main()
        assert os.environ == {"GOMP_SPINCOUNT": spins}
    monkeypatch.setattr(os, "environ", {"OMP_WAIT_POLICY": "active"})
    with pytest.raises(SystemExit):
        main()
    assert "GOMP_SPINCOUNT" not in os.environ
