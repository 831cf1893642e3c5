"""Samples what the interface of a lab's host sends, as a person's router would see it."""

import threading
import time
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from benchmarks.harness.network.lab import Host, interface_bytes

SAMPLE_S = 0.05


class Sample(NamedTuple):
    """The counters were read between two times, which a busy machine may put far apart."""

    before: float
    after: float
    sent_bytes: int
    received_bytes: int


@dataclass
class InterfaceWatch:
    """Times are those of `time.monotonic`."""

    samples: list[Sample] = field(default_factory=list)

    def peak_bytes_per_s(self, window_s: float, since: float = 0.0) -> float:
        """Returns the most that was sent within any `window_s`, divided by that time."""
        samples = [each for each in self.samples if each.before >= since]
        ends = [each.after for each in samples]
        most = max(
            samples[bisect_right(ends, first.before + window_s) - 1].sent_bytes - first.sent_bytes
            for first in samples
        )
        return most / window_s


@contextmanager
def watching_interface(host: Host) -> Iterator[InterfaceWatch]:
    """Samples in a thread for as long as the block lasts."""
    watch, stop = InterfaceWatch(), threading.Event()
    with host.open_counters() as counters:

        def sample() -> None:
            before, counts = time.monotonic(), interface_bytes(counters)
            watch.samples.append(Sample(before, time.monotonic(), *counts))

        def keep_sampling() -> None:
            while not stop.wait(SAMPLE_S):
                sample()

        sample()
        thread = threading.Thread(target=keep_sampling, name=f"interface of {host.name}")
        thread.start()
        try:
            yield watch
        finally:
            stop.set()
            thread.join()
            sample()
