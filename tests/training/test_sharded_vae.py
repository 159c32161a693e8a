"""The VAE tasks, whose weights are channels-last, train with every engine."""

import pytest
import torch

from helpers.short_runs import RUNS, make_config, write_inputs
from helpers.stages import weights
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_training import SMALL_BUCKET, zero
from helpers.training_jobs import Job, launch_jobs

OTHERS = [
    pytest.param(name, marks=pytest.mark.extended) for name in ("vae_distillation", "decoder")
]


@needs_launcher
@needs_deepspeed
@pytest.mark.slow
@pytest.mark.parametrize("task", ["autoencoder", *OTHERS])
def test_sharded_engines_export_the_weights_of_ddp(task, world, tmp_path):
    jobs = []
    for engine in ("ddp", "fsdp", "zero2", "zero3"):
        folder = tmp_path / engine
        folder.mkdir()
        keys = RUNS[task] | {"num_steps": 2, "optimizer": "sgd", "ema_decay": None}
        keys["fsdp"] = engine == "fsdp"
        if engine.startswith("zero"):
            options = {"stage": int(engine[-1]), **SMALL_BUCKET}
            keys["deepspeed_config"] = str(zero(folder, zero_optimization=options))
        jobs.append(Job(make_config(keys, write_inputs(world), folder / "run")))
    launch_jobs(tmp_path, jobs, processes=2)
    expected, *others = (weights(job.config.log_dir / "final") for job in jobs)
    assert expected
    for actual in others:
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6)
