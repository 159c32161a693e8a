"""Tests for the generator of docs/reference."""

import runpy

from helpers.program import ROOT

GENERATOR = runpy.run_path(str(ROOT / "scripts/docs/docs_reference.py"))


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
    assert GENERATOR["docstring"](documented).split("\n\n") == [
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


def test_option_tables_omit_only_the_upper_limits_that_have_their_own_page() -> None:
    steps = {"type": "integer", "minimum": 1, "maximum": 10**10}
    probability = {"type": "number", "minimum": 0, "maximum": 1}
    vocabulary = {"type": "integer", "minimum": 300}
    assert GENERATOR["shown_type"](steps, {}) == "integer, at least 1"
    assert GENERATOR["shown_type"](probability, {}) == "number, at least 0, at most 1"
    assert GENERATOR["shown_type"](vocabulary, {}) == "integer, at least 300"
