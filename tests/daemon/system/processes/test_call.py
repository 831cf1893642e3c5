"""A call in a real child process. This module is also the child."""

import asyncio
import math
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    ChildHung,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.processes.watchdog import Watchdog

pytestmark = pytest.mark.loopback


class Echo(NamedTuple):
    path: Path
    number: float
    stdin: str


ACT = ChildFunction("test_call", Path, int, Echo)


def act(path: Path, report_progress: Callable[[int], None]) -> Echo:
    report_progress(os.getpid())
    match path.name:
        case "refuse":
            raise StoreError("no room for \udcff")
        case "crash":
            raise ValueError("a bug\nand a hint")
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "fork" if os.fork() == 0:
            signal.pause()
        case "hang":
            signal.pause()
    return Echo(path, math.inf, sys.stdin.read())


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(Path(__file__).parent), *sys.path]))


def test_a_hung_call_fails_and_logs_its_stack(caplog: pytest.LogCaptureFixture) -> None:
    async def lose_patience(_pid: int) -> None:
        watchdog._stalled_s = math.inf

    watchdog = Watchdog()
    with pytest.raises(ChildHung):
        asyncio.run(call_in_child(ACT, Path("hang"), on_progress=lose_patience, watchdog=watchdog))
    assert " in act\n" in caplog.text


ADOPTING_CALLER = """
import asyncio, pathlib, psutil
from p2pdiloco_daemon.system.kernel import adopt_orphans
from test_call import ACT, call_in_child

adopt_orphans()
asyncio.run(call_in_child(ACT, pathlib.Path("fork")))
print(psutil.Process().children())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only there does a daemon adopt orphans")
def test_what_the_child_has_started_leaves_no_zombie() -> None:
    assert subprocess.check_output([sys.executable, "-c", ADOPTING_CALLER], text=True) == "[]\n"


def test_request_and_reply_arrive_unchanged(tmp_path: Path) -> None:
    (tmp_path / "input").write_text("words")
    with (tmp_path / "input").open("rb") as file:
        reply = asyncio.run(call_in_child(ACT, Path("not UTF-8 \udcff"), stdin=file))
    assert reply == Echo(Path("not UTF-8 \udcff"), math.inf, "words")


@pytest.mark.parametrize(
    ("action", "timeouts", "error", "words"),
    [
        ("refuse", Timeouts(), UserError, r"^no room for \\udcff$"),
        ("crash", Timeouts(), ChildFailed, "^ValueError: a bug$"),
        ("die", Timeouts(), ChildFailed, "lack of memory"),
        ("hang", Timeouts(total_s=0.01), ChildFailed, "no answer within"),
        ("hang", Timeouts(next_progress_s=0.01), ChildFailed, "made no progress"),
    ],
)
def test_a_failure_names_its_cause(
    action: str, timeouts: Timeouts, error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        asyncio.run(call_in_child(ACT, Path(action), timeouts))


@pytest.mark.parametrize("kind", [TimeoutError, BrokenPipeError, ValueError])
def test_an_error_of_the_callback_is_not_blamed_on_the_child(kind: type[Exception]) -> None:
    async def fail(_pid: int) -> None:
        raise kind("in the callback")

    with pytest.raises(kind, match="in the callback"):
        asyncio.run(call_in_child(ACT, Path("hang"), on_progress=fail))


def test_a_cancelled_call_leaves_no_child() -> None:
    async def main() -> None:
        pids = asyncio.Queue[int]()
        call = asyncio.create_task(call_in_child(ACT, Path("hang"), on_progress=pids.put))
        child = psutil.Process(await pids.get())
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled() and not child.is_running()

    asyncio.run(main())


if __name__ == "__main__":
    serve(ACT, act)
