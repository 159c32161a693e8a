"""Check the requirements of `scripts/gpu/run.sh` and print a JSON description of the machine."""

from __future__ import annotations

import importlib
import json
import os
import platform
import sys

NEEDED = (
    *("torch", "diffusers", "transformers", "accelerate", "peft", "tokenizers", "safetensors"),
    *("huggingface_hub", "pydantic", "einops", "numpy", "PIL", "yaml", "rich", "typer", "filelock"),
    *("demo_t2v.training.tasks", "demo_t2v.evaluation.synthetic.benchmark", "demo_t2v.cli"),
)


def main(device: str) -> int:
    info: dict[str, object] = {"python": platform.python_version(), "cores": os.cpu_count()}
    missing = []
    for name in NEEDED:
        try:
            module = importlib.import_module(name)
        except ImportError as error:
            missing.append(f"{name} ({error})")
        else:
            info[name] = getattr(module, "__version__", "there")
    if "torch" in info:
        import torch

        if torch.__version__ < "2.11.dev0":  # torch compares versions with `packaging`
            missing.append("torch 2.11 or newer")
        if torch.cuda.is_available():
            card = torch.cuda.get_device_properties(0)
            info |= {"gpu": card.name, "gpu_gib": round(card.total_memory / 2**30, 1)}
            info |= {"gpus": torch.cuda.device_count(), "cuda": torch.version.cuda}
        elif device == "cuda":
            missing.append("a GPU that torch sees")
    print(json.dumps(info | {"missing": missing}, indent=2))
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
