"""DeepSpeed inference, with the denoiser either replicated or sharded (ZeRO stage 3)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from demo_t2v.config import InferenceConfig
from demo_t2v.config.execution import check_features, get_features
from demo_t2v.config.loader import read_deepspeed_json
from demo_t2v.core.compiler import warn_about_build_locks, warn_about_deepspeed_builds
from demo_t2v.core.devices import get_process_device, resolve_device, set_process_device, use_device
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.launch import get_local_rank, set_default_environment
from demo_t2v.core.process_group import destroy_process_group_at_exit, patch_deepspeed_barrier
from demo_t2v.models.attention import FeedForward
from demo_t2v.pipeline import DemoPipeline


def shard_denoiser(pipeline: DemoPipeline, config: InferenceConfig) -> bool:
    """Initialize DeepSpeed for the pipeline's denoiser and return whether it is sharded.

    A sharded denoiser must be called the same number of times in every process. Raises ConfigError
    if DeepSpeed is not installed or its config is invalid.
    """
    assert config.deepspeed_config is not None
    settings = read_deepspeed_config(config.deepspeed_config, config)
    with use_device(config.device):
        set_process_device()
        return _initialize(pipeline, settings)


def _initialize(pipeline: DemoPipeline, settings: dict[str, Any]) -> bool:
    try:
        import deepspeed
    except ImportError:
        raise ConfigError(
            f"`deepspeed_config` requires DeepSpeed. Run `{get_install_command('deepspeed')}`."
        ) from None
    set_default_environment()
    if get_local_rank() == 0:
        warn_about_build_locks()
        warn_about_deepspeed_builds(get_process_device())
    patch_deepspeed_barrier()
    destroy_process_group_at_exit()
    deepspeed.init_distributed(dist_backend=None, verbose=False)
    network = pipeline.unet
    sharded: bool = settings["zero_optimization"]["stage"] == 3
    network.requires_grad_(False)
    if sharded and get_process_device() == "cpu":
        # Gather these weights once, because the number of chunks depends on each rank's batch.
        deepspeed.utils.set_z3_leaf_modules(network, [FeedForward], raise_if_not_found=False)
    if sharded:  # shard layer by layer, so the full model never has to fit on one device
        deepspeed.zero.Init(module=network, config_dict_or_path=settings)
    # The returned engine is not needed, because DeepSpeed installs hooks on the model's layers.
    deepspeed.initialize(model=network, config=settings)
    network.eval()
    return sharded


def read_deepspeed_config(file: Path, config: InferenceConfig) -> dict[str, Any]:
    """Read a DeepSpeed config and fill in defaults. Raises ConfigError for unsupported settings."""
    settings = read_deepspeed_json(file, stages=(0, 3))
    check_features(get_features(config) | {"deepspeed"})
    for key in ("optimizer", "scheduler"):
        if key in settings:
            raise ConfigError(
                f"{file}: `{key}` applies only to training. Remove it from the DeepSpeed config."
            )
    for key in ("bf16", "fp16"):
        precision = settings.pop(key, {})
        if precision.get("enabled") not in (None, "auto", False):
            raise ConfigError(
                f"{file}: `{key}` cannot be enabled in the DeepSpeed config. Set `dtype` in the "
                "YAML config or pass --dtype."
            )
    enabled = {"bfloat16": "bf16", "float16": "fp16"}.get(
        resolve_device(config.device, config.dtype)[1]
    )
    if enabled:
        settings[enabled] = {"enabled": True}
    settings["train_micro_batch_size_per_gpu"] = config.batch_size
    settings.pop("train_batch_size", None)
    return settings
