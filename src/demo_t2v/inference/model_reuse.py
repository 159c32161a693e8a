"""Decide whether a loaded model and its LoRAs can serve other settings."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import select_options
from demo_t2v.weights.fingerprint import hash_file
from demo_t2v.weights.lora.files import find_lora_file
from demo_t2v.weights.memory import MemoryPlan
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.motion_token_files import find_motion_token_file
from demo_t2v.weights.sources import PEFT_CONFIG


def identify_loaded_model(model: ModelInfo, config: InferenceConfig, plan: MemoryPlan) -> str:
    """Identify a loaded model by its load options and the contents of the files that it read.

    LoRAs can be exchanged later, unless they must be added before compilation or quantization.
    """
    keys = select_options(lambda option: option.load_time)
    options = config.model_dump(mode="json", include=set(keys))
    options |= {"offload": plan.offload, "vae_tiling": plan.vae_tiling, "fp8": plan.fp8}
    if config.compile or plan.fp8 or any(f.quantized_bytes for f in model.single_files.values()):
        options["loras"] = identify_loras(config)
    files = [model.components_folder / SPEED_FILE]
    files += [file.path for file in model.single_files.values()]
    files += [find_motion_token_file(source) for source in config.motion_word or ()]
    return json.dumps([str(model.folder), model.fingerprint, options, _hash_files(files)])


def identify_loras(config: InferenceConfig) -> list[object]:
    """Identify the requested LoRAs by their options and the contents of their files."""
    files = (find_lora_file(lora.source) for lora in config.loras)
    return [
        [*vars(lora).values(), _hash_files([file, file.with_name(PEFT_CONFIG)])]
        for lora, file in zip(config.loras, files, strict=True)
    ]


def _hash_files(files: Iterable[Path]) -> list[str]:
    return [hash_file(file) for file in files if file.is_file()]
