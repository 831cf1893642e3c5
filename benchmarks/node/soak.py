"""Looks for leaks and for excess writes, with an adapter of full size and members that come and go.

    python -m benchmarks.node.soak DIR [--minutes 90]
    python -m benchmarks.node.soak_report DIR         the figures so far, while it runs

A bootstrap peer and three members have the run and the learners of `benchmarks.node.merges`. Each
is in a home of its own, behind a NAT, so all traffic passes through tunnels. The members already
have the base, and the bootstrap peer evaluates nothing. The bootstrap peer and one member stay
throughout. The other two leave or are killed at seeded times, and return.

A step takes 20 s, as 20,000 tokens do at 1,000 tokens a second. `soak_report` has the criteria.
DIR must be on a disk, and keeps the samples, the logs and the result. It needs root on Linux.
"""

import argparse
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal, NamedTuple
from unittest.mock import patch

import psutil

from benchmarks.harness.daemons import PagedDaemon, words_of
from benchmarks.harness.launchers import Executed
from benchmarks.harness.network.lab import open_lab
from benchmarks.harness.network.stand_in_relay import running_stand_in
from benchmarks.harness.paced_learner import STEP_VARIABLE
from benchmarks.harness.reporting import machine, write
from benchmarks.harness.swarm import Swarm
from benchmarks.network.tunnel_swarm import HOME_LINK
from benchmarks.node.merges import DRAFT, write_inputs
from benchmarks.node.soak_report import (
    SAMPLES_FILE,
    Sample,
    Usage,
    read_samples,
    report,
    summarize,
)
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.system.disk import tree_written_bytes

STAYING = "ann"
RETURNING = ("bob", "cyd")
PORT = 18600
SAMPLE_S = 10.0
PACED = Executed((sys.executable, "-P", "-m", "benchmarks.harness.paced_node"))
CHILDREN = {
    "benchmarks.harness.paced_learner": "learner",
    "p2pdiloco_daemon.training.learner.child.process": "learner",
    "p2pdiloco_bootstrap.tunnel.process": "tunnel",
    "forkserver": "forkserver",
    "p2pd": "p2pd",
}
"""The kinds of a daemon's children, by a word of their command lines."""


class Change(NamedTuple):
    at_s: float
    name: str
    what: Literal["leaves", "is killed", "returns"]


def schedule(seconds: float, num_absences: int, seed: int) -> Iterator[Change]:
    """Yields one absence for each equal part of the time. Every second one begins with a kill."""
    rng = random.Random(seed)
    part_s = seconds / num_absences
    for index in range(num_absences):
        name = rng.choice(RETURNING)
        gone_at = part_s * (index + rng.uniform(0.3, 0.5))
        yield Change(gone_at, name, "is killed" if index % 2 else "leaves")
        yield Change(gone_at + part_s * rng.uniform(0.05, 0.3), name, "returns")


class Soak:
    """Stops and starts the members of a swarm, and samples its processes."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._started = time.monotonic()
        self._absent: set[str] = set()
        self._written_before = Counter[str]()
        """The bytes that each member's ended processes have written."""

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started

    def run(self, seconds: float, changes: deque[Change], samples: Path) -> None:
        """Appends to `samples` as it goes. A daemon that fails does not end the soak."""
        while self.elapsed_s < seconds:
            time.sleep(SAMPLE_S)
            if changes and changes[0].at_s <= self.elapsed_s:
                self._carry_out(changes.popleft())
            with samples.open("a") as file:
                for daemon in (self._swarm.first, *self._swarm.nodes.values()):
                    print(self._sample(daemon).model_dump_json(), file=file)

    def _carry_out(self, change: Change) -> None:
        print(f"{self.elapsed_s / 60:.1f} min: {change.name} {change.what}", flush=True)
        if change.what == "returns":
            self._swarm.rejoin(change.name)
            self._absent.discard(change.name)
            return
        node = self._swarm.nodes[change.name]
        before_exit = _written_bytes(node)
        ours = _own_written_bytes()
        if change.what == "leaves":
            try:
                node.leave()
            except subprocess.TimeoutExpired:
                print(f"{change.name} has not left in time, and is killed", flush=True)
        node.kill()
        # The kernel adds an ended child's count to ours, but not that of its orphans.
        self._written_before[change.name] += max(before_exit, _own_written_bytes() - ours)
        self._absent.add(change.name)

    def _sample(self, daemon: PagedDaemon) -> Sample:
        status = daemon.status() or {}
        by_kind = status["traffic"]["by_kind"] if status else {}
        return Sample(
            at_s=round(self.elapsed_s, 1),
            name=daemon.name,
            stays=daemon.name not in RETURNING,
            has_crashed=not daemon.is_alive and daemon.name not in self._absent,
            state=status.get("state"),
            merges=sum(each["version"] for each in status.get("fragments") or ()),
            written_bytes=self._written_before[daemon.name] + _written_bytes(daemon),
            sent_bytes={kind: each["sent_bytes"] for kind, each in by_kind.items()},
            load=round(os.getloadavg()[0], 1),
            processes=list(usages(daemon)),
        )


@contextmanager
def running_homes(folder: Path, step_s: float) -> Iterator[Swarm]:
    """Starts the swarm. Afterwards only its logs are left in `folder`."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))
        stack.callback(_keep_logs, root, folder)
        write_inputs(root)
        lab = stack.enter_context(open_lab())
        owner, *homes = [lab.behind_nat(name, HOME_LINK) for name in ("owner", STAYING, *RETURNING)]
        relay = stack.enter_context(running_stand_in(lab.public("relay")))
        variables = {RELAYS_VARIABLE: relay.url, STEP_VARIABLE: str(step_s)}
        stack.enter_context(patch.dict(os.environ, variables))
        draft = DRAFT.format(inputs=root, epochs=1000.0)
        swarm = stack.enter_context(Swarm(root, draft, machine=owner, port=PORT, launcher=PACED))
        for home in homes:
            flags = ("--device", "cpu", "--base", str(root / "base"))
            swarm.join(home.name, *flags, invite=swarm.first.invite_for(home.name), machine=home)
        yield swarm


def _keep_logs(root: Path, folder: Path) -> None:
    for log in root.glob("*.log"):
        shutil.copy(log, folder)


def usages(daemon: PagedDaemon) -> Iterator[Usage]:
    pids = [daemon.process.pid] if daemon.is_alive else []
    for pid in pids + [child.pid for child in daemon.orphans()]:
        with suppress(psutil.Error, OSError, KeyError):  # The process has just ended.
            process = psutil.Process(pid)
            status = _numbers_in(Path(f"/proc/{pid}/status"))
            yield Usage(
                kind="daemon" if pid == daemon.process.pid else _kind_of(process),
                pid=pid,
                memory_bytes=1024 * (status["RssAnon"] + status["RssShmem"] + status["VmSwap"]),
                descriptors=process.num_fds(),
                cpu_s=round(sum(process.cpu_times()[:2]), 2),
            )


def _kind_of(child: psutil.Process) -> str:
    words = words_of(child)
    return next((kind for word, kind in CHILDREN.items() if word in words), "other")


def _written_bytes(daemon: PagedDaemon) -> int:
    with suppress(psutil.NoSuchProcess):
        if daemon.is_alive:
            return tree_written_bytes(daemon.process.pid) or 0
    return 0


def _own_written_bytes() -> int:
    counts = _numbers_in(Path("/proc/self/io"))
    return counts["write_bytes"] - counts["cancelled_write_bytes"]


def _numbers_in(path: Path) -> dict[str, int]:
    rows = re.findall(r"^(\w+):\s+(\d+)", path.read_text(), re.MULTILINE)
    return {key: int(number) for key, number in rows}


def main() -> int:
    parser = argparse.ArgumentParser(description="Leaks and writes at a real adapter's size.")
    parser.add_argument("dir", type=Path, help="a new folder on a disk")
    parser.add_argument("--minutes", type=float, default=90.0)
    parser.add_argument("--step-s", type=float, default=20.0, help="the time of a learner's step")
    parser.add_argument("--absences", type=int, default=12, help="how often a member is away")
    parser.add_argument("--seed", type=int, default=0, help="decides who is away, and when")
    options = parser.parse_args()
    options.dir.mkdir(parents=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    seconds = 60 * options.minutes
    changes = deque(schedule(seconds, options.absences, options.seed))
    with running_homes(options.dir.resolve(), options.step_s) as swarm:
        print(f"{time.strftime('%X')}: the members have been started", flush=True)
        with suppress(KeyboardInterrupt):  # The result then says how long it ran.
            Soak(swarm).run(seconds, changes, options.dir / SAMPLES_FILE)
        result = machine() | summarize(read_samples(options.dir))
        settings = {"sync": swarm.first.spec.sync, "options": options}
        write(options.dir / "result", result, report(result), settings)
    return 1 if result["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
