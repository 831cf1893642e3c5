"""Exponential backoff, for each peer and for a process that is restarted."""

lazy from p2pdiloco.protocol.ids import PeerId  # A service's supervisor does without pydantic.

PAUSES_MAX = 1024
"""The most peers tracked. Beyond that, the peer whose pause ends first is forgotten."""
FORGIVEN_AFTER_S = 3600.0
"""A peer's failure count is reset this long after its backoff has ended."""
HEALTHY_S = 60.0
"""A process that has run for this long did not crash at its start."""


class Backoff:
    """Tracks a pause for each peer, which starts at `first_s` and doubles up to `longest_s`."""

    def __init__(self, first_s: float, longest_s: float):
        self.first_s = first_s
        self.longest_s = longest_s
        self._pauses: dict[PeerId, tuple[int, float]] = {}
        """For each peer, its number of consecutive pauses and when the last one ends."""

    def __len__(self) -> int:
        return len(self._pauses)

    def begin(self, peer: PeerId, now: float) -> float:
        """Starts a pause and returns its length. A running pause is not extended."""
        count, until = self._pauses.pop(peer, (0, now))
        if until > now:
            self._pauses[peer] = (count, until)
            return until - now
        count = 1 if now > until + FORGIVEN_AFTER_S else count + 1
        pause_s = backoff_s(self.first_s, count, self.longest_s)
        if len(self._pauses) >= PAUSES_MAX:
            del self._pauses[min(self._pauses, key=lambda p: (self._pauses[p][1], p))]
        self._pauses[peer] = (count, now + pause_s)
        return pause_s

    def over(self, peer: PeerId, now: float) -> bool:
        """Returns whether the peer's pause has ended, or it never had one."""
        return self._pauses.get(peer, (0, now))[1] <= now

    def count(self, peer: PeerId) -> int:
        """Returns the number of consecutive pauses."""
        return self._pauses.get(peer, (0, 0.0))[0]

    def forgive(self, peer: PeerId) -> None:
        """Ends the peer's pause, and resets its count of failures."""
        self._pauses.pop(peer, None)


class Restarts:
    """Counts a process's deaths in a row, and doubles the pause before each further restart."""

    def __init__(self, first_s: float, longest_s: float, healthy_s: float = HEALTHY_S) -> None:
        self.num_deaths = 0
        self._first_s = first_s
        self._longest_s = longest_s
        self._healthy_s = healthy_s

    def pause_after(self, lived_s: float) -> float:
        """Notes a death, and returns the pause. A life of `healthy_s` starts the count again."""
        self.num_deaths = 1 if lived_s >= self._healthy_s else self.num_deaths + 1
        return backoff_s(self._first_s, self.num_deaths, self._longest_s)


def backoff_s(first_s: float, failures: int, longest_s: float) -> float:
    """Returns the wait after this many consecutive failures, which must be at least one."""
    return min(first_s * 2.0 ** min(failures - 1, 32), longest_s)
