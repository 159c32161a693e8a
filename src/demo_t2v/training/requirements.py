"""What a training needs beside its files: packages, and a compiler for DeepSpeed."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from demo_t2v.config import ConfigError, read_json
from demo_t2v.core.build_tools import check_extension_compiler, extensions_folder
from demo_t2v.core.extras import install_command
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig

_PACKAGES: Final = {
    "accelerate": f"training needs accelerate: {install_command('train')}",
    "bitsandbytes": (
        "optimizer: adamw8bit needs bitsandbytes: pip install bitsandbytes, or write adamw"
    ),
    "deepspeed": (
        f"deepspeed_config needs DeepSpeed: {install_command('deepspeed')}, or write "
        "deepspeed_config: null"
    ),
    "torchvision": (
        f"flow: raft needs torchvision: {install_command('raft')}, or write flow: lucas_kanade"
    ),
}


def check_requirements(config: TrainConfig) -> None:
    """Raise UserError for what is missing, before weights are converted or clips encoded."""
    needed = ["accelerate"]
    if config.optimizer == "adamw8bit":
        needed.append("bitsandbytes")
    if config.deepspeed_config is not None:
        needed.append("deepspeed")
    if isinstance(config, DenoiserTrainConfig) and config.flow == "raft":
        estimates = config.text_motion_weight and not config.stills
        if estimates and config.model.get("motion", True):
            needed.append("torchvision")
    for package in needed:
        if find_spec(package) is None:
            raise ConfigError(_PACKAGES[package])
    if compiles_adam(config):
        check_extension_compiler("deepspeed_config: offload_optimizer")


def compiles_adam(config: TrainConfig) -> bool:
    """Whether DeepSpeed will compile its Adam for the CPU, as it does once on a machine."""
    if config.deepspeed_config is None:
        return False
    settings = read_json(config.deepspeed_config)
    zero = settings.get("zero_optimization") if isinstance(settings, dict) else None
    offload = zero.get("offload_optimizer") if isinstance(zero, dict) else None
    if not isinstance(offload, dict) or offload.get("device", "cpu") != "cpu":
        return False
    return not any(extensions_folder().glob("**/cpu_adam.so"))
