"""A local stand-in for the server that hosts RAFT's weights."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from demo_t2v.losses import raft_weights
from helpers.http_server import refuse, serve

WEIGHTS = b"weights of RAFT"


@contextmanager
def raft_server(home: Path, content: bytes | None = WEIGHTS) -> Iterator[Path]:
    """Serve `content` in place of `WEIGHTS`, or refuse connections if `content` is None.

    Yields the path of the weights in a torch.hub cache in `home`.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_: object) -> None:
            pass

    name = f"raft_small-{hashlib.sha256(WEIGHTS).hexdigest()[:8]}.pth"
    server = refuse() if content is None else serve(Handler)
    with server as address, pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCH_HOME", str(home / "torch"))
        patch.setattr(raft_weights, "URL", f"{address}/{name}")
        yield home / "torch/hub/checkpoints" / name
