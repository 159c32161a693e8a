"""Lists the statements of a Python file, for tests of project-wide rules."""

import ast
from collections.abc import Iterator
from pathlib import Path

BLOCKS = ("body", "orelse", "handlers", "finalbody", "cases")


def iter_statements(file: Path) -> Iterator[ast.AST]:
    """Yield the statements at every depth. `ast.walk` would also visit every expression."""
    pending = ast.parse(file.read_text("utf-8")).body
    while pending:
        node = pending.pop()
        yield node
        for block in BLOCKS:
            pending.extend(getattr(node, block, ()))
