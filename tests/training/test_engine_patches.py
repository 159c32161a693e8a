"""Each workaround for DeepSpeed or FSDP runs against the installed version."""

import atexit
import sys
from unittest.mock import Mock

import pytest
import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from demo_t2v.core.process_group import destroy_process_group_at_exit, patch_deepspeed_barrier
from demo_t2v.training.distributed import deepspeed_patches as patches
from demo_t2v.training.distributed.base import remove_fsdp
from demo_t2v.training.distributed.deepspeed import gather_fp32_weight
from demo_t2v.training.distributed.model_weights import load_weights, materialize_parameters
from helpers.stages import assert_same_weights
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_training import config, zero
from helpers.training_jobs import Job, launch_jobs

pytestmark = needs_launcher
all_stages = pytest.mark.parametrize("stage", [1, 2, 3])


@pytest.fixture
def process_group():
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield
    distributed.destroy_process_group()


@pytest.fixture
def make_engine(process_group, monkeypatch):  # noqa: ARG001
    """Create DeepSpeed engines in this process, and reset DeepSpeed's global state afterwards."""
    deepspeed = pytest.importorskip("deepspeed")
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setattr(sys.modules["deepspeed.comm.torch"], "build_shm_op", lambda: None)
    monkeypatch.setattr(sys.modules["deepspeed.comm.comm"], "cdb", None)
    monkeypatch.setattr(deepspeed.utils.groups, "_WORLD_GROUP", None)
    monkeypatch.setattr(type(deepspeed.get_accelerator()), "is_fp16_supported", lambda _: True)
    monkeypatch.setattr(nn.functional, "linear", nn.functional.linear)  # ZeRO-3 replaces it
    engines = []

    def make(stage, model=None, weight_decay=0.0, offload="none", **settings):
        if model is None:
            model = nn.Linear(1, 1, bias=False)
            nn.init.ones_(model.weight)
        sharding = {"stage": stage, "reduce_bucket_size": 100}
        settings = {
            "train_micro_batch_size_per_gpu": 1,
            "gradient_clipping": 0,
            "zero_optimization": sharding | {"offload_optimizer": {"device": offload}},
            "zero_allow_untested_optimizer": True,
            "zero_force_ds_cpu_optimizer": False,
        } | settings
        optimizer = torch.optim.SGD(model.parameters(), lr=1, weight_decay=weight_decay)
        engines.append(deepspeed.initialize(model=model, optimizer=optimizer, config=settings)[0])
        return engines[-1]

    yield make
    for engine in engines:
        engine.destroy()


def accumulate(engine, gradient, is_last=True, should_step=True):
    engine.set_gradient_accumulation_boundary(is_last)
    engine.backward(engine(torch.full((1, 1), gradient, dtype=engine.module.weight.dtype)).sum())
    if is_last and should_step:
        engine.step()


@pytest.mark.parametrize("world", [1, 2])
def test_process_group_is_destroyed_at_exit_only_without_peers(monkeypatch, world):
    """Destroying a group can wait for a rank that has failed."""
    callbacks = []
    monkeypatch.setattr(atexit, "register", callbacks.append)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", str(world))
    destroy_process_group_at_exit()
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    for callback in callbacks * 2:  # the caller may have destroyed the group already
        callback()
    if is_open := distributed.is_initialized():
        distributed.destroy_process_group()
    assert is_open == (world > 1)


@pytest.mark.parametrize(("backend", "device_ids"), [("nccl", [3]), ("gloo", None)])
def test_barrier_names_the_current_gpu(make_engine, monkeypatch, backend, device_ids):
    from deepspeed import comm

    make_engine(1)
    patch_deepspeed_barrier()
    monkeypatch.setattr(distributed, "barrier", barrier := Mock())
    monkeypatch.setattr(distributed, "get_backend", lambda _=None: backend)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)
    comm.barrier()
    assert barrier.call_args.kwargs["device_ids"] == device_ids


@needs_deepspeed
def test_profiler_counts_attention_with_keyword_arguments():
    from deepspeed.profiling.flops_profiler import get_model_profile

    class Attention(nn.Module):
        def forward(self, x):
            return nn.functional.scaled_dot_product_attention(query=x, key=x, value=x)

    patches.patch_flops_profiler()
    _, macs, _ = get_model_profile(Attention(), (1, 1, 3, 4), print_profile=False, as_string=False)
    assert macs == 2 * 3 * 3 * 4


@pytest.mark.slow
@all_stages
def test_scalar_parameter_is_broadcast(make_engine, stage):
    patches.patch_scalar_broadcast()
    engine = make_engine(stage, nn.ParameterList([torch.tensor(3.0)]))
    assert gather_fp32_weight(engine.module[0]).tolist() == 3


FP32_SUMS = {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}}


@pytest.mark.parametrize(
    ("stage", "precision"),
    [(1, {}), (2, {}), (3, {}), (2, {"fp16": {"enabled": True, "loss_scale": 1}}), (2, FP32_SUMS)],
)
@pytest.mark.parametrize("offload", ["none", "cpu"])
@pytest.mark.parametrize("is_complete", [False, True])
def test_discarded_gradients_do_not_reach_the_next_step(
    make_engine, stage, offload, is_complete, precision
):
    engine = make_engine(stage, offload=offload, gradient_accumulation_steps=2, **precision)
    accumulate(engine, torch.nan, is_last=False)
    if is_complete:
        accumulate(engine, torch.nan, should_step=False)
    patches.discard_gradients(engine.optimizer, stage)
    accumulate(engine, 2, is_last=False)
    accumulate(engine, 4)
    assert gather_fp32_weight(engine.module.weight).item() == 1 - (2 + 4) / 2


@all_stages
@pytest.mark.parametrize("offload", ["none", "cpu"])
@pytest.mark.parametrize("bf16", [False, True])
def test_nan_gradient_does_not_reach_the_weights(make_engine, stage, offload, bf16):
    """The trainer checks only the loss, so this behavior sets DeepSpeed's minimum version."""
    engine = make_engine(stage, offload=offload, bf16={"enabled": bf16})
    accumulate(engine, torch.nan)
    assert not engine.was_step_applied()
    accumulate(engine, 2)
    assert gather_fp32_weight(engine.module.weight).item() == 1 - 2


@all_stages
def test_step_starts_from_the_master_weight(make_engine, stage):
    engine = make_engine(stage, bf16={"enabled": True})
    patches.set_fp32_weight(engine.module.weight, torch.tensor([[1 + 2**-20]]), stage, rank=0)
    accumulate(engine, 1)
    assert gather_fp32_weight(engine.module.weight).item() == 2**-20


@all_stages
def test_checkpoint_does_not_override_the_options(make_engine, tmp_path, stage):
    old = make_engine(
        stage, gradient_clipping=0.1, fp16={"enabled": True, "initial_scale_power": 3}
    )
    accumulate(old, 0)
    old.save_checkpoint(tmp_path)
    new = make_engine(stage, weight_decay=0.5, fp16={"enabled": True, "loss_scale_window": 7})
    with patches.keep_optimizer_options(new.optimizer):
        new.load_checkpoint(tmp_path)
    assert vars(new.optimizer.loss_scaler) == vars(old.optimizer.loss_scaler) | {"scale_window": 7}
    assert new.optimizer.loss_scaler.raise_error_at_min_scale  # the engine turns this off
    accumulate(new, 2)
    assert gather_fp32_weight(new.module.weight).item() == 1 - 2 - 0.5


@all_stages
@pytest.mark.parametrize("write", ["torch.save", "deepspeed.runtime.engine.copyfile"])
def test_failed_save_joins_the_same_collectives(make_engine, monkeypatch, tmp_path, stage, write):
    """Otherwise the ranks that did not fail would hang. These are the first and last writes."""
    engine = make_engine(stage)
    calls = Mock()
    backend = sys.modules["deepspeed.comm.comm"].cdb
    for name in dir(backend):
        if name.startswith(("all_", "barrier", "broadcast", "gather", "reduce", "monitored")):
            monkeypatch.setattr(backend, name, getattr(calls, name))
    if hasattr(engine.optimizer, "checkpoint_event_epilogue"):
        monkeypatch.setattr(engine.optimizer, "checkpoint_event_epilogue", calls.epilogue)
    engine.save_checkpoint(tmp_path)
    expected = [name for name, *_ in calls.mock_calls]
    calls.reset_mock()
    monkeypatch.setattr(write, Mock(side_effect=OSError("No space")))
    with pytest.raises(OSError, match="No space"):
        engine.save_checkpoint(tmp_path)
    patches.finish_failed_save(engine.optimizer, stage)
    assert "barrier" in expected
    assert [name for name, *_ in calls.mock_calls] == expected


@needs_deepspeed
@pytest.mark.slow  # compiles the operator
def test_cpu_adam_resumes_bit_exactly(tmp_path):
    sharding = {"stage": 2, "reduce_bucket_size": 1000, "offload_optimizer": {"device": "cpu"}}
    file = zero(tmp_path, zero_optimization=sharding)
    shared = {"deepspeed_config": file, "lr_schedule": "constant", "ema_decay": None}
    # In step 13, the running product and the power of 0.99 differ in float32.
    shared["betas"] = (0.99, 0.99)
    runs = (("whole", 40), ("parts", 12), ("parts", 40))
    jobs = [Job(config(tmp_path / name, num_steps=steps, **shared)) for name, steps in runs]
    launch_jobs(tmp_path, jobs, processes=1)
    assert_same_weights(tmp_path / "whole/run/final", tmp_path / "parts/run/final")


@pytest.mark.usefixtures("process_group")
def test_model_is_plain_after_fsdp_is_removed():
    model = nn.Sequential(nn.Linear(1, 1, bias=False))
    mesh = init_device_mesh("cpu", (1,))
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    model(torch.ones(1, 1))
    remove_fsdp(model)
    materialize_parameters(model)
    load_weights(model, {"0.weight": torch.tensor([[3.0]])})
    assert [type(module) for module in model.modules()] == [nn.Sequential, nn.Linear]
    assert model(torch.ones(1, 1)).item() == 3
    assert model.state_dict()["0.weight"].tolist() == [[3]]
