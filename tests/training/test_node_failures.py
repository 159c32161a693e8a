"""A failure on one of two nodes ends both, and the output says why."""

import re
import signal
import socket
from contextlib import ExitStack

import pytest
from torch.distributed import TCPStore

from helpers.forked_jobs import start_job
from helpers.program import free_port
from helpers.stages import AUTOENCODER, load
from helpers.systems import needs_fork, needs_launcher
from helpers.variations import extended

pytestmark = [needs_launcher, needs_fork]
slow = pytest.mark.slow
WAITING = "Waiting for the other nodes."
STOPPED = "Another process stopped"
FAILED = "others have joined"
TRAIN = ("train", "num_steps=4", "batch_size=2", "tensorboard=null")


@pytest.fixture
def start(tmp_path):
    """A function that starts one rank, by default on a node of its own."""
    load(tmp_path, AUTOENCODER, "run")
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    shared |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}

    def start_rank(rank, fault="", *words, **variables):
        config = () if "--config=typo" in words else ("--config", "run.yaml")
        command = ("-m", "helpers.faulty_rank", fault, *TRAIN, *config, *words)
        job = start_job(tmp_path, *command, RANK=str(rank), **shared | variables)
        return stack.enter_context(job)

    with ExitStack() as stack:
        yield start_rank


def prefix(rank):
    return f"demo-t2v: [rank {rank} on {socket.gethostname()}] "


@pytest.mark.parametrize("rank", [pytest.param(0, marks=slow), 1])
def test_node_without_its_dataset_stops_the_other(start, rank):
    failing, healthy = start(rank, "no dataset"), start(1 - rank)
    assert (failing.wait(), healthy.wait()) == (1, 1)
    assert f"{prefix(rank)}The dataset is not mounted." in failing.read_log()
    assert prefix(1 - rank) + STOPPED in healthy.read_log()


@slow
def test_node_that_is_killed_in_the_preflight_stops_the_other(start):
    start(1, "killed in preflight")
    healthy = start(0)
    assert healthy.wait() == 1
    assert STOPPED in healthy.read_log()


@slow
@pytest.mark.parametrize(
    ("rank", "word"), [(0, "deepspeed_config=typo"), extended(1, "--config=typo")]
)
def test_mistyped_path_is_printed_at_once_and_stops_a_late_node(start, rank, word):
    failing = start(rank, "", word)
    failing.wait_until(lambda: FAILED in failing.read_log())
    assert "typo" in failing.read_log()
    late = start(1 - rank)
    assert (failing.wait(), late.wait()) == (2, 1)
    assert failing.read_log().count(prefix(rank)) == 1
    assert STOPPED in late.read_log()


@slow
@pytest.mark.parametrize("fault", [extended("slow"), "no gloo"])
def test_late_node_still_trains(start, fault, tmp_path):
    first = start(0, "impatient")
    first.wait_until(lambda: WAITING in first.read_log())
    second = start(1, fault)
    assert (first.wait(), second.wait()) == (0, 0)
    output = first.read_log() + second.read_log()
    assert output.count(WAITING) == 1
    assert output.count("set GLOO_SOCKET_IFNAME") == (fault == "no gloo")
    assert (tmp_path / "run/final").is_dir()


@slow
def test_single_node_has_no_extra_group(start):
    ranks = [start(n, "no extra group", LOCAL_RANK=str(n), LOCAL_WORLD_SIZE="2") for n in (0, 1)]
    assert [rank.wait() for rank in ranks] == [0, 0]
    assert WAITING not in ranks[0].read_log()


@slow
def test_nodes_with_different_restart_counts_find_each_other(start):
    ranks = [start(rank, TORCHELASTIC_RESTART_COUNT=str(rank)) for rank in (0, 1)]
    assert [rank.wait() for rank in ranks] == [0, 0]


@pytest.mark.extended
def test_failed_rank_under_torchrun_exits_although_no_node_joins(start):
    store = TCPStore("127.0.0.1", 0, is_master=True)
    agent = {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    failing = start(1, "", "--config=typo", **agent)
    assert failing.wait() == 2
    assert FAILED in failing.read_log()


@slow
@pytest.mark.parametrize("signum", [extended(signal.SIGINT), signal.SIGTERM])
@pytest.mark.parametrize("state", ["alone", "failed", extended("joined")])
def test_signal_ends_a_waiting_rank(start, state, signum, tmp_path):
    waiting = start(0, "", *["--config=typo"] * (state == "failed"))
    message = FAILED if state == "failed" else WAITING
    waiting.wait_until(lambda: message in waiting.read_log())
    if state == "joined":
        start(1, "stalled").wait_until((tmp_path / "stalled").exists)
    waiting.send(signum)
    assert waiting.wait() == 128 + signum


@slow
def test_reason_is_printed_although_the_launcher_interrupts_wandb(start):
    ranks = [
        start(rank, "nan", "wandb=project", "max_bad_steps=2", "num_steps=6") for rank in (0, 1)
    ]
    assert [rank.wait() for rank in ranks] == [1, 1]
    assert re.search(f"{re.escape(prefix(0))}.*not finite", ranks[0].read_log())


@slow
def test_long_outage_stops_both_nodes_although_their_clocks_disagree(start, tmp_path):
    faults = enumerate(("full disk", "fast clock"))
    ranks = [start(rank, fault, "save_ckp_interval=1") for rank, fault in faults]
    assert [rank.wait() for rank in ranks] == [1, 1]
    assert "over an hour" in ranks[0].read_log()
    assert not (tmp_path / "run/final").exists()


@slow
def test_data_error_is_printed_although_the_checkpoint_fails(start):
    first, second = start(0, "full disk"), start(1, "data error")
    assert (first.wait(), second.wait()) == (1, 1)
    assert "No space left" in first.read_log()
    assert f"{prefix(1)}ValueError: sample 5: cannot be read" in second.read_log()


@pytest.mark.extended
def test_corrected_node_joins_again(start):
    first, failing = start(0, "", "batch_size=3", WORLD_SIZE="3"), start(1, WORLD_SIZE="3")
    failing.wait_until(lambda: FAILED in failing.read_log())
    failing.send(signal.SIGINT)
    assert failing.wait() == 130
    others = [start(rank, "", "batch_size=3", WORLD_SIZE="3") for rank in (1, 2)]
    assert [node.wait() for node in (first, *others)] == [0, 0, 0]


@slow
def test_signal_just_after_the_last_step_is_reported(start):
    ranks = [start(rank, "late signal") for rank in (0, 1)]
    assert [rank.wait() for rank in ranks] == [143, 143]
    assert "demo-t2v: SIGTERM: Training stopped after step 4" in ranks[0].read_log()
