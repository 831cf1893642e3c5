"""Decides when a tunnel tries again: with another dial of a peer, or with a new process.

It has no I/O or clock.
"""

from p2pdiloco.protocol.backoff import Backoff, backoff_s
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.tunnel.messages import Report

ABSENT_PAUSE_S = (1.0, 20.0)
"""The first and the longest pause after a failed dial. The pause doubles.

A failed dial takes 10 s, and a host asks for a bootstrap peer at least every 20 s. A peer that
returns is therefore dialed within 50 s.
"""

RENEWAL_PATIENCE_S = (45.0, 1800.0)
"""The first and the longest time for which a tunnel may reach nobody before it is renewed.

The first leaves time to change relays, and to repeat a check that has failed by chance.
"""

RENEWAL_HEALTHY_S = 300.0
"""The patience is reset once a process has reached peers for this long."""


class AbsentPeers:
    """The peers whose last dial has timed out, by key.

    Every dial passes here on its way to the relays, so heartbeats, redials and the search for a
    bootstrap peer may ask as often as they like.
    """

    def __init__(self) -> None:
        self._pauses = Backoff(*ABSENT_PAUSE_S)

    def __contains__(self, key: str) -> bool:
        return self._pauses.count(PeerId(key)) > 0

    def may_dial(self, key: str, now: float) -> bool:
        return self._pauses.over(PeerId(key), now)

    def note_absent(self, key: str, now: float) -> None:
        self._pauses.begin(PeerId(key), now)

    def note_link(self, key: str) -> None:
        """Ends a peer's pause, whichever side has opened the link."""
        self._pauses.forgive(PeerId(key))


class Renewal:
    """Decides when a tunnel's process is replaced although it still answers.

    iroh can get stuck in ways that it does not report, and a new process has new sockets and
    queues. So the rule does not ask why a tunnel reaches nobody. Often the others are merely off,
    which is why each renewal doubles the wait for the next.
    """

    def __init__(self) -> None:
        self._num_renewals = 0
        self._has_dial_failed = False
        self._failing_since: float | None = None
        self._working_since: float | None = None

    def note_failed_dial(self) -> None:
        self._has_dial_failed = True

    def note_report(self, report: Report, has_relays: bool, now: float) -> None:
        if report.links:
            self._has_dial_failed = False
        lacks_home = has_relays and report.home_relay is None
        reaches_nobody = not report.links and (lacks_home or self._has_dial_failed)
        # A transfer through the home relay can delay or displace our answer to a probe.
        is_home_in_use = any(link.relay == report.home_relay for link in report.links)
        is_failing = reaches_nobody or (report.is_unreachable and not is_home_in_use)
        is_working = bool(report.links) and not is_failing
        self._failing_since = _since(self._failing_since, is_failing, now)
        self._working_since = _since(self._working_since, is_working, now)
        if self._working_since is not None and now >= self._working_since + RENEWAL_HEALTHY_S:
            self._num_renewals = 0

    def take_due(self, now: float) -> bool:
        """Returns whether the process is to be replaced now."""
        patience_s = backoff_s(RENEWAL_PATIENCE_S[0], self._num_renewals + 1, RENEWAL_PATIENCE_S[1])
        if self._failing_since is None or now < self._failing_since + patience_s:
            return False
        self._num_renewals += 1
        self._has_dial_failed = False
        self._failing_since = None
        return True


def _since(before: float | None, holds: bool, now: float) -> float | None:
    """Returns since when a condition has held without a break, or None if it does not hold."""
    if not holds:
        return None
    return now if before is None else before
