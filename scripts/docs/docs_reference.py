"""Regenerate the generated sections of docs/reference from the source code.

    python scripts/docs/docs_reference.py

Each section starts with an HTML comment that names its source and ends with `<!-- end -->`:

    <!-- options: demo_t2v.config.InferenceConfig -->   the fields of a config class
    <!-- command: data sprites -->                      the arguments and options of a command
    <!-- flags: Common options -->                      a group of flags that commands share
    <!-- api: demo_t2v.data.clips ClipSource.clip -->   signatures and docstrings from a module
    <!-- brief: demo_t2v.training.muon Muon -->         the same with only the first paragraph
    <!-- limits: demo_t2v.core.limits -->               the constants of a module

The tables show the first paragraph of a field's docstring. Put details for developers in a second.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable, Mapping
from dataclasses import is_dataclass
from functools import cache, partial, reduce
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from textwrap import dedent
from types import FunctionType
from typing import Any

import typer
from pydantic import BaseModel

from demo_t2v.cli import app
from demo_t2v.cli.help import get_usage_parts, group_parameters
from demo_t2v.config import InferenceConfig, Option
from demo_t2v.config.inference import get_schema_options
from demo_t2v.config.schema import get_aliases
from demo_t2v.core import limits
from demo_t2v.evaluation.benchmark_config import Benchmark, FeatureExtractorConfig

PAGES = Path(__file__).parents[2] / "docs" / "reference"
MARKUP = re.compile(r"(```.*?```|`[^`]*`)|(?<![\w-])(--[a-z][\w-]*)|<(?=\w)", re.DOTALL)
"""Matches code (group 1), a flag outside code (group 2), or a `<` that would start an HTML tag."""
PART = re.compile(r"(<!-- (\w+): ([\w. -]+?) -->\n).*?(?=<!-- end -->)", re.DOTALL)
KINDS = {
    "array": "list",
    "boolean": "boolean",
    "integer": "integer",
    "number": "number",
    "object": "mapping",
    "string": "string",
}
"""Display names of JSON Schema types."""
LIMITS = {
    "minimum": "≥",
    "exclusiveMinimum": ">",
    "gt": ">",
    "maximum": "≤",
    "exclusiveMaximum": "<",
}
GUARDS = {value for name, value in vars(limits).items() if name.startswith("MAX_")}
"""Upper limits that `limits.md` lists, and that the option tables therefore omit."""
SECTION = re.compile(
    r"^(Args|Attributes|Raises|Returns|Yields|Notes?|Examples?):\n((?:(?: +.*)?\n)+)", re.MULTILINE
)
"""A section of a Google-style docstring: its title and its indented body."""
ENTRY = re.compile(r"([\w.*, ]+?)( \(.*?\))?:(?: (.*)|$)")
"""An entry of a docstring section: `name: description` or `name (type): description`."""
LINE_LENGTH = 76
"""The length at which a signature wraps."""


def list_flags(model: type[BaseModel]) -> set[str]:
    """Return the flags of a config class and its sections, except inherited flags."""
    return {
        f"--{option.flag or key.replace('_', '-')}"
        for key, (_, option) in get_schema_options(model).items()
        if key.partition(".")[0] in fields(model)
    }


@cache
def shared_groups() -> dict[str, tuple[str, str, set[str]]]:
    """Map the title of each shared group to its link, a command that has it, and its flags."""
    common = {"--prompt", "--config", "--overwrite", "--json", "--quiet"}
    return {
        "Common options": ("#common-options", "generate", common),
        "Generation options": (
            "configuration.md#generation",
            "generate",
            list_flags(InferenceConfig),
        ),
        "Benchmark options": (
            "configuration.md#benchmark-configs",
            "evaluate protocol",
            list_flags(Benchmark),
        ),
        "Feature extractors": (
            "configuration.md#feature-extractors",
            "evaluate protocol",
            list_flags(FeatureExtractorConfig),
        ),
    }


def renew(page: str) -> str:
    """Return the text of a page with its generated sections updated."""
    renderers = {
        "options": options_table,
        "command": command_options,
        "flags": shared_options,
        "api": docstrings,
        "brief": partial(docstrings, brief=True),
        "limits": limits_table,
    }

    def fill(part: re.Match[str]) -> str:
        text = renderers[part[2]](part[3])
        text = MARKUP.sub(lambda found: f"`{found[2]}`" if found[2] else found[1] or "&lt;", text)
        return f"{part[1]}\n{text}\n\n"

    return PART.sub(fill, page)


def find(path: str) -> Any:
    """Import a module, class or function by its dotted path."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name, None) or import_module(path)


def first_paragraph(text: str) -> str:
    """Return the first paragraph of a docstring as one line."""
    return " ".join(text.partition("\n\n")[0].split())


def fields(kind: Any) -> dict[str, str]:
    """Map each field that a class or module itself declares to its docstring."""
    found = {}
    tree: Any = ast.parse(dedent(inspect.getsource(kind)))
    body = tree.body if inspect.ismodule(kind) else tree.body[0].body
    for statement, following in pairwise([*body, None]):
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            match following:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    description = text
                case _:
                    description = ""
            found[statement.target.id] = description
    return found


def options_table(path: str) -> str:
    """Render the fields of a config class, except inherited ones and tags such as `task`."""
    model: type[BaseModel] = find(path)
    schema = model.model_json_schema()
    title = "Key, flag" if list_flags(model) else "Key"
    rows = [f"| {title} | Type | Default | Description |", "|---|---|---|---|"]
    for name, text in fields(model).items():
        if (field := model.model_fields.get(name)) is None:
            continue
        key = field.alias or name
        entry = schema["properties"][key]
        if "const" in entry and field.is_required():
            continue  # the heading names it
        names, value = f"`{key}`", shown_type(entry, schema)
        description = first_paragraph(text)
        default = "required" if field.is_required() else shown_default(entry)
        for option in (item for item in field.metadata if isinstance(item, Option)):
            flag = option.flag or name.replace("_", "-")
            names += f", `--{flag} / --no-{flag}`" if option.negatable else f", `--{flag}`"
            description = option.help
            if option.default and field.default is None:
                default = option.default
            elif option.default:
                default = f"CLI: {option.default}. Python: {default}"
            if option.metavar:
                value = f"`{option.metavar.replace('|', '`, `')}`"
        for alias in get_aliases(field):
            description += f" Alias: `{alias}`."
        rows.append(f"| {names} | {value} | {default} | {description} |")
    return "\n".join(rows)


def limits_table(path: str) -> str:
    """Render the constants of a module and their docstrings as a table."""
    module = import_module(path)
    rows = ["| Input | Maximum |", "|---|--:|"]
    for name, description in fields(module).items():
        value = getattr(module, name)
        maximum = f"{value / 1e6:,g} MB" if name.endswith("_BYTES") else f"{value:,}"
        rows.append(f"| {first_paragraph(description).removesuffix('.')} | {maximum} |")
    return "\n".join(rows)


def shown_type(entry: dict[str, Any], schema: dict[str, Any]) -> str:
    """Describe the values that a JSON Schema entry accepts."""
    if "anyOf" in entry or ("oneOf" in entry and "discriminator" not in entry):
        kinds = [e for e in entry.get("anyOf") or entry["oneOf"] if e.get("type") != "null"]
        return " or ".join(shown_type(item, schema) for item in kinds)
    if "oneOf" in entry:
        return "[dataset](#datasets)"
    if "$ref" in entry:
        return shown_type(schema["$defs"][entry["$ref"].rpartition("/")[2]], schema)
    if values := entry.get("enum", [entry["const"]] if "const" in entry else []):
        return ", ".join(f"`{value}`" for value in values)
    kind = entry["type"]
    if kind == "array" and "prefixItems" in entry:
        return f"pair of {shown_type(entry['prefixItems'][0], schema)}".replace("number", "numbers")
    word = "path" if entry.get("format") == "path" else KINDS[kind]
    bounds = {key: entry[key] for key in LIMITS if key in entry}
    if bounds.get("maximum") in GUARDS:
        del bounds["maximum"]
    shown = ", ".join(f"{LIMITS[key]}{value}" for key, value in bounds.items())
    return f"{word} {shown}".strip().replace(str(2**63), "2^63")


def shown_default(entry: dict[str, Any]) -> str:
    """Format a field's default value as YAML."""
    value = entry.get("default")
    if value is None or value in ("", [], {}) or isinstance(value, dict):
        return "none"
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


@cache
def help_records(name: str) -> tuple[str, str, dict[str, tuple[str, str]]]:
    """Return the usage and description of a command such as `data sprites`, and its parameters.

    The parameters map a long flag such as `--out` to its full form (`-o, --out DIR`) and its help.
    """
    command: Any = typer.main.get_command(app)
    context = command.make_context("demo-t2v", ["--help"], resilient_parsing=True)
    for word in name.split():
        command = command.get_command(context, word)
        context = type(context)(command, info_name=word, parent=context)
    usage = " ".join(["demo-t2v", name, *get_usage_parts(command, context)])
    options = {
        next(iter(re.findall(r"--[\w-]+", form)), form): (form, text)
        for rows in group_parameters(command, context).values()
        for form, text in rows
    }
    del options["--help"]
    return usage, inspect.cleandoc(command.help or ""), options


def command_options(name: str) -> str:
    """Render a command's help, linking to the shared options instead of repeating them."""
    usage, summary, options = help_records(name)
    specific, links = dict(options), []
    for title, (link, source, flags) in shared_groups().items():
        usual = help_records(source)[2]
        same = {flag for flag in flags if options.get(flag) == usual[flag]} & specific.keys()
        if not same:
            continue
        missing = flags - options.keys()
        names = f"all except {quoted(missing)}" if missing else "all"
        links.append(
            f"- [{title}]({link}): {names if len(missing) < len(same) - 1 else quoted(same)}."
        )
        specific = {flag: row for flag, row in specific.items() if flag not in same}
    rows = "\n".join(filter(None, [listed(dict(specific.values())), *links]))
    return f"```text\n{usage}\n```\n\n{summary}\n\n{rows}"


def shared_options(title: str) -> str:
    """Render the help of a group of shared flags."""
    _, source, flags = shared_groups()[title]
    return listed(dict(row for flag, row in help_records(source)[2].items() if flag in flags))


def quoted(flags: Iterable[str]) -> str:
    """Render flags as a sorted, comma-separated list."""
    return ", ".join(f"`{flag}`" for flag in sorted(flags))


def listed(entries: Mapping[str, str]) -> str:
    """Render code snippets and their descriptions as a Markdown list."""
    return "\n".join(f"- `{code}`: {text}".removesuffix(": ") for code, text in entries.items())


def find_member(module: str, name: str) -> Any:
    """Return a name of a module, such as `ClipSource` or `ClipSource.clip`."""
    first, *members = name.split(".")
    return reduce(getattr, members, find(f"{module}.{first}"))


def docstrings(words: str, brief: bool = False) -> str:
    """Render the signatures and docstrings of names in a module, which is the first word."""
    module, *names = words.split()
    sections = []
    for name in names:
        obj = find_member(module, name)
        is_method = "." in name and inspect.isclass(find_member(module, name.partition(".")[0]))
        sections.append(f"{'####' if is_method else '###'} `{name}`")
        sections.append(f"```py\n{signature(name if is_method else f'{module}.{name}', obj)}\n```")
        sections.append(first_paragraph(inspect.getdoc(obj) or "") if brief else docstring(obj))
        if inspect.isclass(obj) and not brief:
            described = {key: " ".join(text.split()) for key, text in fields(obj).items() if text}
            if described:
                sections.append(f"**Attributes:**\n\n{listed(described)}")
    return "\n\n".join(filter(None, sections))


def docstring(obj: Any) -> str:
    """Render the docstring of a class or function as Markdown."""
    return SECTION.sub(render_section, f"{inspect.getdoc(obj) or ''}\n").strip()


def render_section(section: re.Match[str]) -> str:
    """Render a section of a Google-style docstring as a bold title and a list or paragraph."""
    title, body = section[1], dedent(section[2]).strip("\n")
    if title in ("Args", "Attributes", "Raises"):
        # An entry starts at the left margin. Its continuation lines are indented.
        entries = (" ".join(entry.split()) for entry in re.split(r"\n(?=\S)", body))
        body = "\n".join(
            f"- `{match[1]}`{match[2] or ''}: {match[3] or ''}"
            if (match := ENTRY.fullmatch(entry))
            else f"- {entry}"
            for entry in entries
            if not entry.startswith("self:")
        )
    elif body.startswith(">>>"):
        body = f"```pycon\n{body}\n```"
    return f"**{title}:**\n\n{body}\n\n"


def inspect_function(function: Any) -> inspect.Signature:
    """Return a signature as written, ignoring a `__signature__` that adds those of diffusers."""
    source = inspect.unwrap(function)
    plain = FunctionType(source.__code__, {}, None, source.__defaults__, source.__closure__)
    plain.__kwdefaults__, plain.__annotations__ = source.__kwdefaults__, source.__annotations__
    return inspect.signature(plain)


def list_parameters(obj: Any) -> list[inspect.Parameter] | None:
    """Return the parameters of a function or class, or None if the class inherits them."""
    if inspect.isclass(obj):
        if not is_dataclass(obj) and "def __init__(" not in inspect.getsource(obj):
            return None
        obj = obj.__init__
    parameters = inspect_function(obj).parameters.values()
    return [item for item in parameters if item.name not in ("self", "cls")]


def signature(name: str, obj: Any) -> str:
    """Render a signature in which each parameter shows its default, or else its type."""
    if (parameters := list_parameters(obj)) is None:
        return name
    parts: list[str] = []
    for item in parameters:
        if item.kind is item.KEYWORD_ONLY and not any(part[0] == "*" for part in parts):
            parts.append("*")
        parts.append(shown_parameter(item))
    result = "None" if inspect.isclass(obj) else inspect_function(obj).return_annotation
    end = ")" if result in ("None", "Any", "Self") else f") -> {result.removesuffix(' | Any')}"
    if len(line := f"{name}({', '.join(parts)}{end}") <= LINE_LENGTH:
        return line
    lines = [f"{name}(", "   "]
    for part in parts:
        if len(f"{lines[-1]} {part},") > LINE_LENGTH:
            lines.append("   ")
        lines[-1] += f" {part},"
    return "\n".join([*lines, end])


def shown_parameter(parameter: inspect.Parameter) -> str:
    """Format a parameter as `name=default`, `name: type`, `*name` or `**name`."""
    name, default = parameter.name, parameter.default
    if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
        return str(parameter).partition(":")[0]
    if default is parameter.empty:
        return f"{name}: {parameter.annotation}"
    if inspect.isfunction(default):
        return f"{name}={default.__name__}"
    return f"{name}={repr(default).replace('<factory>', '...')}"


def renewed_pages() -> Iterable[tuple[Path, str, str]]:
    """Yield each page's path, its current text and its regenerated text."""
    for file in sorted(PAGES.glob("*.md")):
        text = file.read_text(encoding="utf-8")
        yield file, text, renew(text)


if __name__ == "__main__":
    for file, old, new in renewed_pages():
        if new != old:
            file.write_text(new, encoding="utf-8")
            print(f"wrote {file}")
