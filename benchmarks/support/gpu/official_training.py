"""Time the official trainer, through its own training loop."""

from __future__ import annotations

import os
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from support.gpu.clock import reset_peak_vram
from support.gpu.official import import_official_code, read_official_config
from support.gpu.session import Session
from support.gpu.settings import PROMPT
from support.gpu.steps import StepTimer, require_deepspeed_compiler, write_deepspeed_config


def time_recipe(session: Session) -> None:
    require_deepspeed_compiler(session)
    import_official_code(session)
    from parity.official_on_cpu import Function, around, use_one_cpu_process

    settings = session.settings
    trainer = import_module("tools.train.train_t2v_deepspeed")
    config = read_official_config(settings, "train")
    deepspeed_config = write_deepspeed_config(settings, Path(settings.clone))
    config.update(deepspeed_config=str(deepspeed_config), cfg_file="train.yaml")
    config.update(rank=0, local_rank=0, resume_step=1)  # step 0 would save a checkpoint
    if settings.is_small:
        use_one_cpu_process()
        config.update(stop_grad_index=0, rank="cpu")  # the official code uses the rank as a device
    else:
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
        store = torch.distributed.HashStore()
        torch.distributed.init_process_group("nccl", store=store, rank=0, world_size=1)

    # The official dataset needs decord. The regularization loss reads frame 8.
    frames = max(9, settings.workload.frames)
    clip = torch.rand(frames, 3, *[settings.workload.resolution] * 2) * 2 - 1
    trainer.DATASETS.build = lambda _: [(clip, PROMPT)] * 1000
    raft = trainer.raft_small()
    if settings.is_small:
        raft.forward = partial(raft.forward, num_flow_updates=1)
    trainer.raft_small = lambda **_: raft  # without a download
    trainer.deepspeed.DeepSpeedEngine._broadcast_model = lambda _: None  # fails on scalar weights
    timer = StepTimer(session, "recipe-official", warm_up=1, settling=0, timed=1)

    @around(trainer.deepspeed, "initialize")
    def initialize_with_timer(initialize: Function, **options: Any) -> tuple[Any, ...]:
        engine, optimizer, *rest = initialize(**options)
        parameters = sum(weight.numel() for group in optimizer.bit16_groups for weight in group)

        @around(engine, "step")
        def step_and_count(step: Function) -> None:
            ends_cycle = engine.is_gradient_accumulation_boundary()
            step()
            if ends_cycle:
                timer.count_step(engine.train_batch_size(), frames, parameters)

        reset_peak_vram()
        return engine, optimizer, *rest

    trainer.deepspeed_worker_wrapper(config)
