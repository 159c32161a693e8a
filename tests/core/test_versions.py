"""Comparisons of installed package versions."""

import pytest

from demo_t2v.core import extras


@pytest.mark.parametrize(
    ("installed", "expected"),
    [
        ("0.40", True),
        ("0.40.0.dev0", True),
        ("0.40rc1", True),
        ("0.100.0+cpu", True),
        ("0.39.9", False),
        ("0.5", False),
    ],
)
def test_minimum_version(installed, expected, monkeypatch):
    monkeypatch.setattr(extras, "version", lambda _: installed)
    assert extras.has_version("diffusers", "0.40.0") == expected
