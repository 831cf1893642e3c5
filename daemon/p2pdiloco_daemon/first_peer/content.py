"""What a first peer that follows the merges serves."""

from p2pdiloco.node import Node
from p2pdiloco_bootstrap.http.app import GenesisContent
from p2pdiloco_bootstrap.http.peer_api import RecordsPage
from p2pdiloco_bootstrap.libp2p.serving import Body
from p2pdiloco_daemon.storage.content_source import NodeContent
from p2pdiloco_daemon.storage.node_storage import NodeStorage


class ObserverContent(NodeContent):
    """A node's content, and version 0 even when the store no longer has it."""

    def __init__(
        self, signed_spec: bytes, node: Node, storage: NodeStorage, genesis: GenesisContent
    ) -> None:
        super().__init__(signed_spec, node, storage)
        self._genesis = genesis

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        if self._knows(fragment) and self._node.state.registers[fragment].chain:
            return await super().records(fragment, since)
        return await self._genesis.records(fragment, since)

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        body = await super().state(fragment, version, digest)
        return body or await self._genesis.state(fragment, version, digest)
