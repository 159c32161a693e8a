"""A run on Ray reports what a local run reports, and ends if its actors keep dying."""

import ipaddress
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.core.file_hashes import hash_path
from demo_t2v.inference.outputs import MANIFEST
from helpers import program
from helpers.processes import command_line, descendants, needs_proc, started
from helpers.program import COMMAND, ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path
from helpers.ray_faults import MANY_DEATHS
from helpers.ray_nodes import start_head
from helpers.systems import needs_package

pytestmark = [needs_package("ray"), pytest.mark.slow, pytest.mark.usefixtures("ray_home")]

GENERATE = ("generate", "--prompts", "prompts.txt", "--model", "model", "--steps", "1")
GENERATE += ("--frames", "2", "--device", "cpu", "--batch-size", "1")
ON_RAY = ("--engine", "ray", "--workers", "1", "--out", "ray")


@pytest.fixture
def workdir(tmp_path, flat_folder):
    shutil.copytree(flat_folder, tmp_path / "model")
    write_prompts(tmp_path, 3)
    return tmp_path


def write_prompts(folder, count):
    lines = [f"a car {number}" for number in range(count)]
    (folder / "prompts.txt").write_text("\n".join(lines), "utf-8")


def make_environment(fault):
    """Return the variables that install a function of `helpers/ray_faults.py` in the actors."""
    runtime = {"py_executable": PYTHON}
    if fault:
        runtime["worker_process_setup_hook"] = f"helpers.ray_faults.{fault}"
    return ENVIRONMENT | {
        "RAY_worker_niceness": "0",  # otherwise Ray's workers starve on a busy machine
        "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": runtime}),
        "PYTHONPATH": build_python_path(ROOT / "tests"),
    }


def run_on_ray(folder, *words, fault=None, command=COMMAND):
    return subprocess.run(
        [*command, *GENERATE, *ON_RAY, *words],
        cwd=folder,
        env=make_environment(fault),
        capture_output=True,
        encoding="utf-8",
        timeout=TIMEOUT,
    )


@contextmanager
def start_on_ray(folder, *words, fault=None, variables=None):
    """Start a run in a real process, which writes its messages to the file `stderr`."""
    program.run(folder, "--version")  # or Ray would start the fork server, which outlives the run
    with (
        (folder / "stderr").open("w") as stderr,
        started(
            [sys.executable, "-m", "demo_t2v", *GENERATE, *ON_RAY, *words],
            cwd=folder,
            env=make_environment(fault) | (variables or {}),
            stderr=stderr,
        ) as process,
    ):
        yield process


def read_stderr(folder):
    return (folder / "stderr").read_text("utf-8")


def wait_until(condition, process, folder):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert process.poll() is None, read_stderr(folder)
        assert time.monotonic() < deadline, read_stderr(folder)
        time.sleep(0.1)


@pytest.fixture
def nodes(workdir):
    program.run(workdir, "--version")  # starts the fork server
    with start_head(workdir, make_environment(None)) as nodes:
        yield nodes


def list_messages(done):
    """Return the lines of stderr without Ray's own line, which the manual calls harmless."""
    lines = program.messages(done.stderr)
    return [line for line in lines if "constructor arguments in the object store" not in line]


def read_records(folder):
    file = folder / MANIFEST
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    return sorted(({**json.loads(line), "seconds": 0} for line in lines), key=lambda r: r["id"])


def assert_processes_end(processes):
    assert processes
    deadline = time.monotonic() + 60
    while any(map(command_line, processes)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not [*filter(None, map(command_line, processes))]


def count_deaths(folder):
    return (folder / "deaths").stat().st_size


def test_warnings_appear_once_as_in_a_local_run(workdir):
    prompts = [f"{'car ' * 11}{'bus ' * number}" for number in range(8, 16)]
    (workdir / "prompts.txt").write_text("\n".join(prompts), "utf-8")
    words = ("--guidance", "1", "--negative", "snow", "--json")
    local = program.run(workdir, *GENERATE, *words, "--out", "local")
    done = run_on_ray(workdir, *words, "--workers", "2", fault="warn_in_two_actors")
    assert done.returncode == local.returncode == 0, done.stderr
    assert all(json.loads(line)["event"] for line in done.stderr.splitlines())
    text = "\n".join(list_messages(done))
    for part in ("A warning while loading", "negative prompt has no effect"):
        assert text.count(part) == 1, text
    assert text.count("A warning of diffusers.") == text.count("A warning of torch.") == 1
    assert text.count("UserWarning: Python warning") == 5
    for output in (text, local.stderr):
        assert output.count("Truncated a prompt") == 4
        assert "Suppressed 5 similar warnings" in output
    assert read_records(workdir / "ray") == read_records(workdir / "local")


def write_wan_lora(folder):
    layer = "transformer.blocks.0.attn1.to_q"
    tensors = {f"{layer}.lora_{part}.weight": torch.ones(2, 2) for part in "AB"}
    save_file(tensors, folder / "wan.safetensors")


@pytest.mark.extended
def test_error_while_loading_is_reported_as_in_a_local_run(workdir):
    write_wan_lora(workdir)
    local = program.run(workdir, *GENERATE, "--lora", "wan.safetensors")
    program.assert_one_line(local, 2, "demo-t2v: wan.safetensors: This LoRA")
    done = run_on_ray(workdir, "--lora", "wan.safetensors", "--workers", "2")
    assert (done.returncode, list_messages(done)) == (2, list_messages(local))
    assert not (workdir / "ray").exists()


def test_replaced_videos_return_if_the_model_cannot_be_loaded(workdir):
    write_wan_lora(workdir)
    assert program.run(workdir, *GENERATE, "--out", "ray").returncode == 0

    def read_files():
        return {file: file.read_bytes() for file in (workdir / "ray").rglob("*") if file.is_file()}

    before = read_files()
    assert run_on_ray(workdir, "--lora", "wan.safetensors", "--overwrite").returncode == 2
    assert read_files() == before


@pytest.mark.extended
def test_development_mode_shows_the_actors_traceback(workdir):
    write_wan_lora(workdir)
    command = (sys.executable, "-X", "dev", "-m", "demo_t2v")
    done = run_on_ray(workdir, "--lora", "wan.safetensors", command=command)
    assert done.returncode == 1
    assert "in plan_and_load" in done.stderr.partition("In a Ray actor:")[2]


@pytest.mark.extended
def test_fatal_error_keeps_the_finished_videos_of_its_batch(workdir):
    done = run_on_ray(workdir, "--batch-size", "3", fault="fail_second_write")
    assert done.returncode == 1
    assert list_messages(done) == ["demo-t2v: [Errno 28] The bucket is full"]
    assert len(read_records(workdir / "ray")) == 1


@pytest.mark.extended
def test_failing_prompt_fails_alone(workdir):
    done = run_on_ray(workdir, "--batch-size", "3", fault="fail_one_prompt")
    assert done.returncode == 1
    assert list_messages(done)[-1].startswith("demo-t2v: 1 of 3 videos failed.")
    assert len(read_records(workdir / "ray")) == 2


@pytest.mark.extended
@needs_proc
@pytest.mark.parametrize(
    ("signum", "code"),
    [(signal.SIGINT, 130), (signal.SIGTERM, 143)],
)
def test_batch_is_recorded_at_once_and_a_signal_leaves_no_process(workdir, signum, code):
    with start_on_ray(workdir, fault="hang_in_second_batch") as process:
        wait_until(lambda: read_records(workdir / "ray"), process, workdir)
        processes = descendants(process.pid)
        process.send_signal(signum)
        assert process.wait(TIMEOUT) == code, read_stderr(workdir)
    assert "Traceback" not in read_stderr(workdir)
    assert len(read_records(workdir / "ray")) == 1
    assert not [*workdir.glob("ray/.*")]
    assert_processes_end(processes)


@needs_proc
@pytest.mark.extended
def test_run_resumes_after_sigterm_to_all_its_processes(workdir):
    """Slurm signals every process. Ray's native code may then end the driver with code 1."""
    with start_on_ray(workdir, "--format", "png", fault="hang_in_second_batch") as process:
        wait_until(lambda: read_records(workdir / "ray"), process, workdir)
        processes = [process.pid, *descendants(process.pid)]
        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        assert process.wait(TIMEOUT) in (1, 143), read_stderr(workdir)
    (workdir / "released").touch()  # without a raylet to kill it, an actor finishes its batch
    assert_processes_end(processes)
    (first,) = read_records(workdir / "ray")
    done = run_on_ray(workdir, "--format", "png", "--json")
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)["videos"]) == 2
    records = read_records(workdir / "ray")
    assert first in records
    assert sorted(workdir.glob("ray/[!.]*/")) == [workdir / "ray" / r["file"] for r in records]


@pytest.mark.extended
def test_deadly_batch_ends_the_run(workdir):
    write_prompts(workdir, 1)
    done = run_on_ray(workdir, "--repeat", "2", fault="die_after_first_batch")
    assert done.returncode == 1
    assert re.match("demo-t2v: .*'a car 0'.*--workers", list_messages(done)[-1])
    assert count_deaths(workdir) == 4
    assert len(read_records(workdir / "ray")) == 1


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.extended
def test_deadly_load_ends_the_run(workdir, workers):
    done = run_on_ray(workdir, "--workers", str(workers), fault="die_while_loading")
    assert done.returncode == 1
    assert re.match("demo-t2v: .*loading.*--workers", list_messages(done)[-1])
    assert count_deaths(workdir) >= 4 * workers


@pytest.mark.extended
def test_run_ends_if_only_a_broken_node_has_batches_left(workdir):
    write_prompts(workdir, 8)
    done = run_on_ray(workdir, "--workers", "2", fault="break_one_node_in_a_batch")
    assert done.returncode == 1, done.stderr
    assert "keep dying while loading the model" in list_messages(done)[-1]
    assert 0 < len(read_records(workdir / "ray")) < 8


@pytest.mark.extended
def test_an_actor_that_failed_to_load_does_not_keep_the_run_alive(workdir):
    write_prompts(workdir, 2)
    done = run_on_ray(workdir, "--workers", "2", fault="fail_to_load_next_to_a_broken_node")
    assert done.returncode == 1, done.stderr
    assert "keep dying while loading the model" in list_messages(done)[-1]


@pytest.mark.extended
def test_run_survives_a_death_after_every_batch(workdir):
    write_prompts(workdir, MANY_DEATHS + 1)
    done = run_on_ray(workdir, fault="die_after_every_batch")
    assert done.returncode == 0, done.stderr
    assert count_deaths(workdir) >= MANY_DEATHS
    assert len(read_records(workdir / "ray")) == MANY_DEATHS + 1


@pytest.mark.extended
def test_run_survives_a_dying_actor_while_another_is_busy(workdir):
    write_prompts(workdir, 8)
    done = run_on_ray(workdir, "--workers", "2", fault="die_while_loading_next_to_a_long_batch")
    assert done.returncode == 0, done.stderr
    assert count_deaths(workdir) >= MANY_DEATHS
    assert len(read_records(workdir / "ray")) == 8


@needs_proc
def test_private_cluster_listens_on_loopback_without_an_api_server_until_ctrl_c(workdir):
    cache = {"HF_HOME": str(workdir / "hub"), "PYTHONUSERBASE": str(workdir / "packages")}
    with start_on_ray(workdir, fault="describe_environment", variables=cache) as process:
        wait_until(lambda: read_records(workdir / "ray"), process, workdir)
        commands = {pid: command_line(pid) for pid in [process.pid, *descendants(process.pid)]}
        # The actors are children of the fork server, but work in the same folder.
        owners = {
            *commands,
            *(p.pid for p in psutil.process_iter(["cwd"]) if p.info["cwd"] == str(workdir)),
        }
        listening = [
            (connection.laddr, command_line(connection.pid)[:150])
            for connection in psutil.net_connections()
            if connection.pid in owners and connection.status == psutil.CONN_LISTEN
        ]
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 130, read_stderr(workdir)
    assert_processes_end([*commands])
    print(*(command[:150] for command in commands.values()), *listening, sep="\n")
    assert any("gcs_server" in command for _, command in listening)
    for address, command in listening:
        assert ipaddress.ip_address(address.ip.removeprefix("::ffff:")).is_loopback, command
    assert not [c for c in commands.values() if re.search(r"dashboard\.py|ray-dashboard-", c)]
    actor = json.loads((workdir / "environment.json").read_text("utf-8"))
    assert actor.items() >= (cache | {"HOME": ENVIRONMENT["HOME"]}).items()
    assert actor["RAY_AUTH_MODE"] == "token"
    assert not any(actor["RAY_AUTH_TOKEN"] in command for command in commands.values())
    assert not Path(ENVIRONMENT["HOME"], ".ray").exists()


@pytest.mark.extended
def test_one_process_can_start_two_private_clusters(workdir):
    code = (
        "from demo_t2v.inference.backends.ray_cluster import open_cluster\n"
        "for number in range(2):\n"
        "    with open_cluster() as ray:\n"
        "        assert ray.get(ray.remote(lambda x: -x).remote(number)) == -number"
    )
    command = [sys.executable, "-c", code]
    program.run(workdir, "--version")  # starts the fork server
    subprocess.run(command, env=make_environment(None), timeout=TIMEOUT, check=True)


def test_retried_batches_leave_one_video_per_prompt(workdir):
    done = run_on_ray(workdir, fault="die_before_returning_videos")
    assert done.returncode == 0, done.stderr
    assert count_deaths(workdir) == 2
    assert (workdir / "writes").stat().st_size == 4  # the finished batch is not generated again
    records = {record["file"]: record["sha256"] for record in read_records(workdir / "ray")}
    assert len(records) == 3
    assert {file.name: hash_path(file) for file in workdir.glob("ray/*.mp4")} == records


def test_late_node_must_share_the_output_folder(workdir, nodes):
    fault = "give_one_node_its_own_disk"
    with start_on_ray(workdir, fault=fault, variables=nodes.variables) as process:
        wait_until(lambda: "Waiting for a node" in read_stderr(workdir), process, workdir)
        nodes.add("shared")
        wait_until(lambda: read_records(workdir / "ray"), process, workdir)
        nodes.kill("shared")
        wait_until(lambda: read_stderr(workdir).count("Waiting for a") == 2, process, workdir)
        nodes.add("unshared")
        assert process.wait(TIMEOUT) == 2, read_stderr(workdir)
    assert "cannot access the output folder" in read_stderr(workdir).splitlines()[-1]
    (record,) = read_records(workdir / "ray")
    assert {file.name for file in (workdir / "ray").iterdir()} == {MANIFEST, record["file"]}
    assert not (workdir / "ray-unshared").exists()


@pytest.mark.extended
def test_cuda_waits_for_a_gpu_node(workdir, nodes):
    nodes.add("without a GPU")
    options = {"fault": "use_cpu_as_gpu", "variables": nodes.variables}
    with start_on_ray(workdir, "--device", "cuda", **options) as process:
        wait_until(lambda: "for a node with a GPU" in read_stderr(workdir), process, workdir)
        nodes.add("with a GPU", gpus=1)
        assert process.wait(TIMEOUT) == 0, read_stderr(workdir)
    assert json.loads((workdir / "resources.json").read_text("utf-8"))["GPU"] == 1
    assert len(read_records(workdir / "ray")) == 3


@pytest.mark.extended
def test_run_says_that_it_waits_for_a_busy_cluster(workdir, nodes, tmp_path_factory):
    other = shutil.copytree(workdir, tmp_path_factory.mktemp("other"), dirs_exist_ok=True)
    nodes.add("busy")
    with start_on_ray(workdir, fault="hang_in_second_batch", variables=nodes.variables) as first:
        wait_until(lambda: read_records(workdir / "ray"), first, workdir)
        with start_on_ray(other, variables=nodes.variables) as second:
            wait_until(lambda: "Waiting for a free CPU" in read_stderr(other), second, other)
            nodes.add("free")
            assert second.wait(TIMEOUT) == 0, read_stderr(other)
    assert "Waiting" not in read_stderr(workdir)
    assert len(read_records(other / "ray")) == 3


@pytest.mark.extended
def test_run_ends_if_a_node_is_lost_and_the_other_is_broken(workdir, nodes):
    nodes.add("spot")
    nodes.add("broken")
    options = {"fault": "die_while_loading_next_to_a_lost_node", "variables": nodes.variables}
    with start_on_ray(workdir, "--workers", "2", **options) as process:
        wait_until(lambda: (workdir / "deaths").exists(), process, workdir)
        nodes.kill("spot")
        assert process.wait(TIMEOUT) == 1, read_stderr(workdir)
    assert "keep dying while loading the model" in read_stderr(workdir).splitlines()[-1]


@pytest.mark.parametrize(
    ("address", "code", "problem"),
    [
        pytest.param("127.0.0.1:{port}", 1, "Cannot connect", marks=pytest.mark.extended),
        ("127.0.0.1", 2, "is invalid"),
    ],
)
def test_unusable_address_ends_the_run(workdir, address, code, problem):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # reserves the port without listening
        variables = {"RAY_ADDRESS": address.format(port=closed.getsockname()[1])}
        with start_on_ray(workdir, variables=variables) as process:
            assert process.wait(TIMEOUT) == code, read_stderr(workdir)
    assert problem in read_stderr(workdir).splitlines()[-1]
    assert "Traceback" not in read_stderr(workdir)
    assert not (workdir / "ray").exists()
