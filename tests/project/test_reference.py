"""Tests for the generated pages in docs/reference and their generator."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import docs_reference
import pytest
import typer
from docs_reference import PAGES, help_records
from documented_names import FLAG, IN_PROSE, LIST

from demo_t2v.cli import app
from demo_t2v.config import InferenceConfig
from demo_t2v.config.schema import get_pydantic_models, iter_fields
from demo_t2v.evaluation.benchmark_config import BenchmarkConfig
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.recipe.config import RecipeConfig


def read_section(page: str, anchor: str) -> str:
    """Return the text between a heading of a page and the next heading."""
    for section in re.split(r"^#+ ", (PAGES / page).read_text("utf-8"), flags=re.M):
        title, _, text = section.partition("\n")
        if re.sub(r"[^\w .-]", "", title).replace(" ", "-").lower() == anchor.lower():
            return text
    raise AssertionError(f"{page} has no section {anchor}")


def iter_commands(group: Any) -> Iterator[str]:
    """Yield the full name of each command, including nested ones."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from (f"{name} {inner}" for inner in iter_commands(command))
        else:
            yield name


def read_flags(command: str) -> set[str]:
    """Return the flags that a reader finds for a command by following the page's links."""
    text = read_section("command_line.md", command.replace(" ", "-"))
    if same := re.search(r"The same as \[`(.*?)`\]", text):
        return read_flags(same[1])
    flags = {*FLAG.findall(" ".join(re.findall(r"^- `(-.*?)`", text, re.M)))}
    for page, anchor, names in re.findall(r"^- \[.*\]\((.*)#(.*)\): (.*)", text, re.M):
        group = read_section(page or "command_line.md", anchor)
        for row in re.findall(r"^(?:- |\| `\w+`, )`(-.*?)`", group, re.M):
            forms = {*FLAG.findall(row)}
            if bool(forms & {*FLAG.findall(names)}) != names.startswith("all"):
                flags |= forms
    return flags


def test_reference_is_up_to_date() -> None:
    old = [file.name for file, text, present in docs_reference.renewed_pages() if text != present]
    assert not old, "the code has changed: run `python scripts/docs/docs_reference.py`"


@pytest.mark.parametrize("command", [*iter_commands(typer.main.get_command(app))])
def test_reference_shows_exactly_the_flags_of_a_command(command: str) -> None:
    forms = [form for form, _ in help_records(command)[2].values()]
    assert read_flags(command) - {"-o"} == {*FLAG.findall(" ".join(forms))} - {"-o"}


@pytest.mark.parametrize(
    "model",
    [InferenceConfig, BenchmarkConfig, RecipeConfig, *get_pydantic_models(AnyTrainConfig)],
)
def test_reference_shows_every_key(model: Any) -> None:
    page = (PAGES / "configuration.md").read_text("utf-8")
    shown = {*re.findall(r"^\| `(\w+)`", page, re.M), *re.findall(r"^#+ `(\w+): ", page, re.M)}
    assert not {key.rpartition(".")[2] for key, _ in iter_fields(model)} - shown


def test_reference_shows_the_parameters_and_fields_of_the_last_release() -> None:
    frozen = json.loads(LIST.read_text("utf-8"))
    for place, names in [*frozen["python"].items(), *frozen["fields"].items()]:
        if names and place not in IN_PROSE:
            signature = read_section("python.md", place.partition(":")[2]).split("```")[1]
            assert not {*names} - {*re.findall(r"\w+|\*", signature)}, place


@dataclass
class Point:
    x: "int"
    tags: "list[str]" = field(default_factory=list)


def scale(size: "int", factor: "float" = 2.0, *, key: "Any" = read_flags, **rest: "Any") -> "int":
    raise NotImplementedError


def join(*parts: "str", separator: "str" = "/") -> "None":
    raise NotImplementedError


@pytest.mark.parametrize(
    ("obj", "text"),
    [
        (Point, "f(x: int, tags=...)"),
        (scale, "f(size: int, factor=2.0, *, key=read_flags, **rest) -> int"),
        (join, "f(*parts, separator='/')"),
    ],
)
def test_signatures_show_defaults_or_else_types(obj: Any, text: str) -> None:
    assert docs_reference.signature("f", obj) == text


def documented() -> None:
    """Summarize.

    Args:
        size (int): A description that continues
            on the next line: with a colon.
        height, width: Two names.
        **kwargs:
            Starts below the name.

    Returns:
        A tensor (B, C).

    Raises:
        ValueError: If `size` is negative.

    A closing paragraph.
    """


def test_google_style_sections_become_markdown() -> None:
    assert docs_reference.docstring(documented).split("\n\n") == [
        "Summarize.",
        "**Args:**",
        "- `size` (int): A description that continues on the next line: with a colon.\n"
        "- `height, width`: Two names.\n"
        "- `**kwargs`: Starts below the name.",
        "**Returns:**",
        "A tensor (B, C).",
        "**Raises:**",
        "- `ValueError`: If `size` is negative.",
        "A closing paragraph.",
    ]


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ({"type": "integer", "minimum": 1, "maximum": 10**10}, "integer ≥1"),  # in limits.md
        ({"type": "number", "minimum": 0, "maximum": 1}, "number ≥0, ≤1"),
        ({"type": "integer", "minimum": 300}, "integer ≥300"),
    ],
)
def test_option_tables_omit_only_the_upper_limits_that_have_their_own_page(entry, text) -> None:
    assert docs_reference.shown_type(entry, {}) == text
