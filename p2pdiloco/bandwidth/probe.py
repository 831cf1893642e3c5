"""Times one probe of the uplink: a series of growing uploads, of which the last gives the rate.

    empty  empty  empty  4 KiB  8 KiB  ...  the first that takes long enough  [once more]
    |-- round trip ---|  |--- warm-up ---|  |--- rate = bytes / (time - round trip) ----|

Starting small keeps the queue short on a link that has just become slower. The warm-up also opens
TCP's window, and uses up the burst that a traffic shaper, such as a provider's, lets through faster
than the link's lasting rate.

A probe uses one TCP connection to a peer, so on a fast, lossy path or through a slow relay it can
report a fraction of the link's rate.

The caller owns the clock and the sockets. Rates are in bytes per second.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import ceil

CAPACITY_MAX = 16e6
"""Faster links are reported as this rate. Short uploads cannot show more, and elections ignore it.
"""
UPLOADS_KIB = (0, 0, 0, 4, 8, 8, 16, 16, 32, 64, 128, 256, 448, 1024, 2048)
"""The sizes of a probe's uploads. The empty ones time the round trip, and may open a connection.

4 KiB take 0.27 s at 120 kbit/s, and the last 0.17 s at 100 Mbit/s. They grow slowly at first, so
that the upload which outlasts a shaper's burst does not time out on a very slow link. Their sum is
less than twice the last, which is what a receiver allows for one probe.
"""
UPLOAD_BYTES_MAX = UPLOADS_KIB[-1] << 10
WIDTH_MAX = 16
"""The most peers in one probe. Downlinks of 8 Mbit/s then add up to `CAPACITY_MAX`."""

ROUND_TRIP_MAX_S = 0.7
"""The longest round trip that is subtracted, or a peer that answers late would fake a fast link."""
LONG_ENOUGH_S = 0.25
"""An upload of this duration stands out from jitter. A long path needs more."""
LONG_ENOUGH_MAX_S = 0.65
"""The most that any path needs. An upload twice as long still endangers no heartbeat."""
OTHERS_MAX = 0.2
"""The node's other writes count for at most this share of an upload, as not all are ahead of it."""

BURST_RATIO = 1.25
"""If the upload before was this much faster, a shaper's burst may have reached into the next."""
BURST_BYTES_MAX = 256 << 10
"""The rest of a burst hardly affects a larger upload than this."""


@dataclass(slots=True)
class Probe:
    """One probe. Its caller uploads `next_bytes` and reports the outcome, until that is None."""

    peer: str
    receivers: list[str] = field(default_factory=list)
    """The peers that share each upload: `peer`, and further ones if this node is a relay.

    A probe to one peer cannot show more than that peer's downlink, and a relay serves many.
    """
    round_trip_s: float = ROUND_TRIP_MAX_S
    """The shortest known round trip. The caller may know one, as all pings may be queued."""
    next_bytes: int | None = field(init=False)
    sent_bytes: int = 0
    rate: float | None = None
    """The result, unless the probe has failed."""
    _sizes: Iterator[int] = field(default_factory=lambda: (kib << 10 for kib in UPLOADS_KIB))
    _round_trips_s: dict[str, float] = field(default_factory=dict)
    """The shortest round trip to each of the receivers."""
    _queued_bytes: float = 0.0
    """The node's other writes during the last upload, which are ahead of the next one."""
    _last_rate: float = 0.0
    _is_repeat: bool = False

    def __post_init__(self) -> None:
        self.next_bytes = next(self._sizes)

    def answered(self, took_s: float, other_bytes: float = 0.0) -> None:
        """Records that the upload took `took_s`, in which the node also wrote `other_bytes`."""
        size = self.next_bytes
        assert size is not None
        sending_s = took_s - self.round_trip_s
        carried_bytes = size + min(self._queued_bytes, OTHERS_MAX * size)
        self.sent_bytes += size
        self.round_trip_s = min(self.round_trip_s, took_s)
        self._queued_bytes = other_bytes
        if size:
            self._choose_next(size, _rate_of(carried_bytes, sending_s), sending_s)
        else:
            self.next_bytes = next(self._sizes)

    def answered_by(self, took_s: Mapping[str, float], other_bytes: float = 0.0) -> None:
        """Records how long each receiver took for its equal piece. The others are dropped."""
        num_pieces = len(self.receivers)
        self.receivers = list(took_s)
        for peer, seconds in took_s.items():
            known_s = self._round_trips_s.get(peer, ROUND_TRIP_MAX_S)
            self._round_trips_s[peer] = min(known_s, seconds)
        if not took_s:
            self.failed()
        elif num_pieces == 1 or not self.next_bytes:
            self.answered(min(took_s.values()), other_bytes)
        else:
            pieces_s = [seconds - self._round_trips_s[peer] for peer, seconds in took_s.items()]
            self.answered(self.round_trip_s + _time_for_all(pieces_s, num_pieces), other_bytes)

    def failed(self) -> None:
        """Ends the probe after a refused or timed-out upload, which says nothing about our link."""
        self.sent_bytes += self.next_bytes or 0
        self.next_bytes = None

    def _choose_next(self, size: int, rate: float, sending_s: float) -> None:
        """Goes on to a larger upload, repeats one that a burst may have sped up, or ends."""
        # On a long path, slow start or lost packets alone cost several round trips.
        long_enough_s = min(LONG_ENOUGH_S + 5 * self.round_trip_s, LONG_ENOUGH_MAX_S)
        # A repeat that is far quicker shows that the upload before it had only stalled.
        is_too_short = sending_s < (long_enough_s / 2 if self._is_repeat else long_enough_s)
        # The largest upload is skipped if the one before it already shows the highest rate.
        largest = UPLOAD_BYTES_MAX // 2 if rate == CAPACITY_MAX else UPLOAD_BYTES_MAX
        had_burst = self._last_rate > BURST_RATIO * rate and size <= BURST_BYTES_MAX
        self._last_rate = rate
        if is_too_short and size < largest:
            self._is_repeat = False
            self.next_bytes = next(self._sizes)
        elif had_burst and not self._is_repeat:
            self._is_repeat = True
            self.next_bytes = min(size, ceil(2 * long_enough_s * rate))
        else:
            self.rate = rate
            self.next_bytes = None


def _rate_of(num_bytes: float, seconds: float) -> float:
    return min(num_bytes / seconds, CAPACITY_MAX) if seconds > 0 else CAPACITY_MAX


def _time_for_all(pieces_s: list[float], num_pieces: int) -> float:
    """Returns the time that the link needs for all pieces, from the times of those that arrived.

    When the k-th receiver was done, the link had carried k pieces. The k that gives the highest
    rate counts, so that a slow peer hides nothing. The first half is left out, because a shaper's
    burst may have carried it.
    """
    times_s = [seconds * num_pieces / k for k, seconds in enumerate(sorted(pieces_s), 1)]
    return min(times_s[(len(times_s) - 1) // 2 :])
