"""Fixtures of the tests that run on a real GPU with `make test-gpu`, and on the CPU without it.

With `--gpu`, the tests run side by side on the first GPU. A test that needs gigabytes calls
`reserve` first, which waits for room or skips the test. The summary lists the measured memory.
"""

from __future__ import annotations

import gc
import os
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import chain, zip_longest
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from helpers.gpu_machine import Machine
from helpers.gpu_probe.probe import CONTEXT_GIB, with_traceback
from helpers.vram_estimates import TOLERANCE

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline
    from helpers.gpu_commands import Command, Shell

LONGEST_FIRST = (
    "test_gpu_recipe.py",
    "test_gpu_lora.py",
    "test_gpu_generation.py",
    "test_gpu_wan_memory.py",
    "test_gpu_readme.py",
    "test_gpu_backbones.py",
    "test_kernel_gradients.py",
    "test_fused_kernels.py",
    "test_cuda_graphs.py",
)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    return Machine.find().workers if config.getoption("gpu") else None


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("gpu"):
        Machine.find()  # fails without a GPU


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("extended_on_cpu") and not item.get_closest_marker("gpu"):
        item.add_marker(pytest.mark.slow)
        item.add_marker(pytest.mark.extended)


@pytest.hookimpl(trylast=True)  # after the selection by marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Alternate the longest tests with the shortest, since each worker starts with two in a row."""
    if config.getoption("gpu"):
        ranks = {name: rank for rank, name in enumerate(LONGEST_FIRST)}
        items.sort(key=lambda item: ranks.get(item.path.name, len(ranks)))
        half = (len(items) + 1) // 2
        pairs = zip_longest(items[:half], reversed(items[half:]))
        items[:] = [item for item in chain(*pairs) if item is not None]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the GPU's name, and each measured peak next to its estimate."""
    if not terminalreporter.config.getoption("gpu"):
        return
    machine = Machine.find()
    terminalreporter.section(f"peak memory in GiB on {machine.name} ({machine.vram:.0f} GiB)")
    write = terminalreporter.write_line
    write(f"Reserved and allocated VRAM include {CONTEXT_GIB} GiB for the driver, like the manual.")
    write("estimated  reserved  allocated   RAM")
    rows = [
        value
        for report in chain(*terminalreporter.stats.values())
        if isinstance(report, pytest.TestReport) and report.when == "call"
        for name, value in report.user_properties
        if name == "peak"
    ]
    for case, estimate, reserved, allocated, ram in sorted(rows, key=lambda row: row[0]):
        write(f"{estimate or '-':>9}  {reserved:8.2f}  {allocated:9.2f}  {ram:4.1f}  {case}")


@pytest.fixture(scope="session", params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request: pytest.FixtureRequest) -> str:
    """The device under test. `make test` runs the `cpu` cases, and `make test-gpu` the others."""
    return str(request.param)


@pytest.fixture(autouse=True)
def _release_gpu() -> Iterator[None]:
    """Return the cached VRAM to the other tests, and replace a worker whose context is broken."""
    yield
    import torch

    if not torch.cuda.is_initialized():
        return
    try:
        torch.cuda.synchronize()
    except RuntimeError:
        if "PYTEST_XDIST_WORKER" in os.environ:
            os._exit(1)  # after an illegal memory access, every later test here would fail
        raise
    gc.collect()
    torch.cuda.empty_cache()


@pytest.fixture
def seen(device: str, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the kernels that ran, and the graphs that were captured and replayed."""
    from helpers.kernel_pipelines import count_calls

    return count_calls(device, monkeypatch)


@pytest.fixture
def pipe(device: str, seen: Counter[str]) -> DemoPipeline:
    """A small pipeline that uses the fused kernels, which have passed their self-test."""
    import torch

    from demo_t2v.models.fused_kernels import find_kernels
    from helpers.kernel_pipelines import make_pipeline

    pipeline = make_pipeline(device)
    pipeline.enable_fused_kernels()
    with torch.no_grad():
        assert find_kernels(pipeline.unet, pipeline.device, pipeline.dtype)
    seen.clear()
    return pipeline


@pytest.fixture
def shared(device: str) -> Path:
    """A folder for the files that all workers share. It is deleted when the tests end."""
    folder = Path(os.environ["FORK_SERVER"], f"{device}-tests")
    folder.mkdir(exist_ok=True)
    return folder


@pytest.fixture
def reserve(device: str, shared: Path) -> Iterator[Callable[..., None]]:
    """A function that reserves `vram` and `ram` GiB until the test ends."""
    with ExitStack() as stack:

        def reserve(vram: float, ram: float) -> None:
            if device == "cuda":
                stack.enter_context(Machine.find().reserve(shared / "reserved", vram, ram))

        yield reserve


@pytest.fixture
def shell(
    device: str, tmp_path: Path, shared: Path, pytestconfig: pytest.Config
) -> Iterator[Shell]:
    """Runs commands in an empty folder. It can grow huge, so even a failed test deletes it."""
    from helpers.gpu_commands import Shell

    folder = tmp_path / "work"
    folder.mkdir()
    # Give up on a hung command, and print its output, before pytest ends the whole worker.
    timeout = 0.9 * float(pytestconfig.getini("faulthandler_timeout"))
    yield Shell(device, folder, shared / "cache", timeout)
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def make_clone(shell: Shell, shared: Path) -> Callable[[], None]:
    """A function that turns the shell's folder into a clone with the official files."""
    from helpers import official_clone

    return lambda: official_clone.make_clone(shell.folder, shared, full_size=shell.on_gpu)


@pytest.fixture
def needs_launcher(shell: Shell) -> None:
    """Skip the test if the scripts that start DeepSpeed cannot run."""
    if sys.platform != "linux":
        pytest.skip("The launcher scripts need Linux.")
    if find_spec("deepspeed") is None or not shell.has_command("deepspeed"):
        pytest.skip("Needs DeepSpeed. Run `pip install -r requirements.txt`.")


@pytest.fixture
def report_peak(device: str, request: pytest.FixtureRequest) -> Callable[..., None]:
    """A function that adds a command's peak to the summary, and checks it against an estimate."""

    def report_peak(case: str, command: Command, estimate: float | None = None) -> None:
        if device == "cpu":
            return
        peak = command.peak
        assert peak is not None, "The command did not use the GPU."
        reserved, allocated = peak.reserved + CONTEXT_GIB, peak.allocated + CONTEXT_GIB
        request.node.user_properties.append(
            ("peak", (case, estimate, reserved, allocated, peak.ram))
        )
        if estimate is not None:  # torch's cache may grow further, since the GPU has room
            assert allocated <= TOLERANCE * estimate, f"The manual's estimate is too low: {case}."

    return report_peak


@pytest.fixture
def cli(device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that runs `demo-t2v` in this process and in `tmp_path`, and asserts success."""
    import torch

    from demo_t2v.cli import errors
    from helpers import in_process

    if device == "cuda":
        torch.cuda.init()  # or a command with `--device cpu` could hide the GPU for good
    monkeypatch.setattr(errors, "_describe_error", with_traceback(errors._describe_error))

    def cli(*words: object) -> None:
        print("$ demo-t2v", *words)
        done = in_process.run(tmp_path, *words)
        assert done.returncode == 0, done.stderr

    return cli


@pytest.fixture
def gpu_cli(device: str, cli: Callable[..., None], tmp_path: Path) -> Callable[..., None]:
    """Like `cli`, but the `cpu` cases run the command on the simulated GPU."""
    from helpers import program

    def simulate(*words: object) -> None:
        done = program.run(tmp_path, *words, command=program.ON_GPU)
        assert done.returncode == 0, done.stderr

    return cli if device == "cuda" else simulate
