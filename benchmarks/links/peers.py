"""Runs the peers of another library: one forked process on each host, all paced by one clock."""

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

import numpy as np
import psutil

from benchmarks.harness.network.lab import Host, interface_bytes
from benchmarks.links.probe import Probe, start_clock
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco_daemon.system.processes.child_command import enter_network

type Train = Callable[[int, Probe], AbstractContextManager[Vector]]
"""Trains the peer of a rank from the probe's start, yields its travel, and stays reachable."""


@dataclass(frozen=True, slots=True)
class Finish:
    probes: Sequence[Probe]
    started: float
    sent_bytes: float
    """By a host's interface since the clock started, on average."""
    cpu_share: float

    @property
    def seconds(self) -> float:
        """Until the bootstrap peer held its final model."""
        return float(self.probes[0].events("done", self.started)[0]["at"])

    def travel(self, rank: int) -> Vector:
        """The peer's final weights less the initial ones, with all fragments in a row."""
        travel: Vector = np.load(self.probes[rank].weights_path("travel"))
        return travel

    def replica_distance(self) -> float:
        """The largest distance from the mean, relative to the distance travelled. It shows whether
        the averages were complete, since hivemind reports success for partial ones too."""
        travels = np.stack([self.travel(rank) for rank in range(len(self.probes))])
        mean = travels.mean(axis=0)
        return float(np.linalg.norm(travels - mean, axis=1).max() / np.linalg.norm(mean))


def run_peers(hosts: Sequence[Host], step_s: float, directory: Path, train: Train) -> Finish:
    probes = [Probe(directory=directory, name=host.name, step_s=step_s) for host in hosts]

    def run(rank: int) -> None:
        with train(rank, probes[rank]) as travel:
            np.save(probes[rank].weights_path("travel"), travel)
            probes[rank].log("done")
            signal.pause()  # the others may still be receiving from it

    with ExitStack() as stack:
        peers = [
            stack.enter_context(forked(h, directory, partial(run, i))) for i, h in enumerate(hosts)
        ]
        _wait_for_all("ready", probes, peers)
        started, before = start_clock(directory), sent_bytes(hosts)
        psutil.cpu_percent()
        _wait_for_all("done", probes, peers)
        cpu_share = round(psutil.cpu_percent() / 100, 2)
        return Finish(probes, started, sent_bytes(hosts) - before, cpu_share)


@contextmanager
def forked(host: Host, directory: Path, function: Callable[[], None]) -> Iterator[BaseProcess]:
    """The process is killed, since hivemind's own shutdown can hang. The lab ends its children."""

    def run() -> None:
        os.setsid()
        enter_network(host.network)
        with _log_path(directory, host.name).open("w") as log:
            os.dup2(log.fileno(), 2)
        function()

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()


def paced_step(learner: InnerLoop, probe: Probe, last_step: int | None) -> None:
    """With a `last_step`, the rates fall towards it as they do in a run of p2pdiloco."""
    learner.steer(decay_at(learner.num_steps, last_step), 1)
    probe.paced(learner.step)


def sent_bytes(hosts: Sequence[Host]) -> float:
    """What a host's interface has sent so far, on average."""
    total = 0
    for host in hosts:
        with host.open_counters() as counters:
            total += interface_bytes(counters)[0]
    return total / len(hosts)


def _wait_for_all(kind: str, probes: Sequence[Probe], peers: Sequence[BaseProcess]) -> None:
    for probe in probes:
        while not probe.events(kind):
            _require_running(probes, peers)
            time.sleep(0.5)


def _require_running(probes: Sequence[Probe], peers: Sequence[BaseProcess]) -> None:
    for probe, peer in zip(probes, peers, strict=True):
        if not peer.is_alive():
            log = _log_path(probe.directory, probe.name).read_text()
            raise RuntimeError(f"{probe.name} has failed:\n{log[-4000:]}")


def _log_path(directory: Path, name: str) -> Path:
    return directory / f"{name}.log"
