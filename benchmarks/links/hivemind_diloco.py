"""The baseline: blocking DiLoCo (arXiv 2311.08105) on hivemind's averager.

After H inner steps the peers average their outer gradients and take a Nesterov step.
As in OpenDiLoCo, they look for their group during the last inner steps. Unlike there, they send
neither weights nor progress reports, and a full group starts at once, which favours the baseline.
"""

import math
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

from p2pdiloco import _torchscript  # noqa: F401 (before any import of hivemind)

# isort: split
import numpy as np
import torch
from hivemind.averaging import DecentralizedAverager
from hivemind.averaging.partition import DEFAULT_PART_SIZE_BYTES
from hivemind.compression import BlockwiseQuantization, CompressionInfo, Float16Compression
from hivemind.dht import DHT
from hivemind.p2p import P2P

from benchmarks.harness.network.lab import Host
from benchmarks.links.peers import Finish, paced_step, run_peers
from benchmarks.links.probe import Probe, publish, wait_for
from benchmarks.links.training import Workload, weights_of
from p2pdiloco.optim.merge import Vector

CODECS = {8: BlockwiseQuantization(), 16: Float16Compression()}
"""The blockwise codec has a third of the error of the uniform one."""
MATCHMAKING_S = 5.0
TIMEOUT_S = 180.0
"""hivemind's usual limits are too short for 10 M parameters at 5 Mbit/s."""


@dataclass(frozen=True, slots=True)
class Schedule:
    step_s: float
    inner_steps: int
    outer_steps: int
    outer_rate: float = 0.7
    outer_momentum: float = 0.9
    decays: bool = False
    """Whether the inner rates fall towards the last step."""
    bits: Literal[8, 16] = 16
    """For each value that is sent."""


def run_on_hivemind(
    workload: Workload, hosts: Sequence[Host], schedule: Schedule, directory: Path
) -> Finish:
    codec, sample = CODECS[schedule.bits], torch.ones(4)
    try:  # this also makes the codec's slow imports before the clock starts
        codec.extract(codec.compress(sample, CompressionInfo.from_tensor(sample)))
    except TypeError as error:
        raise RuntimeError(
            f"hivemind's codec fails with numpy {np.__version__}, and its averager would still "
            "report success; install 'numpy<2.4'"
        ) from error
    return run_peers(hosts, schedule.step_s, directory, partial(_train, workload, hosts, schedule))


class _Peer:
    def __init__(
        self, workload: Workload, dht: DHT, num_peers: int, schedule: Schedule, probe: Probe
    ) -> None:
        self._schedule = schedule
        self._probe = probe
        self._learner = workload.learner(probe.name)
        self._anchors = [torch.from_numpy(values) for values in weights_of(self._learner)]
        self._outer = torch.optim.SGD(
            self._anchors, schedule.outer_rate, schedule.outer_momentum, nesterov=True
        )
        # A part is averaged by one peer, so a small model in one part would use one uplink.
        share_bytes = math.ceil(sum(map(len, self._anchors)) / num_peers) * schedule.bits // 8
        self._averager = DecentralizedAverager(
            [torch.zeros_like(anchor) for anchor in self._anchors],
            dht,
            start=True,
            prefix="outer",
            compression=CODECS[schedule.bits],
            part_size_bytes=min(share_bytes, DEFAULT_PART_SIZE_BYTES),
            target_group_size=num_peers,
            min_group_size=num_peers,
            min_matchmaking_time=MATCHMAKING_S,
            next_chunk_timeout=TIMEOUT_S / 3,
            allreduce_timeout=TIMEOUT_S,
            allow_state_sharing=False,
        )

    def run(self) -> Vector:
        initial = torch.cat(self._anchors)
        self._probe.wait_for_start()
        for _ in range(self._schedule.outer_steps):
            self._round(self._schedule.inner_steps)
            self._probe.log("outer")
        return (torch.cat(self._anchors) - initial).numpy()

    def _round(self, inner_steps: int) -> None:
        last_steps = min(inner_steps, round(MATCHMAKING_S / self._probe.step_s))
        self._take_steps(inner_steps - last_steps)
        averaging = self._averager.step(wait=False, require_trigger=True, timeout=TIMEOUT_S)
        self._take_steps(last_steps)
        with self._averager.get_tensors() as gradients:
            for p, local in enumerate(weights_of(self._learner)):
                torch.sub(self._anchors[p], torch.from_numpy(local), out=gradients[p])
        averaging.allow_allreduce()
        averaging.result(TIMEOUT_S)
        with self._averager.get_tensors() as gradients:
            for anchor, gradient in zip(self._anchors, gradients, strict=True):
                anchor.grad = gradient.clone()
        self._outer.step()
        for p, anchor in enumerate(self._anchors):
            self._learner.overwrite_fragment(p, anchor.numpy())

    def _take_steps(self, num_steps: int) -> None:
        last_step = self._schedule.inner_steps * self._schedule.outer_steps
        for _ in range(num_steps):
            paced_step(self._learner, self._probe, last_step if self._schedule.decays else None)


@contextmanager
def _train(
    workload: Workload, hosts: Sequence[Host], schedule: Schedule, rank: int, probe: Probe
) -> Iterator[Vector]:
    # With these settings a killed peer leaves no shared memory and no sockets behind.
    torch.multiprocessing.set_sharing_strategy("file_descriptor")  # type: ignore[no-untyped-call]
    P2P._UNIX_SOCKET_PREFIX = f"/unix{probe.directory}/"
    tempfile.tempdir = str(probe.directory)
    address_file = probe.directory / "address"
    dht = DHT(
        [wait_for(address_file)] if rank else [],
        host_maddrs=[f"/ip4/{hosts[rank].address}/tcp/0"],
        start=True,
    )
    if rank == 0:
        publish(address_file, str(dht.get_visible_maddrs()[0]))
    peer = _Peer(workload, dht, len(hosts), schedule, probe)
    yield peer.run()
