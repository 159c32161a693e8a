"""Files and commands behave the same on every system. `make test-windows` runs this under Wine."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path, PureWindowsPath
from urllib.request import urlopen

import numpy as np
import pytest

from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.operating_system import describe_invalid_windows_name
from demo_t2v.core.shell import split_command
from demo_t2v.data.folder import list_files
from demo_t2v.data.video import write_video
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.training.run_lock import lock_run
from helpers import in_process
from helpers.processes import started
from helpers.program import COMMAND, ENVIRONMENT, TIMEOUT, assert_one_line
from helpers.systems import needs_windows

QUICK = ("--model", "model", "--steps", 1, "--frames", 2)
LORA = ("train", "--clips", "my clips", "--model", "model", "batch_size=2", "num_frames=2")
LORA += ("lora.rank=1", "preview_prompts=[]", "tensorboard=off", "save_ckp_interval=1")
TRY_LOCK = """
import sys
from pathlib import Path
from demo_t2v.core.operating_system import try_lock
with Path(sys.argv[1]).open("r+b") as file:
    print(try_lock(file.fileno()))
"""


@pytest.fixture
def work(tmp_path: Path, flat_folder: Path) -> Iterator[Path]:
    """A folder with spaces and non-ASCII letters in its name, with a model and three clips."""
    folder = tmp_path / "Meine Größe 猫"
    shutil.copytree(flat_folder, folder / "model")
    (folder / "my clips/sub").mkdir(parents=True)
    for level, name in enumerate(("a", "B", "sub/ç")):
        write_clip(folder / f"my clips/{name}.mp4", 50 * level)
        (folder / f"my clips/{name}.txt").write_bytes(b"a car falls\r\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        yield folder


def write_clip(file: Path, level: int) -> None:
    write_video(np.full((4, 32, 32, 3), level, np.uint8), file, 8, "mp4")


def succeed(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return done


def test_commands_work_in_a_folder_with_spaces_and_non_ascii_letters(work: Path) -> None:
    out = work / "vidéos 猫"
    succeed(work, "generate", "a café car", *QUICK, "--repeat", 2, "--out", out)
    assert len(read_manifest(out)) == 2
    succeed(work, "grid", *QUICK, "--content", "a car", "--motion", "it falls", "--out", "grid")
    succeed(work, "explain", "a car", *QUICK, "--out", "explained.png")
    assert json.loads(succeed(work, "info", "--model", work / "model", "--json").stdout)
    succeed(work, "evaluate", "videos", out, "--out", "results/videos.json")
    assert json.loads((work / "results/videos.json").read_bytes())["folder"] == "../vidéos 猫"
    succeed(work, "evaluate", "report", "results/videos.json", "--out", "report")
    assert b"data:video/mp4" in (work / "report/report.html").read_bytes()


def test_lora_run_resumes_refreshes_its_cache_and_leaves_nothing_behind(work: Path) -> None:
    done = succeed(work, *LORA, "num_steps=1", "keep_last=1")
    _, *command = split_command(done.stderr.splitlines()[-1].partition("run: ")[2])
    succeed(work, *command, "--steps", 1, "--frames", 2)
    write_clip(work / "my clips/a.mp4", 255)
    done = succeed(work, *LORA, "num_steps=4", "keep_last=1")
    assert "Resuming after step 1" in done.stderr
    run = work / "runs/my-clips"
    assert [path.parent.name for path in run.glob("checkpoints/*/state.json")] == ["00000004"]
    assert [path.name for path in run.rglob(".*")] == [".pruned"]
    assert json.loads((run / "metrics.jsonl").read_bytes().splitlines()[-1])["memory"] > 0.1
    assert b"\\" not in (work / "runs/my-clips.yaml").read_bytes()


@pytest.mark.slow
def test_full_model_is_exported_again_after_it_was_loaded(work: Path) -> None:
    config = {
        "task": "denoiser",
        "base": "model",
        "log_dir": "run",
        "num_frames": 2,
        "lr": 0.01,
        "batch_size": 1,
        "text_motion_weight": 0,
        "regularization_weight": 0,
        "train_dataset": {"type": "folder", "folder": "my clips"},
        "tensorboard": None,
    }
    (work / "run.yaml").write_text(json.dumps(config, indent=1), newline="\r\n")
    hashes = set()
    for steps in (1, 2):
        succeed(work, "train", "--config", "run.yaml", f"num_steps={steps}", "keep_last=1")
        succeed(work, "generate", "a car", *QUICK[2:], "--model", "run/final", "--overwrite")
        hashes.add(hash_path(work / "run/final/unet", "*.safetensors"))
    assert len(hashes) == 2
    succeed(work, "convert", "run/checkpoints/00000002", "converted")
    assert (work / "converted/model_index.json").is_file()
    assert not list((work / "run").rglob(".*"))


def test_videos_stay_finished_if_git_converts_the_line_endings(work: Path) -> None:
    (work / "prompts.csv").write_bytes(b"prompt\na car\na fish\n")
    words = ("generate", "--prompts", "prompts.csv", *QUICK)
    assert len(succeed(work, *words).stdout.splitlines()) == 2
    files = [work / "prompts.csv", work / "outputs/manifest.jsonl", *work.glob("model/**/*.json")]
    for ending in (b"\r\n", b"\n"):
        for file in files:
            file.write_bytes(file.read_bytes().replace(b"\r\n", b"\n").replace(b"\n", ending))
        assert succeed(work, *words).stdout == ""


def test_clips_have_the_same_order_on_every_system(work: Path) -> None:
    videos = [file.name for file in list_files(work / "my clips") if file.suffix == ".mp4"]
    assert videos == ["B.mp4", "a.mp4", "ç.mp4"]


def test_ids_that_differ_only_in_case_get_their_own_files(work: Path) -> None:
    (work / "prompts.csv").write_text("id,prompt\nDog,a car\ndog,a car\ncon,nul\n")
    words = ("generate", "--prompts", "prompts.csv", *QUICK)
    succeed(work, *words)
    assert len({file.name.lower() for file in work.glob("outputs/*.mp4")}) == 3
    assert succeed(work, *words).stdout == ""


def test_run_lock_is_held_until_the_outermost_exit(tmp_path: Path) -> None:
    def is_free() -> bool:
        command = [sys.executable, "-c", TRY_LOCK, tmp_path / "run/.lock"]
        return subprocess.check_output(command, text=True).strip() == "True"

    with lock_run(tmp_path / "run"):
        with lock_run(tmp_path / "run/../run"):
            assert not is_free()
        assert not is_free()
    assert not (tmp_path / "run").exists()


def test_one_process_needs_no_distributed_store(work: Path, monkeypatch) -> None:
    for name in ("HashStore", "FileStore", "TCPStore", "PrefixStore", "init_process_group"):
        monkeypatch.delattr(f"torch.distributed.{name}", raising=False)
    report = json.loads(succeed(work, "generate", "a car", *QUICK, "--json").stdout)
    assert len(report["videos"]) == 1


@pytest.mark.slow
def test_output_redirected_with_cp1252(work: Path) -> None:
    def generate(*words: object) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "-m", "demo_t2v", "generate", *map(str, words)]
        environment = ENVIRONMENT | {"PYTHONIOENCODING": "cp1252"}
        return subprocess.run(command, cwd=work, env=environment, capture_output=True)

    assert "é猫.csv" in json.loads(generate("--json", "--prompts", "é猫.csv").stderr)["text"]
    done = generate("a car", *QUICK, "--out", "é猫")
    assert done.returncode == 0, done.stderr
    assert b"\xe9\\u732b" in done.stdout


def test_web_ui_serves_a_page(work: Path) -> None:
    command = [*COMMAND, "web", "--model", "model", "--port", 0]
    with started(command, cwd=work, env=ENVIRONMENT, stdout=subprocess.PIPE) as process:
        address = process.stdout.readline().split()[0]
        with urlopen(f"{address}config", timeout=TIMEOUT) as response:
            assert json.load(response)["components"]


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        (r"C:\videos\con", "reserves the name con"),
        ("runs/NUL.yaml/x", "reserves the name NUL"),
        ("com1 .txt", "reserves the name com1"),
        (r"C:\12:30", "does not allow :"),
        ("what?", "does not allow ?"),
        (r"C:\console\..\con-a-dog-0.mp4", ""),
        (r"\\server\c$\com10", ""),
    ],
)
def test_invalid_windows_names(path: str, problem: str) -> None:
    found = describe_invalid_windows_name(PureWindowsPath(path))
    assert problem in found if problem else not found


@pytest.mark.parametrize(
    ("patched", "words", "message"),
    [
        ("training.requirements.CAN_FORK", (*LORA, "num_workers=2"), "Pass `num_workers=0`"),
        (
            "training.requirements.SUPPORTS_DEEPSPEED",
            (*LORA, "deepspeed_config=zero.json"),
            "Pass `deepspeed_config=null`",
        ),
        (
            "inference.workload.SUPPORTS_DEEPSPEED",
            ("generate", "a car", *QUICK, "--deepspeed-config", "zero.json"),
            "Pass `deepspeed_config=null`",
        ),
    ],
)
def test_linux_features_are_refused_before_any_work(
    work: Path, monkeypatch, patched: str, words: tuple[object, ...], message: str
) -> None:
    monkeypatch.setattr(f"demo_t2v.{patched}", False)
    (work / "zero.json").write_text("{}")
    assert_one_line(in_process.run(work, *words), 2, "not supported on Windows", message)
    assert not (work / "outputs").exists()
    assert not (work / "runs").exists()


def test_several_gpus_are_refused_without_nccl(work: Path, monkeypatch) -> None:
    monkeypatch.setattr("demo_t2v.training.requirements.get_world_size", lambda: 2)
    monkeypatch.setattr("demo_t2v.training.requirements.is_nccl_available", lambda: False)
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    (work / "run.yaml").write_text("{task: clip, log_dir: run, num_steps: 1, batch_size: 2, lr: 1}")
    assert_one_line(in_process.run(work, "train", "--config", "run.yaml"), 2, "NCCL", "WSL 2")


@needs_windows
@pytest.mark.parametrize("video_format", ["mp4", "png"])
def test_overwriting_an_open_video_keeps_both(work: Path, video_format: str, caplog) -> None:
    words = ("generate", "a car", *QUICK, "--format", video_format, "--out", "mine")
    old = work / succeed(work, *words).stdout.strip()
    before = hash_path(old)
    with (max(old.iterdir()) if old.is_dir() else old).open("rb"):
        new = work / succeed(work, *words, "--overwrite", "--steps", 2).stdout.strip()
    is_moved = new == old  # unlike Windows, Wine moves a folder that contains an open file
    assert video_format == "png" or not is_moved
    levels = [record.levelname for record in caplog.records if old.name in record.message]
    assert levels == ["INFO" if is_moved else "WARNING"]
    assert hash_path(work / "mine/.changed/1" / old.name if is_moved else old) == before
    assert hash_path(new) == read_manifest(work / "mine")[new.name]["sha256"] != before
    assert {*work.glob("mine/*car*")} == {old, new}
    assert succeed(work, *words, "--steps", 2).stdout == ""


@needs_windows
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("generate", "a car", *QUICK, "--out", "con"), "reserves the name con"),
        (("generate", "a car", *QUICK, "--out", "12:30/a"), "does not allow :"),
        ((*LORA, "--name", "aux"), "reserves the name aux"),
        (("train", "--clips", "my clips", "--from-scratch", "--name", "nul"), "reserves the name"),
        (("evaluate", "videos", "my clips", "--out", "prn.json"), "reserves the name prn"),
        (("convert", "model", "com1"), "reserves the name com1"),
    ],
)
def test_reserved_names_are_refused(work: Path, words: tuple[object, ...], message: str) -> None:
    assert_one_line(in_process.run(work, *words), 2, message, "Choose another name")


@needs_windows
def test_long_path_is_refused_before_generating(work: Path, monkeypatch) -> None:
    monkeypatch.setattr("demo_t2v.core.operating_system._are_long_paths_enabled", lambda: False)
    out = "x" * (230 - len(str(work)))  # the folder itself could be created
    done = in_process.run(work, "generate", "a car", *QUICK, "--out", out)
    assert_one_line(done, 2, "260 characters", "LongPathsEnabled")


def test_multi_line_prompt_stays_finished_with_other_line_endings(work: Path) -> None:
    table = b'id,prompt\n1,"a car\nfalls"\n'
    (work / "a.csv").write_bytes(table.replace(b"\n", b"\r\n"))
    succeed(work, "generate", "--prompts", "a.csv", *QUICK)
    (work / "a.csv").write_bytes(table)
    assert "1 already existed" in succeed(work, "generate", "--prompts", "a.csv", *QUICK).stderr
