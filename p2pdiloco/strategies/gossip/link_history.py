"""What earlier exchanges with a partner say about a vector that does not arrive.

**When it is lost.** A transfer is lost if it is silent for too long, however long it takes in all.
A partner is also silent while it saves and encodes its vector, so the limit follows the duration of
its last transfer.

**Whether the partner may still mix ours in.** If only member i mixes, the members' sum moves by
w_ij (x_j - x_i). If only j does, it moves by the opposite. The two cancel as long as they are
equally frequent, so we limit the difference between their numbers.
"""

from dataclasses import dataclass

SILENCE_MIN_S = 2.0
"""The shortest silence that counts as a loss. It outlasts a retransmission by TCP, and the pause in
which a sender probes its uplink."""
SILENCE_FACTOR = 2
"""A transfer may be silent for this many times the whole duration of the last one."""
PROBE_INTERVAL = 8
"""In a series of losses, one transfer in this many gets the transport's full timeout. A partner
that has only become slow would otherwise never be heard again."""
IMBALANCE_MAX = 6
"""A partner may mix alone this many times more often than we do. If both directions lose equally
many vectors, the limit voids at most one in 13 of the one-sided exchanges."""
IMBALANCE_DECAY = 0.995
"""The factor on the imbalance after each two-sided exchange. Lost reports make the counts of the
two ends differ, and without a decay both could reach the limit for good."""


@dataclass(slots=True)
class LinkHistory:
    """The history of one fragment's Mix1 with one partner."""

    _asked_at: float = 0.0
    _transfer_s: float = 0.0
    """The duration of the last transfer that has arrived."""
    _num_lost: int = 0
    """The transfers that were lost since then."""
    _imbalance: float = 0.0
    """The exchanges in which only the partner has mixed, less those in which only we have."""

    @property
    def allows_one_sided(self) -> bool:
        """Whether the partner may mix our vector in although we have lost its own."""
        return self._imbalance < IMBALANCE_MAX

    def idle_timeout_s(self, period_s: float) -> float | None:
        """Returns the silence after which the next transfer is lost, or None for the transport's
        own timeout."""
        if (self._num_lost + 1) % PROBE_INTERVAL == 0:
            return None
        return max(SILENCE_MIN_S, period_s, SILENCE_FACTOR * self._transfer_s)

    def asked(self, now: float) -> None:
        self._asked_at = now

    def arrived(self, now: float) -> None:
        self._transfer_s = now - self._asked_at
        self._num_lost = 0

    def lost(self) -> None:
        self._num_lost += 1

    def mixed(self, *, by_us: bool, by_partner: bool) -> None:
        """Records which ends have mixed in a finished round."""
        if by_us and by_partner:
            self._imbalance *= IMBALANCE_DECAY
        elif by_partner:
            self._imbalance += 1
        elif by_us:
            self._imbalance = max(-IMBALANCE_MAX, self._imbalance - 1)
