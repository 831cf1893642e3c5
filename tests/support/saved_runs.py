"""The directories that nodes and bootstrap peers leave behind, made without running them."""

import json
import os
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any

from protocol_builders import A

from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, SyncSpec, TensorLayout
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.limits.record import NEW_RECORD, save_record
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    write_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.exports import note_folder
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import OPTIONS_FILE
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.storage.store import Store

END_TOKENS = 1000
MERGE_TOKENS = 100

_starts = count(1)
_RECORD = Record(
    run_id="run",
    fragment=0,
    version=1,
    parent="0" * 64,
    payload_digest="0" * 64,
    payload_bytes=1,
    state_digest="0" * 64,
    contributors=(Contributor(A, MERGE_TOKENS, 1),),
    refused=(),
    term=0,
    attempt=0,
    tokens_total=0,
    reason="",
    synchronizer=A,
).signed(KeyedSigner(A))


def export_to(folder: str | Path, peer: Path, num_merges: int = 1) -> Path:
    """Leaves a folder as an export of the peer's model does, and returns its real path."""
    Path(folder).mkdir(exist_ok=True)
    Path(folder, "model.safetensors").write_bytes(bytes(next(_starts)))
    note_folder(peer, Path(folder), num_merges)
    return Path(folder).resolve()


@dataclass
class SavedRun:
    """Each peer that it makes was started after all that were made before."""

    owner: Identity
    signed: SignedSpec

    @classmethod
    def named(cls, name: str, strategy: str = "quorum", **tables: Any) -> SavedRun:
        owner, tensors = Identity.generate(), (TensorLayout(name="w", shape=(8,)),)
        genesis = GenesisSpec(
            num_parameters=8,
            tensors=tensors,
            state_digests=("0" * 64,),
            manifest=Manifest(task="text"),
        )
        tables = {"end": {"tokens": END_TOKENS}} | tables
        draft = RunSpec(name=name, sync=SyncSpec(num_fragments=1, strategy=strategy), **tables)
        spec = canonical_bytes(draft.with_genesis(genesis))
        return cls(owner, SignedSpec(spec, owner.public_key, owner.sign(bytes_to_sign(spec))))

    def __str__(self) -> str:
        return f"{self.signed.spec.name} ({self.signed.run_id[:8]})"

    def node(self, num_merges: int = 1, ended: Any = None, epoch: int = 0) -> Path:
        directory = self._peer(directories.node_directory(self.signed.run_id), num_merges, epoch)
        joined = {"run_id": self.signed.run_id, "owner": self.signed.owner, "bootstraps": []}
        (directory / "join.json").write_text(json.dumps(joined))
        save_record(directory, replace(NEW_RECORD, ended=ended))
        if ended == "finished":
            digests = [head.digest for head in saved_heads(directory)]
            core = {"agreed": digests, "confirmed": digests}
            (directory / "node.json").write_text(json.dumps({"core": core}))
        return directory

    def bootstrap_peer(
        self, num_merges: int = 1, at: Path | None = None, epoch: int = 0, **known: Any
    ) -> Path:
        default = directories.bootstrap_directory(self.signed.run_id)
        directory = self._peer(at or default, num_merges, epoch)
        members = (MemberEntry(peer="a", tokens_merged=1),)
        write_members(directory, MembersFile(**{"members": members} | known))
        return directory

    def invite(self, bootstrap_peer: Path, name: str) -> None:
        address = f"/ip4/127.0.0.1/tcp/1/p2p/{self.owner.peer_id}"
        OwnerFiles(bootstrap_peer, self.signed).default_invite(self.owner, [address], 1 << 31, name)

    def order(self, bootstrap_peer: Path, body: Any) -> None:
        files = OwnerFiles(bootstrap_peer, self.signed)
        files.issue(files.orders(), self.owner, body)

    def _peer(self, directory: Path, num_merges: int, epoch: int) -> Path:
        record = replace(_RECORD, tokens_total=num_merges * MERGE_TOKENS, epoch=epoch)
        with Store(directory, 1) as store:
            store.save_merge(0, num_merges, b"payload", record.pack())
        (directory / "run.spec").write_bytes(self.signed.pack())
        remember_options(directory, ())
        os.utime(directory / OPTIONS_FILE, (0, next(_starts)))
        return directory.resolve()
