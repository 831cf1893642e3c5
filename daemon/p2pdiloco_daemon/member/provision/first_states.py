"""Builds version 0 of a run without an adapter from the hub, to spare the uplinks of peers.

The node's first catch-up uses that version as its snapshot, and replays all merges on it. This pays
only while the merges are smaller than a state and peers still have them. That is the case at the
start of a run, when most members join and the bootstrap peer is the only donor.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from p2pdiloco.errors import StoreError, UserError, one_line
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.genesis import HUB_WEIGHTS_FILE, HubWeights
from p2pdiloco_bootstrap.http.peer_api import merge_path
from p2pdiloco_daemon.member.provision.child_calls import FIRST_STATES, FirstStatesRequest
from p2pdiloco_daemon.member.provision.hub_files import HubFetcher
from p2pdiloco_daemon.member.provision.peers import ANSWER_S, Donors
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.genesis_states import built_path
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.processes.call import ChildFailed, Timeouts, call_in_child
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport
from p2pdiloco_daemon.training.shell.catch_up import unpack_page
from p2pdiloco_daemon.training.shell.interface import Expected

PEERS_ASKED_MAX = 4
"""The peers that are asked how far the run has come. The bootstrap peer has the longest log, and
members are asked too, in case it does not follow the run."""

BUILD_S = 1800.0
"""The time limit for the build. It is enough to read and write 8 B parameters on a hard disk."""


class FirstStates:
    """Builds version 0 from the hub's files.

    If anything fails, the states come from peers as usual, and the status page says why.
    """

    def __init__(
        self,
        spec: RunSpec,
        storage: NodeStorage,
        store: FileStore,
        exchange: Exchange,
        donors: Donors,
        report: ProvisionReport,
    ) -> None:
        self._spec = spec
        self._storage = storage
        self._store = store
        self._exchange = exchange
        self._donors = donors
        self._report = report

    async def build(self, forkserver: Forkserver | None) -> None:
        """Writes version 0 of the fragments, unless the node has already begun to get a state.

        The downloaded files are removed afterwards, unless this call is cancelled.
        """
        weights = None
        try:
            weights = await asyncio.to_thread(_read_weights, self._store.root / HUB_WEIGHTS_FILE)
            if not await self._storage.disk.run(self._has_begun):
                obstacle = await self._why_no_replay()
                if not obstacle:
                    obstacle = await self._from_hub(weights, forkserver)
                if obstacle:
                    self._report.set_base_source(f"from peers, because {obstacle}")
        except (UserError, StoreError, ChildFailed, ValidationError) as error:
            obstacle = f"the hub's files cannot be used: {one_line(error)}"
            self._report.set_base_source(f"from peers, because {obstacle}")
        if weights:
            with suppress(StoreError):
                for file in weights.files:
                    await self._store.discard(file)

    def _has_begun(self) -> bool:
        """Returns whether version 0 is built already, or any state is stored or arriving."""
        storage = self._storage
        fragments = range(len(storage.replica.fragments))
        if all(built_path(storage.store.directory, p).exists() for p in fragments):
            return True
        return any(storage.store.snapshots(p) or storage.arrivals.begun(p) for p in fragments)

    async def _why_no_replay(self) -> str | None:
        """Returns why replaying the merges from version 0 would not pay, or None if it would.

        It judges by the largest fragment. The peers' answers are not verified, because a lie can
        only cost a download.
        """
        replica = self._storage.replica
        peers = await self._donors.known()
        p = max(replica.fragments, key=lambda fragment: fragment.size).index
        versions: list[int] = []
        is_replayable: list[bool] = []

        async def ask(peer: str) -> None:
            with suppress(*Expected):
                async with asyncio.timeout(ANSWER_S):
                    page = await self._exchange.records(peer, p, 0)
                    records, snapshots = unpack_page(page)
                versions.extend(record.version for record in records)
                versions.extend(snapshot.version for snapshot in snapshots)
                num_bytes = sum(record.payload_bytes for record in records)
                if records and records[0].version == 1 and num_bytes < replica.state_bytes(p):
                    path = merge_path(p, 1, records[0].payload_digest)
                    has_first_merge = await self._donors.has(peer, path, records[0].payload_bytes)
                    is_replayable.append(has_first_merge)

        async with asyncio.TaskGroup() as group:
            for peer in peers[:PEERS_ASKED_MAX]:
                group.create_task(ask(peer), name=f"asking {peer}")
        has_merged = any(versions)
        if not has_merged or any(is_replayable):
            return None
        return f"the run has moved too far from the hub's weights (version {max(versions)})"

    async def _from_hub(self, weights: HubWeights, forkserver: Forkserver | None) -> str | None:
        """Downloads the checkpoint and builds the fragments. Returns why that failed, or None."""
        hub = HubFetcher(weights.source, self._store, self._report, self._exchange.throttle)
        await self._store.scan(weights.files)
        for file in self._store.missing(weights.files):
            obstacle = await hub.fetch(file)
            if obstacle:
                return obstacle
        request = FirstStatesRequest(self._spec, self._store.root)
        differing = await call_in_child(
            FIRST_STATES, request, Timeouts(total_s=BUILD_S), forkserver=forkserver
        )
        if differing:
            return f"the hub's files give other values than the run's in fragments {differing}"
        return None


def _read_weights(path: Path) -> HubWeights:
    with disk_access(path):
        return HubWeights.model_validate_json(path.read_bytes())
