"""What `train` waits for at the end of a run, and what it says of the page with `--stay`."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.interface import BootstrapWorkload
from p2pdiloco_daemon.workflows.train import own_part
from p2pdiloco_daemon.workflows.train.own_part import OwnPart


@pytest.fixture(autouse=True)
def no_keyboard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_part, "_go_on_at_enter", AsyncMock())


def concluded_observer(has_learner: bool) -> Mock:
    observer = Mock(workload=BootstrapWorkload())
    observer.conclusion.until_stored = AsyncMock()
    observer.model_work.is_unloaded = asyncio.Event()
    if not has_learner:
        observer.model_work.is_unloaded.set()
    return observer


def exporter() -> Mock:
    return Mock(write_early=AsyncMock(), write=AsyncMock())


@pytest.mark.parametrize("has_learner", [True, False])
def test_the_final_model_is_promised_while_it_is_served_and_only_then(has_learner: bool) -> None:
    async def first_line() -> str:
        lines: asyncio.Queue[str] = asyncio.Queue()
        peer = Mock(options=Mock(say=lines.put_nowait, serves_final_model=True))
        part = OwnPart(exporter(), stays=True)
        running = asyncio.create_task(part.run(peer, concluded_observer(has_learner), AsyncMock()))
        line = await lines.get()
        running.cancel()
        await asyncio.wait((running,))
        return line

    line = run_virtual(first_line())
    assert line.startswith("the page stays up") and ("the final model" in line) == has_learner


def test_the_export_waits_neither_for_members_nor_for_the_nodes_own_disk() -> None:
    export = exporter()

    async def main() -> None:
        observer = concluded_observer(has_learner=False)
        observer.conclusion.until_stored = asyncio.Event().wait
        observer.shell.node.read.members.return_value = [Mock(is_alive=True)]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001):
                await OwnPart(export, stays=False).run(Mock(), observer, AsyncMock())

    run_virtual(main())
    export.write.assert_awaited_once()
