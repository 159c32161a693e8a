"""Write the generated parts of docs/reference from the code.

    python scripts/docs/docs_reference.py

A comment in a page, which is not shown, names the source of a part. `<!-- end -->` ends the part.

    <!-- options: demo_t2v.config.InferenceConfig -->       the fields of a configuration
    <!-- command: data sprites -->                          arguments and options of a command
    <!-- api: demo_t2v.data.clips.ClipSource clip -->       docstrings of a class and of its methods
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable, Mapping
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from textwrap import dedent
from typing import Any

import typer
from pydantic import BaseModel

from demo_t2v.cli import app
from demo_t2v.config import Option
from demo_t2v.config.inference import flag, inference_options
from demo_t2v.config.schema import aliases_of

PAGES = Path(__file__).parents[2] / "docs" / "reference"
TAG = re.compile(r"(```.*?```|`[^`]*`)|<(?=\w)", re.DOTALL)
"""What would be a tag of HTML, outside of code."""
PART = re.compile(r"(<!-- (\w+): ([\w. -]+?) -->\n).*?(?=<!-- end -->)", re.DOTALL)
KINDS = {
    "array": "list",
    "boolean": "true or false",
    "integer": "whole number",
    "number": "number",
    "object": "keys",
    "string": "text",
}
"""Types of JSON Schema in words."""
LIMITS = {
    "minimum": "at least {}",
    "exclusiveMinimum": "more than {}",
    "gt": "more than {}",
    "maximum": "at most {}",
    "exclusiveMaximum": "less than {}",
}


def renew(page: str) -> str:
    """A page with the present contents of its generated parts."""
    make = {"options": options_table, "command": command_options, "api": docstrings}

    def fill(part: re.Match[str]) -> str:
        text = make[part[2]](part[3])
        return f"{part[1]}\n{TAG.sub(lambda found: found[1] or '&lt;', text)}\n\n"

    return PART.sub(fill, page)


def find(path: str) -> Any:
    """A class or function by its dotted path."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


def definition(thing: Any) -> tuple[list[str], Any]:
    """The source lines of a class or function, and its syntax tree."""
    source = dedent(inspect.getsource(thing))
    return source.splitlines(), ast.parse(source).body[0]


def fields(kind: type) -> dict[str, tuple[str, str]]:
    """A class's own fields by name: the type of each, and the docstring below it."""
    found = {}
    for statement, following in pairwise([*definition(kind)[1].body, None]):
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            match following:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    meaning = " ".join(text.split())
                case _:
                    meaning = ""
            found[statement.target.id] = ast.unparse(statement.annotation), meaning
    return found


def options_table(path: str) -> str:
    """A table of a configuration's fields, without those of its base classes."""
    model: type[BaseModel] = find(path)
    schema = model.model_json_schema()
    rows = ["| key, flag | value | default | meaning |", "|---|---|---|---|"]
    for name, (_, meaning) in fields(model).items():
        if (field := model.model_fields.get(name)) is None:
            continue
        key = field.alias or name
        entry = schema["properties"][key]
        names, value = f"`{key}`", shown_type(entry, schema)
        for option in (each for each in field.metadata if isinstance(each, Option)):
            names += f", `--{option.flag or name.replace('_', '-')}`"
            meaning = option.help
            if option.metavar:
                value = f"`{option.metavar.replace('|', '`, `')}`"
        for alias in aliases_of(field):
            meaning += f" Alias: `{alias}`."
        default = "required" if field.is_required() else shown_default(entry)
        rows.append(f"| {names} | {value} | {default} | {meaning} |")
    return "\n".join(rows)


def shown_type(entry: dict[str, Any], schema: dict[str, Any]) -> str:
    """The values that a JSON schema accepts, in words."""
    if "anyOf" in entry or ("oneOf" in entry and "discriminator" not in entry):
        kinds = [e for e in entry.get("anyOf") or entry["oneOf"] if e.get("type") != "null"]
        return " or ".join(shown_type(each, schema) for each in kinds)
    if "oneOf" in entry:
        return "keys of one of these: " + ", ".join(
            f"`{name}`" for name in entry["discriminator"]["mapping"]
        )
    if "$ref" in entry:
        return shown_type(schema["$defs"][entry["$ref"].rpartition("/")[2]], schema)
    if values := entry.get("enum", [entry["const"]] if "const" in entry else []):
        return ", ".join(f"`{value}`" for value in values)
    kind = entry["type"]
    if kind == "array" and "prefixItems" in entry:
        return f"list of two: {shown_type(entry['prefixItems'][0], schema)}"
    word = "path" if entry.get("format") == "path" else KINDS[kind]
    limits = (text.format(entry[key]) for key, text in LIMITS.items() if key in entry)
    return ", ".join([word, *limits]).replace(str(2**63), "2^63")


def shown_default(entry: dict[str, Any]) -> str:
    """A field's default in YAML."""
    value = entry.get("default")
    if value is None or value in ("", [], {}) or isinstance(value, dict):
        return "none"
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


@cache
def help_records(name: str) -> tuple[str, str, dict[str, str]]:
    """Usage and explanation of a command such as `data sprites`, and the help of its options."""
    command: Any = typer.main.get_command(app)
    context = command.make_context("demo-t2v", ["--help"], resilient_parsing=True)
    for word in name.split():
        command = command.get_command(context, word)
        context = type(context)(command, info_name=word, parent=context)
    usage = " ".join(["demo-t2v", name, *command.collect_usage_pieces(context)])
    records = (param.get_help_record(context) for param in command.get_params(context))
    options = {plain(option): " ".join(text.split()) for option, text in filter(None, records)}
    return usage, command.help or "", options


def plain(option: str) -> str:
    """An option as in the command's help, without its range; an argument also without its type."""
    option = option.replace(" range>", ">")
    return option if option.startswith("-") else re.sub(r" <[\w\[\]]+>$", "", option)


def long_name(option: str) -> str:
    """The name of an option as in `--out` of `-o, --out DIR`; that of an argument is itself."""
    words = option.split()
    return next((word for word in words if word.startswith("--")), words[0])


def command_options(name: str) -> str:
    """Usage and explanation of a command, its own options, and the names of those of generation."""
    usage, explanation, options = help_records(name)
    flags = {flag(key) for key in inference_options()}
    shared = {
        long_name(option)
        for option, text in help_records("generate")[2].items()
        if long_name(option) in flags and options.get(option) == text
    }
    own = {
        option: text
        for option, text in options.items()
        if long_name(option) not in shared and not option.endswith("--help")
    }
    sections = [f"```text\n{usage}\n```", explanation, listed(own)]
    if shared:
        missing = flags - shared
        some = "" if len(missing) > len(shared) else "all" + " but " * bool(missing)
        names = ", ".join(f"`{one}`" for one in sorted(missing if some else shared))
        sections.append(f"[Options of generation](configuration.md#generation): {some}{names}.")
    return "\n\n".join(filter(None, sections))


def listed(entries: Mapping[str, str]) -> str:
    """A list in Markdown of pieces of code, each with its meaning."""
    return "\n".join(f"- `{code}`: {text}".removesuffix(": ") for code, text in entries.items())


def docstrings(names: str) -> str:
    """Signatures and docstrings of a function, or of a class and of the methods named after it."""
    path, *methods = names.split()
    thing = find(path)
    sections = [f"### `{thing.__name__}`"]
    if not inspect.isclass(thing):
        sections += [signature(thing), inspect.getdoc(thing) or ""]
    else:
        if "def __init__(" in inspect.getsource(thing):
            sections.append(signature(thing.__init__))
        sections += [inspect.getdoc(thing) or "", listed(declared(thing))]
    for method in methods:
        function = getattr(thing, method)
        sections += [f"#### `{thing.__name__}.{method}`", signature(function)]
        sections.append(inspect.getdoc(function) or "")
    return "\n\n".join(filter(None, sections))


def declared(kind: type) -> dict[str, str]:
    """The docstrings of a class's own fields by name, type and default."""
    defaults = {name: f" = {value!r}" for name, value in vars(kind).items()}
    return {
        f"{name}: {annotation}{defaults.get(name, '')}": meaning
        for name, (annotation, meaning) in fields(kind).items()
    }


def signature(function: Any) -> str:
    """The first lines of a function as they are in its source."""
    lines, tree = definition(function)
    head = "\n".join(lines[tree.lineno - 1 : tree.body[0].lineno - 1])
    return f"```py\n{re.sub('  # .*', '', head).removesuffix(':')}\n```"


def renewed_pages() -> Iterable[tuple[Path, str, str]]:
    """Each page's file, its text, and its text with the present contents."""
    for file in sorted(PAGES.glob("*.md")):
        text = file.read_text(encoding="utf-8")
        yield file, text, renew(text)


if __name__ == "__main__":
    for file, old, new in renewed_pages():
        if new != old:
            file.write_text(new, encoding="utf-8")
            print(f"wrote {file}")
