"""Check that the packages and the compiler needed for a training run are installed."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from demo_t2v.config import ConfigError
from demo_t2v.core.build_tools import check_extension_compiler, get_extensions_folder
from demo_t2v.core.errors import UserError
from demo_t2v.core.extras import get_install_command
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig
from demo_t2v.training.deepspeed_json import uses_cpu_adam

_PACKAGES: Final = {
    "accelerate": f"Training requires accelerate. Run `{get_install_command('train')}`.",
    "bitsandbytes": (
        "optimizer: adamw8bit requires bitsandbytes. Run `pip install bitsandbytes` or set "
        "optimizer: adamw."
    ),
    "deepspeed": (
        f"deepspeed_config requires DeepSpeed. Run `{get_install_command('deepspeed')}` or set "
        "deepspeed_config: null."
    ),
    "torchvision": (
        f"flow: raft requires torchvision. Run `{get_install_command('raft')}` or set flow: "
        "lucas_kanade."
    ),
}


def check_requirements(config: TrainConfig) -> None:
    """Raise UserError for a missing dependency, before any slow conversion or encoding starts."""
    needed = ["accelerate"]
    if config.optimizer == "adamw8bit":
        needed.append("bitsandbytes")
    if config.deepspeed_config is not None:
        needed.append("deepspeed")
    if isinstance(config, DenoiserTrainConfig) and config.flow == "raft":
        needs_flow = config.text_motion_weight and not config.stills
        if needs_flow and config.model.get("motion", True):
            needed.append("torchvision")
    for package in needed:
        if find_spec(package) is None:
            raise ConfigError(_PACKAGES[package])
    if needs_cpu_adam_build(config):
        try:
            check_extension_compiler("deepspeed_config: offload_optimizer")
        except UserError as error:
            raise UserError(
                f'{error} To train without compiling, add "torch_adam": true to optimizer.params '
                f"in {config.deepspeed_config}."
            ) from None


def needs_cpu_adam_build(config: TrainConfig) -> bool:
    """Return True if DeepSpeed will compile its CPU Adam, which happens once per machine."""
    return uses_cpu_adam(config) and not any(get_extensions_folder().glob("**/cpu_adam.so"))
