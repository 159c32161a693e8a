"""Detect third-party models that are not in the diffusers layout, and raise helpful errors."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import ModelError
from demo_t2v.weights.readers import read_json_object

_WAN_NAME: Final = re.compile(
    r"Wan2\.1-(T2V-1\.3B|T2V-14B|I2V-14B-(480|720)P)|Wan2\.2-(T2V-A14B|I2V-A14B|TI2V-5B)"
)
_WAN_VAES: Final = {"Wan2.1_VAE.pth", "Wan2.2_VAE.pth"}
_WAN_EXPERTS: Final = ("high_noise_model", "low_noise_model")
_WAN_2_1_WIDTHS: Final = {1536: "1.3B", 5120: "14B"}


def check_local_layout(name: str, path: Path) -> None:
    """Raise ModelError if `path` is a transformer file or a Wan folder in the original layout."""
    if path.is_file() and path.suffix in (".gguf", ".safetensors"):
        raise ModelError(
            f"{name} is a single weight file, not a model. Use it with the diffusers model it is "
            "based on: `demo-t2v generate PROMPT --model BASE --transformer FILE`, or for a LoRA, "
            "`demo-t2v generate PROMPT --model BASE --lora FILE`."
        )
    if not name or not path.is_dir():
        return
    config: Mapping[str, Any] = {}
    for folder in (".", *_WAN_EXPERTS):
        with suppress(ModelError, OSError):
            config = config or read_json_object(path / folder / "config.json")
    files = [file.name for file in path.glob("*")]
    if config.get("_class_name") == "WanModel" or _WAN_VAES.intersection(files):
        raise _make_wan_layout_error(name, _infer_wan_name(path.resolve(), files, config))


def check_repository_layout(name: str, files: Collection[str]) -> None:
    """Raise ModelError if a repository holds GGUF files or a Wan model in the original layout."""
    if gguf_files := sorted(file for file in files if file.endswith(".gguf")):
        raise ModelError(
            f"{name} contains GGUF transformer files rather than a complete model. Select a file, "
            f"for example with `demo-t2v generate PROMPT --model BASE --transformer "
            f"{name}/{gguf_files[0]}`, where BASE is the diffusers model it is based on."
        )
    if _WAN_VAES.intersection(files):
        folders = [file.partition("/")[0] for file in files]
        raise _make_wan_layout_error(name, _infer_wan_name(Path(name), folders, {}))


def _infer_wan_name(path: Path, files: Collection[str], config: Mapping[str, Any]) -> str:
    """Infer a Wan model's official name from its path or, failing that, its files and config."""
    if match := _WAN_NAME.search(str(path)):
        return match[0]
    task = "I2V" if config.get("model_type") == "i2v" else "T2V"
    if "Wan2.2_VAE.pth" in files:
        return "Wan2.2-TI2V-5B"
    if {*_WAN_EXPERTS} & {*files, path.name}:
        return f"Wan2.2-{task}-A14B"
    if task == "I2V":
        return "Wan2.1-I2V-14B-480P"
    return f"Wan2.1-T2V-{_WAN_2_1_WIDTHS.get(config.get('dim', 0), '14B')}"


def _make_wan_layout_error(name: str, official_name: str) -> ModelError:
    return ModelError(
        f"{name} is a Wan model in the original checkpoint layout, which diffusers cannot load. "
        f"Use --model Wan-AI/{official_name}-Diffusers."
    )
