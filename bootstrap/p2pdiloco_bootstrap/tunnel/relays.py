"""Keeps an endpoint at relays that work, and finds out at which of them a peer can be dialed.

`RelayHealth` decides which relays iroh gets. Our own client of a relay *checks* whether it works,
and *searches* it for a peer before iroh dials that peer there. A *private* relay serves only the
keys that it knows, as the run's meeting points do, and so can be neither checked nor searched.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

import iroh

from p2pdiloco_bootstrap.tunnel.binding import relay_config
from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S
from p2pdiloco_bootstrap.tunnel.overhead import UPKEEP_BYTES_PER_S, Overhead
from p2pdiloco_bootstrap.tunnel.relay_client import (
    KeyDeniedError,
    PeerSearch,
    RelayError,
    check_relay,
    works_for_iroh,
)
from p2pdiloco_bootstrap.tunnel.relay_health import RelayHealth

POLL_S = 0.5
"""How often iroh is asked for its home relay."""

PROBE_AGAIN_S = 1.0
"""The first pause between the probes of a dial, for a peer that is just starting. It doubles."""


class Relays:
    """The relays of one endpoint. Their tasks run in `tasks`."""

    def __init__(
        self,
        endpoint: iroh.Endpoint,
        faults: Mapping[str, str],
        overhead: Overhead,
        tasks: asyncio.TaskGroup,
    ) -> None:
        self.urls: Sequence[str] = ()
        self.health = RelayHealth(faults)
        self._endpoint = endpoint
        self._overhead = overhead
        self._tasks = tasks
        self._secret = iroh.SecretKey.generate()
        self._denying: set[str] = set()
        """The relays that have turned out to be private, by denying our client's key."""
        self._checking: set[str] = set()
        self._in_use: set[str] = set()
        self._searches: dict[str, PeerSearch] = {}
        """The search at each relay that is not a meeting point."""
        self._is_configured = asyncio.Event()

    def configure(self, named: Sequence[str], meeting_points: Sequence[str]) -> None:
        self.urls = (*named, *meeting_points)
        self.health.set_relays(self.urls)
        for url in set(named) - self._searches.keys():
            self._searches[url] = PeerSearch(url, self._overhead, self.health.note_failed_search)
            self._tasks.create_task(self._searches[url].run(), name="search")
        self._is_configured.set()

    async def maintain(self) -> None:
        await self._is_configured.wait()
        while True:
            await self._use(self.health.usable())
            for url in sorted(set(self.health.due(time.monotonic())) - self._checking):
                self._checking.add(url)
                self._tasks.create_task(self._judge(url), name="relay check")
            is_connected = await self._wait_until_connected()
            self.health.note_home(self._endpoint.addr().relay_url(), is_connected, time.monotonic())
            if is_connected:
                await asyncio.sleep(POLL_S)
            self._overhead.add(UPKEEP_BYTES_PER_S, POLL_S * len(self._in_use))

    async def wait_for_peer(self, url: str, key: str, was_absent: bool) -> None:
        """Returns once a dial of the peer at this relay is worthwhile, or raises TimeoutError.

        A peer that `was_absent` gets a single probe. A relay that is set aside is asked too, since
        the peer may have seen its recovery first.
        """
        if self._dials_without_search(url):
            return
        search = self._searches[url]
        pause_s = DIAL_TIMEOUT_S if was_absent else PROBE_AGAIN_S
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            with search.listening_for(key) as answer:
                while not (answer.is_set() or self._dials_without_search(url)):
                    search.probe(key)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(pause_s):
                            await answer.wait()
                    pause_s *= 2

    def _dials_without_search(self, url: str) -> bool:
        """Whether our client cannot ask for peers at a relay that may well work for iroh."""
        return (
            url not in self._searches
            or url in self.health.client_faults
            or (url in self._denying and url in self._in_use)
            or (self.health.do_all_fail and self.health.home is not None)
        )

    async def _use(self, urls: set[str]) -> None:
        for url in urls - self._in_use:
            await self._endpoint.insert_relay(relay_config(url))
        for url in self._in_use - urls:
            await self._endpoint.remove_relay(url)
        self._in_use = urls

    async def _wait_until_connected(self) -> bool:
        """Returns whether iroh is connected to its home relay, now or within `POLL_S`."""
        try:
            async with asyncio.timeout(POLL_S):
                await self._endpoint.online()
        except TimeoutError:
            return False
        return True

    async def _judge(self, url: str) -> None:
        await self._check(url)
        if self.health.needs_trial(url, time.monotonic()):
            # Only our own endpoint can try a private relay, so its trial counts as passed.
            is_private = url not in self._searches or url in self._denying
            has_passed = is_private or await works_for_iroh(url, self._overhead)
            self.health.note_trial(url, has_passed, time.monotonic())
        self._checking.remove(url)

    async def _check(self, url: str) -> None:
        own_key = self._endpoint.id().to_bytes().hex()
        keys = [own_key] if url == self.health.home else []
        silent: set[str] = set()
        fault = None
        try:
            if url in self._searches:
                silent = await check_relay(url, keys, self._secret, self._overhead)
            self._denying.discard(url)
        except KeyDeniedError:
            self._denying.add(url)
        except RelayError as error:
            self._denying.discard(url)
            fault = str(error)
        self.health.note_check(url, fault, time.monotonic(), is_endpoint_silent=bool(silent))
