"""Shared fixtures: fixed seeds, single-threaded torch and tiny random models.

For a fast test, use `flat_folder`, unless the test depends on downsampling or on the UNet's inner
levels. In a training test, request `cached_loading` or `quick_models` from
`helpers/quick_models.py`, unless the test measures memory or memory-maps weights.

To save time, the tests differ from real runs in these ways:

- On Linux, `os.fsync` does not flush.
- `helpers/shortcuts.py` replaces two slow library functions. In the test process, it does so only
  if diffusers was imported during collection.
- `cached_loading` unties tied weights, and `quick_models` also turns off oneDNN.
- Most workflow tests of the official model use the two-level UNet of `helpers/shallow_layout.py`.
- The quick comparison with the official trainer saves no checkpoints.

With `--gpu`, the GPU is visible, and commands use neither the fork server nor these shortcuts.

Fixtures import their dependencies lazily so that the xdist controller starts quickly.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import hypothesis
import pytest

from helpers import network_guard
from helpers.systems import link_or_copy

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline

LONG_FILES = ("test_web_page.py",)
"""Files that take long even without their `slow` tests."""
FEW_CAPTIONS = ("demo_t2v.training.tasks.clip.SYNTHETIC_TOKENIZER_SAMPLES", 200)

# Disable deadlines, because no test depends on how long an example takes.
hypothesis.settings.register_profile("fixed", derandomize=True, deadline=None)
hypothesis.settings.load_profile("fixed")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--gpu", action="store_true", help="Let the tests marked `gpu` use the GPU.")


def pytest_configure(config: pytest.Config) -> None:
    """Set up the environment and the fork server folder that all test processes share."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # must precede the NumPy and torch imports
    os.environ["GRADIO_ANALYTICS_ENABLED"] = "False"  # keep Gradio off the network
    config.pluginmanager.register(network_guard)
    # After `make test &` in a script, the tests and their subprocesses would ignore Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    uses_gpu = config.getoption("gpu")
    if not uses_gpu:
        hide_accelerators()
    gc.set_threshold(50_000)  # as in the CLI; importing and building models create many objects
    config.add_cleanup(unfreeze_for_triton)
    if "FORK_SERVER" not in os.environ:
        folder = tempfile.TemporaryDirectory(prefix="fork-server-", ignore_cleanup_errors=True)
        config.add_cleanup(folder.cleanup)
        os.environ["FORK_SERVER"] = folder.name
        os.environ["HF_MODULES_CACHE"] = f"{folder.name}/modules"  # $HOME may be read-only
        if sys.platform == "linux" and not uses_gpu:
            from helpers import fork_server

            fork_server.write_commands(Path(folder.name))
            skip_compiler_optimizations()
            # Let glibc reuse the memory of freed tensors instead of faulting in new pages.
            os.environ.setdefault("MALLOC_MMAP_THRESHOLD_", str(32 << 20))
            os.environ.setdefault("MALLOC_TRIM_THRESHOLD_", str(256 << 20))
        # A placeholder keeps `demo-t2v download base` from fetching RAFT's weights.
        os.environ["TORCH_HOME"] = f"{folder.name}/torch"
        raft_weights = Path(folder.name, "torch/hub/checkpoints/raft_small_C_T_V2-01064c6d.pth")
        raft_weights.parent.mkdir(parents=True)
        raft_weights.touch()


def unfreeze_for_triton() -> None:
    """Keep Triton 3.9 from reporting its frozen objects as leaks on exit."""
    if "triton" in sys.modules:
        gc.unfreeze()


def hide_accelerators() -> None:
    """Run every test and its subprocesses on the CPU, even if this machine has a GPU."""
    os.environ["DEMO_T2V_DEVICE"] = "cpu"  # also covers MPS, which no variable can hide
    os.environ["DS_ACCELERATOR"] = "cpu"
    # Windows drops empty variables, and the DeepSpeed launcher would take -1 for an index.
    os.environ["CUDA_VISIBLE_DEVICES"] = "-1" if os.name == "nt" else ""
    # Otherwise `torch.cuda.is_available()` initializes CUDA, which a forked process cannot use.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"


def skip_compiler_optimizations() -> None:
    """Build DeepSpeed's operators without optimization, in a cache that only the tests use."""
    compiler = Path(__file__).parent / "helpers/unoptimized/c++"
    if os.access(compiler, os.X_OK):  # some ZIP tools drop the permission
        os.environ.setdefault("CXX", str(compiler))
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    os.environ.setdefault("TORCH_EXTENSIONS_DIR", str(cache / "torch_extensions/demo-t2v-tests"))


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let `extended` imply `slow`, so that `make test` runs nothing that CI skips."""
    if item.get_closest_marker("extended"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Skip the tests that need a hidden GPU, and schedule long files first."""
    for item in items:
        if item.get_closest_marker("gpu") and not config.getoption("gpu"):
            item.add_marker(pytest.mark.skip(reason="Needs a GPU. Run `make test-gpu`."))
    # Otherwise, long files would pile up on one core at the end of the run.
    items.sort(key=lambda item: not ("slow" in item.keywords or item.path.name in LONG_FILES))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the test files that take the most time, including their fixtures."""
    seconds = Counter[str]()
    for report in chain(*terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.section(f"slowest files, of {seconds.total():.0f}s in all workers")
    for file, total in seconds.most_common(15):
        terminalreporter.write_line(f"{total:7.1f}s {file}")


@pytest.fixture(autouse=True, scope="session")
def _one_thread() -> None:
    import torch

    torch.set_num_threads(1)


@pytest.fixture(autouse=True, scope="session")
def _library_shortcuts(pytestconfig: pytest.Config) -> None:
    # Importing diffusers for this would cost more than it saves.
    if "diffusers" in sys.modules and not pytestconfig.getoption("gpu"):
        from helpers import shortcuts

        shortcuts.install(Path(os.environ["FORK_SERVER"]))


@pytest.fixture(autouse=True, scope="session")
def _skip_disk_flushes() -> Iterator[None]:
    """Only check the file descriptor, because no test has to survive a power failure."""
    with pytest.MonkeyPatch.context() as patch:
        if sys.platform == "linux":  # other systems restrict which files can be flushed
            patch.setattr(os, "fsync", os.fstat)
        yield


@pytest.fixture(autouse=True)
def _fixed_seed(_one_thread: None) -> Iterator[None]:
    """Seed torch so that randomly initialized models are the same in every run."""
    import torch

    # `torch.manual_seed` would also format a stack trace for each kind of accelerator.
    torch.default_generator.manual_seed(0)
    yield
    torch.set_num_threads(1)  # training runs may change the thread count


@pytest.fixture(autouse=True)
def _forget_warnings() -> None:
    """Let a test see the warnings that an earlier test in the same process has logged."""
    from demo_t2v.core.messages import warn_once

    warn_once.cache_clear()


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> None:
    """Hide long-lived objects from the garbage collector, so that a full collection is fast."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def auto_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the device `auto` find the accelerator that a test simulates."""
    monkeypatch.delenv("DEMO_T2V_DEVICE")


@pytest.fixture(params=["Intel Xeon", "AMD EPYC", "Apple M2"])
def intel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[bool]:
    """Run the kernels of each CPU vendor, whichever CPU the tests run on."""
    import torch

    from demo_t2v.models import device_layers

    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"cpu_name": request.param})
    monkeypatch.setattr(device_layers, "has_onednn", lambda: request.param != "Apple M2")
    device_layers.is_intel_cpu.cache_clear()
    yield request.param == "Intel Xeon"
    device_layers.is_intel_cpu.cache_clear()


@pytest.fixture
def ray_home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Ray on 127.0.0.1, and add the cluster config that turns off its metadata queries."""
    from helpers.program import ENVIRONMENT

    # The tests of a process share the folder, because Ray writes its auth token there only once.
    home = tmp_path_factory.getbasetemp() / "ray-home"
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}", "utf-8")
    variables = {"HOME": str(home), "USERPROFILE": str(home)}
    variables["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # selects 127.0.0.1 on Linux too
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setitem(ENVIRONMENT, name, value)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.delitem(ENVIRONMENT, "RAY_ADDRESS", raising=False)


@pytest.fixture
def forks() -> None:
    """Prevent forked processes from finalizing garbage left by earlier tests."""
    gc.freeze()


@pytest.fixture(scope="module")
def small_chunks() -> Iterator[None]:
    """Limit feature cache chunks to five clips."""
    from demo_t2v.training.data import chunks

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunks, "CHUNK_SIZE", 5)
        yield


@pytest.fixture(scope="module")
def few_captions() -> Iterator[None]:
    """Train tokenizers on fewer captions, since generating all 4,000 takes seconds."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*FEW_CAPTIONS)
        yield


@pytest.fixture(scope="session")
def world(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the models and data used by `helpers.datasets`."""
    from helpers.datasets import make_world

    return make_world(tmp_path_factory.mktemp("world"))


@pytest.fixture(scope="session")
def stages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a completed run for each of the four training stages."""
    from demo_t2v.training.data import chunks
    from helpers.stages import AUTOENCODER, CLIP, DENOISER, load, run

    folder = tmp_path_factory.mktemp("runs")
    base = f"base={folder}/base/final"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunks, "CHUNK_SIZE", 5)
        patch.setattr(*FEW_CAPTIONS)
        run(load(folder, AUTOENCODER, "autoencoder"))
        run(load(folder, CLIP, "clip"))
        run(load(folder, DENOISER, "base"))
        run(load(folder, DENOISER, "demo", base, "model={motion: true}", "motion_lr=1e-5"))
    return folder


@pytest.fixture(scope="session")
def tiny_pipeline() -> DemoPipeline:
    """A complete pipeline with random weights that generates 4 frames at 32x32."""
    from helpers.tiny_pipeline import make_tiny_pipeline

    return make_tiny_pipeline()


@pytest.fixture(scope="session")
def tiny_folder(tiny_pipeline: DemoPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the saved `tiny_pipeline`."""
    folder = tmp_path_factory.mktemp("tiny") / "model"
    tiny_pipeline.save_pretrained(folder)
    return folder


@pytest.fixture(scope="session")
def flat_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a faster model than `tiny_folder`, whose UNet has a single level.

    Use it unless the test depends on the UNet's levels or compares with `tiny_pipeline`.
    """
    from helpers.tiny_networks import FLAT
    from helpers.tiny_pipeline import make_tiny_pipeline

    folder = tmp_path_factory.mktemp("flat") / "model"
    make_tiny_pipeline(**FLAT).save_pretrained(folder)
    return folder


@pytest.fixture
def place(tmp_path: Path, tiny_folder: Path) -> Path:
    """A working directory with the test model in `model` and three prompts in `three.csv`."""
    link_or_copy(tmp_path / "model", tiny_folder)
    (tmp_path / "three.csv").write_text("prompt\na car falls\na fish falls\na pear falls\n")
    return tmp_path
