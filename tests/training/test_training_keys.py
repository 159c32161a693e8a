"""Tests that each training key changes the trained weights.

Every key of every task needs an entry in `CHANGES`, or a reason in `NOT_COVERED`.
"""

import hashlib
import json
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, get_args

import pytest
import torch
from pydantic import BaseModel

from demo_t2v.training.checkpointing import CheckpointManager
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.trainer import train
from helpers.short_runs import (
    CLIP,
    LORA,
    RUNS,
    SPRITES,
    TEXT,
    VAE,
    Keys,
    build_task,
    make_config,
    write_inputs,
)

pytestmark = pytest.mark.usefixtures("quick_models")

Change = tuple[str, Any, Keys]
Train = Callable[[Keys], str]


def change(key: str, value: Any, given: Keys | None = None) -> Change:
    """Describe a new value for `key`. Both runs use the keys in `given`."""
    return key, value, given or {}


FLOW = {"text_motion_weight": 0.1}
TWO_STEPS = {"num_steps": 2}
CROP = TWO_STEPS | {"crop": 8, "crop_steps": 1}
TOYS = {
    "train_dataset": {"type": "toys", "clips": 4, "decomposed": True, "small_pictures": True},
    "p_distractor": 0.001,
}
ANY_TASK = [change("seed", 1), change("batch_size", 3), change("lr", 2e-2)]
TRAINER = [
    change("num_steps", 3),
    change("mixed_precision", "bf16"),
    change("optimizer", "sgd"),
    change("optimizer_args", {"momentum": 0.9}, {"optimizer": "sgd"}),
    change("lr_schedule", "constant"),
    change("warmup_steps", 1),
    change("decay_steps", 2, {"lr_schedule": "constant"}),
    change("lr_floor", 0.5, {"lr_schedule": "one_cycle", "lr_floor": 0.2}),
    change("weight_decay", 0.5),
    change("betas", (0.5, 0.99)),
    change("eps", 1e-2),
    change("grad_clip", 1e-3),
    change("ema_decay", 0.1, {"ema_decay": 0.9}),
]
DIFFUSION = [
    *(change(key, value, given | TWO_STEPS) for key, value, given in TRAINER),
    *ANY_TASK,
    change("resolution", 24),
    change("num_frames", 4),
    change("model", {"dropout": 0.5}),
    change("autoencoder", "@other"),
    change("clip", "@other"),
    change("train_dataset", SPRITES | {"data_seed": 1}),
    change("validation_clips", 1),
    change("sample_latents", True),
    change("noise_strength", 0.5),
    change("p_zero", 1),
    change("p_zero_both", 1),
    change("negative_prompt", "a car", {"p_zero": 1}),
    change("sample_latents", True, {"encode_in_step": True}),
    change("stills", True, {"video_motion_weight": 0}),
    change("frame_interval", 2, {"num_frames": 4}),
    change("prediction_type", "sample"),
    change("beta_end", 0.04),
    change("timestep_shift", 3),
    change("min_snr_gamma", 0.01, {"min_snr_gamma": 5}),
    change("p_distractor", 1, TOYS),
    change("p_pure_noise", 1, TOYS),
    change("lora.target", "network", LORA),
    change("lora.rank", 2, LORA),
    change("lora.alpha", 2, LORA | {"optimizer": "sgd"}),
]
MOTION_BRANCH = [
    change("pretrained_motion_encoder", "@other"),
    change("p_zero_motion", 1),
    change("p_motion_phrase", 1),
    change("p_separate_prompts", 1, {
        "train_dataset": {"type": "folder", "folder": "@videos"}, "p_separate_prompts": 0,
    }),
    change("p_motion_off", 1),
    change("freeze_unet", True),
    change("stop_grad_index", 1),
    change("motion_lr", 1e-3),
    change("motion_lr", 1e-3, LORA),
    change("video_motion_weight", 0.5),
    change("video_motion_space", "eps"),
    change("text_motion_weight", 0.5, FLOW),
    change("flow_resolution", 16, FLOW),
    change("flow_downscale", 2, FLOW),
    change("regularization_weight", 0.5, {"regularization_weight": 0.1}),
]  # fmt: skip
DISTILLATION = [
    change("num_inference_steps", 2),
    change("distillation.highest_noise_level", 0.5),
    change("distillation.solver_steps", 2),
    change("distillation.guidance_scale", 2),
    change("distillation.p_real", 0),
]
ALSO_IN_DISTILLATION = [
    change("video_motion_weight", 0.5),
    change("noise_strength", 0.5),
    change("negative_prompt", "a car"),
    change("lora.target", "network"),
]
MOTION_DISTILLATION = [
    change("distillation.p_other_motion", 1, {"distillation.p_real": 0}),
    change("distillation.p_motion_strength", 1),
    change("distillation.motion_strength", (0.1, 1.5), {"distillation.p_motion_strength": 1}),
    change("distillation.motion_strength", (0.5, 0.6), {"distillation.p_motion_strength": 1}),
]
CHANGES = {
    "motion": [
        *DIFFUSION,
        *MOTION_BRANCH,
        change("base", "@other", {"autoencoder": "@motion", "clip": "@motion"}),
        change("lora.pretrained", "@motion_lora", LORA),
    ],
    "no_motion": [
        *DIFFUSION,
        change("base", "@other", {
            "autoencoder": "@motion", "clip": "@motion", "model": {"motion": False},
        }),
        change("lora.pretrained", "@no_motion_lora", LORA),
    ],
    "distill_motion": [*DISTILLATION, *ALSO_IN_DISTILLATION, *MOTION_DISTILLATION],
    "distill_no_motion": [*DISTILLATION, *ALSO_IN_DISTILLATION],
    "autoencoder": [
        *ANY_TASK,
        change("resolution", 24),
        change("model", VAE | {"act_fn": "relu"}),
        change("world", "toys"),
        change("train_dataset", SPRITES),
        change("kl_weight", 0.1),
        change("crop", 12, CROP),
        change("crop", 12, CROP | {"train_dataset": SPRITES}),
        change("crop_steps", 2, CROP),
    ],
    "vae_distillation": [
        *ANY_TASK,
        change("resolution", 24, {"world": "toys", "teacher": None}),
        change("model", VAE | {"act_fn": "relu"}),
        change("base", "@other", {"model": {}, "base": "@motion"}),
        change("teacher", "@other", {"model": {}, "base": "@motion"}),
        change("train", "encoder"),
        change("latent_noise", 0.5),
        change("thing_weight", 2),
        change("crop", 12, CROP),
        change("crop_steps", 2, CROP),
    ],
    "decoder": [*ANY_TASK, change("base", "@other"), change("thing_weight", 2)],
    "clip": [
        *ANY_TASK,
        change("model", CLIP | {"logit_scale_init_value": 1.0}),
        change("world", "toys"),
        change("train_dataset", SPRITES),
        change("text", "@other"),
        change("vocab_size", 300, {"text": None}),
        change("token_embedding_std", 1, {"text": None, "token_embedding_std": 0.5}),
    ],
    "motion_encoder": [
        *ANY_TASK,
        change("resolution", 24),
        change("num_frames", 4),
        change("model", {"hidden_act": "relu"}),
        change("world", "toys"),
        change("clip", None, {"model": TEXT}),
        change("vocab_size", 300, {"clip": None, "model": TEXT}),
    ],
    "motion_token": [
        *ANY_TASK,
        change("content", "a car"),
        change("num_vectors", 2),
        change("timestep_shift", 1),
    ],
}  # fmt: skip


def excuse(keys: str | list[Change], reason: str) -> dict[str, str]:
    names = keys.split() if isinstance(keys, str) else [key for key, _, _ in keys]
    return dict.fromkeys(names, reason)


NEUTRAL = {"log_interval": 1, "save_ckp_interval": 1, "keep_last": 2, "keep_every": 1}
NEUTRAL |= {"max_bad_steps": 1, "stall_timeout": 1, "tensorboard": None}
NEVER_COVERED = {
    "task": "selects the schema",
    **dict.fromkeys([*NEUTRAL, "log_dir", "wandb"], "controls logging, saving or stopping"),
    **excuse("threads num_workers gradient_checkpointing", "changes only speed and memory"),
    **excuse("gradient_accumulation fsdp", "must keep the result; see test_engine.py"),
    "deepspeed_config": "needs DeepSpeed; see test_deepspeed_config.py",
}
NOT_FOR_UNETS = {
    **excuse("latents encode_text", "moves the encoding; see test_feature_cache.py"),
    **excuse("encode_in_step fused_kernels parallel_threads", "changes only speed and memory"),
    **excuse("flow raft_weights", "needs torchvision and RAFT weights"),
    **excuse("preview_prompts preview_interval", "controls previews"),
    **excuse("guidance_scale guidance_interval", "is a sampling default of the exported model"),
}
NOT_FOR_DIFFUSION = NOT_FOR_UNETS | excuse(DISTILLATION + MOTION_DISTILLATION, "needs distillation")
NOT_FOR_DISTILLATION = {
    **NOT_FOR_UNETS,
    **excuse(CHANGES["motion"], "is inherited from DenoiserTask, or not supported by distillation"),
    **excuse("timestep_shift video_motion_space motion_lr", "has no effect on distillation"),
}
IN_TRAINER = excuse(TRAINER, "is read only by the trainer, which all tasks share")
IN_FRAME_TASKS = IN_TRAINER | {"num_frames": "has no meaning for single frames"}
FROM_MODEL = IN_TRAINER | excuse("resolution num_frames model", "is fixed by the pretrained model")
NOT_COVERED = {
    "motion": NOT_FOR_DIFFUSION,
    "no_motion": NOT_FOR_DIFFUSION | excuse(MOTION_BRANCH, "needs a motion branch"),
    "distill_motion": NOT_FOR_DISTILLATION,
    "distill_no_motion": NOT_FOR_DISTILLATION
    | excuse(MOTION_DISTILLATION, "needs a motion branch"),
    "autoencoder": IN_FRAME_TASKS,
    "vae_distillation": IN_FRAME_TASKS | {"world": "cannot change without `teacher`"},
    "decoder": FROM_MODEL,
    "clip": IN_FRAME_TASKS | {"resolution": "cannot change without `model`"},
    "motion_encoder": IN_TRAINER,
    "motion_token": FROM_MODEL | {"name": "only labels the token"},
}


def list_keys(schema: type[BaseModel]) -> Iterator[str]:
    """Yield a schema's dotted keys. `test_dataset_keys.py` covers the keys of `train_dataset`."""
    for name, field in schema.model_fields.items():
        types = field.annotation, *get_args(field.annotation)
        sections = [t for t in types if isinstance(t, type) and issubclass(t, BaseModel)]
        yield from [f"{name}.{key}" for section in sections for key in list_keys(section)] or [name]


@pytest.fixture(scope="module")
def inputs(world: Path) -> Path:
    return write_inputs(world)


@pytest.fixture(scope="module")
def hash_weights(inputs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Train]:
    """A function that trains with the given keys, and hashes the weights that it would export."""

    @cache
    def run(keys: str) -> str:
        config = make_config(json.loads(keys), inputs, tmp_path_factory.mktemp("run"))
        task = build_task(config, inputs)
        assert sum(record["skipped"] for record in train(task, config)) == 0
        weights = torch.cat([weight.detach().flatten() for weight in task.model.parameters()])
        return hashlib.sha256(weights.numpy().tobytes()).hexdigest()

    with pytest.MonkeyPatch.context() as patch:  # these would take longer than the training steps
        patch.setattr(Engine, "evaluate_probe", lambda *_: 1.0)
        patch.setattr("demo_t2v.training.trainer._collect_sources", lambda *_, **__: {})
        patch.setattr(CheckpointManager, "save", lambda *_, **__: None)
        patch.setattr("demo_t2v.training.trainer.export_model", lambda *_, **__: None)
        patch.setattr("demo_t2v.training.tasks.clip.SYNTHETIC_TOKENIZER_SAMPLES", 200)
        yield lambda keys: run(json.dumps({"ema_decay": None} | keys, sort_keys=True))


def get_marks(name: str, case: Change | None = None) -> list[pytest.MarkDecorator]:
    """Keep each denoiser key in `make test` once, without a motion branch if it needs none."""
    if name == "motion" and case and case[0] in IN_TRAINER:  # the trainer ignores the architecture
        return [pytest.mark.slow, pytest.mark.extended]
    is_fast = name == "no_motion" or (name == "motion" and case not in DIFFUSION)
    return [] if is_fast else [pytest.mark.slow]


@pytest.mark.parametrize(
    ("name", "key", "value", "given"),
    [
        pytest.param(name, *case, id=f"{name}-{case[0]}", marks=get_marks(name, case))
        for name, cases in CHANGES.items()
        for case in cases
    ],
)
def test_key_changes_the_weights(
    hash_weights: Train, name: str, key: str, value: Any, given: Keys
) -> None:
    keys = RUNS[name] | given
    assert hash_weights(keys | {key: value}) != hash_weights(keys)


@pytest.mark.parametrize("name", [pytest.param(name, marks=get_marks(name)) for name in RUNS])
def test_logging_keys_keep_the_weights(hash_weights: Train, name: str) -> None:
    """If runs were not reproducible, any key would seem to change the weights."""
    assert hash_weights(RUNS[name] | NEUTRAL) == hash_weights(RUNS[name])


def test_every_key_is_changed_or_has_a_reason() -> None:
    schemas = {name: type(make_config(keys, Path(), Path())) for name, keys in RUNS.items()}
    assert {*schemas.values()} >= {*get_args(get_args(AnyTrainConfig)[0])}
    for name, schema in schemas.items():
        changed = {key for key, _, _ in CHANGES[name]}
        keys = {*list_keys(schema), "task"}
        listed = {*changed, *NOT_COVERED[name], *NEVER_COVERED}
        assert keys <= listed, (
            f"Add {sorted(keys - listed)} to CHANGES[{name!r}], with a value that changes the "
            f"weights, or give a reason in NOT_COVERED[{name!r}]."
        )
        assert listed <= keys, f"Remove {sorted(listed - keys)}, which the {name} config lacks."
