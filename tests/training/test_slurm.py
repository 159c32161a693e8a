"""Starting jobs with Slurm and SSH, whose commands are mocked."""

import os
import shutil
import subprocess
import sysconfig

import pytest

from helpers import in_process
from helpers.forked_jobs import start_job
from helpers.pdsh import install_pdsh
from helpers.program import ROOT, TIMEOUT, assert_one_line
from helpers.systems import needs_bash, needs_deepspeed
from launch import check_launcher, split

PROGRAMS = {
    "srun": """
        echo "$@" > srun
        while [[ $1 == --* ]]; do shift; done
        for node in 1 0; do SLURM_NODEID=$node SLURM_GPUS_ON_NODE=$STEP_GPUS "$@"; done
    """,
    "squeue": 'echo "${STATE:-RUNNING}   ${PREEMPTED:-N/A}   "',
    "scontrol": 'echo "$@" > scontrol',
    "hostname": "echo first",
    "python": """
        printf '%s\\n' "$@" > "arguments$SLURM_NODEID"
        [ -z "$SLURM_NODEID" ] || cp slurm-*.hosts hosts
        [ "$STATE" != COMPLETING ] || kill "$(cat pid)"
        exit "${CODE:-0}"
    """,
    "deepspeed": "exit 99",
    "demo-t2v": "exit 99",
}
PREEMPTED = {"PREEMPTED": "2026-01-31T12:00:00"}


@pytest.fixture
def sbatch(tmp_path):
    """A function that runs a copy of a script from a spool folder, as Slurm does."""
    spool = tmp_path / "spool"
    spool.mkdir()
    (tmp_path / "scripts").symlink_to(ROOT / "scripts")
    for name, text in PROGRAMS.items():
        (spool / name).write_text(f"#!/usr/bin/env bash\n{text}\n", "utf-8")
        (spool / name).chmod(0o755)

    def submit(script, *args, **variables):
        copy = shutil.copy(ROOT / "scripts" / script, spool / "slurm_script")
        return subprocess.run(
            ["bash", "-c", 'echo $$ > pid; exec bash "$@"', "bash", copy, *args],
            cwd=tmp_path,
            env={"PATH": f"{spool}:{os.environ['PATH']}", "SLURM_JOB_ID": "1230041"} | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    return submit


def read_lines(file):
    return file.read_text("utf-8").splitlines() if file.exists() else []


@needs_bash
@pytest.mark.parametrize(("gpus", "slots"), [("", 1), ("2", 2)])
def test_batch_file_starts_each_node_with_its_requested_gpus(sbatch, tmp_path, gpus, slots):
    words = ["--config", "my run.yaml", "log_dir=$a b"]
    done = sbatch("train.sbatch", *words, SLURM_GPUS_ON_NODE="8", STEP_GPUS=gpus)
    assert (done.returncode, done.stderr) == (0, "")
    assert read_lines(tmp_path / "hosts") == [f"0 slots={slots}", f"1 slots={slots}"]
    assert read_lines(tmp_path / "srun")[0].startswith("--kill-on-bad-exit=1 --wait=0 ")
    shared = "--hostfile slurm-1230041.hosts --no_ssh --master_addr first --master_port 20041"
    for node in "01":
        options, command = split(read_lines(tmp_path / f"arguments{node}")[1:])
        check_launcher(options)
        assert options == ["--node_rank", node, *shared.split()]
        assert command == ["train", *words]


@needs_bash
@pytest.mark.parametrize(
    ("code", "variables", "expected"),
    [
        pytest.param(138, {}, ["requeue 1230041"], id="time limit"),
        pytest.param(143, PREEMPTED, ["requeue 1230041"], id="preempted"),
        pytest.param(
            138,
            {"SLURM_ARRAY_JOB_ID": "1230041", "SLURM_ARRAY_TASK_ID": "0"},
            ["requeue 1230041_0"],
            id="one task of an array",
        ),
        pytest.param(0, PREEMPTED, [], id="finished"),
        pytest.param(1, PREEMPTED, [], id="failed"),
        pytest.param(2, {}, [], id="bad input"),
        pytest.param(137, {}, [], id="killed"),
        pytest.param(143, {}, [], id="terminated after another node failed"),
        pytest.param(143, {"STATE": "COMPLETING"}, [], id="canceled"),
        pytest.param(138, {"STATE": "COMPLETING"}, [], id="canceled while saving"),
    ],
)
def test_batch_file_requeues_only_an_interrupted_job(sbatch, tmp_path, code, variables, expected):
    assert sbatch("train.sbatch", CODE=str(code), **variables).returncode == code
    assert read_lines(tmp_path / "scontrol") == expected
    assert not list(tmp_path.glob("*.hosts"))


@needs_bash
def test_batch_file_needs_a_job(sbatch):
    assert_one_line(sbatch("train.sbatch", SLURM_JOB_ID=""), 2, "sbatch scripts/train.sbatch")


@needs_bash
@pytest.mark.parametrize("chdir", [False, True])
@pytest.mark.parametrize(("script", "command"), [("train", "train"), ("inference", "generate")])
def test_spooled_script_finds_the_launcher(sbatch, tmp_path, script, command, chdir):
    if chdir:
        (tmp_path / "scripts").unlink()
    done = sbatch(f"{script}_deepspeed.sh", SLURM_SUBMIT_DIR=str(ROOT if chdir else ROOT / "docs"))
    assert (done.returncode, done.stderr) == (0, "")
    launcher, first, *_ = read_lines(tmp_path / "arguments")
    assert (tmp_path / launcher).samefile(ROOT / "scripts/launch.py")
    assert first == command


@needs_bash
@pytest.mark.parametrize("script", ["train.sbatch", "train_deepspeed.sh", "inference_deepspeed.sh"])
def test_submission_from_another_folder_is_explained(sbatch, tmp_path, script):
    (tmp_path / "scripts").unlink()
    assert_one_line(sbatch(script), 2, "sbatch", "project root")


@pytest.mark.parametrize(
    ("variables", "count"),
    [
        pytest.param("SLURM_STEP_NUM_TASKS=3 SLURM_PROCID=1", 1, id="srun"),
        pytest.param("SLURM_STEP_NUM_TASKS=3 SLURM_PROCID=2", 0, id="once per job"),
        pytest.param("SLURM_STEP_NUM_TASKS=2 SLURM_PROCID=0", 0, id="interactive shell"),
        pytest.param("SLURM_NTASKS=2 SLURM_PROCID=0", 0, id="batch shell"),
        pytest.param("SLURM_STEP_NUM_TASKS=1 SLURM_PROCID=0 SLURM_ARRAY_TASK_ID=1", 0, id="array"),
        pytest.param("SLURM_STEP_NUM_TASKS=2 SLURM_PROCID=1 RANK=0", 0, id="launcher"),
    ],
)
def test_only_independent_tasks_warn(tmp_path, monkeypatch, caplog, variables, count):
    monkeypatch.delenv("RANK", raising=False)
    for pair in variables.split():
        monkeypatch.setenv(*pair.split("="))
    assert in_process.run(tmp_path, "info", "--help").returncode == 0
    assert caplog.text.count("torchrun") == count


@needs_deepspeed
@pytest.mark.slow
def test_ssh_nodes_get_the_programs_and_caches_but_no_tokens(tmp_path):
    (tmp_path / "hosts").write_text("localhost slots=1\n", "utf-8")
    (tmp_path / ".deepspeed_env").write_text("HF_HOME=/chosen\nPATH=/first:$PATH\n", "utf-8")
    program = """if True:
        import sys
        from demo_t2v.core.deepspeed_launcher import run_deepspeed
        options = "--hostfile hosts --force_multi --master_addr 127.0.0.1 --no_local_rank"
        sys.exit(run_deepspeed([*options.split(), "--no_python", "env"]))
    """
    cache = str(tmp_path / 'it\'s a "$cache" 100%n')
    variables = {"PATH": install_pdsh(tmp_path), "HOME": str(tmp_path), "XDG_CACHE_HOME": cache}
    variables |= {"HF_HOME": str(tmp_path), "HF_TOKEN": "s3cret", "HF_HOME_TOKEN": "s3cret"}
    with start_job(tmp_path, "-c", program, **variables) as job:
        assert job.wait() == 0, job.read_log()
    path = f"PATH=/first:{sysconfig.get_path('scripts')}:{os.defpath}"
    assert {path, f"XDG_CACHE_HOME={cache}", "HF_HOME=/chosen"} <= set(read_lines(job.log))
    assert "s3cret" not in job.read_log()
