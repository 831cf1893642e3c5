"""Handlers that bring a fragment up to date, when a node joins, falls behind or is repaired.

A *donor* is a peer that serves a fragment, and a *snapshot* is a saved state of it. The core first
asks a donor for its merge records and its list of snapshots (`FetchRecords`). It then chooses a
snapshot and the merges after it, which are downloaded and applied here (`CatchUp`).

A merge record has the digests of the merge and of the resulting state, against which all downloads
are checked. The core decides, and hears of each result as an event.

A node that goes back to an earlier state can be its own donor. It then offers its log, its
*fallback* (the model that it kept before a trial or a change of lineage), or on the bootstrap peer
a state that was kept for the owner's rollback.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import nullcontext, suppress

from p2pdiloco.display import short_id
from p2pdiloco.errors import P2PDilocoError, PayloadError, PeerError
from p2pdiloco.optim.fragment_state import FragmentState, unpack_state
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record, describe, unpack_record
from p2pdiloco.strategies.quorum.transfer import replay_pays
from p2pdiloco_bootstrap.http.download import Check, Download, check_payload
from p2pdiloco_bootstrap.http.peer_api import RecordsPage, merge_path, merge_stream_path, state_path
from p2pdiloco_bootstrap.libp2p.transport.serving import GrowingBody
from p2pdiloco_daemon.network.client import FetchFailed
from p2pdiloco_daemon.storage.genesis_states import built_path, take_built
from p2pdiloco_daemon.storage.partial_downloads import PartInfo
from p2pdiloco_daemon.training.shell.interface import Expected, Shell, reason_of

SNAPSHOTS_MAX = 8
"""The most snapshots of a fragment that a donor may offer. An honest donor offers at most six."""
PROBE_S = 5.0
"""The wait to learn whether a donor has a merge. It is well within the core's wait for records."""

logger = logging.getLogger(__name__)

_Page = tuple[tuple[Record, ...], tuple[events.SnapshotInfo, ...]]
"""A donor's offer for one fragment: its merge records, and the snapshots that it can serve."""


class DivergedError(P2PDilocoError):
    """Applying a merge gave a different state on this node than at the merge's synchronizer."""


class CatchUpHandlers:
    """Carries out the actions `FetchRecords` and `CatchUp`, which all strategies share."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._storage = shell.storage

    async def fetch_records(self, peer: PeerId, fragment: int, after_version: int) -> None:
        """Fetches a donor's records and snapshot list, and posts `RecordsFetched` or
        `RecordsFailed`.

        The event also names the local snapshots and any partly downloaded one, so that the core can
        choose the cheapest starting point. `peer` may be this node itself.
        """
        try:
            fallback_page = await self._fallback(peer, fragment)
            if fallback_page:
                records, snapshots = fallback_page
            else:
                records, snapshots = await self._records_of(peer, fragment, after_version)
            begun = await self._storage.disk.run(self._storage.arrivals.begun, fragment)
            held = await self._storage.disk.run(self._storage.snapshots, fragment)
            if fallback_page:
                held = snapshots
            if await self._starts_from_genesis(peer, fragment, (records, snapshots), begun):
                # The core prefers a snapshot that is begun, if the records reach back to it.
                digest = self._shell.node.config.genesis_digests[fragment]
                begun = events.SnapshotInfo(0, digest)
                snapshots = (*snapshots, begun)
        except Expected as error:
            self._shell.post(events.RecordsFailed(peer, fragment, reason_of(error)))
        else:
            self._shell.post(events.RecordsFetched(peer, fragment, records, snapshots, begun, held))

    async def catch_up(self, action: actions.CatchUp) -> None:
        """Loads the action's snapshot, if it names one, and then applies its merges in order.

        Each new state is posted as `StateReached`, and a failure as `CatchUpFailed`.
        """
        try:
            await self._load_snapshot(action)
            for record in action.records:
                try:
                    await self._apply(action, record)
                finally:
                    self._storage.arriving_merges.pop(record.payload_digest, None)
        except Expected as error:
            self._shell.report_damage(error)
            self._shell.post(
                events.CatchUpFailed(
                    action.fragment, reason_of(error), diverged=isinstance(error, DivergedError)
                )
            )

    async def _starts_from_genesis(
        self, donor: PeerId, fragment: int, offer: _Page, begun: events.SnapshotInfo | None
    ) -> bool:
        """Returns whether a joining node should replay the donor's merges on its own version 0.

        That version comes from the hub's files, or from the seed. The offer is not verified yet,
        but a lie can only cost a download.
        """
        storage = self._storage
        records, snapshots = offer
        # A fragment has a chain of records only once the node holds a state of it.
        if self._shell.node.read.fragment(fragment).chain or not records:
            return False
        if await storage.disk.run(built_path(storage.store.directory, fragment).exists):
            return True  # The node has built it from the hub, having found the replay cheaper.
        if begun or not replay_pays(records, snapshots, storage.replica.state_bytes(fragment)):
            return False
        # The state is cheap to derive again, and is not kept, as the core may refuse the offer.
        if await storage.derive_genesis(fragment) is None:
            return False
        return await self._has_merge(donor, records[0])

    async def _has_merge(self, donor: PeerId, record: Record) -> bool:
        """Returns whether the donor still serves a merge.

        The question also makes the donor keep that merge and the later ones for a while.
        """
        path = merge_path(record.fragment, record.version, record.payload_digest)
        with suppress(*Expected):
            async with asyncio.timeout(PROBE_S):
                return await self._shell.exchange.has(donor, path, record.payload_bytes, PROBE_S)
        return False

    async def _fallback(self, peer: PeerId, fragment: int) -> _Page | None:
        """Returns the fallback's records and snapshots, if this node is reverting to its
        fallback."""
        node = self._shell.node
        if peer != node.config.me or not node.read.fragment(fragment).returns_to_fallback:
            return None
        return await self._storage.disk.run(self._storage.fallback.lineage, fragment)

    async def _records_of(self, peer: PeerId, fragment: int, after_version: int) -> _Page:
        """Returns the offer of `peer`. This node answers its own request from its storage."""
        node = self._shell.node
        kept = self._storage.kept
        # The owner has ordered a rollback, and this is the bootstrap peer, which keeps old states.
        if peer == node.config.me and kept and node.read.fragment(fragment).is_rolling_back:
            target = node.read.progress().rollback_targets[fragment]
            page = await self._storage.disk.run(kept.page, fragment, target)
            if page:
                return page
        if peer == node.config.me:
            snapshots = await self._storage.disk.run(self._storage.snapshots, fragment)
            return self._shell.node.records_after(fragment, after_version), snapshots
        return unpack_page(await self._shell.exchange.records(peer, fragment, after_version))

    async def _load_snapshot(self, action: actions.CatchUp) -> None:
        """Makes the action's snapshot the current state.

        It is downloaded unless a copy is here, or the run's seed gives it.
        """
        info = action.snapshot
        p = action.fragment
        if info is None:
            return
        state = await self._storage.read_state(p, info.version, info.state_digest)
        if state is None and info.version == 0:
            state = await self._storage.derive_genesis(p)
        if state is None:
            state = await self._fetch_state(p, info, action.donors)
        node = self._shell.node
        is_changing_lineage = node.read.progress().is_changing_lineage
        # A change of lineage must not replace a state before the old model is kept. Other loads
        # must not wait: a newcomer's trial holds the lock until all fragments have arrived.
        async with self._storage.fallback_lock if is_changing_lineage else nullcontext():
            chain = node.read.fragment(p).chain
            before = chain.weight if chain else None
            self._storage.load(state, action.vouching, action.records, before, action.is_revert)
        self._shell.post(events.StateReached(p, info.version, info.state_digest, None))

    async def _fetch_state(
        self, fragment: int, info: events.SnapshotInfo, donors: Sequence[str]
    ) -> FragmentState:
        """Downloads a snapshot, and resumes an earlier partial download of it.

        The momentum of version 0 is zero, so that part is not requested.
        """
        replica = self._storage.replica
        size = replica.fragments[fragment].size
        directory = self._storage.store.directory
        # `take_built` deletes any version 0 built from the hub, and returns it if it is wanted.
        genesis_digest = None if info.version else info.state_digest
        built = await self._storage.disk.run(take_built, directory, fragment, size, genesis_digest)
        if built:
            return built
        part = PartInfo(info.version, info.state_digest, replica.state_bytes(fragment))
        # The momentum has one float32 for each parameter.
        num_zeros = 4 * size if replica.stores_momentum and info.version == 0 else 0
        body = await self._storage.arrivals.download(fragment, part, num_zeros)
        checked: list[FragmentState] = []

        def check(data: bytearray | memoryview, digest: str) -> None:
            state = unpack_state(data, fragment, size, digest)
            if state.version != info.version:  # The digest was offered under another version.
                raise PayloadError(f"a state of v{state.version}; expected v{info.version}")
            replica.check_format(state)
            checked.append(state)

        try:
            await fetch_checked(
                self._shell,
                donors,
                state_path(fragment, info.version, info.state_digest),
                part.num_bytes,
                info.state_digest,
                check,
                body,
            )
        except FetchFailed:
            if body.is_whole:  # All bytes have arrived, so some of them are wrong.
                self._storage.arrivals.drop(fragment)
            raise
        return checked[-1]

    async def _stream(self, action: actions.CatchUp, record: Record) -> Buffer | None:
        """Downloads a merge from our parent in the tree, and serves it to our children meanwhile.

        The nodes pass a new merge down a tree, so that the synchronizer need not send it to each.

        Returns None if the stream fails, or if its bytes do not match the record's digest.
        """
        digest = record.payload_digest
        path = merge_stream_path(record.fragment, record.version, digest)
        body = GrowingBody(record.payload_bytes)
        self._storage.arriving_merges[digest] = body
        try:
            async with asyncio.timeout(action.stream_s):
                await self._shell.exchange.stream(action.donors[0], path, body)
            await asyncio.to_thread(check_payload, body.data, digest)
        except Expected as error:
            why = reason_of(error)
            logger.info("the stream of %s failed, so it is fetched: %s", describe(record), why)
            self._storage.arriving_merges.pop(digest, None)
            self._shell.post(events.StreamFailed(action.donors[0]))
            return None
        finally:
            body.end()
        return body.data

    async def _apply(self, action: actions.CatchUp, record: Record) -> None:
        """Gets one merge from a stream, storage or donors, and applies it.

        Raises DivergedError if the result is not the state that the record names.
        """
        p = record.fragment
        version = record.version
        digest = record.payload_digest
        if record.payload_bytes > self._storage.replica.payload_bytes_max(p):
            raise PeerError(f"a merge payload of {record.payload_bytes} bytes is too large")
        donors = action.donors
        if action.stream_s:
            payload = await self._stream(action, record)
            donors = (*donors[1:], donors[0])  # If the stream has failed, its sender comes last.
        else:
            payload = await self._storage.merge_payload(p, version, digest)
        if payload is None:
            path = merge_path(p, version, digest)
            payload = await fetch_checked(
                self._shell, donors, path, record.payload_bytes, digest, check_payload
            )
        state = await self._storage.apply(record, payload)
        if state.digest != record.state_digest:
            raise DivergedError(
                f"v{version} gives state {state.digest[:8]} here, {record.state_digest[:8]} at "
                f"{short_id(record.synchronizer)}"
            )
        self._shell.merged()
        # Only in a robust run does the core use the cosine between a merge and our own
        # contribution to it.
        compares_with_own = self._shell.node.config.is_robust
        cosine = await self._storage.cosine_with_own(record, payload) if compares_with_own else None
        self._shell.post(events.StateReached(p, version, state.digest, record, cosine))


async def fetch_checked(
    shell: Shell,
    donors: Sequence[str],
    path: str,
    num_bytes: int,
    digest: str,
    check: Check,
    body: Download | None = None,
) -> bytearray | memoryview:
    """Downloads a body from several donors and checks it. Raises FetchFailed if that fails.

    Donors that sent invalid bytes are reported to the core in either case.
    """
    try:
        fetched = await shell.exchange.fetch(
            donors, path, num_bytes, digest, check=check, body=body
        )
    except FetchFailed as error:
        _accuse(shell, error.invalid_senders)
        raise
    _accuse(shell, fetched.invalid_senders)
    return fetched.data


def _accuse(shell: Shell, invalid_senders: Sequence[str]) -> None:
    for sender in invalid_senders:
        shell.post(events.WrongBytes(PeerId(sender), "it sent bytes of another digest"))


def unpack_page(page: RecordsPage) -> _Page:
    """Parses a donor's records and snapshots. Raises PeerError if malformed or too many."""
    num_snapshots = len(page.snapshots)
    if num_snapshots > SNAPSHOTS_MAX:
        raise PeerError(f"{num_snapshots} snapshots are too many; at most {SNAPSHOTS_MAX} are kept")
    snapshots = tuple(events.SnapshotInfo(*snapshot) for snapshot in page.snapshots)
    return tuple(unpack_record(record) for record in page.records), snapshots
