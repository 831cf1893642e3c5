"""Extrapolates a node's writes to the disk to a day."""

from collections import deque

from p2pdiloco_daemon.storage.write_budget import DAY_S

SAMPLE_S = 60.0


class WriteRate:
    """The mean over the last day, or over the samples that there are."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, int]](maxlen=int(DAY_S / SAMPLE_S))

    def is_due(self, now: float) -> bool:
        return not self._samples or now >= self._samples[-1][0] + SAMPLE_S

    def add(self, now: float, written_bytes: int | None) -> None:
        if written_bytes is not None:
            self._samples.append((now, written_bytes))

    @property
    def bytes_per_day(self) -> int | None:
        if len(self._samples) < 2:
            return None
        (start, before), (end, after) = self._samples[0], self._samples[-1]
        return round(max(0, after - before) * DAY_S / (end - start))
