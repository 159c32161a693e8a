"""An inter-process lock that works on any file system."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from demo_t2v.core.operating_system import (
    retry_while_in_use,
)


@contextmanager
def file_lock(
    make: Callable[[bytes], object],
    read: Callable[[], bytes],
    remove: Callable[[], object],
    patience: float = 10.0,
) -> Iterator[None]:
    """Hold an inter-process lock, implemented as a lock file.

    Native locks are avoided because cluster file systems may lack them or enforce them only within
    one machine.

    Args:
        make: Creates the lock file with the given content, or raises FileExistsError.
        read: Returns the content of the lock file. May raise FileNotFoundError.
        remove: Deletes the lock file. May raise FileNotFoundError.
        patience: Seconds to wait before assuming that the holder was killed and breaking the lock.
    """
    token, owner, since = uuid.uuid4().bytes, b"", time.monotonic()
    while True:
        with suppress(FileExistsError):
            retry_while_in_use(lambda: make(token))
            break
        with suppress(FileNotFoundError):
            if (now := retry_while_in_use(read)) != owner:
                owner, since = now, time.monotonic()
            elif time.monotonic() - since > patience:
                retry_while_in_use(remove)
        time.sleep(0.005)
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            retry_while_in_use(remove)
