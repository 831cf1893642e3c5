"""The bootstrap peer's network side: DHT role, key and genesis weights.

`p2pdiloco_daemon.first_peer` runs it.
"""

from collections.abc import Mapping

from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.http.peer_api import Contribution, RecordsPage
from p2pdiloco_bootstrap.libp2p.serving import Body

BOOTSTRAP_ROLE = "bootstrap"
PEER_KEY = "peer.key"
"""The peer's identity, in its directory."""


class GenesisContent:
    """A content source that serves only version 0 of each fragment."""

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
