"""Tests for running ablations."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest
from support.ablation import run_ablation

from helpers.program import TIMEOUT

EXPECTED = {"a": [{"score": 10}, {"score": 11}], "b, c": [{"score": 40}, {"score": 41}]}


def test_concurrent_callers_divide_the_runs_and_both_get_all_results(tmp_path: Path) -> None:
    calls, both_running = [], Barrier(2, timeout=TIMEOUT)

    def run(variant: str, seed: int, _: Path) -> dict[str, float]:
        calls.append((variant, seed))
        both_running.wait()
        return {"score": 10 * len(variant) + seed}

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(run_ablation, EXPECTED, 2, tmp_path, run) for _ in range(2)]
    assert [future.result() for future in futures] == [EXPECTED, EXPECTED]
    assert sorted(calls) == [("a", 0), ("a", 1), ("b, c", 0), ("b, c", 1)]


def test_interrupted_ablation_repeats_only_the_unfinished_run(tmp_path: Path) -> None:
    calls = []

    def run(variant: str, seed: int, _: Path) -> dict[str, float]:
        calls.append((variant, seed))
        if len(calls) == 3:
            raise KeyboardInterrupt
        return {"score": 10 * len(variant) + seed}

    with pytest.raises(KeyboardInterrupt):
        run_ablation(EXPECTED, 2, tmp_path, run)
    assert run_ablation(EXPECTED, 2, tmp_path, run) == EXPECTED
    assert calls == [("a", 0), ("b, c", 0), ("a", 1), ("a", 1), ("b, c", 1)]
