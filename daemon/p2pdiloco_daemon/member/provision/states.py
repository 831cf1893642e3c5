"""Shows the progress of fetching the model's states, both at the start and when catching up."""

import asyncio

from p2pdiloco.optim.replica import Replica
from p2pdiloco_bootstrap.http.download import Download
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

PROGRESS_S = 0.5


async def show_fetches(replica: Replica, exchange: Exchange, report: ProvisionReport) -> None:
    """Shows a bar while a fragment is missing or its state is being fetched. Runs for ever."""
    while True:
        missing = _missing(replica)
        if missing:
            await _show("Fetching the current weights", missing, replica, exchange, report)
        elif _arriving(exchange):
            await _show("Catching up with the run", set(), replica, exchange, report)
        await asyncio.sleep(PROGRESS_S)


async def _show(
    what: str, missing: set[int], replica: Replica, exchange: Exchange, report: ProvisionReport
) -> None:
    """Shows one progress bar until no state is missing or arriving.

    The bar covers all fragments if any is missing, and otherwise only those being fetched.
    """
    counted = range(len(replica.fragments)) if missing else ()
    sizes = {p: replica.state_bytes(p) for p in counted}
    done: dict[int, int] = {}
    with report.working(what, is_transfer=True) as progress:
        while True:
            arriving = _arriving(exchange)
            lacking = _missing(replica) | set(arriving)
            if not lacking:
                return
            for p, body in arriving.items():
                done[p] = body.num_bytes_received
                sizes[p] = body.num_bytes_wanted
            done_bytes = sum(done.get(p, 0) if p in lacking else size for p, size in sizes.items())
            progress(done_bytes, sum(sizes.values()))
            await asyncio.sleep(PROGRESS_S)


def _missing(replica: Replica) -> set[int]:
    return {p for p in range(len(replica.fragments)) if replica.state(p) is None}


def _arriving(exchange: Exchange) -> dict[int, Download]:
    """Returns the downloads of states that are under way, by fragment."""
    downloads = {}
    for path, body in exchange.arriving.items():
        if path.startswith("/v1/state/"):
            fragment = int(path.split("/")[3])
            downloads[fragment] = body
    return downloads
