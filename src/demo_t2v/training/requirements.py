"""Check that a run has the packages, GPU, compiler and RAFT weights that it needs."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final, TypeGuard

import torch
from torch.distributed import is_nccl_available

from demo_t2v.core.compiler import check_extension_compiler, is_extension_built
from demo_t2v.core.devices import get_process_device
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.operating_system import CAN_FORK, SUPPORTS_DEEPSPEED
from demo_t2v.core.torch_builds import diagnose_unsupported_gpu, find_torchvision_mismatch
from demo_t2v.loaders.built_in import get_built_in_folder
from demo_t2v.loaders.lora.demo import require_peft
from demo_t2v.loaders.sources import is_hub_id, is_official_checkpoint
from demo_t2v.loaders.training_runs import is_training_output
from demo_t2v.losses.objective import Needs, list_enabled_terms
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig
from demo_t2v.training.deepspeed_json import uses_cpu_adam
from demo_t2v.training.networks import has_motion_branch

_AVOID_RAFT: Final = "set `flow: lucas_kanade` and `flow_resolution: 32`"
_PACKAGES: Final = {
    "bitsandbytes": (
        "`optimizer: adamw8bit` requires bitsandbytes. Run `pip install bitsandbytes` or set "
        "`optimizer: adamw`."
    ),
    "deepspeed": (
        f"`deepspeed_config` requires DeepSpeed. Run `{get_install_command('deepspeed')}` or pass "
        "`deepspeed_config=null`."
    ),
    "torchvision": (
        f"`flow: raft` requires torchvision. Run `{get_install_command('raft')}` or {_AVOID_RAFT}."
    ),
}


def check_requirements(config: TrainConfig) -> None:
    """Raise UserError for a missing dependency, before any slow conversion or encoding starts."""
    _check_operating_system(config)
    if isinstance(config, DenoiserTrainConfig) and config.lora is not None:
        require_peft()
    needed = []
    if config.optimizer == "adamw8bit":
        needed.append("bitsandbytes")
    if config.deepspeed_config is not None:
        needed.append("deepspeed")
    if uses_raft(config):
        needed.append("torchvision")
    for package in needed:
        if find_spec(package) is not None:
            continue
        if package == "torchvision" and (mismatch := find_torchvision_mismatch()):
            raise ConfigError(f"Cannot use `flow: raft`. {mismatch} Alternatively, {_AVOID_RAFT}.")
        raise ConfigError(_PACKAGES[package])
    # A launcher may select only some of the GPUs, so one supported GPU is enough at this point.
    if all(map(diagnose_unsupported_gpu, range(torch.cuda.device_count()))):
        get_process_device()  # reports a GPU that this build of torch cannot use
    if needs_cpu_adam_build(config):
        try:
            check_extension_compiler("deepspeed_config: offload_optimizer")
        except UserError as error:
            raise UserError(
                f'{error} To train without compiling, add "torch_adam": true to optimizer.params '
                f"in {config.deepspeed_config}."
            ) from None


def _check_operating_system(config: TrainConfig) -> None:
    """Raise ConfigError for options that cannot work on Windows."""
    if config.deepspeed_config is not None and not SUPPORTS_DEEPSPEED:
        raise ConfigError(
            "DeepSpeed is not supported on Windows. Pass `deepspeed_config=null` to train without "
            "it, or use WSL 2."
        )
    if config.num_workers and not CAN_FORK:
        raise ConfigError(
            "`num_workers` is not supported on Windows. Pass `num_workers=0` to load the same "
            "samples in a thread."
        )
    if get_world_size() > 1 and torch.cuda.is_available() and not is_nccl_available():
        raise ConfigError(
            "Training on several GPUs requires NCCL, which is only available on Linux. Train in a "
            "single process with a larger `gradient_accumulation`, or use WSL 2."
        )


def check_raft_weights(config: TrainConfig) -> None:
    """Raise ConfigError if RAFT cannot be loaded, downloading the default weights if needed."""
    if not uses_raft(config):
        return
    try:
        Raft(config.raft_weights)
    except UserError as error:
        if config.raft_weights is None:
            raise ConfigError(f"Cannot use `flow: raft`. {error}") from None
        raise ConfigError(
            f"Cannot load `raft_weights`. {error} Remove `raft_weights` to use the default "
            f"weights, or {_AVOID_RAFT}."
        ) from None


def uses_raft(config: TrainConfig) -> TypeGuard[DenoiserTrainConfig]:
    """Return True if the run is known to need RAFT. This may depend on a base model to download."""
    if not isinstance(config, DenoiserTrainConfig) or config.stills:
        return False
    if config.flow != "raft" or not list_enabled_terms(config, Needs.FLOW):
        return False
    if config.base is None or "motion" in config.model:
        return bool(config.model.get("motion", True))
    if is_official_checkpoint(str(config.base)) and not (config.base / "unet").is_dir():
        return config.lora is None or config.lora.target == "motion"
    base = get_built_in_folder(config.base.as_posix()) or config.base
    if (base / "unet" / "config.json").is_file():
        return has_motion_branch(config.model_copy(update={"base": base}))
    return not (is_hub_id(base.as_posix()) or is_training_output(base))


def needs_cpu_adam_build(config: TrainConfig) -> bool:
    """Return True if DeepSpeed will compile its CPU Adam, which happens once per PyTorch build."""
    return uses_cpu_adam(config) and not is_extension_built("cpu_adam")
