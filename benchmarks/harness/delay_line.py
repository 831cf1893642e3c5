"""Delays and drops packets for `benchmarks.harness.network.lab`, because many kernels lack netem.

Its standard input is a TUN device, to which it writes back what it reads. Its arguments are
DELAY_S LOSS.
"""

import os
import random
import select
import sys
import time
from collections import deque

PACKET_BYTES_MAX = 1 << 16
PACKETS_MAX = 10_000
"""More are dropped. That many fill 1 Gbit/s for 120 ms."""


def forward(device: int, delay_s: float, loss: float) -> None:
    """Keeps the order of the packets, and drops each independently. It never returns."""
    rng = random.Random(0)
    held = deque[tuple[float, bytes]]()
    while True:
        wait_s = max(0.0, held[0][0] - time.monotonic()) if held else None
        if select.select([device], [], [], wait_s)[0]:
            packet = os.read(device, PACKET_BYTES_MAX)
            if rng.random() >= loss and len(held) < PACKETS_MAX:
                held.append((time.monotonic() + delay_s, packet))
        while held and held[0][0] <= time.monotonic():
            os.write(device, held.popleft()[1])


if __name__ == "__main__":
    forward(sys.stdin.fileno(), float(sys.argv[1]), float(sys.argv[2]))
