"""`python -m helpers.faulty_rank FAULT ARGS` runs the CLI with the tiny task and one fault."""

import os
import signal
import sys
import threading
import time
from datetime import timedelta
from importlib.machinery import ModuleSpec
from pathlib import Path
from unittest.mock import Mock

import torch

from demo_t2v.cli import main
from demo_t2v.core import nodes
from demo_t2v.training import checkpointing, logging, run, tasks
from demo_t2v.training.data.prefetch import Prefetcher
from helpers.tiny_task import TinyConfig, TinyTask


def make_task(*_):
    os.environ.pop("GLOO_SOCKET_IFNAME", None)  # the training group always connects, as NCCL would
    if fault == "no dataset":
        raise OSError("The dataset is not mounted.")
    if fault == "slow":
        time.sleep(2 * nodes.GLOO_TIMEOUT.total_seconds())
    if fault == "stalled":
        Path("stalled").touch()
        threading.Event().wait()
    options = {"nan": {"poison": (4, 5, 6, 7)}, "data error": {"missing": 5}}.get(fault, {})
    return TinyTask(TinyConfig(log_dir=Path("run"), num_steps=1, batch_size=2, lr=1e-3, **options))


def die_once_joined(*_):
    nodes.finish_joining()
    os.kill(os.getpid(), signal.SIGKILL)


def upload_forever(**_):
    os.kill(os.getpid(), signal.SIGTERM)  # as the launcher does once another rank has exited
    threading.Event().wait()


if __name__ == "__main__":
    fault = sys.argv.pop(1)
    tasks.make_task = make_task
    nodes.GLOO_TIMEOUT = timedelta(seconds=3 if fault in ("impatient", "slow") else 60)
    nodes._TORCHRUN_JOIN_SECONDS = 1
    logging.CLOSE_SECONDS = 1
    if fault == "killed in preflight":
        run.prepare_config = die_once_joined
    elif fault == "no gloo":
        os.environ["GLOO_SOCKET_IFNAME"] = "missing0"
    elif fault == "no extra group":
        torch.distributed.ProcessGroupGloo = None
    elif fault == "late signal":
        close = Prefetcher.__exit__
        Prefetcher.__exit__ = lambda *args: signal.raise_signal(signal.SIGTERM) or close(*args)
    elif fault == "full disk":
        checkpointing.sync_tree = Mock(side_effect=OSError("No space left on device"))
    elif fault == "fast clock":
        checkpointing.MAX_OUTAGE_SECONDS = -1
    elif fault == "nan":
        sys.modules["wandb"] = Mock(__spec__=ModuleSpec("wandb", None))
        sys.modules["wandb"].init().finish = upload_forever
    main()
