"""Bypass any configured HTTP proxy when Gradio sends requests to its own server."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def bypass_proxies(*hosts: str) -> Iterator[None]:
    """Temporarily add `hosts` to `NO_PROXY`. `*` matches all hosts."""
    variables = ("NO_PROXY", "no_proxy")
    previous = {name: os.environ.get(name) for name in variables}
    entries = dict.fromkeys([*filter(None, previous.values()), *hosts])
    os.environ.update(dict.fromkeys(variables, ",".join(entries)))
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)  # on Windows, both spellings are one variable
            else:
                os.environ[name] = value
