"""Decides which relays a tunnel uses, and when each is checked. It has no I/O or clock.

iroh takes the relay with the quickest ping as its *home*, where peers find it, even if that relay
does nothing else. A relay is therefore set aside if it fails a check, or if iroh cannot connect to
it. It is used again once it passes a check.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

CONNECT_S = 10.0
"""The home relay is set aside if iroh has no connection to it for this long."""

HOME_CHECK_S = 60.0
"""The interval between checks of the home relay. Nobody waits for us at the others."""

URGENT_CHECK_S = 30.0
"""The longest interval between checks of every relay while peers cannot reach us."""

RETRY_S = (15.0, 600.0)
"""The first and the longest pause before a failed relay is checked again. The pause doubles."""

NOT_CONNECTED = "iroh cannot connect, so it may be too old, or this network may inspect TLS"


@dataclass(slots=True)
class _Relay:
    fault: str | None = None
    checked_at: float = -math.inf
    retry_s: float = 0.0


class RelayHealth:
    """What is known of the relays. It starts with the `faults` that an earlier process found."""

    def __init__(self, faults: Mapping[str, str]) -> None:
        self.home: str | None = None
        """The home relay, while iroh is connected to it."""
        self.is_unreachable = False
        """Whether the home relay works, but our own endpoint does not answer through it."""
        self._relays = {url: _Relay(fault) for url, fault in faults.items()}
        self._chosen: str | None = None
        self._connect_by = math.inf

    @property
    def faults(self) -> dict[str, str]:
        """Why each relay is set aside."""
        return {url: relay.fault for url, relay in self._relays.items() if relay.fault}

    @property
    def do_all_fail(self) -> bool:
        return len(self.faults) == len(self._relays)

    def usable(self) -> set[str]:
        """Returns the relays for iroh. If all fail, it gets all, since the fault may be ours."""
        return set(self._relays) if self.do_all_fail else self._relays.keys() - self.faults.keys()

    def set_relays(self, urls: Sequence[str]) -> None:
        if set(urls) - self._relays.keys():
            self._connect_by = math.inf  # iroh gets the full time for a new relay.
        self._relays = {url: self._relays.get(url, _Relay()) for url in urls}

    def note_home(self, chosen: str | None, is_connected: bool, now: float) -> None:
        """Takes the relay that iroh has chosen, and whether it is connected to it."""
        home = chosen if is_connected else None
        if home != self.home:
            self.is_unreachable = False
        self.home = home
        if is_connected or chosen != self._chosen or math.isinf(self._connect_by):
            self._connect_by = now + CONNECT_S
        self._chosen = chosen
        for url, relay in self._relays.items():
            # If iroh has chosen none, then none has answered its pings.
            if chosen in (url, None) and not relay.fault and now >= self._connect_by:
                self._set_aside(relay, NOT_CONNECTED, now)

    def take_due(self, now: float) -> list[str]:
        """Returns the relays to check now. `note_passed` or `note_failed` takes each result."""
        due = [url for url in self._relays if self._is_due(url, now)]
        for url in due:
            self._relays[url].checked_at = now
        return due

    def note_failed(self, url: str, fault: str, now: float) -> None:
        if url in self._relays:
            self._set_aside(self._relays[url], fault, now)

    def note_passed(self, url: str, now: float, is_endpoint_silent: bool = False) -> None:
        relay = self._relays.get(url)
        if relay is None:
            return
        if self.do_all_fail:  # Our own link was probably down, so the others may work too.
            for each in self._relays.values():
                each.retry_s = RETRY_S[0]
        if relay.fault and self._chosen in (url, None):
            self._connect_by = now + CONNECT_S
        relay.fault = None
        if url == self.home:  # Only this shows that the relay works for iroh as well.
            relay.retry_s = 0.0
            self.is_unreachable = is_endpoint_silent

    def _set_aside(self, relay: _Relay, fault: str, now: float) -> None:
        first_s, longest_s = RETRY_S
        relay.fault = fault
        relay.checked_at = now
        relay.retry_s = min(max(first_s, 2 * relay.retry_s), longest_s)
        if self.home in self.faults:
            self.is_unreachable = False

    def _is_due(self, url: str, now: float) -> bool:
        relay = self._relays[url]
        age_s = now - relay.checked_at
        is_urgent = self.home is None or self.is_unreachable
        return (
            math.isinf(age_s)
            or (is_urgent and age_s >= URGENT_CHECK_S)
            or (url == self.home and age_s >= HOME_CHECK_S)
            or (relay.fault is not None and age_s >= max(relay.retry_s, RETRY_S[0]))
        )
