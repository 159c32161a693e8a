"""Errors carry their remedy and other data in fields, so that no code parses their messages."""

import pickle

import pytest

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.core.devices import DeviceError
from demo_t2v.core.errors import RankError, UserError
from demo_t2v.inference.jobs import Job, JobFailure, PrecisionOverflowError


def test_remedy_follows_the_problem_on_one_line():
    error = UserError("'a\nb' is too long.", remedy="Pass --truncate.")
    assert error.problem == "'a b' is too long."
    assert str(error) == "'a b' is too long. Pass --truncate."


@pytest.mark.parametrize(
    "error",
    [
        UserError("It failed.", remedy="Pass --retry."),
        DeviceError("It failed.", "Use --dtype float32", is_dtype_error=True),
        PrecisionOverflowError(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_keep_their_fields_across_processes(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (str(copy), vars(copy)) == (str(error), vars(error))


def test_only_an_overflow_is_marked_for_a_retry_in_float32():
    job = Job("1", "a dog", 0, 0)
    overflow = PrecisionOverflowError()
    assert JobFailure(job, overflow).failure_record["overflow"]
    assert "overflow" not in JobFailure(job, UserError(str(overflow))).failure_record


@pytest.mark.parametrize(("kind", "has_prefix"), [(UserError, True), (RankError, False)])
def test_rank_is_added_unless_the_error_names_it(kind, has_prefix, monkeypatch, capsys):
    for name, value in (("RANK", 1), ("LOCAL_RANK", 0), ("WORLD_SIZE", 2), ("LOCAL_WORLD_SIZE", 1)):
        monkeypatch.setenv(name, str(value))
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    with pytest.raises(SystemExit), handle_cli_errors():
        raise kind("It failed.")
    assert ("[rank 1 on " in capsys.readouterr().err) == has_prefix
