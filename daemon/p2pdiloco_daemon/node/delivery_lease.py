"""The lease under which a finished node serves the final model unattended.

It lasts until its deadline, and while the file of an undelivered model is not empty. So a new
`join` can take the directory over, and deleting the directory ends the process too.
"""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.storage.lock_probe import UNDELIVERED_FILE, is_in_use

SERVE_HOURS, SERVE_HOURS_MAX = 24.0, 24 * 365
"""The default covers the rest of a night, and a working day."""
POLL_S = 0.5
YIELD_S = 60.0
"""The longest wait for a serving node to exit. Its machine may be swapping."""


def grant_lease(directory: Path) -> None:
    """Raises OSError."""
    os.truncate(directory / UNDELIVERED_FILE, 1)  # which needs no room on the disk


def has_lease(directory: Path) -> bool:
    with suppress(OSError):
        return (directory / UNDELIVERED_FILE).stat().st_size > 0
    return False


async def lease_ended(directory: Path, until: float | None) -> None:
    """Waits by the wall clock, which runs while the machine sleeps; for ever without a lease."""
    if until is None:
        return await asyncio.Future[None]()
    while time.time() < until and await asyncio.to_thread(has_lease, directory):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


def revoke_lease(directory: Path) -> None:
    """Ends the lease, and waits for its holder to exit."""
    with suppress(OSError):  # locking the directory then reports the holder
        os.truncate(directory / UNDELIVERED_FILE, 0)
        deadline = time.monotonic() + YIELD_S
        while is_in_use(directory) and time.monotonic() < deadline:
            time.sleep(POLL_S)


def deadline_words(until: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(until))
