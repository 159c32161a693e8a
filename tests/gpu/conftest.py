"""Fixtures of the tests that run on a real GPU with `make test-gpu`, and on the CPU without it."""

import pytest


@pytest.fixture(scope="session", params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request: pytest.FixtureRequest) -> str:
    """The device under test. `make test` runs the `cpu` cases, and `make test-gpu` the others."""
    return str(request.param)
