"""Training in containers and on clusters: shared memory, disks, devices and several nodes."""

import errno
import os
import shutil
import subprocess
import weakref
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image

from demo_t2v.core.errors import ConfigError
from demo_t2v.data.video import write_video
from demo_t2v.training.config import FolderDatasetConfig
from demo_t2v.training.data import samples
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.data.prefetch import map_in_workers
from demo_t2v.training.distributed import engines
from helpers import in_process
from helpers.datasets import LATENTS, configure
from helpers.processes import started
from helpers.program import (
    COMMAND,
    ENVIRONMENT,
    ON_GPU,
    PYTHON,
    TIMEOUT,
    assert_one_line,
    free_port,
    run,
)
from helpers.run_files import refused
from helpers.stages import AUTOENCODER, load, metrics, weights
from helpers.stages import run as train
from helpers.systems import needs_fork, needs_launcher
from helpers.tiny_task import TinyTask
from helpers.tiny_training import TORCHRUN, config, zero

pytestmark = pytest.mark.usefixtures("cached_loading")


def set_free_space(monkeypatch, free):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))


@needs_fork
@pytest.mark.usefixtures("forks")
@pytest.mark.parametrize("free", [64 << 10, 1 << 40], ids=["small", "filled by another process"])
def test_workers_deliver_batches_without_shared_memory(monkeypatch, free):
    set_free_space(monkeypatch, free)
    fail = Mock(side_effect=RuntimeError("unable to allocate shared memory(shm)"))
    monkeypatch.setattr(torch.UntypedStorage, "_share_fd_cpu_", fail)
    batches = map_in_workers(torch.tensor, iter([range(2), range(2, 4)]), 1)
    assert [batch.tolist() for batch in batches] == [[0, 1], [2, 3]]


@needs_fork
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_batches_are_loaded_in_a_thread_if_workers_cannot_start(monkeypatch, caplog):

    def fail(*_, **__):  # a stored error would keep the loader alive until a later test
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("multiprocessing.synchronize.SemLock.__init__", fail)
    assert list(map_in_workers(sum, iter([range(3), range(4)]), 1)) == [3, 6]
    assert "--shm-size" in caplog.text


@pytest.mark.slow
@needs_fork
@pytest.mark.parametrize("words", [[], ["num_workers=2"]], ids=["default", "explicit"])
def test_workers_decode_the_clips_that_the_gpu_encodes(world, tmp_path, monkeypatch, words):
    monkeypatch.setattr(samples, "get_process_device", lambda: "cuda:0")
    monkeypatch.setattr(samples, "count_cpus", lambda: 3)
    uncached = (world, tmp_path, "webvid", *LATENTS, "latents=null", "num_steps=4")
    train(configure(*uncached, "num_workers=0", f"log_dir={tmp_path / 'serial'}"))
    # The mocks count only the calls in this process.
    decode = Mock(wraps=samples.derive_epoch_seed)
    encode = Mock(wraps=samples.extract_sample)
    monkeypatch.setattr(samples, "derive_epoch_seed", decode)
    monkeypatch.setattr(samples, "extract_sample", encode)
    train(configure(*uncached, *words))
    assert (decode.call_count, encode.call_count) == (0, 8)
    assert metrics(tmp_path / "train") == metrics(tmp_path / "serial")


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("kind", ["sprites", "webvid"])
def test_cache_is_refused_only_if_its_missing_files_do_not_fit(world, tmp_path, monkeypatch, kind):
    settings = configure(world, tmp_path, kind, *LATENTS)
    prepare_feature_cache(settings)
    assert len([*settings.latents.glob("*.latents.safetensors")]) == 2
    size = sum(tensor.nbytes for tensor in weights(settings.latents).values())
    set_free_space(monkeypatch, 0.6 * size)
    for file in settings.latents.glob("00001.*"):
        file.unlink()
    prepare_feature_cache(settings)
    shutil.rmtree(settings.latents)
    with pytest.raises(ConfigError, match=r"The feature cache needs .*`latents=null`"):
        prepare_feature_cache(settings)
    assert not any(settings.latents.iterdir())


def test_cache_of_shards_is_refused_only_by_its_exact_size(world, tmp_path, monkeypatch, caplog):
    settings = configure(world, tmp_path, "shards", *LATENTS)
    set_free_space(monkeypatch, 100)
    with refused(tmp_path, "next part", "100 bytes", error=ConfigError):
        prepare_feature_cache(settings)
    assert "may not fit" in caplog.text
    assert not any(settings.latents.iterdir())
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (0, 0, 0))  # a mount without sizes
    prepare_feature_cache(settings)


@pytest.mark.parametrize("buckets", [False, True])
def test_cache_of_a_video_and_photos_needs_only_its_own_size(world, tmp_path, monkeypatch, buckets):
    monkeypatch.setattr("demo_t2v.training.data.chunks.CHUNK_SIZE", 500)
    clips = tmp_path / "clips"
    clips.mkdir()
    frames = np.zeros((16, 32, 32, 3), np.uint8)
    write_video(frames, clips / "clip.mp4")
    for number in range(8):
        Image.fromarray(frames[0]).save(clips / f"photo-{number}.jpg")
    for file in list(clips.iterdir()):
        file.with_suffix(".txt").write_text("a frog falls", "utf-8")
    dataset = FolderDatasetConfig(type="folder", folder=clips, aspect_ratio_buckets=buckets)
    settings = configure(world, tmp_path, "webvid", *LATENTS)
    settings = settings.model_copy(update={"train_dataset": dataset})
    prepare_feature_cache(settings)
    assert len([*settings.latents.glob("*.latents.safetensors")]) == 1
    size = sum(tensor.nbytes for tensor in weights(settings.latents).values())
    shutil.rmtree(settings.latents)
    set_free_space(monkeypatch, size - 1)
    with pytest.raises(ConfigError, match="Not enough disk space"):
        prepare_feature_cache(settings)
    set_free_space(monkeypatch, size)
    prepare_feature_cache(settings)


def train_on_two_nodes(file, *folders):
    """Return the exit code and the error output of each node."""
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    shared |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    command = [*COMMAND, "train", "--config", file, "log_dir=run", "num_steps=1", "warmup_steps=0"]
    with ExitStack() as stack:
        nodes = []
        for rank, folder in enumerate(folders):
            environment = ENVIRONMENT | shared | {"RANK": str(rank)}
            node = started(command, cwd=folder, env=environment, stderr=subprocess.PIPE)
            nodes.append(stack.enter_context(node))
        errors = [node.communicate(timeout=TIMEOUT)[1] for node in nodes]
    return [(node.returncode, error) for node, error in zip(nodes, errors, strict=True)]


@pytest.mark.slow
@needs_launcher
def test_finished_run_accepts_more_processes_but_no_other_settings(tmp_path):
    load(tmp_path, AUTOENCODER, "vae")
    file = tmp_path / "vae.yaml"
    words = "batch_size=1", "log_dir=run", "warmup_steps=0", "num_steps=1"
    done = in_process.run(tmp_path, "train", "--config", file, *words)
    assert done.returncode == 0, done.stderr
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.safetensors")}
    for code, error in train_on_two_nodes(file, tmp_path, tmp_path):
        assert code == 0, error
    file.write_text(f"{file.read_text()}\nseed: 5\n")
    for code, error in train_on_two_nodes(file, tmp_path, tmp_path):
        assert code == 2, error
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*.safetensors")}


@needs_launcher
def test_nodes_train_only_if_they_share_the_run_folder(tmp_path):
    load(tmp_path, AUTOENCODER, "vae")
    (tmp_path / "other/run").mkdir(parents=True)
    for code, error in train_on_two_nodes(tmp_path / "vae.yaml", tmp_path, tmp_path / "other"):
        assert code == 2, error
        assert "not visible to rank 1" in error
    assert not (tmp_path / "run").exists()
    for code, error in train_on_two_nodes(tmp_path / "vae.yaml", tmp_path, tmp_path):
        assert code == 0, error
    assert (tmp_path / "run/final").is_dir()


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "pretended:0"])
def test_device_option_selects_the_training_device(world, tmp_path, device):
    """Only a GPU trains in fp16, which logs a loss scale."""
    configure(world, tmp_path, "webvid")
    words = (*LATENTS, "latents=null", "num_steps=1", "mixed_precision=fp16", "--device", device)
    words += ("model.temporal=false", "stills=true", "warmup_steps=0")
    done = run(tmp_path, "train", "--config", "train.yaml", *words, command=ON_GPU)
    assert done.returncode == 0, done.stderr
    assert ("loss_scale" in metrics(tmp_path / "train")[0]) == (device != "cpu")


@pytest.mark.parametrize("mode", ["--config", "--recipe", "--clips"])
@pytest.mark.parametrize(
    ("device", "message"),
    [("gpu", "--device: Expected a device"), ("cuda:99", "Device cuda:99 is not available")],
)
def test_unusable_device_is_refused_first(tmp_path, mode, device, message):
    assert_one_line(in_process.run(tmp_path, "train", mode, "x", "--device", device), 2, message)
    assert os.environ["DEMO_T2V_DEVICE"] == "cpu"


def test_device_index_is_refused_if_the_rank_selects_the_gpu(tmp_path, monkeypatch):
    monkeypatch.setattr(engines, "get_process_device", lambda: "cuda:1")
    with pytest.raises(ConfigError, match="DeepSpeed selects the GPU"):
        engines.check_engine_options(config(tmp_path, deepspeed_config=zero(tmp_path)))
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "LOCAL_SIZE": "2"}.items():
        monkeypatch.setenv(name, value)
    done = in_process.run(tmp_path, "train", "--config", "x", "--device", "cuda:1")
    assert_one_line(done, 2, "all processes on one device")


@needs_launcher
@pytest.mark.slow
def test_ranks_that_find_different_checkpoints_do_not_train(tmp_path):
    settings = load(tmp_path, AUTOENCODER | {"save_ckp_interval": 1}, "run", "num_steps=2")
    train(settings)
    before = sorted(settings.log_dir.glob("checkpoints/*"))
    program = """if True:
        import os
        from demo_t2v.cli import main
        from demo_t2v.training import checkpoint_validation
        if os.environ["RANK"] == "1":
            checkpoint_validation.find_damage = lambda file: "Stale" * file.match("00000002/*")
        main()
    """
    (tmp_path / "stale.py").write_text(program)
    done = run(tmp_path, free_port(), "stale.py", "train", "--config", "run.yaml", command=TORCHRUN)
    assert "rank 0 found step 2, but rank 1 found step 1" in done.stderr
    assert sorted(settings.log_dir.glob("checkpoints/*")) == before
    assert len(metrics(settings.log_dir)) == 2


def test_skipped_backward_pass_frees_the_activations(tmp_path, monkeypatch):
    """The backward pass frees only the parts of the graph that it reaches."""
    settings = config(tmp_path)
    engine = engines.make_engine(TinyTask(settings), settings)
    engine.wrap()
    losses = []
    monkeypatch.setattr(engine, "backward", lambda loss: losses.append(weakref.ref(loss)))
    steps = engine.accumulate_gradients([(engine.task.batch(range(2)), True)])
    next(steps)
    assert losses[0]() is None


@needs_fork
@pytest.mark.slow
def test_program_exits_while_it_holds_a_stuck_worker(tmp_path):
    program = """if True:
        import time
        from demo_t2v.training.data.prefetch import map_in_workers
        results = map_in_workers(time.sleep, iter([0, 10_000]), 1)
        next(results)
    """
    done = run(tmp_path, "-c", program, command=(PYTHON,))
    assert (done.returncode, done.stderr) == (0, "")
