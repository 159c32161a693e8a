"""Selects the cases of a parametrized test that `make test` and CI run."""

import pytest


def slow(*values):
    """Return a case that `make test` skips."""
    return pytest.param(*values, marks=pytest.mark.slow)


def extended(*values):
    """Return a case that CI and `make test` skip."""
    return pytest.param(*values, marks=pytest.mark.extended)


def slow_except(cases, *quick):
    """Mark all cases as `slow` except for `quick`, which should cover every branch."""
    assert all(case in cases for case in quick)
    return [case if case in quick else slow(case) for case in cases]


def extended_except(cases, *in_ci):
    """Mark all cases as `extended` except for `in_ci`."""
    assert all(case in cases for case in in_ci)
    return [case if case in in_ci else extended(case) for case in cases]
