"""The bootstrap peer's side of the network: its DHT role, its key file and the initial weights.

The peer itself is in `p2pdiloco_daemon.owner.bootstrap_peer`.
"""

from collections.abc import Mapping

from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.http.peer_api import Contribution, RecordsPage
from p2pdiloco_bootstrap.libp2p.transport.serving import Body

BOOTSTRAP_ROLE = "bootstrap"
PEER_KEY = "peer.key"
"""The name of the bootstrap peer's key file, in its directory."""


class GenesisContent:
    """A `ContentSource` that serves only the spec and version 0 of each fragment."""

    def __init__(self, signed: SignedSpec, genesis: Mapping[int, Body]) -> None:
        self._packed = signed.pack()
        spec = signed.spec
        self._digests = spec.genesis.state_digests if spec.genesis else ()
        self._genesis = genesis

    async def spec(self) -> bytes:
        return self._packed

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        if fragment >= len(self._digests) or fragment not in self._genesis:
            return None
        return RecordsPage((), ((0, self._digests[fragment]),))

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        page = await self.records(fragment, 0)
        known = page is not None and (version, digest) in page.snapshots
        return self._genesis[fragment] if known else None

    async def merge(self, fragment: int, version: int, digest: str) -> None:
        return None

    def arriving_merge(self, digest: str) -> None:
        return None

    async def audit_input(self, fragment: int, version: int, digest: str) -> None:
        return None

    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None:
        return None
