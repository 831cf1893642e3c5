"""How a child process is heard and ended."""

import asyncio
import signal
from asyncio.subprocess import PIPE, Process

import pytest

from p2pdiloco_bootstrap.children import TAIL_BYTES, OutputTail, stop_process

OBEDIENT = "echo ready; read _; exit 3"
DEAF = f"trap '' TERM; {OBEDIENT}"
PATIENCE_S = 60.0


async def started(script: str) -> Process:
    child = await asyncio.create_subprocess_exec("sh", "-c", script, stdin=PIPE, stdout=PIPE)
    assert child.stdout and await child.stdout.readline()
    return child


@pytest.mark.parametrize(
    ("script", "grace_s", "closes_input", "code"),
    [
        (OBEDIENT, PATIENCE_S, False, -signal.SIGTERM),
        (OBEDIENT, PATIENCE_S, True, 3),
        (DEAF, 0.0, False, -signal.SIGKILL),
    ],
)
def test_a_child_is_asked_and_then_killed(
    script: str, grace_s: float, closes_input: bool, code: int
) -> None:
    async def main() -> None:
        child = await started(script)
        assert child.stdin
        await stop_process(child, grace_s, child.stdin.close if closes_input else None)
        assert child.returncode == code
        await child.communicate()
        await stop_process(child, grace_s)  # A child that has ended is left alone.

    asyncio.run(main())


def test_the_end_of_the_output_is_kept_however_it_arrives() -> None:
    tail = OutputTail("the child")
    for data in (b"x" * 3 * TAIL_BYTES, b"\n  caf\xc3", b"\xa9 is ", b"closed\n\n"):
        tail.add(data)
    assert len(tail.text) <= TAIL_BYTES
    assert tail.lines[-1] == "café is closed"


def test_a_cancelled_stop_kills_the_child() -> None:
    async def main() -> None:
        child = await started(DEAF)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stop_process(child, PATIENCE_S), 0.01)
        assert child.returncode == -signal.SIGKILL
        await child.communicate()

    asyncio.run(main())
