"""Several processes that divide one list of jobs: real stores, here between threads."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch.distributed import PrefixStore, TCPStore

from demo_t2v.core.errors import UserError
from demo_t2v.inference.backends.processes import Coordinator, Counts, LostProcessError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.outputs import OutputFolder

JOBS = make_jobs([("a", "a car"), ("b", "a fish"), ("c", "a pear")], repeat=2, seed=0)
WORLD = 3
Group = list[Coordinator]


@pytest.fixture(scope="module")
def stores() -> list[TCPStore]:
    """A store's server and two clients of it, as three processes would have."""
    server = TCPStore("127.0.0.1", 0, is_master=True)
    return [server, *(TCPStore("127.0.0.1", server.port) for _ in range(WORLD - 1))]


@pytest.fixture
def group(stores: list[TCPStore], request: pytest.FixtureRequest) -> Group:
    """Three processes with keys of their own in the stores."""
    own = [PrefixStore(request.node.name, store) for store in stores]
    return [Coordinator(store, rank, WORLD) for rank, store in enumerate(own)]


@pytest.fixture
def folder(tmp_path: Path) -> OutputFolder:
    settings = {"fps": 8, "format": "mp4", "height": 32, "width": 32}
    return OutputFolder(tmp_path / "out", "sprites", settings, "12ab")


def together(*calls: Callable[[], Any]) -> list[Any]:
    """What the calls return, each in a thread of its own; an exception as it is."""

    def caught(call: Callable[[], Any]) -> Any:
        try:
            return call()
        except Exception as error:
            return error

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(caught, calls))


def find_missing(group: Group, *folders: OutputFolder) -> list[Any]:
    """What each process finds, or its error."""
    pairs = zip(group, folders, strict=True)
    return together(*(lambda c=one, f=seen: c.find_missing(f, JOBS, False) for one, seen in pairs))


@pytest.mark.parametrize(("count", "rounds"), [(0, 0), (1, 1), (3, 1), (4, 2), (7, 3)])
def test_in_step_all_go_as_many_rounds(group: Group, count: int, rounds: int) -> None:
    taken = [list(one.assign(count, lockstep=True)) for one in group]
    assert [len(numbers) for numbers in taken] == [rounds] * WORLD
    assert sorted(n for numbers in taken for n in numbers if n is not None) == list(range(count))


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"settings": {"fps": 9}}, "was given other prompts or settings than the first process"),
        ({"path": Path("elsewhere")}, f"does not see the folder {Path('elsewhere').absolute()}"),
    ],
)
def test_only_a_process_that_was_started_otherwise_says_so(
    group: Group, folder: OutputFolder, change: dict[str, Any], problem: str
) -> None:
    errors = find_missing(group, folder, replace(folder, **change), folder)
    assert all(isinstance(error, UserError) for error in errors)
    first, second, third = map(str, errors)
    assert (first, third) == ("", "")
    assert second.startswith("process 1 on ")
    assert problem in second
    assert "\n" not in second


def test_all_give_a_video_the_same_name(group: Group, folder: OutputFolder) -> None:
    """Also where the usual name is another prompt's."""
    jobs = make_jobs([("1", "a car"), ("1!", "a car?")], repeat=1, seed=0)
    folders = [replace(folder, names={}) for _ in group]
    pairs = zip(group, folders, strict=True)
    found = together(*(lambda c=one, f=own: c.find_missing(f, jobs, False) for one, own in pairs))
    assert found == [jobs] * WORLD
    names = {tuple(own.file(job).name for job in jobs) for own in folders}
    assert len(names) == 1
    assert len(set(*names)) == 2


def test_what_the_first_finds_wrong_ends_all(group: Group, folder: OutputFolder) -> None:
    folder.path.write_text("a file in the way")
    errors = find_missing(group, folder, folder, folder)
    assert all(isinstance(error, UserError) for error in errors)
    assert [bool(str(error)) for error in errors] == [True, False, False]


def test_each_job_is_taken_once_and_reported_to_the_first(group: Group) -> None:
    def work(coordinator: Coordinator) -> None:
        for number in coordinator.assign(50):
            assert number is not None
            coordinator.record("failed" if number % 10 == 0 else "made", {"number": number})
            coordinator.add_steps(4)
        coordinator.finish()

    first = group[0]
    ended = together(*(lambda c=one: work(c) for one in group), lambda: first.wait(lambda: None))
    assert ended == [None] * 4
    assert first.counts() == Counts(steps=200, made=45, failed=5)
    made = sorted(entry["number"] for entry in first.records("made"))
    assert made == [number for number in range(50) if number % 10]
    assert {entry["number"] for entry in first.records("failed")} == {0, 10, 20, 30, 40}


def test_a_process_that_is_gone_is_not_waited_for_without_end(group: Group) -> None:
    for one in group[:-1]:
        one.finish()
    with pytest.raises(LostProcessError, match="1 of 3 processes made no progress for 0 s"):
        replace(group[0], timeout=0.1).wait(lambda: None)
