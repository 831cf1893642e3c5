"""Keeps a machine on mains power from falling asleep.

Each operating system has a tool that blocks sleep for as long as a command runs. Our command is
`cat`, reading from a pipe that this process holds. The block therefore ends when this process ends,
for whatever reason.
"""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Protocol

from p2pdiloco_bootstrap.children import stop_process
from p2pdiloco_daemon.system import sensors, wsl
from p2pdiloco_daemon.system.terminal import ESSENTIAL

POLL_S = 5.0
GRANT_S = 30.0
"""The longest wait for the tool to take its lock. A call over D-Bus gives up after 25 s."""

RELEASE_S = 1.0
"""The time that the tool has to exit, once its input is closed."""

_POWERSHELL = (
    "$ErrorActionPreference = 'Stop'; "
    "$api = Add-Type -PassThru -Name Power -MemberDefinition ('[DllImport({0}kernel32{0})] "
    "public static extern uint SetThreadExecutionState(uint flags);' -f [char]34); "
    "if (-not $api::SetThreadExecutionState(2147483649)) { throw 'Windows refused' }; "
    "while ($null -ne [Console]::In.ReadLine()) { [Console]::Out.WriteLine() }"
)
"""Sets ES_CONTINUOUS | ES_SYSTEM_REQUIRED for its thread, and then acts as `cat`. It has no double
quotes, which a command line of Windows may lose."""

logger = logging.getLogger(__name__)


class Told(Protocol):
    """Remembers that the user has been told of a failure, although a pause replaces the process."""

    is_told_of_sleep: bool


@asynccontextmanager
async def keeping_awake(
    why: str, is_wanted: Callable[[], bool] = lambda: True, told: Told | None = None
) -> AsyncIterator[None]:
    """Blocks sleep while `is_wanted()` is true on mains power. If that fails, it says so once."""
    keeping = asyncio.create_task(_keep_awake(why, is_wanted, told), name="keeping awake")
    try:
        yield
    finally:
        keeping.cancel()
        await asyncio.wait((keeping,))
        if not keeping.cancelled():
            keeping.result()


async def _keep_awake(why: str, is_wanted: Callable[[], bool], told: Told | None) -> None:
    async def is_due() -> bool:
        return is_wanted() and not await asyncio.to_thread(sensors.is_on_battery)

    try:
        while True:
            if await is_due():
                async with _sleep_lock(why) as holder:
                    while holder.returncode is None and await is_due():  # noqa: ASYNC110 (a sensor)
                        await asyncio.sleep(POLL_S)
            await asyncio.sleep(POLL_S)
    except OSError as error:
        words = "this machine cannot be kept awake (%s); turn off sleep in its power settings"
        if told and told.is_told_of_sleep:
            logger.debug(words, error)
            return
        logger.info(words, error, extra=ESSENTIAL)
        if told:
            told.is_told_of_sleep = True


@asynccontextmanager
async def _sleep_lock(why: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Yields the process that holds the lock. Raises OSError if the lock cannot be had."""
    tool = await asyncio.to_thread(_command, why)
    pipe = asyncio.subprocess.PIPE
    holder = await asyncio.create_subprocess_exec(
        *tool, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
    )
    assert holder.stdin and holder.stdout and holder.stderr
    try:
        holder.stdin.write(b"\n")  # `cat` starts, and echoes this, only once the lock is held
        async with asyncio.timeout(GRANT_S):
            if not await holder.stdout.readline():
                complaint = (await holder.stderr.read()).decode(errors="replace")
                raise OSError(f"{tool[0]}: {' '.join(complaint.split())}")
        logger.info("this machine is kept awake while it is on mains power")
        yield holder
    except TimeoutError:
        raise OSError(f"{tool[0]} did not answer in {GRANT_S:.0f} s") from None
    finally:
        await stop_process(holder, RELEASE_S, ask=holder.stdin.close)


def _command(why: str) -> list[str]:
    if wsl.is_wsl():
        return [wsl.program("powershell.exe"), "-NoProfile", "-Command", _POWERSHELL]
    if sys.platform == "darwin":
        return ["caffeinate", "-i", "cat"]
    # Desktops suspend in spite of a lock on "idle".
    return ["systemd-inhibit", "--what=sleep", "--who=p2pdiloco", f"--why={why}", "cat"]
