"""The bar of a node that fetches the model's state."""

import asyncio
from types import SimpleNamespace as Stub

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.http.download import Download
from p2pdiloco_bootstrap.http.peer_api import state_path
from p2pdiloco_daemon.member.provision.provisioner import show_fetches
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport


def test_the_first_fetch_and_a_later_one_have_a_bar_and_a_node_in_sync_has_none() -> None:
    held, arriving, report, body = {0: "state"}, {}, ProvisionReport(), Download(1000)
    replica = Stub(fragments=range(2), state=held.get, state_bytes=lambda _: 1000)
    body.begun[0] = 500

    async def bars() -> list[tuple[str, float | None]]:
        await asyncio.sleep(2)
        return [(bar.what, bar.percent) for bar in report.progress()]

    async def main() -> None:
        showing = asyncio.create_task(show_fetches(replica, Stub(arriving=arriving), report))
        assert await bars() == [("Fetching the current weights", 50)]
        arriving[state_path(1, 7, "ab")] = body
        assert await bars() == [("Fetching the current weights", 75)]
        arriving.clear()  # the donors have failed
        assert await bars() == [("Fetching the current weights", 75)]
        held[1] = "state"
        assert await bars() == []
        arriving[state_path(0, 90, "cd")] = body
        assert await bars() == [("Catching up with the run", 50)]
        showing.cancel()

    run_virtual(main())
