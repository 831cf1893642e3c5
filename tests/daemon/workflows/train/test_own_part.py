"""What the owner is told about the page after the end of a run with `--stay`."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.interface import BootstrapWorkload
from p2pdiloco_daemon.workflows.train import own_part
from p2pdiloco_daemon.workflows.train.own_part import OwnPart


@pytest.mark.parametrize("has_observer", [True, False], ids=["observer", "none"])
@pytest.mark.parametrize("fails", [True, False], ids=["fails", "serves"])
def test_the_final_model_is_promised_while_it_is_served_and_only_then(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_observer: bool, fails: bool
) -> None:
    async def node(_peer: object, options: JoinOptions, *_: object) -> str | None:
        if not options.stay:
            return None
        if not fails:
            await asyncio.Event().wait()
        return "it lacks the memory"

    async def last_line() -> str:
        lines: asyncio.Queue[str] = asyncio.Queue()
        peer = Mock(options=Mock(say=lines.put_nowait))
        observer = Mock(concluded=Mock(wait=lambda: asyncio.sleep(0)))
        observer.shell.node.read.members.return_value = []
        observer.until_skipping = asyncio.Event().wait
        observer.is_skipping = False
        observer.workload = BootstrapWorkload()
        part = OwnPart(
            JoinOptions(dir=tmp_path),
            None,
            AsyncMock(),
            stays=True,
            must_train_here=True,
            node_stays=True,
        )
        running = asyncio.create_task(
            part.run(peer, observer if has_observer else None, AsyncMock())
        )
        async with asyncio.timeout(300):
            line = await lines.get()
        running.cancel()
        await asyncio.wait((running,))
        return line if lines.empty() else lines.get_nowait()

    monkeypatch.setattr(own_part, "run_own_node", node)
    monkeypatch.setattr(own_part, "load_record", lambda _: Mock(ended="finished"))
    monkeypatch.setattr(own_part, "_go_on_at_enter", AsyncMock())
    line = asyncio.run(last_line())
    assert line.startswith("the page stays up") and ("the final model" in line) != fails


def test_after_a_skip_the_export_waits_for_nobody_and_evaluates_nothing(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def export(may_evaluate: bool, _work: object) -> None:
        exports.append((may_evaluate, asyncio.get_running_loop().time() - began_at[0]))

    async def main() -> None:
        began_at.append(asyncio.get_running_loop().time())
        part = OwnPart(JoinOptions(dir=tmp_path), None, export, stays=False, must_train_here=True)
        await part.run(Mock(), observer, AsyncMock())

    exports: list[tuple[bool, float]] = []
    began_at: list[float] = []
    observer = Mock(concluded=AsyncMock(), until_skipping=AsyncMock(), is_skipping=True)
    observer.workload = BootstrapWorkload()
    observer.evaluation.return_value.problem = None
    observer.shell.node.read.members.return_value = [Mock(is_alive=True)]
    monkeypatch.setattr(own_part, "run_own_node", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(own_part, "_go_on_at_enter", AsyncMock())
    run_virtual(main())
    assert exports == [(False, pytest.approx(0))] and observer.is_exported is True
