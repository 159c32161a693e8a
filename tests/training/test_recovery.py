"""The recovery contract of every engine: changed layouts, failed writes and damaged checkpoints.

Starting processes takes longer than training, so one fixture runs all cases in three launches.
Each engine first trains for four steps with a checkpoint every two, and the cases resume that run.
"""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from demo_t2v.training.checkpoint_validation import validate_checkpoint
from helpers import in_process
from helpers.program import assert_one_line
from helpers.stages import CLIP, assert_same_weights, load
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_training import checkpointed, zero
from helpers.training_jobs import Job, StreamTask, launch_jobs

pytestmark = [needs_launcher, needs_deepspeed, pytest.mark.slow]

LR = 1e-6  # far below the rounding error of bf16 and fp16
ZERO = {f"zero{stage}": {"stage": stage} for stage in range(4)}
ZERO["offload"] = {"stage": 2, "offload_optimizer": {"device": "cpu"}}
ENGINES = ["single", "ddp", "fsdp", *ZERO]
SHARDED = ["zero1", "zero2", "zero3", "offload"]
CHANGES = ["fewer_processes", "more_processes", "other_engine", "to_fp32", "to_bf16", "to_fp16"]
FAILED_WRITES = ["full_on_rank_0", "full_on_last_rank", "failed_rename"]
DAMAGES = ["truncated_shard", "missing_shard", "truncated_model", "missing_model"]
Jobs = dict[tuple[str, str], Job]


def configure_engine(folder: Path, engine: str, **sharding: Any) -> dict[str, Any]:
    folder.mkdir(parents=True)
    if engine not in ZERO:
        return {"fsdp": engine == "fsdp"}
    sharding |= ZERO[engine] | {"reduce_bucket_size": 10_000}
    # DeepSpeed's CPU Adam would take seconds to start for each case.
    file = zero(folder, zero_optimization=sharding, zero_force_ds_cpu_optimizer=False)
    return {"deepspeed_config": file}


def is_possible(engine: str, case: str) -> bool:
    if engine == "single":
        return not case.endswith(("_processes", "_last_rank"))
    return (engine, case) != ("fsdp", "to_fp16")


def is_variation(engine: str, case: str) -> bool:
    """ZeRO stage 0 handles checkpoints like DDP, and stage 1 and offloading like stage 2."""
    return engine in ("zero0", "zero1", "offload") and case in (*FAILED_WRITES, *DAMAGES)


def for_all_engines(cases: list[str]) -> pytest.MarkDecorator:
    pairs = [
        pytest.param(engine, case, marks=[pytest.mark.extended] * is_variation(engine, case))
        for engine in ENGINES
        for case in cases
        if is_possible(engine, case)
    ]
    return pytest.mark.parametrize(("engine", "case"), pairs)


def get_shard(engine: str) -> str:
    """Return a file that the last rank writes."""
    if engine in SHARDED:
        return "deepspeed/bf16_zero_pp_rank_1_mp_rank_00_optim_states.pt"
    return "optimizer.safetensors" if engine == "single" else "data-1.json"


def get_model_file(engine: str) -> str:
    if engine == "zero3":
        return "deepspeed/zero_pp_rank_1_mp_rank_00_model_states.pt"
    return "deepspeed/mp_rank_00_model_states.pt" if engine in SHARDED else "weights.safetensors"


def plan_jobs(root: Path, engine: str) -> Jobs:
    def make(case: str, source: str | None, settings: dict[str, Any], **faults: Any) -> None:
        folder = root / engine / case
        # With an odd width, the weights cannot be split evenly between two processes.
        shared = {"width": 15, "mixed_precision": "bf16", "ema_decay": None}
        shared |= {"lr": LR, "lr_schedule": "constant", "warmup_steps": 0}
        sharding = {"round_robin_gradients": case == "reordered"}
        shared |= configure_engine(folder, engine, **sharding)
        config = checkpointed(folder, **shared | settings)
        if is_possible(engine, case):
            jobs[engine, case] = Job(config, source and root / source / "run", **faults)

    jobs: Jobs = {}
    base = f"{engine}/base"
    last_rank = int(engine != "single")
    make("base", None, {"num_steps": 4})
    make("alone", None, {"num_steps": 4})
    make("uninterrupted", None, {})

    make("fewer_processes", base, {})
    make("more_processes", f"{engine}/alone", {})
    make("other_engine", "zero1/base" if engine == "zero3" else "zero3/base", {})
    make("to_fp32", base, {"mixed_precision": "no"})
    make("to_bf16", f"{engine}/to_fp32", {"num_steps": 8})
    make("to_fp16", base, {"mixed_precision": "fp16"})

    make("full_on_rank_0", None, {}, full_disk=(4, 0, 500))
    make("full_on_last_rank", None, {}, full_disk=(4, last_rank, 500))
    make("failed_rename", None, {}, failed_rename=4)
    make("full_at_the_end", base, {}, full_disk=(6, last_rank, 500))

    for kind, file in (("shard", get_shard(engine)), ("model", get_model_file(engine))):
        make(f"truncated_{kind}", base, {}, truncated=f"00000004/{file}")
        make(f"missing_{kind}", base, {}, deleted=f"00000004/{file}")
    make("all_damaged", base, {}, truncated=f"*/{get_shard(engine)}", deleted="*/weights.*")

    sgd = {"optimizer": "sgd", "lr": 1.0, "weight_decay": 0, "frozen": True}
    sgd |= {"mixed_precision": "no"}
    make("clipped", None, sgd | {"num_steps": 1, "grad_clip": 1e-3})
    make("unclipped", f"{engine}/clipped", sgd | {"num_steps": 2, "grad_clip": 0})
    if engine == "zero2":
        make("reordered", base, {})
    return jobs


@pytest.fixture(scope="module")
def jobs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Jobs:
    root = tmp_path_factory.mktemp("recovery")
    jobs = {key: job for engine in ENGINES for key, job in plan_jobs(root, engine).items()}
    for engine in ("ddp", *SHARDED):
        folder = root / engine / "clip"
        settings = configure_engine(folder, engine) | {"ema_decay": None, "mixed_precision": "bf16"}
        jobs[engine, "clip"] = Job(load(folder, CLIP, "run").model_copy(update=settings))
    selected = [item.callspec.params for item in request.session.items if hasattr(item, "callspec")]
    before, together, after = [], [], []
    for (engine, case), job in sorted(jobs.items(), key=lambda item: item[1].source is not None):
        if is_variation(engine, case) and {"engine": engine, "case": case} not in selected:
            continue
        if case == "alone":
            before.append(job)
        elif engine == "single" or case == "fewer_processes":
            after.append(job)
        else:
            together.append(job)
    launch_jobs(root, before, processes=1)
    launch_jobs(root, together, processes=2)
    launch_jobs(root, after, processes=1)
    return jobs


def read_success(job: Job) -> dict[str, Any]:
    """Return the outcome of rank 0, after checking that the other ranks finished silently."""
    first, *others = job.read_outcomes()
    assert first["error"] is None, first
    assert all(other == {"records": [], "error": None, "warnings": []} for other in others)
    return first


def list_checkpoints(job: Job) -> list[str]:
    return sorted(path.name for path in (job.config.log_dir / "checkpoints").iterdir())


def measure_update(job: Job) -> torch.Tensor:
    """Return the change of all weights during a job."""
    before = StreamTask(job.config).model.state_dict()
    if job.source:
        before = load_file(job.source / "final/model.safetensors")
    after = load_file(job.config.log_dir / "final/model.safetensors")
    return torch.cat([(after[name] - before[name]).flatten() for name in before])


def assert_uninterrupted(jobs: Jobs, engine: str, case: str) -> None:
    folders = [jobs[engine, name].config.log_dir / "final" for name in (case, "uninterrupted")]
    assert_same_weights(*folders)


@for_all_engines(["base", *CHANGES])
def test_float32_weights_are_kept(jobs: Jobs, engine: str, case: str) -> None:
    """Adam moves a weight by about the learning rate per step, and rounding by 100 times more."""
    job = jobs[engine, case]
    steps = len(read_success(job)["records"])
    assert steps == (2 if job.source else 4)
    assert 0.5 < measure_update(job).abs().max() / (steps * LR) < 1.5


@for_all_engines(FAILED_WRITES)
def test_failed_periodic_checkpoint_is_a_warning(jobs: Jobs, engine: str, case: str) -> None:
    job = jobs[engine, case]
    (warning,) = read_success(job)["warnings"]
    assert "00000004" in warning
    assert warning.startswith("Rank 1 could not save") == (case == "full_on_last_rank")
    assert warning.endswith("Training continues without this checkpoint.")
    assert list_checkpoints(job) == ["00000002", "00000006"]
    assert_uninterrupted(jobs, engine, case)


@pytest.mark.parametrize("engine", ENGINES)
def test_failed_last_checkpoint_is_an_error(jobs: Jobs, engine: str) -> None:
    job = jobs[engine, "full_at_the_end"]
    first, *others = job.read_outcomes()
    assert first["error"] == "OSError"
    assert "00000006" in first["message"]
    assert first["is_untouched"]
    assert all(other["error"] == "TrainingStopped" for other in others)
    assert list_checkpoints(job) == ["00000002", "00000004"]


@for_all_engines(DAMAGES)
def test_all_ranks_fall_back_to_the_earlier_checkpoint(jobs: Jobs, engine: str, case: str) -> None:
    job = jobs[engine, case]
    outcome = read_success(job)
    warning, _moved = outcome["warnings"]
    assert (job.truncated or job.deleted) in warning
    assert [record["step"] for record in outcome["records"]] == [3, 4, 5, 6]
    assert (job.config.log_dir / "previous-1/checkpoints/00000004").is_dir()
    assert_uninterrupted(jobs, engine, case)


@pytest.mark.parametrize("engine", ENGINES)
def test_run_stops_if_no_checkpoint_is_intact(jobs: Jobs, engine: str, tmp_path: Path) -> None:
    job = jobs[engine, "all_damaged"]
    outcomes = job.read_outcomes()
    assert {outcome["error"] for outcome in outcomes} == {"ConfigError"}
    assert outcomes[0]["is_untouched"]
    load(tmp_path, CLIP, "run")
    done = in_process.run(tmp_path, "train", "--config=run.yaml", f"log_dir={job.config.log_dir}")
    names = (get_shard(engine), "weights.safetensors")
    assert_one_line(done, 2, *(f"{step:08d}/{name}" for step in (2, 4) for name in names))
    assert list_checkpoints(job) == ["00000002", "00000004"]


@pytest.mark.parametrize("engine", SHARDED)
def test_old_zero_checkpoints_are_checked_too(jobs: Jobs, engine: str) -> None:
    """Version 1 records neither files nor precision. A shard may use torch's legacy format."""
    folder = jobs[engine, "uninterrupted"].config.log_dir / "checkpoints/00000002"
    state = json.loads((folder / "state.json").read_text("utf-8")) | {"version": 1}
    del state["files"], state["precision"]
    (folder / "state.json").write_text(json.dumps(state), "utf-8")
    shard = folder / get_shard(engine)
    torch.save({}, shard, _use_new_zipfile_serialization=False)
    assert validate_checkpoint(folder) is None
    shard.write_bytes(b"")
    assert validate_checkpoint(folder) == f"{shard} (DeepSpeed optimizer state) is corrupt"


@pytest.mark.parametrize("engine", ENGINES)
def test_clipping_can_be_turned_off_when_resuming(jobs: Jobs, engine: str) -> None:
    """With a learning rate of 1, the update of SGD is the gradient."""
    assert measure_update(jobs[engine, "clipped"]).norm() == pytest.approx(1e-3, rel=1e-2)
    job = jobs[engine, "unclipped"]
    (record,) = read_success(job)["records"]
    assert record["grad_norm"] > 5e-3
    assert measure_update(job).norm() == pytest.approx(record["grad_norm"], rel=1e-3)


def test_reordered_shards_are_rejected(jobs: Jobs) -> None:
    first, second = jobs["zero2", "reordered"].read_outcomes()
    assert first["error"] == second["error"] == "ConfigError"
    assert "`zero_optimization.round_robin_gradients` has changed" in first["message"]


@pytest.mark.parametrize("engine", SHARDED)
def test_zero_trains_the_scalar_parameter_of_clip(jobs: Jobs, engine: str) -> None:
    losses, scales = [], []
    for job in (jobs[engine, "clip"], jobs["ddp", "clip"]):
        losses.append([record["loss"] for record in read_success(job)["records"]])
        scales.append(load_file(job.config.log_dir / "final/clip/model.safetensors")["logit_scale"])
    assert losses[0] == pytest.approx(losses[1], rel=0.05)
    assert abs(scales[0] - 2.6592) > 1e-3  # the initial value
    torch.testing.assert_close(*scales, rtol=0, atol=2e-4)
