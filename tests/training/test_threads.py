"""Tests for data-parallel training with CPU threads."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from demo_t2v.training.distributed.threads import count_workers
from demo_t2v.training.trainer import train
from helpers.stages import (
    DENOISER,
    assert_resumes,
    assert_same_weights,
    load,
    metrics,
    prepared_task,
    run,
)
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks")


def load_demo(stages, *overrides):
    """Load a DEMO config with all losses, EMA and no dropout, for three threads."""
    model = f"base={stages}/base/final", "model={motion: true, dropout: 0}", "flow_resolution=8"
    parallel = "batch_size=6", "threads=3", "parallel_threads=true"
    return load(stages, DENOISER, "threads", *model, *parallel, *overrides)


@pytest.mark.parametrize(
    ("batch_size", "threads", "workers"), [(8, 2, 2), (8, 6, 4), (6, 64, 3), (7, 4, 1), (8, 1, 1)]
)
def test_workers_get_equal_parts(batch_size, threads, workers):
    assert count_workers(batch_size, threads) == workers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "parts"),
    [
        ("gradient_accumulation=2", 6),
        extended("gradient_checkpointing=true", 3),
        ("mixed_precision=bf16", 3),
    ],
)
def test_threads_match_gradient_accumulation_exactly(stages, tmp_path, option, parts):
    options = option, "num_steps=2"
    run(load_demo(stages, f"log_dir={tmp_path}/parallel", *options))
    serial = "parallel_threads=false", "threads=1", f"gradient_accumulation={parts}"
    run(load_demo(stages, f"log_dir={tmp_path}/serial", *options, *serial))
    assert metrics(tmp_path / "parallel") == metrics(tmp_path / "serial")
    assert_same_weights(tmp_path / "parallel/final", tmp_path / "serial/final")


@pytest.mark.slow
def test_threaded_run_resumes_exactly(stages, tmp_path):
    whole = load_demo(stages, f"log_dir={tmp_path}/whole", "save_ckp_interval=2")
    run(whole)
    assert_resumes(load_demo(stages, f"log_dir={tmp_path}/parts", "save_ckp_interval=2"), whole)


def test_parts_run_concurrently_and_an_error_keeps_the_finished_steps(stages, tmp_path):
    config = load_demo(stages, f"log_dir={tmp_path}")
    task, barrier, calls = prepared_task(config), threading.Barrier(3, timeout=60), []
    compute_loss = task.loss

    def fail_in_second_step(batch):
        if threading.current_thread() is not threading.main_thread():
            calls.append((len(batch.noise), torch.get_num_threads()))
            if barrier.wait() == 0 and len(calls) > 5:
                raise RuntimeError("broken loss")
        return compute_loss(batch)

    task.loss = fail_in_second_step
    with pytest.raises(RuntimeError, match="broken loss"):
        list(train(task, config))
    assert calls == [(2, 1)] * 6
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["00000001"]
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(torch.get_num_threads).result() == 3


def test_checkpointing_with_dropout_gives_the_gradients_of_a_serial_run(stages, tmp_path):
    """Threads share the random generator from which checkpointing recomputes the masks."""
    options = "model.dropout=0.5", "gradient_checkpointing=true", "num_steps=2"
    run(load_demo(stages, f"log_dir={tmp_path}/parallel", *options))
    run(load_demo(stages, f"log_dir={tmp_path}/serial", *options, "parallel_threads=false"))
    assert_same_weights(tmp_path / "parallel/final", tmp_path / "serial/final")
