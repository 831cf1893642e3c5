"""What only the owner's node holds: the initial weights, and the targets of rollbacks."""

import logging
from dataclasses import replace

from p2pdiloco.errors import PayloadError, StoreError
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco_bootstrap.http.app import GenesisContent
from p2pdiloco_bootstrap.http.peer_api import RecordsPage
from p2pdiloco_bootstrap.libp2p.transport.serving import Body
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.node_content import NodeContent
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

logger = logging.getLogger(__name__)


class OwnerContent(NodeContent):
    """Serves what any node serves, plus the initial weights and the target of a rollback.

    Both come from files of their own, since the node's store keeps only recent versions.
    """

    def __init__(self, signed_spec: bytes, shell: NodeShell, genesis: GenesisContent) -> None:
        super().__init__(signed_spec, shell)
        self._genesis = genesis

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        """Returns the fragment's merge records, and the snapshots from which a peer can start.

        An epoch is the number of the rollback under which a merge was made.
        """
        chain = self._node.read.fragment(fragment).chain if self._knows(fragment) else None
        if chain is None:
            return await self._genesis.records(fragment, since)
        head = chain.head
        if head is None or head.epoch == self._node.read.progress().epoch:
            return await super().records(fragment, since)
        # The owner has ordered a rollback, and no merge has followed it yet. The page then always
        # includes the head's record, and offers the kept state as the snapshot of that version.
        page = await super().records(fragment, min(since, head.version - 1))
        if page and await self._kept_part(fragment, head.state_digest):
            return replace(page, snapshots=((head.version, head.state_digest),))
        return page

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        body = await super().state(fragment, version, digest)
        body = body or await self._genesis.state(fragment, version, digest)
        return body or await self._kept_part(fragment, digest)

    async def _kept_part(self, fragment: int, digest: str) -> Body | None:
        """Locates the fragment in a kept state. Kept states are served only after a rollback."""
        is_rolled_back = self._knows(fragment) and self._node.read.progress().rollback_targets
        kept = self._storage.kept if is_rolled_back else None
        return await self._storage.disk.run(kept.state_part, fragment, digest) if kept else None


def store_genesis(peer: BootstrapPeer, storage: NodeStorage) -> None:
    """Stores the initial weights as the snapshot of each fragment that has none. This blocks."""
    signed = peer.options.signed
    assert signed.spec.genesis
    for p, digest in zip(storage.replica.fragments, signed.spec.genesis.state_digests, strict=True):
        if storage.store.snapshots(p.index):
            continue
        path = genesis_path(peer.options.directory, p.index)
        try:
            state = unpack_state(path.read_bytes(), p.index, p.size, digest)
            storage.store.save_snapshot(state, None)
        except (OSError, PayloadError, StoreError) as error:
            logger.warning("cannot start from %s, so it is fetched from members: %s", path, error)
