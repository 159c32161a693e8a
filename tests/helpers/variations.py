"""Selects the cases of a parametrized test that `make test` runs."""

import pytest


def slow_except(cases, *quick):
    """Mark all cases as `slow` except for `quick`, which should cover every branch."""
    assert all(case in cases for case in quick)
    return [pytest.param(case, marks=() if case in quick else pytest.mark.slow) for case in cases]
