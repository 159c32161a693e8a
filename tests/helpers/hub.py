"""A local mock of the Hugging Face Hub, for use with the real `huggingface_hub` client."""

import hashlib
import importlib
import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
from huggingface_hub import close_session, constants, file_download, hf_api
from huggingface_hub.utils import _http

COMMIT = "0" * 40
PATH = re.compile(r"/(?:api/models/)?(?P<repository>[^/?]+/[^/?]+)(/resolve/[^/]+/(?P<file>.+))?")


class FolderHub(BaseHTTPRequestHandler):
    """Serves each `folder/ORG/NAME` as a repository.

    If `folder` is itself a model folder, it is served under every repository name. Like many
    mirrors, this server does not implement file size listings (`/api/models/ORG/NAME/tree`).

    Subclasses must set `folder` and `sent`, which records the name and start offset of each
    download.
    """

    folder: ClassVar[Path]
    sent: ClassVar[list[tuple[str, int]]]

    def do_GET(self) -> None:
        path = PATH.match(self.path)
        repository = self.folder
        if not (repository / "model_index.json").exists():
            repository /= path["repository"]
        if "/tree/" in self.path:
            self._send(404, {})
        elif not repository.is_dir():
            self._send(404, {"X-Error-Code": "RepoNotFound"})
        elif path["file"] is None:
            self._send_listing(repository)
        elif (repository / path["file"]).is_file():
            self._send_file(repository / path["file"], path["file"])
        else:
            self._send(404, {"X-Error-Code": "EntryNotFound"})

    do_HEAD = do_GET  # noqa: N815

    def content(self, file: Path) -> bytes:
        """Return the bytes to send. Returning too few simulates a dropped connection.

        The size is capped because multi-gigabyte sparse files are only read for their headers.
        """
        with file.open("rb") as stream:
            return stream.read(1 << 26)

    def _send_file(self, file: Path, name: str) -> None:
        size = file.stat().st_size
        requested = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        start = int(requested[1]) if requested else 0
        end = min(size, int(requested[2]) + 1) if requested and requested[2] else size
        headers = {
            "ETag": f'"{_oid(file)}"',
            "X-Repo-Commit": COMMIT,
            "Content-Length": end - start,
        }
        if is_partial := end - start < size:
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
        if self.command == "GET":
            self.sent.append((name, start))
        self._send(206 if is_partial else 200, headers, self.content(file)[start:end])

    def _send_listing(self, repository: Path) -> None:
        files = [file for file in repository.rglob("*") if file.is_file()]
        names = [file.relative_to(repository).as_posix() for file in files]
        listing: Any = {"id": "org/name", "sha": COMMIT}
        listing["siblings"] = [{"rfilename": name} for name in names]
        self._send(200, {"Content-Type": "application/json"}, json.dumps(listing).encode())

    def _send(self, code: int, headers: dict[str, Any], body: bytes = b"") -> None:
        self.send_response(code)
        for name, value in ({"Content-Length": len(body)} | headers).items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command == "GET":
            with suppress(ConnectionError):  # the client may read only the header
                self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def _oid(file: Path) -> str:
    return hashlib.sha1(str(file).encode()).hexdigest()


def hub_environment(address: str, home: Path) -> dict[str, str]:
    """Return environment variables that select the Hub at `address` and a cache in `home`."""
    return os.environ | {
        "HF_ENDPOINT": address,
        "HF_HOME": str(home / "hf"),
        "HF_HUB_DISABLE_XET": "1",
        "HF_HUB_OFFLINE": "0",
        "XDG_CACHE_HOME": str(home / "cache"),
    }


@contextmanager
def hub_at(address: str, home: Path, **variables: str) -> Iterator[None]:
    """Point this process's Hub client at `address`, with an empty cache in `home`.

    The client's constants are reloaded because they are read at import time. Delays between retries
    are disabled.
    """
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in (hub_environment(address, home) | variables).items():
                patch.setenv(name, value)
            importlib.reload(constants)
            close_session()  # the next session rereads the proxy variables
            patch.setattr(hf_api.api, "endpoint", address)
            for module in (_http, file_download):
                patch.setattr(module, "time", SimpleNamespace(sleep=lambda _: None))
            yield
    finally:
        importlib.reload(constants)
        close_session()
