"""Parts of training that take another path on a GPU: fused AdamW, NCCL, streams and RAFT."""

import json
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from torch import distributed, nn

from demo_t2v.core.precision import disable_tf32
from demo_t2v.losses.raft_forward import run_raft
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.data.loader_stream import LoaderStream
from demo_t2v.training.distributed.base import Engine, LossScalerConfig, ShardedEngine
from demo_t2v.training.distributed.model_weights import match_layout
from demo_t2v.training.optimizers import compute_lr_multiplier
from helpers import tiny_training
from helpers.gpu_commands import assert_clean_exit
from helpers.program import ROOT, free_port
from helpers.systems import needs_launcher

extended_on_cpu = pytest.mark.extended_on_cpu

SCALING = LossScalerConfig(initial=2.0**19, growth_interval=3)


class ConvTask:
    """Has channels-last weights, which fused AdamW needs its state to match."""

    samples = None

    def __init__(self) -> None:
        torch.manual_seed(0)
        layers = nn.Conv2d(3, 16, 3), nn.SiLU(), nn.Conv2d(16, 16, 1), nn.Conv2d(16, 3, 3)
        self.model = nn.Sequential(*layers).to(memory_format=torch.channels_last)

    def parameter_groups(self):
        return [{"params": [*self.model.parameters()]}]

    def loss(self, batch):
        return (self.model(batch).float() - 1).square().mean(), {}


@pytest.fixture(autouse=True)
def _full_precision():
    """The rounding of TF32 depends on the layout."""
    with disable_tf32():
        yield


@pytest.fixture
def process_group(device):
    backend = "nccl" if device == "cuda" else "gloo"
    distributed.init_process_group(backend, store=distributed.HashStore(), rank=0, world_size=1)
    yield
    distributed.destroy_process_group()


def make_engine(device: str, kind: type[Engine] = Engine, **options) -> Engine:
    config = TrainConfig(
        log_dir="unused", num_steps=20, batch_size=2, lr=1e-2, warmup_steps=0, **options
    )
    accelerator = SimpleNamespace(  # accelerate's state would outlive the test
        process_index=0,
        num_processes=1,
        is_main_process=True,
        device=torch.device("cuda:0" if device == "cuda" else device),
        prepare_model=lambda model: model,
        reduce=lambda tensor, _: tensor,
    )
    engine = kind(ConvTask(), config, accelerator, None, SCALING)
    engine.wrap()
    return engine


def make_batch(step: int) -> torch.Tensor:
    return torch.randn(2, 3, 12, 12, generator=torch.Generator().manual_seed(step))


def train_steps(engine: Engine, steps: range) -> list[int]:
    """Run the steps as the trainer does, and return those that were skipped."""
    skipped = []
    for step in steps:
        engine.set_learning_rates(step)
        ((_, metrics),) = engine.accumulate_gradients([(make_batch(step), True)])
        metrics |= engine.prepare_gradients()
        means = dict(zip(metrics, engine.mean_across_ranks(*metrics.values()), strict=True))
        if engine.step(means) is None:
            skipped.append(step)
        else:
            engine.update_ema()
    return skipped


def resume(source: Engine, **options) -> Engine:
    """Return a new engine with the weights and optimizer state that a checkpoint would hold."""
    engine = make_engine(source.device.type, type(source), **options)
    weights = source.gather_weights()
    with torch.no_grad():
        for name, weight in engine.parameters.items():
            weight.copy_(match_layout(weight, weights[name]))
    state = source.gather_optimizer_state()
    engine.load_optimizer({name: value.contiguous().clone() for name, value in state.items()})
    return engine


def compute_relative_error(actual, expected) -> float:
    """Compare two sequences of tensors as one vector."""
    actual, expected = (
        torch.cat([tensor.detach().cpu().double().flatten() for tensor in tensors])
        for tensors in (actual, expected)
    )
    return float((actual - expected).norm() / expected.norm())


def assert_equals_one_run(engine: Engine, steps: int, tolerance: float) -> None:
    whole = make_engine(engine.device.type)
    train_steps(whole, range(steps))
    actual, expected = engine.gather_weights().values(), whole.gather_weights().values()
    assert compute_relative_error(actual, expected) < tolerance
    assert bool(engine.optimizer.defaults["fused"]) or engine.device.type == "cpu"


@extended_on_cpu
def test_fp16_steps_equal_the_loop_of_grad_scaler(device):
    engine = make_engine(device, mixed_precision="fp16")
    assert train_steps(engine, range(16)), "No step overflowed."
    config, task = engine.config, ConvTask()
    weights = [*task.model.to(device).parameters()]
    optimizer = torch.optim.AdamW(
        weights, config.lr, config.betas, config.eps, config.weight_decay, foreach=False
    )
    scaler = torch.amp.GradScaler(device, SCALING.initial, growth_interval=SCALING.growth_interval)
    for step in range(16):
        optimizer.param_groups[0]["lr"] = config.lr * compute_lr_multiplier(config, step)
        with torch.autocast(device, torch.float16):
            loss, _ = task.loss(make_batch(step).to(device))
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(weights, config.grad_clip or float("inf"))
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert engine.loss_scale == scaler.get_scale()
    assert compute_relative_error(engine.parameters.values(), weights) < 2e-3


def test_run_resumes_between_fused_and_unfused_adamw(device):
    engine = make_engine(device)
    train_steps(engine, range(3))
    engine = resume(engine, optimizer_args={"foreach": True})
    assert not engine.optimizer.defaults["fused"]
    train_steps(engine, range(3, 6))
    engine = resume(engine)
    train_steps(engine, range(6, 9))
    assert_equals_one_run(engine, 9, tolerance=2e-3)


@needs_launcher
@extended_on_cpu
@pytest.mark.usefixtures("process_group")
def test_fsdp_resumes_with_fused_adamw(device):
    engine = make_engine(device, ShardedEngine, ema_decay=0.9)
    train_steps(engine, range(3))
    engine = resume(engine, ema_decay=0.9)
    train_steps(engine, range(3, 6))
    assert_equals_one_run(engine, 6, tolerance=5e-3)


@needs_launcher
@pytest.mark.usefixtures("process_group")
def test_other_ranks_wait_for_the_last_gather_of_the_export(device):
    """They exit next, without waiting for the GPU."""
    engine = make_engine(device, ShardedEngine)
    engine.main, engine.world = False, 2
    gather, events = engine.gather_weights, []

    def gather_slowly():
        weights = gather()
        if device == "cuda":  # as if rank 0 were still copying earlier tensors to the CPU
            torch.cuda._sleep(2 * 10**9)
        events.append("gathered")
        return weights

    engine.gather_weights = gather_slowly
    engine.accelerator.reduce = lambda tensor, _: events.append("met") or tensor
    engine.prepare_export()
    assert events == ["gathered", "met"]
    assert device == "cpu" or torch.cuda.current_stream().query()


@needs_launcher
@extended_on_cpu
def test_torchrun_with_one_rank_exits_without_warnings(shell):
    config = tiny_training.config(shell.folder, num_steps=2)
    (shell.folder / "run.json").write_text(config.model_dump_json(), "utf-8")
    shell.prepend("PYTHONPATH", ROOT / "tests")
    torchrun = ("python", "-m", "torch.distributed.run", "--master-port", free_port())
    command = shell.run(*torchrun, tiny_training.WORKER, "run.json")
    assert (config.log_dir / "final/model.safetensors").is_file()
    assert_clean_exit(command)


@extended_on_cpu
@pytest.mark.usefixtures("needs_launcher")
def test_sharded_generation_exits_without_warnings(shell, flat_folder):
    settings = {"zero_optimization": {"stage": 3}}
    (shell.folder / "zero.json").write_text(json.dumps(settings), "utf-8")
    words = ("generate", "a car falls", "--model", flat_folder, "--deepspeed-config", "zero.json")
    command = shell.run("demo-t2v", *words)
    assert len(list(shell.folder.glob("outputs/*.mp4"))) == 1
    assert_clean_exit(command)


@pytest.mark.gpu
def test_uploads_are_not_overwritten_while_training_lags():
    """The loader runs ahead of a slow training stream, and each batch is dropped at once."""
    stream, wrong = LoaderStream(torch.device("cuda:0")), []

    def load(number: int):
        values = torch.full((1 << 20,), float(number))
        return stream.upload({"a": values, "b": values[:1].expand(64, 64), "c": values[:0]})

    with ThreadPoolExecutor(1, initializer=stream.activate) as pool:
        pending = pool.submit(load, 0)
        for number in range(200):
            batch = stream.receive(pending.result())
            pending = pool.submit(load, number + 1)
            torch.cuda._sleep(10**7)
            wrong.append((batch["a"] != number).sum() + (batch["b"] != number).sum())
            del batch
    assert int(torch.stack(wrong).count_nonzero()) == 0


@extended_on_cpu
@pytest.mark.parametrize("name", ["raft_small", "raft_large"])
def test_raft_equals_torchvision(device, name):
    """The pyramid's levels have odd sizes here."""
    optical_flow = pytest.importorskip("torchvision.models.optical_flow")
    torch.manual_seed(0)
    model = getattr(optical_flow, name)().to(device).eval().requires_grad_(False)
    frames = (torch.rand(2, 1, 3, 136, 168) * 2 - 1).to(device)

    def differentiate(forward, autocast: bool):
        inputs = frames.clone().requires_grad_()
        with torch.autocast(device, torch.bfloat16, enabled=autocast):
            flow = forward(*inputs)
        flow.float().square().mean().backward()
        return flow, inputs.grad

    for autocast in (False, True) if device == "cuda" else (False,):
        flow, gradient = differentiate(lambda *pair: run_raft(model, *pair), autocast)
        expected_flow, expected_gradient = differentiate(lambda *pair: model(*pair)[-1], autocast)
        assert compute_relative_error([flow], [expected_flow]) < 5e-3
        assert compute_relative_error([gradient], [expected_gradient]) < 5e-2
