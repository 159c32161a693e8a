"""Every reader agrees on the names of a LoRA's files, and on the config that holds its alpha."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.placement import identify_loras
from demo_t2v.loaders.base_model import build_base_model_metadata, find_built_in_base
from demo_t2v.loaders.lora.files import find_lora_file, find_peft_config, is_lora, read_lora
from demo_t2v.loaders.lora_names import LORA_FILE_NAMES, PEFT_CONFIG
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at

PEFT = "base_model.model."
RESAVED = f"unet.{PEFT}"
RANK = 2


def write_lora(file: Path, prefix: str, metadata: dict[str, str] | None = None) -> Path:
    tensors = {f"{prefix}conv_in.lora_{matrix}.weight": torch.ones(RANK, RANK) for matrix in "AB"}
    file.parent.mkdir(parents=True, exist_ok=True)
    if file.suffix == ".safetensors":
        save_file(tensors, file, metadata)
    else:
        torch.save(tensors, file)
    return file


def write_config(folder: Path, alpha: int) -> None:
    (folder / PEFT_CONFIG).write_text(json.dumps({"lora_alpha": alpha}))


@pytest.mark.parametrize(
    ("name", "prefix", "metadata", "is_used"),
    [
        ("a.safetensors", PEFT, None, True),
        ("adapter_model.bin", PEFT, None, True),
        ("unet_lora/a.safetensors", RESAVED, None, True),
        ("other/a.safetensors", PEFT, None, False),
        ("a.safetensors", "unet.", None, False),
        ("a.safetensors", PEFT, {"lora_alpha": str(RANK)}, False),
    ],
)
def test_a_config_identifies_a_lora_only_if_it_sets_the_alpha(
    tmp_path, name, prefix, metadata, is_used
):
    file = write_lora(tmp_path / name, prefix, metadata)
    config = InferenceConfig(lora=str(file))
    write_config(tmp_path, 4)
    before = identify_loras(config)
    write_config(tmp_path, 16)
    assert [*read_lora(file).alphas.values()] == [16 if is_used else RANK]
    assert find_peft_config(file) == (tmp_path / PEFT_CONFIG if is_used else None)
    assert (identify_loras(config) != before) == is_used


def test_config_in_the_folder_above_is_downloaded(tmp_path):
    repository = tmp_path / "hub/org/name"
    write_lora(repository / "unet_lora/a.safetensors", RESAVED)
    write_config(repository, 16)
    hub = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(hub) as address, hub_at(address, tmp_path):
        assert [*read_lora("org/name/unet_lora/a.safetensors").alphas.values()] == [16]


def test_subfolder_selects_among_the_files_of_a_repository(tmp_path):
    for name in ("a/x.safetensors", "b/y.safetensors"):
        write_lora(tmp_path / "hub/org/name" / name, RESAVED)
    hub = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(hub) as address, hub_at(address, tmp_path):
        assert find_lora_file("org/name", subfolder="b").name == "y.safetensors"


@pytest.mark.parametrize("name", LORA_FILE_NAMES)
def test_a_folder_that_loads_is_recognized_as_a_lora(tmp_path, name):
    file = write_lora(tmp_path / name, "unet.", build_base_model_metadata("toys"))
    assert find_lora_file(tmp_path) == file
    assert is_lora(tmp_path)
    assert is_lora(file)
    assert find_built_in_base(tmp_path) == ("toys" if file.suffix == ".safetensors" else None)
