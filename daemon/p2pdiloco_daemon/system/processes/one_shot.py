"""Runs a module in a child that computes one answer, and frees its memory by exiting."""

import asyncio
import os
import signal
from asyncio.subprocess import PIPE
from contextlib import suppress
from typing import IO

from p2pdiloco_daemon.system.processes.bound import bound_command


async def output_of(module: str, *arguments: str, given: bytes | IO[bytes]) -> bytes:
    """Runs it with `given` as input, and kills it if this is cancelled.

    Raises ChildProcessError with the child's error output, whose last line is the cause.
    """
    child = await asyncio.create_subprocess_exec(
        *bound_command(module, *arguments),
        stdin=PIPE if isinstance(given, bytes) else given,
        stdout=PIPE,
        stderr=PIPE,
        start_new_session=True,
        env={**os.environ, "OMP_NUM_THREADS": "1"},  # more threads are slower on a busy machine
    )
    try:
        output, errors = await child.communicate(given if isinstance(given, bytes) else None)
    finally:
        if child.returncode is None:
            with suppress(ProcessLookupError):
                child.kill()
            await child.wait()
    if child.returncode == -signal.SIGKILL:
        raise ChildProcessError("its process was killed, perhaps for lack of memory")
    if child.returncode != 0:
        words = errors.decode(errors="replace").strip()
        raise ChildProcessError(words or f"its process ended with status {child.returncode}")
    return output
