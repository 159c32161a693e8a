"""`scripts/train_deepspeed.sh` with the official recipe: fp16, ZeRO-2, CPU Adam and RAFT."""

import json
import math
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.run_folder import RunFolder
from helpers import official_clone, reference_packages
from helpers.gpu_commands import Shell, assert_clean_exit, read_metrics
from helpers.program import ROOT
from helpers.vram_estimates import RECIPE, TOLERANCE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("needs_launcher")]

SCRIPT = ("bash", "scripts/train_deepspeed.sh", "--include=localhost:0", "--")
SMALL = ("resolution=[64,64]", "max_frames=2", "stop_grad_index=1")
FLOWS = {"raft": (), "lucas_kanade": ("flow=lucas_kanade", "flow_resolution=32")}
ACCUMULATION = 2
"""Half the official number of micro-batches per step, which needs the same memory."""
RAM = 22
BUILD_CPU_ADAM = "from deepspeed.ops.op_builder import CPUAdamBuilder; CPUAdamBuilder().load()"
SAVE_RAFT = """
import torch
from torchvision.models.optical_flow import raft_small
from demo_t2v.losses.raft_weights import get_default_weights_path

get_default_weights_path().parent.mkdir(parents=True)
torch.manual_seed(0)
torch.save(raft_small().state_dict(), get_default_weights_path())
"""


@pytest.fixture
def prepare(shell: Shell, shared: Path, reserve) -> Iterator:
    """A function that sets up the recipe, and returns the command that runs it."""
    if shell.on_gpu:
        from torch.utils.cpp_extension import CUDA_HOME

        if not (CUDA_HOME and shutil.which("nvcc", path=Path(CUDA_HOME, "bin"))):
            pytest.skip("DeepSpeed needs nvcc, from the CUDA toolkit, to build CPU Adam.")

    def prepare(flow: str, micro_batch: int, full_size: bool) -> tuple[str, ...]:
        if flow == "raft":
            find_torchvision(shell)
        models = shared
        if full_size:
            reserve(vram=TOLERANCE * RECIPE[flow][micro_batch], ram=RAM)
        elif shell.on_gpu:  # where the other tests share full-size models
            models = shared / "small"
            models.mkdir(exist_ok=True)
            shell.environment["XDG_CACHE_HOME"] = str(models / "cache")
        shell.environment["TORCH_HOME"] = str(shell.folder / "torch")
        if shell.on_gpu:  # compile while the weights are written and converted
            build = stack.enter_context(shell.start("python", "-c", BUILD_CPU_ADAM))
            stack.callback(build.wait)  # a killed build would leave its lock behind
        if flow == "raft":
            shell.run("python", "-c", SAVE_RAFT)
        official_clone.make_clone(shell.folder, models, full_size)
        edit_deepspeed_config(shell.folder, micro_batch if full_size else 1)
        size = () if full_size else SMALL
        return (*SCRIPT, *FLOWS[flow], *size, f"log_interval={ACCUMULATION}", "keep_last=1")

    with ExitStack() as stack:
        yield prepare


def find_torchvision(shell: Shell) -> None:
    if find_spec("torchvision") is not None:
        return
    if shell.on_gpu or not reference_packages.FOLDER.is_dir():
        pytest.skip('RAFT needs torchvision. Run `pip install -e ".[raft]"`.')
    shell.prepend("PYTHONPATH", ROOT / "tests/helpers/torchvision_on_cpu")


def edit_deepspeed_config(clone: Path, micro_batch: int) -> None:
    file = clone / "ds_configs/ds_config_train.json"
    settings = json.loads(file.read_text("utf-8"))
    settings["train_micro_batch_size_per_gpu"] = micro_batch
    settings["gradient_accumulation_steps"] = ACCUMULATION
    settings["fp16"]["initial_scale_power"] = 7  # at the default, the first steps overflow
    file.write_text(json.dumps(settings), "utf-8")


def list_updates(run: Path) -> list[dict[str, float]]:
    """Return the records of the steps that the loss scaler did not skip."""
    return [record for record in read_metrics(run) if "grad_norm" in record]


def assert_trained(records: list[dict[str, float]]) -> None:
    assert records
    for record in records:
        assert 0 < record["loss"] < math.inf, record
        assert 0 < record["grad_norm"] < math.inf, record
        assert 0 < abs(record["text_motion"]) <= 1, record


@pytest.mark.parametrize("size", ["small", pytest.param("full", marks=pytest.mark.extended)])
@pytest.mark.extended_on_cpu
def test_recipe_stops_resumes_and_exports(shell, prepare, report_peak, size):
    """The full size takes the same path, but loads and writes tens of gigabytes."""
    if size == "full" and not shell.on_gpu:
        pytest.skip("The full-size model needs a GPU.")
    script = prepare("raft", 4, full_size=size == "full")
    run = shell.folder / "workspace"
    with shell.start(*script) as first:
        first.wait_until(lambda: list_updates(run))
        first.process.terminate()
        first.wait(128 + signal.SIGTERM)
    assert_clean_exit(first)
    (checkpoint,) = RunFolder(run).list_checkpoints()
    step = CheckpointState.read(checkpoint).progress.step

    second = shell.run(*script, f"num_steps={(step + 1) * ACCUMULATION}")
    assert f"Resuming after step {step} " in second.output
    assert [record["step"] for record in read_metrics(run)] == list(range(1, step + 2))
    assert_trained(list_updates(run))
    assert (run / "final/model_index.json").is_file()
    assert_clean_exit(second)
    estimate = RECIPE["raft"][4] if size == "full" else None
    report_peak(f"Recipe, raft, {size} size, resumed and exported", second, estimate)


@pytest.mark.extended_on_cpu
@pytest.mark.parametrize(
    ("flow", "micro_batch"),
    [
        pytest.param(flow, size, marks=() if (flow, size) == ("raft", 4) else pytest.mark.extended)
        for flow in RECIPE
        for size in RECIPE[flow]
    ],
)
def test_recipe_needs_the_documented_vram(shell, prepare, report_peak, flow, micro_batch):
    """The run is killed after its second update, so that it writes no checkpoint."""
    script = prepare(flow, micro_batch, full_size=shell.on_gpu)
    run = shell.folder / "workspace"
    if micro_batch == 2:  # the manual's advice for a 16 GB GPU
        shell.limit_vram(16)
    with shell.start(*script) as command:
        command.wait_until(lambda: len(list_updates(run)) >= 2)
    report_peak(f"Recipe, {flow}, micro-batch {micro_batch}", command, RECIPE[flow][micro_batch])
    assert_trained(list_updates(run))
