"""A run on Ray reports what a local run reports, and ends if its actors keep dying."""

import json
import shutil
import signal
import subprocess
import sys
import time

import pytest
import torch
from safetensors.torch import load_file, save_file

from demo_t2v.inference.manifest import MANIFEST
from helpers import program
from helpers.processes import accept_interrupts, command_line, descendants, needs_proc, started
from helpers.program import COMMAND, ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path
from helpers.ray_faults import MANY_DEATHS
from helpers.systems import needs_package

pytestmark = [needs_package("ray"), pytest.mark.slow, pytest.mark.usefixtures("ray_home")]

GENERATE = ("generate", "--prompts", "prompts.txt", "--model", "model", "--steps", "1")
GENERATE += ("--frames", "2", "--device", "cpu", "--batch-size", "1")
ON_RAY = ("--engine", "ray", "--workers", "1", "--out", "ray")
ADVICE = "If memory runs out, lower --workers or --batch-size, or choose a smaller --model."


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


def list_messages(done):
    """Return the lines of stderr without Ray's own line, which the manual calls harmless."""
    lines = program.messages(done.stderr)
    return [line for line in lines if "constructor arguments in the object store" not in line]


def read_records(folder):
    file = folder / MANIFEST
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    return sorted(({**json.loads(line), "seconds": 0} for line in lines), key=lambda r: r["id"])


def count_deaths(folder):
    return (folder / "deaths").stat().st_size


def test_warnings_appear_once_as_in_a_local_run(workdir):
    prompts = [f"{'car ' * 11}{'bus ' * number}" for number in range(8, 16)]
    (workdir / "prompts.txt").write_text("\n".join(prompts), "utf-8")
    (weights,) = workdir.glob("model/vae/*.safetensors")
    tensors = {name: tensor.clone() for name, tensor in load_file(weights).items()}
    save_file(tensors | {"decoder.conv_in.scale_weight": torch.ones(1)}, weights)
    words = ("--guidance", "1", "--negative", "snow", "--json")
    local = program.run(workdir, *GENERATE, *words, "--out", "local")
    done = run_on_ray(workdir, *words, "--workers", "2", fault="warn_in_two_actors")
    assert done.returncode == local.returncode == 0, done.stderr
    assert all(json.loads(line)["event"] for line in done.stderr.splitlines())
    text = "\n".join(list_messages(done))
    for part in ("videos will be wrong", "negative prompt has no effect"):
        assert text.count(part) == 1, text
    assert text.count("A warning of diffusers.") == text.count("A warning of torch.") == 1
    assert text.count("UserWarning: Python warning") == 5
    assert "\nmodel/vae: The scales" in program.slashes(text)
    for output in (text, local.stderr):
        assert output.count("Truncated a prompt") == 4
        assert "Suppressed 5 similar warnings" in output
    assert read_records(workdir / "ray") == read_records(workdir / "local")


def write_wan_lora(folder):
    layer = "transformer.blocks.0.attn1.to_q"
    tensors = {f"{layer}.lora_{part}.weight": torch.ones(2, 2) for part in "AB"}
    save_file(tensors, folder / "wan.safetensors")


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


def test_development_mode_shows_the_actors_traceback(workdir):
    write_wan_lora(workdir)
    command = (sys.executable, "-X", "dev", "-m", "demo_t2v")
    done = run_on_ray(workdir, "--lora", "wan.safetensors", command=command)
    assert done.returncode == 1
    assert "in plan_and_load" in done.stderr.partition("In a Ray actor:")[2]


def test_fatal_error_keeps_the_finished_videos_of_its_batch(workdir):
    done = run_on_ray(workdir, "--batch-size", "3", fault="fail_second_write")
    assert done.returncode == 1
    assert list_messages(done) == ["demo-t2v: [Errno 28] The bucket is full"]
    assert len(read_records(workdir / "ray")) == 1


def test_failing_prompt_fails_alone(workdir):
    done = run_on_ray(workdir, "--batch-size", "3", fault="fail_one_prompt")
    assert done.returncode == 1
    assert list_messages(done)[-1].startswith("demo-t2v: 1 of 3 videos failed.")
    assert len(read_records(workdir / "ray")) == 2


@needs_proc
def test_batch_is_recorded_at_once_and_ctrl_c_leaves_no_process(workdir):
    program.run(workdir, "--version")  # or Ray would start the fork server, which outlives the run
    with started(
        [sys.executable, "-m", "demo_t2v", *GENERATE, *ON_RAY],
        cwd=workdir,
        env=make_environment("hang_in_second_batch"),
        stderr=subprocess.PIPE,
        preexec_fn=accept_interrupts,
    ) as process:
        while process.poll() is None and not read_records(workdir / "ray"):
            time.sleep(0.1)
        processes = descendants(process.pid)
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 130, stderr
    assert len(read_records(workdir / "ray")) == 1
    assert processes
    deadline = time.monotonic() + 60
    while any(map(command_line, processes)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not [*filter(None, map(command_line, processes))]


def test_deadly_batch_ends_the_run(workdir):
    write_prompts(workdir, 1)
    done = run_on_ray(workdir, "--repeat", "2", fault="die_after_first_batch")
    line = f"demo-t2v: The Ray actors keep dying while generating 'a car 0'. {ADVICE}"
    assert (done.returncode, list_messages(done)[-1]) == (1, line)
    assert count_deaths(workdir) == 4
    assert len(read_records(workdir / "ray")) == 1


@pytest.mark.parametrize("workers", [pytest.param(1, marks=pytest.mark.extended), 2])
def test_deadly_load_ends_the_run(workdir, workers):
    done = run_on_ray(workdir, "--workers", str(workers), fault="die_while_loading")
    line = f"demo-t2v: The Ray actors keep dying while loading the model. {ADVICE}"
    assert (done.returncode, list_messages(done)[-1]) == (1, line)
    assert count_deaths(workdir) >= 4 * workers


def test_run_ends_if_only_a_broken_node_has_batches_left(workdir):
    write_prompts(workdir, 8)
    done = run_on_ray(workdir, "--workers", "2", fault="break_one_node_in_a_batch")
    assert done.returncode == 1, done.stderr
    assert "keep dying while loading the model" in list_messages(done)[-1]
    assert 0 < len(read_records(workdir / "ray")) < 8


def test_an_actor_that_failed_to_load_does_not_keep_the_run_alive(workdir):
    write_prompts(workdir, 2)
    done = run_on_ray(workdir, "--workers", "2", fault="fail_to_load_next_to_a_broken_node")
    assert done.returncode == 1, done.stderr
    assert "keep dying while loading the model" in list_messages(done)[-1]


def test_run_survives_a_death_after_every_batch(workdir):
    write_prompts(workdir, MANY_DEATHS + 1)
    done = run_on_ray(workdir, fault="die_after_every_batch")
    assert done.returncode == 0, done.stderr
    assert count_deaths(workdir) >= MANY_DEATHS
    assert len(read_records(workdir / "ray")) == MANY_DEATHS + 1


def test_run_survives_a_dying_actor_while_another_is_busy(workdir):
    write_prompts(workdir, 8)
    done = run_on_ray(workdir, "--workers", "2", fault="die_while_loading_next_to_a_long_batch")
    assert done.returncode == 0, done.stderr
    assert count_deaths(workdir) >= MANY_DEATHS
    assert len(read_records(workdir / "ray")) == 8
