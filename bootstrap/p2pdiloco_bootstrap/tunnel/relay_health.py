"""Decides which relays a tunnel uses, and when each is checked. It has no I/O or clock.

iroh takes the relay with the quickest ping as its home relay, where peers find it, even if that
relay does nothing else. Such a relay must therefore be set aside.

A *check* by our own client is cheap and tells why a relay fails, but the fault may be the client's.
So a failed check only calls for a *trial* of the relay by iroh itself. A relay is *set aside*, or
withheld from iroh, if it fails its trial, or if iroh chooses it and cannot connect. It is used
again once it passes a trial, or its check stops failing.

The caller checks each relay that is `due`, and reports with `note_check`. If the relay then
`needs_trial`, it reports that with `note_trial`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

CONNECT_S = 10.0
"""The home relay is set aside if iroh has no connection to it for this long."""

HOME_CHECK_S = 60.0
"""The interval between checks of the home relay. Nobody waits for us at the others."""

URGENT_CHECK_S = 30.0
"""The interval between checks while peers cannot reach us, or while searches at a relay fail."""

RETRY_S = (15.0, 600.0)
"""The first and the longest pause between the trials of a relay. The pause doubles."""

NOT_CONNECTED = "iroh cannot connect, so it may be too old, or this network may inspect TLS"


@dataclass(slots=True)
class _Relay:
    check_fault: str | None = None
    """Why the last check has failed."""
    is_set_aside: bool = False
    has_passed_trial: bool = False
    has_failed_search: bool = False
    """Whether our client, asking there for a peer, has lost the relay since the last check."""
    checked_at: float = -math.inf
    retry_at: float = -math.inf
    """The earliest time of the next trial."""
    retry_s: float = 0.0

    @property
    def is_in_doubt(self) -> bool:
        return self.is_set_aside or self.check_fault is not None


class RelayHealth:
    """What is known of the relays. It starts with the `faults` that an earlier process found."""

    def __init__(self, faults: Mapping[str, str]) -> None:
        self.home: str | None = None
        """The home relay, while iroh is connected to it."""
        self.is_unreachable = False
        """Whether the home relay works, but our own endpoint does not answer through it."""
        self._relays = {url: _Relay(fault, is_set_aside=True) for url, fault in faults.items()}
        self._chosen: str | None = None
        self._connect_by = math.inf
        """When iroh must have connected to the relay that it has `_chosen` as its home."""

    @property
    def faults(self) -> dict[str, str]:
        """Why each relay is set aside."""
        return {
            url: relay.check_fault or NOT_CONNECTED
            for url, relay in self._relays.items()
            if relay.is_set_aside
        }

    @property
    def client_faults(self) -> dict[str, str]:
        """Why our own client fails at each relay that works for iroh."""
        return {
            url: relay.check_fault
            for url, relay in self._relays.items()
            if relay.check_fault and relay.has_passed_trial
        }

    @property
    def do_all_fail(self) -> bool:
        return len(self.faults) == len(self._relays)

    def usable(self) -> set[str]:
        """Returns the relays for iroh. If all fail, it gets all, since the fault may be ours."""
        return set(self._relays) if self.do_all_fail else self._relays.keys() - self.faults.keys()

    def due(self, now: float) -> list[str]:
        """Returns the relays to check. Each stays due until its results have been noted."""
        return [url for url in self._relays if self._is_due(url, now)]

    def needs_trial(self, url: str, now: float) -> bool:
        """Returns whether the check that has just ended is to be followed by a trial."""
        relay = self._relays.get(url)
        if relay is None or now < relay.retry_at:
            return False
        return relay.is_in_doubt or (url == self.home and self.is_unreachable)

    def set_relays(self, urls: Sequence[str]) -> None:
        if set(urls) - self._relays.keys():
            self._connect_by = math.inf  # iroh gets the full time for a new relay.
        self._relays = {url: self._relays.get(url, _Relay()) for url in urls}

    def note_home(self, chosen: str | None, is_connected: bool, now: float) -> None:
        """Takes the relay that iroh has chosen, and whether it is connected to it."""
        home = chosen if is_connected else None
        if home != self.home:
            self.is_unreachable = False
            if home and self.do_all_fail:
                self._end_outage()
        self.home = home
        if is_connected or chosen != self._chosen or math.isinf(self._connect_by):
            self._connect_by = now + CONNECT_S
        self._chosen = chosen
        for url, relay in self._relays.items():
            # If iroh has chosen none, then none has answered its pings.
            if chosen in (url, None) and not relay.is_set_aside and now >= self._connect_by:
                self.note_trial(url, False, now)

    def note_failed_search(self, url: str) -> None:
        if url in self._relays:
            self._relays[url].has_failed_search = True

    def note_check(
        self, url: str, fault: str | None, now: float, is_endpoint_silent: bool = False
    ) -> None:
        """Takes the result of a check, whose `fault` is None if the relay works.

        `is_endpoint_silent` says that our own endpoint has not answered a probe through the relay.
        """
        relay = self._relays.get(url)
        if relay is None:
            return
        if relay.check_fault and not fault:
            self._restore(url, now)
        relay.check_fault = fault
        relay.checked_at = now
        relay.has_failed_search = False
        if url == self.home:
            self.is_unreachable = is_endpoint_silent and not relay.is_set_aside
        if not (relay.is_in_doubt or is_endpoint_silent):
            relay.has_passed_trial = False
            relay.retry_at = now
            if url == self.home:  # Only this shows that the relay works for our endpoint.
                relay.retry_s = 0.0

    def note_trial(self, url: str, has_passed: bool, now: float) -> None:
        relay = self._relays.get(url)
        if relay is None:
            return
        if has_passed:
            self._restore(url, now)
        else:
            relay.is_set_aside = True
            if url == self.home:
                self.is_unreachable = False
        first_s, longest_s = RETRY_S
        relay.has_passed_trial = has_passed
        relay.retry_s = min(max(first_s, 2 * relay.retry_s), longest_s)
        relay.retry_at = now + relay.retry_s

    def _restore(self, url: str, now: float) -> None:
        if self.do_all_fail:
            self._end_outage()
        if self._relays[url].is_set_aside and self._chosen in (url, None):
            self._connect_by = now + CONNECT_S
        self._relays[url].is_set_aside = False

    def _end_outage(self) -> None:
        """Shortens all pauses. Our own link was probably down, so every relay may work again."""
        for relay in self._relays.values():
            relay.retry_s = 0.0
            relay.retry_at = min(relay.retry_at, relay.checked_at + RETRY_S[0])

    def _is_due(self, url: str, now: float) -> bool:
        relay = self._relays[url]
        age_s = now - relay.checked_at
        is_newly_failing = relay.has_failed_search and not relay.is_in_doubt
        is_urgent = self.home is None or self.is_unreachable or is_newly_failing
        return (
            math.isinf(age_s)
            or (is_urgent and age_s >= URGENT_CHECK_S)
            or (url == self.home and age_s >= HOME_CHECK_S)
            or (relay.is_in_doubt and now >= relay.retry_at)
        )
