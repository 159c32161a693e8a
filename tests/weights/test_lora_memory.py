"""The memory planner accounts for the LoRAs of DEMO models."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers.host_memory import limit_ram


def test_lora_that_does_not_fit_selects_a_leaner_plan(
    flat_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "lora.safetensors"
    save_file({"lora_unet_conv_in.lora_down.weight": torch.ones(2, 4, 3, 3)}, file)
    model = resolve(str(flat_folder))
    config = model.resolve_config(InferenceConfig(device="cpu", lora=str(file)))
    plain = memory.collect_component_infos(model)
    adapted = memory.collect_component_infos(model, config)
    assert adapted["unet"].lora_parameters == 72
    run = memory.build_batch_spec(model, config, 1), memory.MemoryPlan(config.decode_chunk_size)
    before, after = (memory.estimate_activation_bytes(infos, *run) for infos in (plain, adapted))
    assert after["unet"] > before["unet"]
    limit = memory.estimate_peak_memory(plain, *run, "cpu")
    limit_ram(monkeypatch, limit)
    assert memory.limit_memory_to_device(model, config, 1).max_memory == limit
