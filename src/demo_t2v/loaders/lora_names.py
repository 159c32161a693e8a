"""The names of a LoRA's files in a folder or Hub repository, without importing torch."""

from __future__ import annotations

from pathlib import PurePath
from typing import Final, TypeVar

from demo_t2v.core.run_folder import LORA_WEIGHTS

PEFT_WEIGHTS: Final = "adapter_model.safetensors"
PEFT_CONFIG: Final = "adapter_config.json"
"""The name of the config file that accompanies a peft LoRA and stores its alpha."""
LORA_FILE_NAMES: Final = (
    LORA_WEIGHTS,
    PEFT_WEIGHTS,
    "unet_lora.pt",  # T2V-Turbo
    f"unet/{LORA_WEIGHTS}",  # an adapted model, such as `sprites-fast`
    "pytorch_lora_weights.bin",
    "adapter_model.bin",
)
"""The standard names of a LoRA's weight file, in order of preference."""

_Path = TypeVar("_Path", bound=PurePath)


def list_peft_config_paths(file: _Path) -> list[_Path]:
    """List where a LoRA's peft config may be: next to `file`, or in the folder above.

    `lora.files.find_peft_config` tells which of these paths applies to a LoRA.
    """
    return [folder / PEFT_CONFIG for folder in file.parents[:2]]
