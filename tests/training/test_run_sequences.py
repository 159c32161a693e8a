"""Random sequences of training commands follow the rules in `helpers/run_model.py`."""

import pytest

from helpers.run_model import check_sequence
from helpers.sensitive_model import save_sensitive_model
from helpers.variations import extended, slow

SEEDS = [*range(4), *map(slow, range(4, 8)), *map(extended, range(8, 200))]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_sensitive_model(tmp_path_factory.mktemp("base"))


@pytest.mark.parametrize("seed", SEEDS)
def test_run_keeps_its_settings_and_models(seed, tmp_path, base):
    check_sequence(seed, tmp_path, base)
