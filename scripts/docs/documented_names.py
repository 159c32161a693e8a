"""List the public API, which is what the docs show, in `tests/data/documented_names.json`.

    python scripts/docs/documented_names.py

The list holds Python names with their parameters and fields, commands with their flags, and config
keys. `tests/project/test_documented_names.py` checks that all of them exist. Regenerate the list at
a release. Each entry that this removes needs an upgrade step in the changelog.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[2]
LIST = ROOT / "tests/data/documented_names.json"
REFERENCE = ROOT / "docs/reference"
FLAG = re.compile(r"(?<![\w|-])--?[a-z][\w-]*")
Names = dict[str, list[str]]
ERRORS = ("User", "Clip", "Config", "Model", "MotionPrompt", "MotionToken", "Speed", "Video")
MOTION_ARGUMENTS = ["motion_prompt", "motion_crossfade", "fps", "flow_shift"]
GUIDANCE_ARGUMENTS = ["content_guidance_scale", "motion_guidance_scale", "guider"]
IN_PROSE: Names = {
    **{f"demo_t2v.core.errors:{name}Error": [] for name in ERRORS},
    "demo_t2v.config:InferenceConfig": [],
    **{
        f"demo_t2v:DemoPipeline.{name}": []
        for name in (
            *("speed_calibration", "set_adapters", "disable_lora", "enable_lora_hotswap"),
            *("enable_group_offload", "enable_model_cpu_offload", "set_progress_bar_config"),
            *("enable_lora", "delete_adapters"),
        )
    },
    **{
        f"demo_t2v.models.unet:DemoUNet.{name}": []
        for name in ("compile_repeated_blocks", "set_attention_backend", "fuse_lora", "unload_lora")
    },
    "demo_t2v.conditioning.speed:SpeedAdverbs.apply_speed": [],
    "demo_t2v.inference.modular_blocks:DemoBlocks.init_pipeline": [],
    **{
        f"demo_t2v.motion_pipelines:{name}MotionPipeline.__call__": [
            "*",
            *MOTION_ARGUMENTS,
            *GUIDANCE_ARGUMENTS,
        ]
        for name in ("Wan", "WanImageToVideo", "LTX", "LTXImageToVideo", "LTXCondition")
    },
    "demo_t2v.motion_pipelines:LTX2ImageToVideoMotionPipeline.__call__": ["*", *MOTION_ARGUMENTS],
}
"""Names and parameters that the docs show in a sentence or table, without a signature."""


def list_parameters(source: str) -> list[str]:
    """Return the parameters of a `def`. Those after "*" are keyword-only."""
    arguments = ast.parse(f"{source}: ...").body[0].args
    names = [item.arg for item in arguments.args if item.arg not in ("self", "cls")]
    return names + ["*"] * bool(arguments.kwonlyargs) + [item.arg for item in arguments.kwonlyargs]


def read_python_reference() -> tuple[Names, Names]:
    """Return the parameters of each name in `python.md`, and the fields of each class."""
    names, fields = {}, {}
    text = (REFERENCE / "python.md").read_text("utf-8")
    for block in re.findall(r"<!-- api: .*?<!-- end -->", text, re.S):
        module, owner = re.search(r"`from (\S+) import (\w+)`", block).groups()
        for title, body in re.findall(r"^#{3,4} `(\S+)`\n(.*?)(?=^#{3}|\Z)", block, re.S | re.M):
            signature = re.search(r"```py\n(def .*?)\n```", body, re.S)
            names[f"{module}:{title}"] = list_parameters(signature[1]) if signature else []
            if title == owner and (found := re.findall(r"^- `(\w+): ", body, re.M)):
                fields[f"{module}:{title}"] = found
    return names, fields


def list_imports(files: Iterable[Path]) -> list[str]:
    """Return the names that the code in these guides and examples imports from the package."""
    places = set()
    for file in files:
        text = file.read_text("utf-8")
        if file.suffix == ".ipynb":
            text = "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"])
        for line in re.findall(r"^\s*(from demo_t2v\S* import (?:\([^)]*\)|.*))", text, re.M):
            node = ast.parse(line).body[0]
            places |= {f"{node.module}:{item.name}" for item in node.names}
    return sorted(places)


def read_config_tables() -> dict[str, str]:
    """Map the import path of each class in `configuration.md` to its table."""
    text = (REFERENCE / "configuration.md").read_text("utf-8")
    return dict(re.findall(r"<!-- options: (\S+) -->(.*?)<!-- end -->", text, re.S))


def read_config_reference() -> tuple[Names, list[str]]:
    """Return the keys of each config class by its name, and the generation flags."""
    keys, flags = {}, []
    for path, table in read_config_tables().items():
        name = path.rpartition(".")[2]
        keys[name] = re.findall(r"^\| `(\w+)`", table, re.M) + re.findall(r"Alias: `(\w+)`", table)
        if name.startswith("Inference"):
            flags += re.findall(r"^\| `\w+`, `(--[\w-]+)`", table, re.M)
    keys["InferenceConfig"].append("resolution")
    return keys, flags


def read_command_reference(generation_flags: list[str]) -> Names:
    """Return the flags of each command in `command_line.md`."""
    commands = {}
    text = (REFERENCE / "command_line.md").read_text("utf-8")
    for name, body in re.findall(r"<!-- command: (.*?) -->(.*?)<!-- end -->", text, re.S):
        options = " ".join(re.findall(r"^- `(-.*?)`", body, re.M))
        flags = FLAG.findall(options)
        if shared := re.search(r"^\[Generation options\]\S+ (.*)", body, re.M):
            named = re.findall(r"`(--[\w-]+)`", shared[1])
            is_all = shared[1].startswith("all")
            flags += [flag for flag in generation_flags if (flag in named) != is_all]
        commands[name] = sorted(set(flags))
    return {"": ["--help", "--version"], **commands}


def main() -> None:
    names, fields = read_python_reference()
    patterns = ("README.md", "docs/**/*.md", "tools/**/*.py", "examples/*.py", "examples/*.ipynb")
    guides = [file for pattern in (*patterns, "src/**/*.md") for file in ROOT.glob(pattern)]
    names = {name: [] for name in list_imports(guides)} | IN_PROSE | names
    keys, generation_flags = read_config_reference()
    sections = {
        "python": dict(sorted(names.items())),
        "fields": fields,
        "commands": read_command_reference(generation_flags),
        "config": keys,
    }
    LIST.write_text(json.dumps(sections, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
