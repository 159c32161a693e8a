"""What a run asks of Ray. These tests mock `ray.init`, and never start a cluster."""

import json
import re
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.core.signals import StopSignal
from demo_t2v.inference.backends.ray_cluster import open_cluster
from demo_t2v.inference.backends.ray_data import run_on_ray
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.storage import open_folder
from helpers.program import ENVIRONMENT
from helpers.systems import needs_package, needs_signals

RECORD_TWO_STARTS = """
import json, os
import ray
from ray._private import node, ray_constants
from ray._raylet import AuthenticationTokenLoader, get_authentication_mode, AuthenticationMode
from demo_t2v.inference.backends.ray_cluster import open_cluster

def describe(**options):
    print(json.dumps({
        "options": options,
        "variables": {k: v for k, v in os.environ.items() if k.startswith("RAY_")},
        "home": os.environ["HOME"],
        "is_loopback": not ray_constants.ENABLE_RAY_CLUSTER,
        "has_api_server": node.Node.start_api_server is start_api_server,
        "needs_token": get_authentication_mode() == AuthenticationMode.TOKEN,
        "has_token": AuthenticationTokenLoader.instance().has_token(ignore_auth_mode=True),
    }))

start_api_server = node.Node.start_api_server
ray.init, node.Node.__init__ = describe, None
describe()
for _ in range(2):
    with open_cluster():
        pass
describe()
"""


def record_starts(home, **variables):
    """Return Ray's state before, during and after two runs in a program that has imported Ray."""
    environment = {k: v for k, v in ENVIRONMENT.items() if not k.startswith("RAY_")}
    environment |= {"HOME": str(home), "USERPROFILE": str(home), **variables}
    command = [sys.executable, "-c", RECORD_TWO_STARTS]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return map(json.loads, done.stdout.splitlines())


@needs_package("ray")
@pytest.mark.parametrize("variables", [{}, {"RAY_ADDRESS": "local", "RAY_AUTH_MODE": "disabled"}])
def test_cluster_is_private_by_default(tmp_path, variables):
    before, first, second, after = record_starts(tmp_path, **variables)
    for start in (first, second):
        assert start["options"]["address"] == "local"
        assert start["options"]["resources"] == {"TPU": 0}
        assert start["variables"]["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] == "0"
        assert start["variables"]["RAY_AUTH_MODE"] == "token"
        assert start["is_loopback"]
        assert start["needs_token"]
        assert start["has_token"]
        assert not start["has_api_server"]
        assert start["home"] == str(tmp_path)
    assert first["variables"]["RAY_AUTH_TOKEN"] != second["variables"]["RAY_AUTH_TOKEN"]
    assert after == before
    assert not (tmp_path / ".ray").exists()


@needs_package("ray")
def test_selected_cluster_keeps_the_users_settings(tmp_path):
    before, start, *_ = record_starts(tmp_path, RAY_ADDRESS="auto", RAY_AUTH_TOKEN="mine")
    assert start["options"]["address"] == "auto"
    assert start["variables"]["RAY_AUTH_TOKEN"] == "mine"
    for key in ("is_loopback", "needs_token", "has_api_server"):
        assert start[key] == before[key]


@needs_package("ray")
def test_ray_has_no_other_metadata_query():
    """If this fails with a newer Ray, check that a private cluster cannot reach the new query."""
    root = Path(find_spec("ray").origin).parent
    query = re.compile(
        rb"169\.254\.169\.254|metadata\.google|get_cloud_from_metadata|get_cluster_config_to_report"
    )
    files = {f.relative_to(root) for f in root.rglob("*.py") if query.search(f.read_bytes())}
    assert {file.as_posix() for file in files if file.parts[0] != "autoscaler"} == {
        "_common/usage/usage_lib.py",  # defines the query
        "dashboard/modules/usage_stats/usage_stats_head.py",  # runs in the API server
        "_private/accelerators/tpu.py",  # runs only on a node with TPUs
        "_private/test_utils.py",
    }


@pytest.fixture
def ray(monkeypatch):
    """A stand-in for Ray that is connected to a cluster."""
    ray = MagicMock()
    ray.available_resources = ray.cluster_resources
    ray.exceptions.RayError = type("RayError", (Exception,), {})
    ray.cluster_resources.return_value = {"CPU": 32}
    ray.data.ActorPoolStrategy = lambda size: size
    monkeypatch.setenv("RAY_ADDRESS", "auto")
    monkeypatch.setitem(sys.modules, "ray", ray)
    monkeypatch.setitem(sys.modules, "ray.data", ray.data)
    return ray


def run(location, **options):
    config = InferenceConfig(batch_size=16, seed=5, guidance_scale=2.5, **options)
    plan = MagicMock(missing=make_jobs([("1", "a car")], 25, config.seed))
    return run_on_ray(open_folder(str(location)), plan, config, MagicMock())


@pytest.mark.parametrize(
    ("gpus", "options", "expected"),
    [
        (4, {"device": "auto"}, (4, 1, 7)),
        (4, {"device": "cpu"}, (2, 0, 16)),
        (0, {"device": "auto"}, (2, 0, 16)),
        (0, {"device": "cuda"}, (1, 1, 16)),
        (0, {"device": "cuda", "workers": 4}, (4, 1, 7)),
    ],
)
def test_each_gpu_gets_an_actor_and_a_batch(ray, tmp_path, gpus, options, expected):
    ray.cluster_resources.return_value |= {"GPU": gpus}
    list(run(tmp_path, **options))
    pool = ray.data.from_items().map_batches.call_args.kwargs
    plan, config, *_ = pool["fn_constructor_args"]
    assert (pool["compute"], pool["num_gpus"], config.batch_size) == expected
    assert (len(plan.missing), config.seed, config.guidance_scale) == (25, 5, 2.5)


def test_machine_without_a_gpu_refuses_cuda(ray, tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS")
    with pytest.raises(UserError, match="Device cuda is not available"):
        list(run(tmp_path, device="cuda"))
    ray.init.assert_not_called()


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_only_videos_that_the_driver_sees_are_recorded(ray, tmp_path, scheme):
    rows = [json.dumps(("made", {"file": name})) for name in ("seen.mp4", "unseen.mp4")]
    ray.data.from_items().map_batches().iter_batches.return_value = [{"result": rows}]
    (tmp_path / "seen.mp4").touch()
    outcomes = run(f"{scheme}{tmp_path}")
    assert next(outcomes) == ("made", {"file": "seen.mp4"})
    with pytest.raises(UserError, match=r"unseen\.mp4, but this machine cannot see"):
        next(outcomes)
    assert [file.name for file in tmp_path.iterdir()] == ["seen.mp4"]


@needs_signals
def test_sigterm_while_ray_starts_stops_the_run(ray):
    def init(**_):
        signal.signal(signal.SIGTERM, lambda signum, _: sys.exit(signum))
        signal.raise_signal(signal.SIGTERM)

    ray.init = init
    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(StopSignal) as stop, open_cluster():
        pass
    assert (stop.value.signum, signal.getsignal(signal.SIGTERM)) == (signal.SIGTERM, handler)
    ray.shutdown.assert_called_once()
