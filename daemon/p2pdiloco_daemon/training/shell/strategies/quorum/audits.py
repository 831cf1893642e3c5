"""Audits a merge: fetches the contributions that its record names, and recomputes the merge."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from p2pdiloco.optim.paging import Buffer
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH, Record
from p2pdiloco_bootstrap.http.download import Download, check_payload
from p2pdiloco_bootstrap.http.peer_api import audit_path
from p2pdiloco_daemon.training.shell.catch_up import fetch_checked
from p2pdiloco_daemon.training.shell.interface import Expected, Shell, reason_of

FETCHES_MAX = 4
"""The most payloads, and the most chunks, that one audit downloads at once. An audit has download
slots of its own, so that no merge queues behind it."""


class _Wanted(NamedTuple):
    """A payload that an audit needs: a contribution, or the merge itself."""

    author: PeerId
    digest: str
    num_bytes: int


class Audits:
    """Audits merges, and keeps the payloads of a false one as proof until `DropProof`."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._storage = storage = shell.storage
        if storage.replica.is_robust:
            proofs = shell.node.read.defences().proofs
            storage.disk.save("audit files", storage.audit_files.clean, proofs)

    def drop_proof(self, digest: str) -> None:
        self._storage.disk.save("proofs", self._storage.audit_files.drop_proof, digest)

    async def audit(self, action: actions.AuditMerge) -> None:
        """Recomputes a merge, and posts `MergeAudited`, or `AuditFailed` if a payload is
        unavailable.

        If the merge is false, its payloads are saved so that other members can verify that.
        """
        record = action.record
        storage = self._storage
        post = self._shell.post
        merge = _Wanted(record.synchronizer, record.payload_digest, record.payload_bytes)
        inputs = [_Wanted(p.peer, *p.attestation[:2]) for p in record.contributors if p.attestation]
        if len(inputs) < len(record.contributors):
            post(events.MergeAudited(record, "it lists a contribution that is not signed"))
            return
        bytes_max = storage.replica.payload_bytes_max(record.fragment)
        if any(each.num_bytes > bytes_max for each in (merge, *inputs)):
            post(events.MergeAudited(record, "it lists a payload that is too large"))
            return
        try:
            found = await self._collect(action, [merge, *inputs])
        except Expected as error:
            post(events.AuditFailed(record, reason_of(error), self._is_owed(action)))
            return
        payloads = [found[each.digest] for each in inputs]
        flaw = await storage.compute(storage.replica.audit, record, found[merge.digest], payloads)
        if flaw:
            storage.disk.save("proofs", storage.audit_files.keep_proof, record.digest, found)
        post(events.MergeAudited(record, flaw))

    def _is_owed(self, action: actions.AuditMerge) -> bool:
        """Returns whether the synchronizer is to blame if the audit cannot get its inputs.

        That is so if it was among the peers asked, and the merge is so recent that it must still
        keep them.
        """
        record = action.record
        fragment = self._shell.node.read.fragment(record.fragment)
        age = max(fragment.version, fragment.newest_seen) - record.version
        return record.synchronizer in action.donors and age < REVERT_DEPTH - 1

    async def _collect(
        self, action: actions.AuditMerge, wanted: Sequence[_Wanted]
    ) -> dict[str, Buffer]:
        """Returns the payloads by digest, or raises the first failure."""
        found: dict[str, Buffer] = {}
        waiting = iter(wanted)
        slots = asyncio.Semaphore(FETCHES_MAX)

        async def work() -> None:
            for each in waiting:
                found[each.digest] = await self._get(action.record, each, action.donors, slots)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(FETCHES_MAX):
                    group.create_task(work(), name="inputs of an audit")
        except* Expected as errors:
            failure = errors.exceptions[0]
            raise failure from failure.__cause__
        return found

    async def _get(
        self, record: Record, wanted: _Wanted, donors: Sequence[PeerId], slots: asyncio.Semaphore
    ) -> Buffer:
        """Returns a payload from local storage, or else from its author and the donors."""
        storage = self._storage
        node = self._shell.node
        key = record.fragment, record.version, wanted.digest
        kept = await storage.disk.run(storage.audit_files.read, wanted.digest)
        payload = kept or await storage.merge_payload(*key)
        if payload:
            return payload
        authors = [wanted.author] if node.read.is_alive(wanted.author) else []
        asked = [peer for peer in dict.fromkeys([*authors, *donors]) if peer != node.config.me]
        body = Download(wanted.num_bytes)
        body.slots = slots
        path = audit_path(*key)
        num_bytes = wanted.num_bytes
        return await fetch_checked(
            self._shell, asked, path, num_bytes, wanted.digest, check_payload, body
        )
