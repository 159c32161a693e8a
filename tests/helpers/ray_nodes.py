"""A Ray cluster on loopback whose nodes come and go. It needs the `ray_home` fixture."""

import json
import os
import secrets
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch


class Nodes:
    """Controls the process that owns the nodes. `variables` let a driver join the cluster."""

    def __init__(self, process, variables):
        self.process = process
        self.variables = variables | {"RAY_ADDRESS": process.stdout.readline().strip()}
        assert self.variables["RAY_ADDRESS"].startswith("127.0.0.1:")

    def add(self, name, gpus=0):
        """Add a node with one CPU, whose actors find `name` in the variable NODE_NAME."""
        self._send("add", name, gpus)

    def kill(self, name):
        self._send("kill", name, 0)

    def _send(self, *command):
        print(json.dumps(command), file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "done\n"


@contextmanager
def start_head(folder, environment):
    """Start a head node without CPUs, and stop all nodes on exit."""
    assert environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] == "0"
    assert Path(environment["HOME"], "ray_bootstrap_config.yaml").exists()
    # The path must be short enough for a Unix socket.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        variables = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex()}
        variables |= {"RAY_TMPDIR": temporary, "RAY_USAGE_STATS_ENABLED": "0"}
        with subprocess.Popen(
            [sys.executable, "-m", __name__],
            cwd=folder,
            env=environment | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            yield Nodes(process, variables)


def serve():
    """Run the commands on stdin until it closes."""
    from ray.cluster_utils import Cluster

    cluster, nodes = Cluster(), {}
    try:
        # Unless `ray.init` starts the head, its API server tells Ray's makers that usage
        # statistics are off. `ray_home` does not prevent that report.
        with patch("ray._private.node.Node.start_api_server"):
            cluster.add_node(num_cpus=0, include_dashboard=False)
        print(cluster.address, flush=True)
        for action, name, gpus in map(json.loads, sys.stdin):
            if action == "add":
                os.environ["NODE_NAME"] = name
                os.environ["CUDA_VISIBLE_DEVICES"] = "simulated" if gpus else ""  # no real GPU
                nodes[name] = cluster.add_node(num_cpus=1, num_gpus=gpus)
            else:
                cluster.remove_node(nodes[name], allow_graceful=False)
            print("done", flush=True)
    finally:
        cluster.shutdown()


if __name__ == "__main__":
    serve()
