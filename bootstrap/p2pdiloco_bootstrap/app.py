"""The first peer of a run: where newcomers start, and the first donor of the genesis weights.

It serves the signed spec, the run's files and version 0 of each fragment, relays for peers behind
NAT, takes part in the DHT and announces itself there. It does not train, takes no messages, and the
run goes on without it once others have joined.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from p2pdiloco.run_files import listed
from p2pdiloco.signed_spec import SignedSpec
from p2pdiloco_bootstrap.discovery import Discovery
from p2pdiloco_bootstrap.host import Host, HostOptions, open_host
from p2pdiloco_bootstrap.identity import Identity, verify_with_key
from p2pdiloco_bootstrap.invite import BOOTSTRAPS_MAX, make_invite
from p2pdiloco_bootstrap.peer_api import Contribution, RecordsPage, add_files, exchange_application
from p2pdiloco_bootstrap.serving import Body, Traffic

BOOTSTRAP_ROLE = "bootstrap"
PEER_KEY = "peer.key"
"""The peer's identity, in its directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BootstrapOptions:
    """What the first peer needs."""

    directory: Path
    """Its identity is kept there."""
    listen: str = "0.0.0.0"
    port: int = 0
    signed_spec: bytes
    """A packed `SignedSpec` with the digests of the genesis states."""
    genesis: Mapping[int, Body]
    """Version 0 of each fragment, as `pack_state` packs it, or a file of that."""
    files: Mapping[str, Path] = field(default_factory=dict)
    """The run's files by SHA-256. Only those that the manifest lists are served."""
    announced: tuple[str, ...] = ()
    """See `HostOptions.announced`."""
    other_bootstraps: tuple[str, ...] = ()
    """Other first peers of the same run, which share the DHT."""


@dataclass(frozen=True, slots=True)
class FirstPeer:
    """A running first peer."""

    host: Host
    discovery: Discovery
    traffic: Traffic
    run_id: str
    announcing: asyncio.Task[None]
    """The task that renews the peer's DHT record."""

    async def invite(self, owner: Identity, expires_at: float) -> str:
        """An invite to this peer, signed with the key that signed the run's spec."""
        addresses = (await self.host.addresses())[:BOOTSTRAPS_MAX]
        return make_invite(owner, self.run_id, addresses, expires_at)

    async def watch(self) -> NoReturn:
        """Raises ConnectionError when p2pd or the announcing task ends. It never returns."""
        watching = asyncio.create_task(self.host.watch(), name="p2pd")
        try:
            await asyncio.wait((watching, self.announcing), return_when=asyncio.FIRST_COMPLETED)
        finally:
            watching.cancel()
        if watching.done():
            watching.result()
        error = self.announcing.exception()
        raise ConnectionError(
            f"this peer is not announced to others any more ({error!r})"
        ) from error


@asynccontextmanager
async def running_bootstrap(options: BootstrapOptions) -> AsyncIterator[FirstPeer]:
    """Runs the first peer. Raises PeerError if the spec's signature is invalid."""
    signed = SignedSpec.unpack(options.signed_spec, verify_with_key)
    traffic = Traffic()
    app = exchange_application(GenesisContent(signed, options.genesis), traffic)
    digests = {file.sha256 for file in listed(signed.spec)} & options.files.keys()
    add_files(app, {digest: options.files[digest] for digest in digests}, traffic)
    host_options = HostOptions(
        identity_path=options.directory / PEER_KEY,
        listen=(options.listen, options.port),
        bootstraps=options.other_bootstraps,
        reachability="public",
        announced=options.announced,
    )
    async with open_host(host_options) as host, host.serving(app):
        discovery = Discovery(host, signed.run_id)
        host.consult(discovery)
        announcing = asyncio.create_task(
            discovery.keep_announced((BOOTSTRAP_ROLE,)), name="announcing"
        )
        try:
            yield FirstPeer(host, discovery, traffic, signed.run_id, announcing)
        finally:
            announcing.cancel()
            await asyncio.wait((announcing,))  # `FirstPeer.watch` reports an earlier failure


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

    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None:
        return None
