"""Connect to the Ray cluster at RAY_ADDRESS, or start a private one on this machine."""

from __future__ import annotations

import logging
import os
import secrets
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

from demo_t2v.core.errors import CommandStopped, ConfigError, summarize_error
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.signals import StopSignal

_DEFAULT_VARIABLES: Final = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_AUTO_CONNECT": "0",  # or a call after the shutdown would start another cluster
}
_INIT_OPTIONS: Final = {
    "include_dashboard": False,
    "log_to_driver": False,
    "logging_level": logging.ERROR,
}
_TERMINATE: Final[int] = getattr(signal, "SIGBREAK", signal.SIGTERM)  # Ray's choice on Windows
_POLL_SECONDS: Final = 2.0
_log = logging.getLogger(__name__)


def get_cluster_address() -> str | None:
    """Return the address of the cluster that the user selected, or None for a private cluster."""
    address = os.environ.get("RAY_ADDRESS", "")
    return None if address in ("", "local") else address


@contextmanager
def open_cluster() -> Iterator[Any]:
    """Yield the initialized `ray` module, and shut Ray down afterwards.

    Raises ConfigError if Ray is not installed or RAY_ADDRESS is malformed, and CommandStopped if
    the cluster cannot be reached.
    """
    address = get_cluster_address()
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, _DEFAULT_VARIABLES | os.environ))
        ray = _import_ray()
        if address is None:
            stack.enter_context(_make_cluster_private())
        stack.callback(ray.shutdown)
        with _replace_signal_handler(stack):
            if address is None:
                # Ray would describe a TPU by querying Google's metadata address.
                ray.init(address="local", resources={"TPU": 0}, **_INIT_OPTIONS)
            else:
                _connect(ray, address)
        yield ray


@contextmanager
def report_missing_nodes(ray: Any, needs_gpu: bool) -> Iterator[None]:
    """Warn if all nodes are busy at the start, and whenever no node is left to run an actor."""
    needed, kind = ({"CPU", "GPU"}, "GPU") if needs_gpu else ({"CPU"}, "CPU")
    is_shared = get_cluster_address() is not None and kind in ray.cluster_resources()
    if is_shared and ray.available_resources().get(kind, 0) < 1:
        _log.warning("Waiting for a free %s, because other jobs occupy the Ray cluster.", kind)
    finished = threading.Event()

    def watch() -> None:
        had_node = True
        while not finished.is_set():
            has_node = any(n["Alive"] and needed <= n["Resources"].keys() for n in ray.nodes())
            if had_node and not has_node:
                _log.warning(
                    "Waiting for a node with a %s to join the Ray cluster. If the cluster does not "
                    "autoscale, add a node or press Ctrl-C.",
                    kind,
                    extra={"each": True},  # the CLI hides a repeated warning otherwise
                )
            had_node = has_node
            finished.wait(_POLL_SECONDS)

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        finished.set()
        watcher.join()


def _import_ray() -> Any:
    try:
        import ray
        import ray.data
    except ImportError:
        raise ConfigError(
            f"--engine ray requires Ray. Run `{get_install_command('cluster')}`."
        ) from None
    return ray


@contextmanager
def _make_cluster_private() -> Iterator[None]:
    """Make a new cluster listen on loopback, require a random token and query no cloud provider."""
    variables = {
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # selects loopback on Linux too
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
    }
    with ExitStack() as stack:
        stack.callback(_reload_authentication)
        stack.enter_context(patch.dict(os.environ, variables))
        # The variables reach Ray's other processes. This process has read them on import.
        _reload_authentication()
        stack.enter_context(patch("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False))
        # Even without a dashboard and usage statistics, the API server queries the metadata
        # addresses of AWS, Azure and Google Cloud. Ray has no option to turn the server off.
        stack.enter_context(patch("ray._private.node.Node.start_api_server"))
        yield


def _reload_authentication() -> None:
    from ray._raylet import AuthenticationTokenLoader, Config  # type: ignore[attr-defined]

    Config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()


def _connect(ray: Any, address: str) -> None:
    try:
        # By default, Ray makes 20 attempts of more than half a minute each.
        with patch.object(ray._private.ray_constants, "NUM_REDIS_GET_RETRIES", 1):
            ray.init(address=address, **_INIT_OPTIONS)
    except ValueError as error:
        raise ConfigError(
            f"RAY_ADDRESS={address} is invalid ({summarize_error(error)}). Set it to HOST:PORT or "
            "`auto`, or unset it to run on this machine."
        ) from None
    except ConnectionError:
        raise CommandStopped(
            f"Cannot connect to a Ray cluster at RAY_ADDRESS={address}. Check the address and that "
            "the cluster is running, or unset RAY_ADDRESS to run on this machine."
        ) from None


@contextmanager
def _replace_signal_handler(stack: ExitStack) -> Iterator[None]:
    """Replace the SIGTERM handler of `ray.init`, which exits with the bare signal number.

    Until `stack` closes, the signal raises StopSignal, unless the program has its own handler.
    """
    if threading.current_thread() is not threading.main_thread():  # Ray sets no handler either
        yield
        return
    previous = signal.getsignal(_TERMINATE) or signal.SIG_DFL  # None if it was installed from C
    stack.callback(signal.signal, _TERMINATE, previous)
    try:
        yield
    except SystemExit as stop:
        if stop.code == _TERMINATE:  # the signal arrived during `ray.init`
            raise StopSignal(_TERMINATE) from None
        raise
    finally:
        signal.signal(_TERMINATE, _raise_stop_signal if previous == signal.SIG_DFL else previous)


def _raise_stop_signal(signum: int, _: object) -> None:
    raise StopSignal(signum)
