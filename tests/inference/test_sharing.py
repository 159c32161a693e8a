"""Tests for dividing jobs among processes, using real stores and one thread per rank."""

import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch.distributed import PrefixStore, TCPStore

from demo_t2v.core.errors import UserError
from demo_t2v.inference.backends.processes import Coordinator, LostProcessError, ProgressCounts
from demo_t2v.inference.jobs import fit_batch_size, make_jobs
from helpers.folder_writer import FolderWriter
from helpers.systems import needs_launcher

pytestmark = needs_launcher

JOBS = make_jobs([("a", "a car"), ("b", "a fish"), ("c", "a pear")], repeat=2, seed=0)
WORLD = 3
Group = list[Coordinator]


@pytest.fixture(scope="module")
def stores() -> list[TCPStore]:
    """A store server and two clients, one connection per simulated process."""
    server = TCPStore("127.0.0.1", 0, is_master=True)
    return [server, *(TCPStore("127.0.0.1", server.port) for _ in range(WORLD - 1))]


@pytest.fixture
def group(stores: list[TCPStore], request: pytest.FixtureRequest) -> Group:
    """Three coordinators whose store keys are private to the current test."""
    prefixed = [PrefixStore(request.node.name, store) for store in stores]
    return [Coordinator(store, rank, WORLD) for rank, store in enumerate(prefixed)]


@pytest.fixture
def folder(tmp_path: Path) -> FolderWriter:
    settings = {"fps": 8, "format": "mp4", "height": 32, "width": 32}
    return FolderWriter(tmp_path / "out", "sprites", settings, "12ab")


def run_concurrently(*calls: Callable[[], Any]) -> list[Any]:
    """Run each call in its own thread and return the results or raised exceptions."""

    def caught(call: Callable[[], Any]) -> Any:
        try:
            return call()
        except Exception as error:
            return error

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(caught, calls))


def share_plan(coordinator: Coordinator, writer: FolderWriter, jobs: Any) -> Any:
    def make_plan() -> Any:
        if writer.find_missing_jobs(jobs):
            writer.prepare()
        return writer.plan

    return coordinator.share_plan(writer.make_request(jobs), writer.folder, make_plan)


def find_missing(group: Group, *folders: FolderWriter) -> list[Any]:
    """Call `share_plan` on every rank and return the results or errors."""
    pairs = zip(group, folders, strict=True)
    return run_concurrently(
        *(lambda c=member, f=seen: share_plan(c, f, JOBS).missing for member, seen in pairs)
    )


@pytest.mark.parametrize(("count", "rounds"), [(0, 0), (1, 1), (3, 1), (4, 2), (7, 3)])
def test_lockstep_runs_equal_rounds_on_all_ranks(group: Group, count: int, rounds: int) -> None:
    taken = [list(member.iter_assigned_batches(count, lockstep=True)) for member in group]
    assert [len(numbers) for numbers in taken] == [rounds] * WORLD
    assert sorted(n for numbers in taken for n in numbers if n is not None) == list(range(count))


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"settings": {"fps": 9}}, "prompts or settings"),
        (
            {"location": Path("elsewhere")},
            f"cannot access the output folder {Path('elsewhere').absolute()}",
        ),
    ],
)
def test_only_the_mismatched_rank_reports_an_error(
    group: Group, folder: FolderWriter, change: dict[str, Any], problem: str
) -> None:
    errors = find_missing(group, folder, replace(folder, **change), folder)
    assert all(isinstance(error, UserError) for error in errors)
    first, second, third = map(str, errors)
    assert (first, third) == ("", "")
    assert second.startswith("Rank 1 on ")
    assert problem in second
    assert "\n" not in second


def test_all_ranks_agree_on_file_names(group: Group, folder: FolderWriter) -> None:
    """Covers two prompts whose default file names collide."""
    jobs = make_jobs([("1", "a car"), ("1!", "a car?")], repeat=1, seed=0)
    folders = [replace(folder) for _ in group]
    pairs = zip(group, folders, strict=True)
    found = run_concurrently(
        *(
            lambda c=member, f=rank_folder: share_plan(c, f, jobs).videos
            for member, rank_folder in pairs
        )
    )
    assert found == [found[0]] * WORLD
    assert len({video.file for video in found[0].values()}) == 2


def test_error_on_rank_0_stops_all_ranks(group: Group, folder: FolderWriter) -> None:
    folder.path.write_text("a file in the way")
    errors = find_missing(group, folder, folder, folder)
    assert all(isinstance(error, UserError) for error in errors)
    assert [bool(str(error)) for error in errors] == [True, False, False]


def test_each_job_runs_once_and_is_reported_to_rank_0(group: Group) -> None:
    def work(coordinator: Coordinator) -> None:
        for number in coordinator.iter_assigned_batches(50):
            assert number is not None
            coordinator.record_outcome("failed" if number % 10 == 0 else "made", {"number": number})
            coordinator.add_steps(4)
        coordinator.finish()

    first = group[0]
    ended = run_concurrently(
        *(lambda c=member: work(c) for member in group), lambda: first.wait(lambda: None)
    )
    assert ended == [None] * 4
    assert first.get_counts() == ProgressCounts(steps=200, made=45, failed=5)
    made = sorted(entry["number"] for entry in first.get_records("made"))
    assert made == [number for number in range(50) if number % 10]
    assert {entry["number"] for entry in first.get_records("failed")} == {0, 10, 20, 30, 40}


def test_waiting_for_a_lost_process_times_out(group: Group) -> None:
    for member in group[:-1]:
        member.finish()
    with pytest.raises(LostProcessError, match=r"1 of 3 processes.* 0 s"):
        replace(group[0], timeout=0.1).wait(lambda: None)


@pytest.mark.parametrize(
    ("videos", "processes", "expected"),
    [
        (25, 1, 16),
        (25, 2, 16),
        (49, 4, 16),
        (25, 4, 7),
        (25, 8, 3),
        (9, 4, 2),
        (3, 4, 1),
        (1, 4, 16),
    ],
)
def test_batches_shrink_only_for_idle_processes(videos: int, processes: int, expected: int) -> None:
    jobs = make_jobs([("1", "a car")], repeat=videos, seed=0)
    assert fit_batch_size(jobs, 16, processes) == expected


def test_rank_0_stays_until_all_ranks_know_that_nothing_is_missing(group, folder):
    """Rank 0 may host the store, which ends with its process."""
    for rank in (1, 2):
        group[0].store.set(f"ready/{rank}", '""')
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(share_plan, group[0], folder, [])
        assert share_plan(group[1], folder, []).missing == []
        is_waiting = bool(wait([first], timeout=0.2).not_done)
        assert share_plan(group[2], folder, []).missing == first.result().missing == []
    assert is_waiting


def test_folder_that_nfs_remembers_as_missing_is_found(group, folder, monkeypatch):
    """The other ranks see no file in the new folder until they have opened its parent."""
    stat, scandir, client = os.stat, os.scandir, threading.local()

    def cached_stat(path, **options):
        if getattr(client, "is_stale", False) and folder.path in Path(path).parents:
            raise FileNotFoundError(errno.ENOENT, "cached", path)
        return stat(path, **options)

    def refresh(path):
        if path == folder.path.parent:
            client.is_stale = False
        return scandir(path)

    def run(member):
        client.is_stale = not member.is_main
        return share_plan(member, folder, JOBS).missing

    monkeypatch.setattr(os, "stat", cached_stat)
    monkeypatch.setattr(os, "scandir", refresh)
    assert run_concurrently(*(lambda each=each: run(each) for each in group)) == [JOBS] * WORLD


def test_other_ranks_wait_until_rank_0_has_set_videos_aside(group):
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(group[1].run_on_main, pytest.fail)
        is_waiting = bool(wait([other], timeout=0.2).not_done)
        group[0].run_on_main(lambda: None)
        other.result()
    assert is_waiting
