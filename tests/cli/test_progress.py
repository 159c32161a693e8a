"""Tests that the terminal names what a command is waiting for."""

import multiprocessing
import re
import sys
import threading
import time
from contextlib import redirect_stderr
from importlib import import_module
from io import StringIO
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from rich.progress import Progress
from tqdm import trange

from demo_t2v.cli import app
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.reporting import show_progress
from demo_t2v.core.progress import report_download, report_phase
from helpers.published_layout import BASE, DEMO, write_published
from helpers.systems import needs_posix

pytestmark = needs_posix("terminal escape sequences")
ERASE = "\r\x1b[2K"
TRAINING = """
task: denoiser
log_dir: run
train_dataset: {type: sprites, clips: 2}
num_steps: 2
save_ckp_interval: 1
num_frames: 2
batch_size: 1
lr: 1.0e-4
regularization_weight: 0
text_motion_weight: 0
num_inference_steps: 1
tensorboard: off
preview_prompts: [a frog falls]
"""


class Terminal(StringIO):
    def isatty(self):
        return True

    @property
    def text(self):
        return re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", self.getvalue())


@pytest.fixture(autouse=True)
def _environment(monkeypatch, tmp_path):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def run_in_terminal(*words):
    """Return a command's output. Every step is drawn, even if it ends between two refreshes."""
    update = Progress.update

    def update_and_draw(self, task, **fields):
        update(self, task, refresh="completed" in fields, **fields)

    with (
        patch.object(Progress, "update", update_and_draw),
        redirect_stderr(Terminal()) as terminal,
        pytest.raises(SystemExit) as end,
    ):
        app([str(word) for word in words])
    assert end.value.code == 0, terminal.text
    return terminal.text


def list_rows(bar):
    return [task.description for task in bar.bar.tasks if task.visible]


@pytest.mark.parametrize(("total", "rows"), [(None, ["inner"]), (5, ["bar", "inner"])])
def test_a_phase_replaces_only_rows_without_a_total(total, rows):
    with progress_bar("bar", total) as bar:
        with report_phase("outer"), report_phase("inner"):
            assert list_rows(bar) == rows
        with pytest.raises(KeyError), report_phase("failing"):
            raise KeyError
        assert list_rows(bar) == ["bar"]


def test_a_notebook_gets_a_single_row(monkeypatch):
    monkeypatch.setenv("TERM", "xterm-color")
    with progress_bar("bar", 5) as bar, report_phase("outer", 2), report_phase("inner"):
        assert list_rows(bar) == ["inner"]


def test_a_large_batch_fits_80_columns_with_room_for_ctrl_c(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    config = SimpleNamespace(num_inference_steps=50, engine="torch", compile=False)
    work = SimpleNamespace(missing=range(4730), config=config)
    with redirect_stderr(Terminal()) as terminal, show_progress(work) as observer:
        observer.began -= 10_000
        observer.progress(SimpleNamespace(steps=123_456, made=2467, failed=2))
        with report_phase("decoding and saving"):
            assert "2 failed" in terminal.text
    assert "…" not in terminal.text
    assert max(map(len, terminal.text.splitlines())) == 78


def test_slow_steps_have_a_time_estimate():
    with progress_bar("bar", 5) as bar:
        for step in (1, 2):
            bar.bar.get_time = lambda step=step: 100.0 * step
            bar.advance()
        assert bar.bar.tasks[0].time_remaining == 300


def test_long_warnings_stay_on_one_line():
    line = " ".join(["word"] * 50)
    with redirect_stderr(Terminal()) as terminal, progress_bar("bar", None):
        print(line, file=sys.stderr)
    assert line in terminal.text


@pytest.mark.parametrize("text", ["[train] in [/data] :dog:", "50%\r", "\x1b[1ma\tb\x1b[0m"])
def test_an_unfinished_line_stays_as_written(text):
    with redirect_stderr(Terminal()) as terminal, progress_bar("bar", None) as bar:
        print(text, end="", file=sys.stderr, flush=True)
        bar.bar.refresh()
        bar.print_line("record")
    assert f"{ERASE}{text}\n" in terminal.getvalue()
    assert f"record\n{ERASE}bar" in terminal.getvalue()


@pytest.mark.parametrize("leave", [False, True])
def test_another_bar_takes_one_row_and_then_ours_returns(leave):
    with redirect_stderr(Terminal()) as terminal, progress_bar("training", None) as bar:
        for _ in trange(9, desc="indexing", mininterval=0, leave=leave):
            bar.bar.refresh()
    _, *during, after = terminal.text.split("indexing")
    assert terminal.text.count("\n") == leave
    assert "training" not in "".join(during)
    assert "training" in after


def test_a_stream_kept_from_an_earlier_bar_erases_the_current_bar():
    with redirect_stderr(Terminal()) as terminal:
        with progress_bar("starting", None):
            kept = sys.stderr
        with progress_bar("training", 5):
            print("a warning", file=kept)
    assert f"{ERASE}a warning\n" in terminal.getvalue()


def test_a_record_erases_the_bar_on_a_windows_console(monkeypatch):
    terminal = Terminal()
    # On Windows, Typer writes to the console's handle instead of `sys.stderr`.
    monkeypatch.setattr("typer.echo", lambda line, **_: terminal.write(f"{line}\n"))
    with redirect_stderr(terminal), progress_bar("bar", None) as bar:
        bar.print_line("record")
    assert f"{ERASE}record\n" in terminal.getvalue()


def test_records_break_between_words_only_in_a_terminal():
    line = " ".join(["0.123456"] * 20)
    for stream, lengths in ((Terminal(), [13, 7]), (StringIO(), [20])):
        with redirect_stderr(stream), progress_bar("bar", None) as bar:
            bar.print_line(line, wrap=True)
        assert [row.count("0.123456") for row in stream.getvalue().split("\n")[:-1]] == lengths


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_process_forked_while_the_bar_is_drawn_can_print(tmp_path):
    is_drawing, buffer_lock = threading.Event(), threading.Lock()

    class SlowTerminal(Terminal):
        def write(self, text):
            with buffer_lock, (tmp_path / "shown").open("ab") as file:
                if threading.current_thread() is not threading.main_thread():
                    is_drawing.set()
                    time.sleep(0.2)
                return file.write(text.encode())

    def warn():
        print("a corrupt video", file=sys.stderr)

    with redirect_stderr(SlowTerminal()), progress_bar("bar", None):
        worker = multiprocessing.get_context("fork").Process(target=warn)
        with pytest.MonkeyPatch.context() as patch:  # flushing would wait for the drawing
            patch.setattr("multiprocessing.util._flush_std_streams", lambda: None)
            assert is_drawing.wait(60)
            worker.start()
        worker.join(60)
        worker.kill()
    assert b"a corrupt video\n" in (tmp_path / "shown").read_bytes()


@pytest.mark.parametrize("is_disabled", [False, True])
def test_a_download_shows_either_the_hub_bars_or_a_phase(monkeypatch, is_disabled):
    module = import_module("huggingface_hub.utils.tqdm")
    monkeypatch.setattr(module, "are_progress_bars_disabled", lambda: is_disabled)
    with redirect_stderr(Terminal()) as terminal, progress_bar("bar", None) as bar:
        with report_download("org/name"):
            assert terminal.getvalue().endswith(ERASE) != is_disabled
            assert list_rows(bar) == ["downloading org/name"] * is_disabled
        assert list_rows(bar) == ["bar"]


def test_a_single_video_shows_its_step(flat_folder, capsys):
    command = ["generate", "a car", "--model", flat_folder, "--steps", 2, "--frames", 2]
    text = run_in_terminal(*command)
    assert "loading the model" in text
    assert "step 2 of 2" in text
    assert " of 1" not in text
    assert capsys.readouterr().out == "outputs/1-a-car-0.mp4\n"
    assert run_in_terminal(*command, "--quiet", "--overwrite") == ""
    assert "step 4 of 4, 2 saved" in run_in_terminal(*command, "--repeat", 2, "--overwrite")


def test_training_shows_previews_saves_and_unlogged_steps(flat_folder, tmp_path):
    (tmp_path / "train.yaml").write_text(TRAINING, encoding="utf-8")
    text = run_in_terminal("train", "--config", "train.yaml", f"base={flat_folder}")
    for label in (
        "loading the model and data",
        "generating preview 1 of 2",
        "step 1 of 2",
        "saving a checkpoint",
        "saving the final weights",
        "generating preview 2 of 2",
    ):
        assert label in text
        text = text.partition(label)[2]


@pytest.mark.extended
def test_the_first_conversion_is_labeled(tmp_path):
    (tmp_path / "weights").mkdir()
    write_published(tmp_path / "weights", *DEMO, *BASE[1:])
    options = ["steps=1", "frames=1", "height=64", "width=64", "guidance=1"]
    text = run_in_terminal("generate", "a horse", "--model", "weights", *options)
    during = text[text.index("converting the weights") :]
    assert re.search(r"converting the weights [^\r\n]* \d+%", during)
    assert not re.search(r"reading the prompts|[0-9a-f]{16}:", during)


def test_thread_of_the_bar_ends_with_the_bar():
    before = set(threading.enumerate())
    with redirect_stderr(Terminal()), progress_bar("bar", 1):
        (thread,) = set(threading.enumerate()) - before
    assert not thread.is_alive()


def test_bar_stops_although_its_thread_is_stuck(monkeypatch):
    release = threading.Event()
    target = "demo_t2v.cli.progress._Progress._refresh_until_stopped"
    monkeypatch.setattr(target, lambda _: release.wait(60))
    before = set(threading.enumerate())
    with redirect_stderr(Terminal()), progress_bar("bar", 1):
        (thread,) = set(threading.enumerate()) - before
    assert thread.is_alive()
    release.set()
