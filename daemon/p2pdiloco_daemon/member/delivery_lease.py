"""The lease under which a finished node serves the final model in the background.

The lease lasts until its deadline, and only while the file that marks an undelivered model is not
empty. A new `join` can therefore take the directory over by emptying that file, and deleting the
directory ends the serving process too.
"""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE, is_in_use

SERVE_HOURS = 24.0
"""The default length of a lease, which covers the rest of a night and a working day."""
SERVE_HOURS_MAX = 24 * 365
POLL_S = 0.5
YIELD_S = 60.0
"""The longest wait for a serving node to exit. It is generous, as the machine may be swapping."""


def grant_lease(directory: Path) -> None:
    """Starts the lease by giving the marker file a size of one byte. Raises OSError."""
    os.truncate(directory / UNDELIVERED_FILE, 1)  # A sparse file needs no room on the disk.


def has_lease(directory: Path) -> bool:
    with suppress(OSError):
        return (directory / UNDELIVERED_FILE).stat().st_size > 0
    return False


async def lease_ended(directory: Path, until: float | None) -> None:
    """Waits until the lease ends, or forever if `until` is None.

    The deadline is on the wall clock, which keeps running while the machine sleeps.
    """
    if until is None:
        return await asyncio.Future[None]()
    while time.time() < until and await asyncio.to_thread(has_lease, directory):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


def revoke_lease(directory: Path) -> None:
    """Ends the lease, and waits for its holder to exit."""
    with suppress(OSError):  # If this fails, the attempt to lock the directory reports its holder.
        os.truncate(directory / UNDELIVERED_FILE, 0)
        deadline = time.monotonic() + YIELD_S
        while is_in_use(directory) and time.monotonic() < deadline:
            time.sleep(POLL_S)


def deadline_words(until: float) -> str:
    """Formats a Unix time as the local date and time."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(until))
