"""The event loop's interface to a node's data: its replica, store, contributions and merges.

The replica holds the current state of each fragment in memory, and the store holds its log on disk.
A state changes in four ways: `hold` takes a merge that this node has computed, `apply` takes
another node's merge, `load` takes a whole snapshot, and `hold_own` takes a result of gossip. The
rest of the class encodes our contribution to a round, serves states and merges to peers, and
restores the states at a restart.

A sparse contribution sends only some values, and the error buffer keeps the others for the next
one. In a robust run, members audit a merge by recomputing it from its contributions. Old versions
stay on disk while a peer downloads them.

Arithmetic and codecs run in the `worker` thread and file access in the `disk` thread, so nothing
blocks the event loop or needs a lock. The replica's states are replaced only on the event loop, in
the order that the protocol has decided.

Senders await `written` before they announce a merge. If the disk fails, is too slow or is over its
`write_budget`, the merge is announced anyway, and the next snapshot repairs the log.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import SystemRandom
from typing import Any

from p2pdiloco.compress.codec import EncodedVector, is_sparse
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.fragment_state import (
    FragmentState,
    StateDamagedError,
    pack_state,
    verify_digest,
)
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import Replica, StaleBaseError
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Chain, Record, Signer, Weight, unpack_record
from p2pdiloco_bootstrap.libp2p.transport.serving import Body, GrowingBody
from p2pdiloco_daemon.storage.audit_files import AuditFiles
from p2pdiloco_daemon.storage.disk_queue import DiskQueue
from p2pdiloco_daemon.storage.error_buffers import ErrorBuffer, Lookahead
from p2pdiloco_daemon.storage.fallback import Fallback
from p2pdiloco_daemon.storage.files import files_below
from p2pdiloco_daemon.storage.genesis_states import SeededGenesis
from p2pdiloco_daemon.storage.kept_states import KeptStates
from p2pdiloco_daemon.storage.lineage_log import FAR_BEHIND, Leases, LineageLog, snapshot_period
from p2pdiloco_daemon.storage.partial_downloads import PartialDownloads
from p2pdiloco_daemon.storage.replay import replay
from p2pdiloco_daemon.storage.save_request import SaveRequest
from p2pdiloco_daemon.storage.scratch import is_large
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.storage.write_budget import LEDGER_SHARE, Clock

PAYLOADS_IN_MEMORY = 2
"""The number of each fragment's newest merge payloads that are served from memory. Large fragments
with dense payloads keep only one payload among them, as long as the disk works."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Prepared:
    """An encoded outer gradient for one round: ours, or that of a group that we aggregate."""

    round: RoundId
    payload: bytes
    steps: int
    tokens: int


@dataclass(frozen=True, slots=True)
class Payload:
    """An encoded merge or contribution that is kept in memory for peers."""

    version: int
    digest: str
    data: Buffer


class NodeStorage:
    """Holds a node's states and files.

    `worker` and `disk` must have one thread each, and the caller shuts them down.
    """

    def __init__(
        self,
        replica: Replica,
        store: Store,
        worker: ThreadPoolExecutor,
        disk: ThreadPoolExecutor,
        *,
        keeps_budget: bool = True,
        write_limit: int | None = None,
        clock: Clock = time.monotonic,
    ) -> None:
        """Creates the storage. `write_limit` replaces the default write budget, in bytes per day.

        Without `keeps_budget`, writes never wait for the budget, which saves memory.
        """
        num = len(replica.fragments)
        self.me = PeerId("")
        """This node's id in merge records. Until it is set, there is no error feedback."""
        self.member_names: Mapping[PeerId, str] = {}
        """The members' names as they were last saved, also by an earlier process."""
        self.replica = replica
        replica.scratch = store.scratch
        self.bytes_on_disk = 0
        self.kept: KeptStates | None = None
        """The states that are kept for rollbacks. Only the bootstrap peer has them."""
        self.seeded: SeededGenesis | None = None
        """Derives an adapter's version 0. Until it is set, that version is fetched."""
        self.store = store
        self.worker = worker
        self._num_computing = 0
        self.num_computed = 0
        """The number of finished `compute` calls, from which `shell/pressure.py` sees activity."""
        self.disk = DiskQueue(disk, keeps_budget, write_limit, clock)
        self.arrivals = PartialDownloads(store, self.disk, worker)
        self.arriving_merges: dict[str, GrowingBody] = {}
        """By digest, the merges that are being streamed to us: at most one for each fragment."""
        self.audit_files = AuditFiles(store.directory / "fragments" / "audit", keeps_budget)
        self.log = LineageLog(store, replica, self.disk)
        self.fallback = Fallback(store, self.log, num)
        self.fallback_lock = asyncio.Lock()
        """Held while a fallback is being made, so that no drop or loaded snapshot overtakes
        that."""
        self.ledger_bucket = self.disk.bucket(LEDGER_SHARE, 0)
        self._save_request = SaveRequest(store.directory)
        self._contributions: dict[int, Prepared] = {}
        self._errors = [ErrorBuffer() for _ in range(num)]
        self._payloads = [deque[Payload](maxlen=PAYLOADS_IN_MEMORY) for _ in range(num)]
        self._published = [deque[Payload](maxlen=PAYLOADS_IN_MEMORY) for _ in range(num)]
        """Our newest contributions, for auditors. They stay in memory because only we may have one
        that we merged ourselves, and a synchronizer that cannot serve an input is flagged."""
        self._leases = Leases(replica)
        self._newest_write: Future[None] | None = None

    @property
    def is_computing(self) -> bool:
        return self._num_computing > 0

    async def compute[**P, T](self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs arithmetic in the worker thread."""
        loop = asyncio.get_running_loop()
        self._num_computing += 1
        try:
            return await loop.run_in_executor(self.worker, lambda: call(*args, **kwargs))
        finally:
            self._num_computing -= 1
            self.num_computed += 1

    # ---------------------------------------------------------------- our contributions

    async def prepare(
        self,
        round_id: RoundId,
        local: Vector,
        steps: int,
        tokens: int,
        density: float | None = None,
    ) -> int:
        """Encodes the outer gradient, anchor - local, as our contribution, and returns its size.

        It replaces the fragment's earlier contribution. A sparse one includes the error buffer, and
        by default has the spec's density.
        """
        p = round_id.fragment
        base = round_id.version - 1
        # Where dense and sparse payloads alternate, the dense ones carry the error buffer too.
        if is_sparse(self.replica.wire_of(p, density)) or self.replica.mixes_codecs:
            payload = await self._offer_sparse(round_id, local, tokens, density)
        else:
            payload = await self.compute(
                self.replica.encode_outer_gradient, p, base, local, density
            )
        self._contributions[p] = Prepared(round_id, payload, steps, tokens)
        return len(payload)

    async def _offer_sparse(
        self, round_id: RoundId, local: Vector, tokens: int, density: float | None
    ) -> bytes:
        """Encodes the outer gradient with the error buffer, and notes the result as an offer.

        The buffer itself changes only when a merge record shows that this offer was merged.
        """
        p = round_id.fragment
        base = round_id.version - 1
        buffer = self._errors[p]
        encode = self.replica.encode_with_error
        gradient = await self.compute(
            encode, p, base, local, buffer.error, density, buffer.lookahead
        )
        if buffer is not self._errors[p]:
            raise StaleBaseError(f"fragment {p} v{base} was replaced during the encoding")
        buffer.offer(round_id, tokens, gradient)
        return gradient.payload

    def lookahead(self, fragment: int) -> Lookahead | None:
        """Returns the offset to add to the anchor when the learner gets it, or None.

        The offset is a share of the error buffer, so the learner keeps some of its unsent work.
        `prepare` assumes that the offset was added.
        """
        error = self._errors[fragment].error
        share = self._errors[fragment].lookahead
        return Lookahead(error, share) if error and share else None

    def contribution(self, round_id: RoundId) -> Prepared | None:
        """Returns our contribution to this round, or None if there is none or it was replaced."""
        kept = self._contributions.get(round_id.fragment)
        return kept if kept and kept.round == round_id else None

    def drop_contribution(self, fragment: int) -> None:
        self._contributions.pop(fragment, None)

    # ---------------------------------------------------------------- audits

    def keep_published(self, own: Prepared, digest: str) -> None:
        """Keeps a contribution of ours for auditors."""
        self.keep_for_audits(own.round, {digest: own.payload})
        published = self._published[own.round.fragment]
        published.append(Payload(own.round.version, digest, own.payload))
        if self._relies_on_disk(own.round.fragment):
            published.clear()

    async def read_audit_input(self, fragment: int, version: int, digest: str) -> Body | None:
        """Returns a payload that a merge record names: a contribution, or the merge itself."""
        for held in (*self._published[fragment], *self._payloads[fragment]):
            if held.digest == digest:
                return held.data
        kept = await self.disk.run(self.audit_files.find, digest)
        return kept or await self.read_merge(fragment, version, digest)

    async def cosine_with_own(self, record: Record, payload: Buffer) -> float | None:
        """Returns the cosine between a valid merge and our contribution to it, if we made one."""
        own = self._contributions.get(record.fragment)
        p = record.fragment
        if not (own and own.round.version == record.version and record.tokens_of(self.me)):
            return None
        return await self.compute(self.replica.cosine, p, own.payload, payload, SystemRandom())

    def keep_for_audits(self, round_id: RoundId, payloads: Mapping[str, Buffer]) -> None:
        """Queues payloads for the audit files, unless the disk is busy."""
        if not self.disk.is_busy:
            keep = self.audit_files.keep
            self.disk.save("audit files", keep, round_id.fragment, round_id.version, payloads)

    # ---------------------------------------------------------------- merges and states

    async def apply(self, record: Record, payload: Buffer) -> FragmentState:
        """Applies a merge, and returns the resulting state.

        The caller must have checked the payload's digest.

        The result becomes the current state only if its digest is the record's, so the caller must
        compare the two as well.
        """
        merge = self.replica.open(record.fragment, payload)  # `follow` shares its decoding.
        state = await self.compute(self.replica.follow, record, payload)
        if state.digest == record.state_digest:
            self.hold(state, record, merge)
        return state

    def load(
        self,
        state: FragmentState,
        vouching: Sequence[Record],
        following: Sequence[Record],
        before: Weight | None,
        is_revert: bool = False,
    ) -> None:
        """Makes a snapshot the current state.

        `vouching` are the records that lead to the snapshot, and `following` are those to apply
        next. `before` is the weight of the old lineage, which stays on disk until the new one
        outweighs it. With `is_revert`, the log is replaced at once.
        """
        self.replica.put(state)
        # The state may already contain an offer of ours.
        self._errors[state.fragment] = ErrorBuffer()
        name = _log_name(state.fragment)
        if is_revert:
            writing = self.disk.save(name, self.log.revert, state, vouching, following)
        else:
            writing = self.disk.save(name, self.log.begin, state, vouching, following, before)
        self._newest_write = writing
        self.arrivals.drop(state.fragment)

    def hold(self, state: FragmentState, record: Record, merge: EncodedVector) -> None:
        """Makes a merge's result the current state, updates the error buffer, and logs it."""
        p = record.fragment
        self.replica.put(state)
        payload = merge.payload
        if merge.is_sparse or self.replica.mixes_codecs:
            tokens = record.tokens_of(self.me)
            share = self.replica.lookahead_after(record)
            self._errors[p] = self._errors[p].after(record.round, tokens, merge, share)
        else:
            self._errors[p] = ErrorBuffer()
        self._keep_payload(record, payload)
        packed = record.pack()
        leased = self._leases.versions(p, record.version)
        self._newest_write = self.disk.save(
            _log_name(p), self.log.extend, state, record, payload, bool(leased)
        )
        period = self._period(record)
        self.disk.save(_snapshots_name(p), self.log.snapshot, state, packed, leased, period)
        self.arrivals.reached(p, record.version)

    def _period(self, record: Record) -> int | None:
        """Returns the snapshot period for merges of this size, or None if they are dense."""
        if not self.replica.is_sparse:
            return None
        return snapshot_period(self.replica.state_bytes(record.fragment), record.payload_bytes)

    def _keep_payload(self, record: Record, payload: Buffer) -> None:
        """Keeps a merge payload in memory; see `PAYLOADS_IN_MEMORY`."""
        if self._relies_on_disk(record.fragment):
            for p in filter(self._is_large, range(len(self._payloads))):
                self._payloads[p].clear()
        kept = Payload(record.version, record.payload_digest, payload)
        self._payloads[record.fragment].append(kept)

    def _relies_on_disk(self, fragment: int) -> bool:
        """Returns whether the fragment's payloads are left to the disk, to save memory.

        That is so for dense payloads of a large fragment, as long as the disk works.
        """
        return not (self.disk.error or self.replica.is_sparse) and self._is_large(fragment)

    def _is_large(self, fragment: int) -> bool:
        return is_large(self.replica.state_bytes(fragment))

    def hold_own(self, state: FragmentState) -> None:
        """Makes a gossiping node's own result the current state. It has no record and no merge."""
        p = state.fragment
        self.replica.put(state)
        leased = self._leases.versions(p, state.version)
        name = _snapshots_name(p)
        self._newest_write = self.disk.save(name, self.log.snapshot_own, state, leased)

    async def written(self) -> None:
        """Waits until the current merges are on disk or deferred, or their write has failed."""
        if self._newest_write:
            await self.disk.written(self._newest_write)

    def flush(self) -> None:
        """Queues all deferred writes."""
        self.disk.save_deferred(ignores_budget=True)
        self.disk.save("fallback", self.fallback.flush)
        for p in range(len(self.replica.fragments)):
            held = self.replica.state(p)
            if held:
                leased = self._leases.versions(p, held.version)
                self.disk.save(_snapshots_name(p), self.log.flush, p, leased)

    def flush_at_exit(self) -> None:
        """Queues all deferred writes, and then a warning if the newest model is not on disk."""
        self.flush()
        held = (self.replica.state(fragment.index) for fragment in self.replica.fragments)
        states = [state for state in held if state]
        self.disk.run_last(lambda: self._warn_if_unsaved(states))

    def _warn_if_unsaved(self, states: Sequence[FragmentState]) -> None:
        """Warns if a restart would not reach these states.

        The disk is read only if a save has ever failed, because a large model is slow to read.
        """
        if self.disk.has_failed and self.unsaved(states):
            logger.warning(
                "the newest model could not be saved, and is dropped now that this node stops. "
                "An export from here gives an older one. When the disk has room and the node "
                "starts again, it fetches the model from a peer that still has it"
            )

    def unsaved(self, states: Sequence[FragmentState]) -> list[FragmentState]:
        """Returns the states that a restart would not reach. This blocks."""
        return [state for state in states if self._saved_digest(state.fragment) != state.digest]

    def _saved_digest(self, fragment: int) -> str | None:
        """Returns the digest of the state that a restart would reach. This blocks."""
        stored = self.store.load(fragment)
        if stored and stored.merges:
            return unpack_record(stored.merges[-1].record).state_digest
        return stored.state.digest if stored else None

    async def answer_save_request(self) -> None:
        """Flushes the deferred writes if an export in another process has asked for that.

        Otherwise, if there are such writes, it creates the file through which an export can ask.
        """
        request = self._save_request
        with suppress(OSError):  # The export then says that it got no answer.
            if await self.disk.run(lambda: request.is_open):
                self.flush()
                await self.disk.run(request.answer)
            elif self.disk.deferred_writes or self.log.has_deferred_writes:
                await self.disk.run(request.offer)

    # ---------------------------------------------------------------- what others may read

    def snapshots(self, fragment: int) -> tuple[SnapshotInfo, ...]:
        """Lists the snapshots on offer, newest first. This blocks.

        If a failed write has left the log without a way to the current state, that state is offered
        too. The merge that would repair the log may never come.
        """
        stored = tuple(self.log.snapshots(fragment))
        held = self.replica.state(fragment)
        # While writes are queued, a gap may only mean that the newest merge is still to be written.
        if not held or (stored and (self.disk.is_waiting or not self.log.has_gap(held))):
            return stored
        return SnapshotInfo(held.version, held.digest), *stored

    async def read_merge(self, fragment: int, version: int, digest: str) -> Body | None:
        """Returns a merge payload to send. A large one is sent from its file."""
        if self._is_large(fragment):
            return await self._find_merge(fragment, version, digest, self.store.merge_part)
        return await self.merge_payload(fragment, version, digest)

    async def merge_payload(self, fragment: int, version: int, digest: str) -> Buffer | None:
        """Returns a merge payload from memory or disk."""
        return await self._find_merge(fragment, version, digest, self._stored_merge)

    def _stored_merge(self, fragment: int, version: int, digest: str) -> bytes | None:
        key = fragment, version, digest
        return self.store.read_merge(*key) or self.fallback.read_merge(*key)

    async def _find_merge[T](
        self, fragment: int, version: int, digest: str, on_disk: Callable[[int, int, str], T]
    ) -> Buffer | T:
        """Returns a merge from memory, or else the result of `on_disk`.

        Reading a merge that is far behind takes a lease on the version before it, which keeps this
        merge and all later ones.
        """
        for kept in self._payloads[fragment]:
            if (kept.version, kept.digest) == (version, digest):
                return kept.data
        held = self.replica.state(fragment)
        if held and version < held.version - FAR_BEHIND:
            self._leases.renew(fragment, version - 1)
        key = fragment, version, digest
        return await self.disk.run(lambda: self.log.held_merge(*key) or on_disk(*key))

    async def state_body(self, fragment: int, version: int, digest: str) -> Body | None:
        """Returns a packed state to send to a peer, from disk if possible.

        A state in memory is served only if it is on offer, because each such response holds a copy
        of it until it is sent.
        """
        self._leases.renew(fragment, version)
        newest = self.replica.state(fragment)
        leased = self._leases.versions(fragment, newest.version) if newest else ()
        part = await self.disk.run(self.log.state_part, fragment, version, digest, leased)
        if part:
            return part
        if SnapshotInfo(version, digest) not in await self.disk.run(self.snapshots, fragment):
            return None
        held = await self._held_state(fragment, version, digest)
        return await self.compute(pack_state, held) if held else None

    async def read_state(self, fragment: int, version: int, digest: str) -> FragmentState | None:
        """Returns a verified state from memory, the store, the fallback or the kept states, or
        None."""
        key = (fragment, version, digest)
        sources = (self.store, self.fallback, self.kept)
        found = (source.read_state(*key) for source in sources if source)
        # The generator is lazy, so `next` does the reading in the disk thread.
        return await self._held_state(*key) or await self.disk.run(next, filter(None, found), None)

    async def derive_genesis(self, fragment: int) -> FragmentState | None:
        """Returns a verified version 0 from the run's seed, or None if that does not give it."""
        if self.seeded is None:
            return None
        return await self.compute(self.seeded.derive, self.replica.fragments[fragment])

    async def _held_state(self, fragment: int, version: int, digest: str) -> FragmentState | None:
        """Returns a verified state from memory: the current one, or a snapshot that waits there."""
        held = self.replica.state(fragment)
        if held is None or (held.version, held.digest) != (version, digest):
            return await self.disk.run(self.log.held_state, fragment, version, digest)
        try:
            await self.compute(verify_digest, held)
        except StateDamagedError as error:
            # The next merge raises it again, and the core then hears of it.
            logger.warning("%s", error)
            return await self.disk.run(self.log.held_state, fragment, version, digest)
        return held

    # ---------------------------------------------------------------- disk

    def resume(
        self,
        run_id: str,
        genesis_digests: Sequence[str],
        signer: Signer,
        *,
        unvouched: bool = False,
    ) -> list[Chain | None]:
        """Loads the saved states into the replica, and returns their chains. This blocks.

        A fragment without a valid log has None. `genesis_digests` are the digests of version 0.
        `unvouched` accepts states without a record, as under gossip, where each node has its own.
        """
        return [
            self._resume(p, run_id, digest, signer, unvouched)
            for p, digest in enumerate(genesis_digests)
        ]

    def _resume(
        self, fragment: int, run_id: str, genesis_digest: str, signer: Signer, unvouched: bool
    ) -> Chain | None:
        stored = self.store.load(fragment)
        if stored is None:
            return None
        if unvouched and stored.record is None and stored.state.version:
            self.replica.put(stored.state)
            return Chain(stored.state.version, stored.state.digest)
        try:
            return replay(stored, run_id, genesis_digest, signer, self.replica, self._keep_payload)
        except P2PDilocoError as error:
            logger.warning(
                "fragment %d: the saved log is invalid and is ignored: %s", fragment, error
            )
            return None

    def save_json(self, name: str, value: Mapping[str, Any]) -> None:
        """Queues a write of DIR/NAME.json, and charges it to the token ledger's write budget."""
        self.disk.save(name, self._write_json, name, dict(value))

    def _write_json(self, name: str, value: dict[str, Any]) -> None:
        before = self.store.num_bytes_written
        self.store.save_json(name, value)
        self.ledger_bucket.spend(self.store.num_bytes_written - before)

    def load_json(self, name: str) -> Any:
        """Returns what `save_json` has written, or None. This blocks."""
        return self.store.load_json(name)

    def save_peers(self, addresses: Mapping[PeerId, Sequence[str]]) -> None:
        self.save_json("peers", {peer: list(each) for peer, each in addresses.items()})

    def load_peers(self) -> dict[PeerId, tuple[str, ...]]:
        """Returns the peer addresses that were saved before the restart. This blocks."""
        match self.store.load_json("peers"):
            case dict(kept):
                lists = {p: each for p, each in kept.items() if isinstance(each, list)}
                return {PeerId(p): tuple(map(str, each)) for p, each in lists.items()}
        return {}

    async def measure_disk(self, directory: Path) -> None:
        """Updates `bytes_on_disk`, unless the directory cannot be read."""
        with suppress(OSError):
            named = await self.disk.run(_bytes_below, directory)
            self.bytes_on_disk = named + self.store.scratch.num_bytes


def _log_name(fragment: int) -> str:
    return f"log of fragment {fragment}"


def _snapshots_name(fragment: int) -> str:
    return f"snapshots of fragment {fragment}"


def _bytes_below(directory: Path) -> int:
    sizes = []
    for path in files_below(directory):
        with suppress(FileNotFoundError):  # The file is being replaced just now.
            sizes.append(path.stat().st_size if path.is_file() else 0)
    return sum(sizes)
