"""An empty content source. A benchmark overrides the methods for what it serves."""

from p2pdiloco_bootstrap.http.peer_api import Contribution, RecordsPage
from p2pdiloco_bootstrap.libp2p.serving import Body


class EmptySource:
    """What `exchange_application` reads from."""

    async def spec(self) -> bytes:
        return b""

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        return None

    async def merge(self, fragment: int, version: int, digest: str) -> Body | None:
        return None

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        return None

    async def audit_input(self, fragment: int, version: int, digest: str) -> None:
        return None

    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None:
        return None
