"""Print tables whose cells may contain any text."""

from __future__ import annotations

from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.segment import Segment
from rich.table import Table

from demo_t2v.core.messages import escape_control_characters


def print_tables(*tables: RenderableType) -> None:
    """Print tables to stdout without interpreting Rich markup or emoji codes such as `:dog:`."""
    console = Console(highlight=False, markup=False, emoji=False)
    for table in tables:
        _fold_long_words(table)
        console.print(_EscapedTable(table), crop=False)


def _fold_long_words(renderable: RenderableType) -> None:
    """Make narrow columns continue a word or number on the next line instead of truncating it."""
    if isinstance(renderable, Group):
        for part in renderable.renderables:
            _fold_long_words(part)
    elif isinstance(renderable, Table):
        for column in renderable.columns:
            column.overflow = "fold"


@dataclass
class _EscapedTable:
    """A wrapper that escapes control characters when rendering a table."""

    table: RenderableType

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for text, style, control in console.render(self.table, options):
            yield Segment(text if control else escape_control_characters(text), style, control)
