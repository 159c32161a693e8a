"""Tests for the DeepSpeed launchers, the built-in model recipes and the GPU wheels script."""

import importlib
import json
import re
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import compare_encoders
import pytest

from demo_t2v.core.errors import UserError
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path
from helpers.systems import needs_bash, needs_signals
from launch import check_launcher, split, with_free_port

TRAIN = "train --config configs/t2v_train_deepspeed.yaml"
GENERATE = "generate --config configs/t2v_inference_deepspeed.yaml"
STAGES = ["autoencoder", "clip", "motion-encoder", "stills", "base", "demo", "decoder", "encoder"]
STAGES += ["fast"]


def run_script(name: str, *args: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script from `scripts/`."""
    return subprocess.run(
        ["bash", str(ROOT / "scripts" / name), *args],
        env=ENVIRONMENT | environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


def write_program(file: Path, lines: str) -> None:
    """Write an executable shell script."""
    file.write_text(f"#!/bin/sh\n{lines}\n")
    file.chmod(0o755)


@needs_bash
@pytest.mark.parametrize(
    ("script", "args", "options", "command_args"),
    [
        ("inference", "", "", GENERATE),
        ("inference", "--", "", GENERATE),
        ("inference", "--include=localhost:0", "--include=localhost:0", GENERATE),
        ("inference", "-- batch_size=1", "", f"{GENERATE} batch_size=1"),
        ("inference", "-- --prompts a.csv out=b", "", "generate --prompts a.csv out=b"),
        *(
            ("inference", f"-- {args}", "", f"{GENERATE} {args}")
            for args in (
                "-o second --seed 3 log_dir=a",
                "--negative-prompt blur --quiet",
                "infer_dataset.csv_path=a.csv --overwrite",
            )
        ),
        *(
            ("inference", f"-- {args}", "", f"generate {args}")
            for args in (
                "--overwrite dog",
                "--prompt=dog",
                "--cfg a",
                "--seed 3 prompt=dog",
                "--seed 3 prompts=a.csv",
            )
        ),
        ("train", "", "", TRAIN),
        ("train", "-- --resume none seed=1", "", f"{TRAIN} --resume none seed=1"),
        (
            "train",
            "--num_gpus 2 seed=1 --resume=none",
            "--num_gpus 2",
            f"{TRAIN} seed=1 --resume none",
        ),
        ("train", "--num_gpus 2 -- --cfg a seed=1", "--num_gpus 2", "train --cfg a seed=1"),
    ],
)
def test_launcher_arguments_are_split(
    script: str, args: str, options: str, command_args: str
) -> None:
    text = (ROOT / f"scripts/{script}_deepspeed.sh").read_text("utf-8")
    first = shlex.split(text.splitlines()[-1])[1:-1]  # between `deepspeed` and "$@"
    assert split([*first, *args.split()]) == (options.split(), command_args.split())
    inside = ["--include=localhost:0", *first]  # as if added to the script itself
    assert split(inside)[0] == ["--include=localhost:0"]


@needs_bash
def test_second_launcher_uses_a_free_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        _, other, last = with_free_port(["--master_port", port, "--x"])
        assert (other != port, last) == (True, "--x")
    assert with_free_port(["--master_port", other]) == ["--master_port", other]
    # Concurrent launches without --master_port.
    assert len({tuple(with_free_port(["--x"])) for _ in range(4)}) > 1


@needs_bash
def test_launcher_reports_missing_deepspeed(tmp_path: Path) -> None:
    for program in ("bash", "dirname"):
        (tmp_path / program).symlink_to(str(shutil.which(program)))
    done = run_script("train_deepspeed.sh", PATH=str(tmp_path))
    assert done.returncode == 2
    assert done.stderr == (
        "demo-t2v: DeepSpeed is not installed. Run `pip install -r requirements.txt`. That command "
        "replaces any torch other than 2.13.0. To keep yours, see docs/installation.md.\n"
    )


@needs_signals
@pytest.mark.extended
def test_recipe_resumes_after_sigterm_and_writes_a_model_card(tmp_path: Path) -> None:
    out = tmp_path / "sprites"
    command = [PYTHON, "scripts/train_sprites.py", "--out", str(out), "--score", "1", "1"]
    command += ["num_steps=2", "batch_size=4", "num_frames=4", "log_interval=1", "warmup_steps=0"]
    command += ["tensorboard=null", "fast.num_steps=1", "fast.distillation.solver_steps=1"]
    options = {"cwd": ROOT, "env": ENVIRONMENT, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "clip.num_steps=2000"], **options) as stopped:
        for line in stopped.stderr:
            if line.startswith("  step 3 of 2000"):
                stopped.terminate()
    assert stopped.returncode == 143
    trained = {file.parent.name for file in out.glob("*/metrics.jsonl")}
    assert trained == {"autoencoder", "clip"}  # later stages have only their stored settings
    saved = max(int(file.parent.name) for file in out.glob("clip/checkpoints/*/state.json"))
    command += [f"clip.num_steps={saved + 1}", "decoder.crop_steps=1"]
    done = subprocess.run(command, **options)
    assert done.returncode == 0, done.stderr
    for number, stage in enumerate(STAGES, start=1):
        head = f"stage {number} of {len(STAGES)}, {stage} ("
        lines = [line for line in done.stderr.splitlines() if line.startswith(head)]
        assert [line.endswith(": finished") for line in lines] == [number == 1], stage
    assert "step 2 of 2, loss " in done.stderr
    assert re.search(r"\d (s|min) left in this stage, about \d", done.stderr)
    assert "demo 2" in (out / "final" / "README.md").read_text("utf-8")
    for name in ("score", "score-fast"):
        scores = json.loads((out / f"{name}.json").read_text("utf-8"))
        assert len(scores["subjects"][0]["videos"]) == 2
    fast = json.loads((out / "final-fast" / "model_index.json").read_text("utf-8"))
    assert (fast["num_inference_steps"], fast["guidance_scale"]) == (4, 1)


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Import `scripts/train_sprites.py` as a module."""
    monkeypatch.syspath_prepend(ROOT / "scripts")
    return importlib.import_module("train_sprites")


CLIP = str(ROOT / "configs/sprites/clip.yaml")


@pytest.mark.parametrize(
    ("name", "args", "message"),
    [
        ("train_sprites", ("--device", "tpu"), "invalid choice: 'tpu'"),
        ("train_sprites", ("autoencoder.num_steps=0",), "num_steps"),
        ("train_sprites", ("nonsense=1",), "nonsense"),
        ("train_sprites", ("--minutes", "0"), "--minutes must be greater than 0"),
        ("train_sprites", ("--minutes", "2", "--processes", "2"), "requires a single process"),
        ("train_sprites", ("--minutes", "2", "nonsense=1"), "nonsense"),
        ("train_pace", (CLIP,), "Pass log_dir=FOLDER with a new folder"),
        ("train_pace", (CLIP, "log_dir=trained"), "log_dir: trained already contains a run"),
        ("train_pace", (CLIP, "log_dir=new", "num_stepz=1"), "key num_stepz"),
    ],
)
@pytest.mark.usefixtures("script")
def test_invalid_arguments_exit_with_code_2(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    name: str,
    args: tuple[str, ...],
    message: str,
) -> None:
    (tmp_path / "trained/final").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # restored afterwards, as the script sets it
    monkeypatch.setattr(sys, "argv", [name, *args])
    with pytest.raises(SystemExit) as end:
        importlib.import_module(name).main()
    assert end.value.code == 2
    assert message in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.slow
def test_tiny_recipe_runs_end_to_end(tmp_path: Path) -> None:
    command = [PYTHON, "scripts/train_sprites.py", "--world", "tiny", "--out", str(tmp_path)]
    command += ["--processes", "1", "--score", "1", "1"]
    command += ["num_steps=1", "warmup_steps=0", "batch_size=2", "tensorboard=null"]
    command += ["mixed_precision=no"]  # many CPUs emulate bf16; `test_recipe.py` runs it
    done = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "--world tiny" in (tmp_path / "final/README.md").read_text("utf-8")
    assert json.loads((tmp_path / "score.json").read_text("utf-8"))["subjects"]


def test_gpu_run_wheels_match_the_constraints() -> None:
    script = (ROOT / "scripts" / "gpu/wheels.sh").read_text("utf-8")
    lines = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    known = {line.lower().partition("==")[0] for line in lines}
    names = re.findall(r"names\+?='\|?([^']*)'", script)
    wanted = set("|".join(names).split("|"))
    assert wanted - {"ftfy", "wcwidth"} <= known
    assert {"av", "diffusers", "pydantic", "pydantic_core", "requests", "zipp"} <= wanted


@pytest.mark.skipif(sys.platform != "linux", reason="needs Bash 4")
@pytest.mark.parametrize("version", ["", "3.12"])
def test_gpu_wheels_are_downloaded_for_the_target_python(tmp_path: Path, version: str) -> None:
    write_program(tmp_path / "python", 'echo "$@"')
    done = run_script(
        "gpu/wheels.sh", f"{tmp_path}/wheels", PYTHON=f"{tmp_path}/python", TARGET_PYTHON=version
    )
    assert done.returncode == 0, done.stderr
    assert (f"--python-version {version}" in done.stdout) == bool(version)


@pytest.mark.extended
@needs_bash
def test_venv_writes_bytecode_in_a_container(tmp_path: Path) -> None:
    """Python's Docker images disable bytecode, and `make` installs packages without compiling."""
    (tmp_path / "package.py").touch()
    container = ENVIRONMENT | {
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONPATH": build_python_path(tmp_path),
    }
    python = f"{tmp_path}/venv/bin/python"
    make = ("make", "--silent", f"VENV={tmp_path}/venv", f"PYTHON={sys.executable}", python)
    subprocess.run(make, cwd=ROOT, env=container, check=True, timeout=TIMEOUT)
    subprocess.run([python, "-c", "import package"], env=container, check=True, timeout=TIMEOUT)
    assert len(list(tmp_path.glob("__pycache__/package.*.pyc"))) == 1


@pytest.mark.extended
def test_encoder_comparison_runs_at_small_scale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(compare_encoders, "THREADS", 1)  # leave the other cores to parallel tests
    monkeypatch.setattr(compare_encoders, "THINGS", ("car",))
    monkeypatch.setattr(compare_encoders, "MOTIONS", ("left", "up"))
    networks = {
        name: compare_encoders.NETWORKS[name]
        for name in ("one encoder", "two encoders, all losses")
    }
    monkeypatch.setattr(compare_encoders, "NETWORKS", networks)
    args = "--out", str(tmp_path), "--steps", "2", "--seeds", "1"
    monkeypatch.setattr(sys, "argv", ["compare_encoders.py", *args])
    compare_encoders.main()
    log, table = capsys.readouterr().out.split("| network |")
    assert "two encoders, all losses, seed 0: step 2, loss" in log
    rows = [line.split(" | ") for line in table.splitlines()[2:]]
    assert [row[0] for row in rows] == [f"| {name}" for name in networks]
    compare_encoders.main()
    assert capsys.readouterr().out == f"| network |{table}"  # nothing is retrained


@pytest.mark.parametrize("port", [[], ["--master_port", "1"], ["--master_port=1"]])
def test_nodes_without_ssh_keep_their_common_port(port):
    options = ["--no_ssh", "--node_rank", "1", *port]
    check_launcher(options)
    assert with_free_port(options) == options


@pytest.mark.parametrize("options", ["--launcher slurm", "--launcher=OpenMPI", "--no_ssh"])
def test_launches_without_ranks_are_refused(options):
    with pytest.raises(UserError, match="--node_rank"):
        check_launcher(options.split())


def test_device_option_keeps_the_default_config():
    _, command = split(["train", "a.yaml", "--", "--device", "cpu", "--json"])
    assert command == ["train", "--config", "a.yaml", "--device", "cpu", "--json"]
