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
from dataclasses import is_dataclass
from pathlib import Path

from docs_reference import fields, find, find_member, help_records, list_parameters

from demo_t2v.config.schema import get_aliases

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
            *("enable_lora", "delete_adapters", "enable_fused_kernels", "disable_fused_kernels"),
            *("enable_cuda_graphs", "disable_cuda_graphs"),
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


def read_sections(page: str, kind: str) -> list[str]:
    """Return the sources of a page's generated sections of one kind, such as `options`."""
    return re.findall(rf"<!-- (?:{kind}): (.*?) -->", (REFERENCE / page).read_text("utf-8"))


def read_python_reference() -> tuple[Names, Names]:
    """Return the parameters of each name in `python.md`, and the fields of each dataclass.

    The parameters after "*" are keyword-only.
    """
    names, field_names = {}, {}
    for module, *members in map(str.split, read_sections("python.md", "api|brief")):
        for name in members:
            found, place = find_member(module, name), f"{module}:{name}"
            parameters = list_parameters(found) or []
            keywords = [item.name for item in parameters if item.kind is item.KEYWORD_ONLY]
            names[place] = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
            names[place] += ["*", *keywords] if keywords else []
            if is_dataclass(found):
                field_names[place] = [field for field in fields(found) if field[0] != "_"]
    return names, field_names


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


def read_config_reference() -> Names:
    """Return the keys of each config class in `configuration.md` by the name of the class."""
    keys = {}
    for model in map(find, read_sections("configuration.md", "options")):
        own = {name: field for name, field in model.model_fields.items() if name in fields(model)}
        keys[model.__name__] = [field.alias or name for name, field in own.items()]
        keys[model.__name__] += [alias for field in own.values() for alias in get_aliases(field)]
    keys["InferenceConfig"].append("resolution")
    return keys


def read_command_reference() -> Names:
    """Return the flags of each command in `command_line.md`."""
    commands = {"": ["--help", "--version"]}
    page = (REFERENCE / "command_line.md").read_text("utf-8")
    for name in re.findall(r"^## ([a-z].*)", page, re.M):
        forms = " ".join(form for form, _ in help_records(name)[2].values())
        commands[name] = sorted({*FLAG.findall(forms)})
    return commands


def main() -> None:
    names, field_names = read_python_reference()
    patterns = ("README.md", "docs/**/*.md", "tools/**/*.py", "examples/*.py", "examples/*.ipynb")
    guides = [file for pattern in (*patterns, "src/**/*.md") for file in ROOT.glob(pattern)]
    names = {name: [] for name in list_imports(guides)} | IN_PROSE | names
    sections = {
        "python": dict(sorted(names.items())),
        "fields": field_names,
        "commands": read_command_reference(),
        "config": read_config_reference(),
    }
    LIST.write_text(json.dumps(sections, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
