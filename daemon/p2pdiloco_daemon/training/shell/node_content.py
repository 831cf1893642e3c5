"""Answers peers' requests from this node's core and storage."""

from aiohttp import web

from p2pdiloco.node import Node
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.protocol.wire import SEAL
from p2pdiloco_bootstrap.http.peer_api import Contribution, RecordsPage
from p2pdiloco_bootstrap.libp2p.transport.serving import Body, GrowingBody
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

SEAL_PATH = "/v1/seal"


class NodeContent:
    """Answers peers' requests; see `p2pdiloco_bootstrap.http.peer_api.ContentSource`."""

    def __init__(self, signed_spec: bytes, shell: NodeShell) -> None:
        self._signed_spec = signed_spec
        self._node = shell.node
        self._storage = shell.storage
        self._strategy = shell.strategy

    async def spec(self) -> bytes:
        return self._signed_spec

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        """Returns the records after version `since`, and the snapshots on offer.

        Earlier records are added if they are needed to verify the newest snapshot.
        """
        if not self._knows(fragment):
            return None
        snapshots = await self._storage.disk.run(self._storage.snapshots, fragment)
        # The newest snapshot comes first, and its own record is the one after `version - 1`.
        oldest = min([since, *(snapshot.version - 1 for snapshot in snapshots[:1])])
        records = self._node.records_after(fragment, oldest)
        await self._storage.written()
        return RecordsPage(
            tuple(record.pack() for record in records),
            tuple((snapshot.version, snapshot.state_digest) for snapshot in snapshots),
        )

    async def merge(self, fragment: int, version: int, digest: str) -> Body | None:
        known = self._knows(fragment)
        return await self._storage.read_merge(fragment, version, digest) if known else None

    def arriving_merge(self, digest: str) -> GrowingBody | None:
        return self._storage.arriving_merges.get(digest)

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        known = self._knows(fragment)
        return await self._storage.state_body(fragment, version, digest) if known else None

    async def audit_input(self, fragment: int, version: int, digest: str) -> Body | None:
        is_kept = self._knows(fragment) and self._storage.replica.is_robust
        return await self._storage.read_audit_input(fragment, version, digest) if is_kept else None

    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None:
        """Returns our contribution to a round, or our group's, if `peer` is to collect it."""
        if not self._knows(fragment):
            return None
        held = self._node.read.fragment(fragment)
        kept = None
        round_id = RoundId(fragment, version, term, attempt)
        if held.aggregates_for == peer:
            kept = self._strategy.aggregated(round_id)
        elif held.contributes_to == peer:
            kept = self._storage.contribution(round_id)
        return Contribution(kept.steps, kept.tokens, kept.payload) if kept else None

    def _knows(self, fragment: int) -> bool:
        """Returns whether a fragment index from a peer is in range."""
        return fragment < self._node.config.num_fragments


def add_seal_route(app: web.Application, node: Node) -> None:
    """Serves `GET /v1/seal`, at which a member without a core asks whether the run has ended.

    The answer is the seal in JSON, or `null`. A seal is the bootstrap peer's statement that the run
    has ended, and with which model.
    """

    async def answer(_request: web.Request) -> web.Response:
        return web.json_response(body=SEAL.dump_json(node.read.own_seal()))

    app.router.add_get(SEAL_PATH, answer)
