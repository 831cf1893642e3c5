"""The soak of `benchmarks.network.homes`: hours through one relay, across its limits.

p2pd resets a relayed connection after 30 minutes, or after 4 GiB. The members reach the first
limit by themselves. For the second, one more invited peer downloads the first weights from the
bootstrap peer again and again.
"""

import asyncio
import statistics
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil

from benchmarks.harness.daemons import Daemon, is_running
from benchmarks.harness.network.homes_swarm import Homes
from benchmarks.harness.swarm import settle_on_one_lineage
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.addresses import split_peer
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.network.client import Exchange, ExchangeError
from p2pdiloco_daemon.storage.order_file import empty_log

POLL_S = 10.0
DOWNLOAD_BYTES = 9 << 29
"""4.5 GiB."""
DOWNLOAD_S = 1700.0
"""It must end before the limit of time would reset its connection."""
DOWNLOADS_AT_ONCE = 4


def soak(homes: Homes, minutes: float) -> dict[str, Any]:
    """Memory is the resident size of each daemon with its children, in MB, as the median of the
    second and of the last sixth of the time."""
    assert homes.relay
    homes.swarm.wait_until_together()
    daemons, nodes = [homes.relay, homes.swarm.first, *homes.nodes], homes.nodes
    reader = homes.lab.behind_nat("reader")
    started, memory, apart = time.monotonic(), list[list[float]](), list[int]()
    with ThreadPoolExecutor(1) as thread:
        download = thread.submit(reader.call, lambda: asyncio.run(_download(homes)))
        while (elapsed_s := time.monotonic() - started) < 60 * minutes:
            memory.append([_resident_mb(daemon) for daemon in daemons])
            if not all(node.sees(len(nodes)) for node in nodes):
                apart.append(round(elapsed_s))
            if len(memory) % 30 == 0:
                print(round(elapsed_s), memory[-1], apart, homes.tokens("merged"), flush=True)
            time.sleep(POLL_S)
    is_together = all(node.sees(len(nodes)) for node in nodes)
    settle_on_one_lineage(nodes)
    sixth = max(1, len(memory) // 6)
    return {
        "minutes": minutes,
        "looks": len(memory),
        "apart_at_s": apart,
        "together_at_the_end": is_together,
        "merged_share": round(sum(homes.tokens("merged")) / sum(homes.tokens("processed")), 3),
        "download": download.result(),
        "early_mb": _medians(daemons, memory[sixth : 2 * sixth]),
        "late_mb": _medians(daemons, memory[-sixth:]),
    }


def _resident_mb(daemon: Daemon) -> float:
    total = 0
    for process in filter(is_running, (daemon.daemon(), *daemon.children())):
        try:
            total += process.memory_info().rss
        except psutil.NoSuchProcess:
            continue
    return round(total / 1e6, 1)


def _medians(daemons: Sequence[Daemon], samples: list[list[float]]) -> dict[str, float]:
    columns = zip(daemons, zip(*samples, strict=True), strict=True)
    return {daemon.name: round(statistics.median(column), 1) for daemon, column in columns}


async def _download(homes: Homes) -> dict[str, Any]:
    """Returns the GiB received, and at how many GiB requests failed."""
    invite, spec = read_invite(homes.swarm.first.invite), homes.swarm.first.spec
    identity = Identity.load_or_create(key := homes.swarm.root / "reader.key")
    certificate = invite.certificate_for(identity.peer_id)
    assert certificate and spec.genesis
    gate = Gate(identity, invite.owner, certificate, empty_log(invite.run_id, invite.owner))
    path = f"/v1/state/1/0/{spec.genesis.state_digests[1]}"
    first, traffic, failed_at = split_peer(invite.bootstraps[0])[1], Traffic(), set[float]()
    deadline = time.monotonic() + DOWNLOAD_S

    async def fetch(exchange: Exchange) -> None:
        while traffic.down.total() < DOWNLOAD_BYTES and time.monotonic() < deadline:
            try:
                await exchange.get(first, path, 1 << 24)
            except ExchangeError:
                failed_at.add(round(traffic.down.total() / 2**30, 2))
                await asyncio.sleep(1)

    options = HostOptions(identity_path=key, bootstraps=invite.bootstraps, gate=gate)
    async with open_host(options) as host, asyncio.TaskGroup() as tasks:
        for _ in range(DOWNLOADS_AT_ONCE):
            tasks.create_task(fetch(Exchange(host.session(), traffic)))
    found = {"gib": round(traffic.down.total() / 2**30, 2), "failed_at_gib": sorted(failed_at)}
    print("download", found, flush=True)
    return found
