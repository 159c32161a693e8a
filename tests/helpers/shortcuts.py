"""Faster equivalents of library functions whose fixed costs dominate runs of tiny models."""

import json
import os
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from diffusers.hooks import group_offloading
from torch import nn


def install(folder: Path) -> None:
    """Patch the libraries in this process. All processes of a test run share `folder`."""
    if search := getattr(group_offloading, "_get_top_level_group_offload_hook", None):
        group_offloading._get_top_level_group_offload_hook = partial(_find_hook, search)
    if find_spec("cpuinfo"):
        import cpuinfo

        cpuinfo.get_cpu_info = partial(_read_cpu_info, cpuinfo.get_cpu_info, folder / "cpu.json")


def _find_hook(search: Callable[[nn.Module], Any], model: nn.Module) -> Any:
    """Skip the search, which diffusers repeats for every `.device`, if no layer has a hook."""
    pending = [model]
    seen = set()
    while pending:
        module = pending.pop()
        if module is None or id(module) in seen:
            continue
        if "_diffusers_hook" in vars(module):
            return search(model)
        seen.add(id(module))
        pending.extend(module._modules.values())
    return None


def _read_cpu_info(measure: Callable[[], Any], file: Path) -> Any:
    """Inspect the CPU once per test run. DeepSpeed asks repeatedly, and each call takes seconds."""
    if not file.exists():
        unfinished = file.with_suffix(f".{os.getpid()}")
        unfinished.write_text(json.dumps(measure()), "utf-8")
        unfinished.replace(file)
    return json.loads(file.read_text("utf-8"))
