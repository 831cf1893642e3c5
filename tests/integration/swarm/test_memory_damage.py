"""A bit of a running daemon's memory is flipped: the daemon stands still, somebody writes to
`/proc/PID/mem`, and it goes on. The synchronizer is the first to whom it happens.
"""

import os
import random
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.small_run import SPECS
from benchmarks.harness.swarm import Swarm, settle_on_one_lineage
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.replica import replica_of
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.store import Store

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        not os.access("/proc/self/mem", os.W_OK), reason="needs a /proc/PID/mem that can be written"
    ),
]

NUM_NODES = 3
NEEDLE_BYTES = 256
FLIPS_MAX = 40


@pytest.fixture(params=["default", "fixed"])
def swarm(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path, SPECS[request.param]) as running:
        for number in range(NUM_NODES):
            running.join(f"node-{number}")
        running.wait_until_together()
        running.wait_for_merges(2)
        yield running


def synchronizer(swarm: Swarm) -> NodeProcess | None:
    """Returns the synchronizer of the next round of fragment 0."""
    for node in swarm.living():
        status = node.status()
        if status and status["synchronizer"] and status["synchronizer"]["is_self"]:
            return node
    return None


def newest_on_disk(directory: Path, fragment: int) -> FragmentState:
    signed = open_directory(directory, None).spec()
    assert signed
    fragments = fragments_of(signed.spec)
    replica = replica_of(signed.spec, fragments)
    stored = Store(directory, len(fragments), read_only=True).load(fragment)
    assert stored
    replica.put(stored.state)
    for merge in stored.merges:
        replica.put(replica.apply(fragment, merge.version, merge.payload))
    state = replica.state(fragment)
    assert state
    return state


def flip_a_bit(node: NodeProcess, fragment: int, which: str) -> tuple[int, int]:
    """In the anchor or momentum of the newest state, wherever it lies in the daemon's own memory;
    returns the version, and in how many places.
    """
    pid = node.process.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        state = newest_on_disk(node.directory, fragment)
        values = getattr(state, which)
        middle = values.nbytes // 2
        needle = values.tobytes()[middle : middle + NEEDLE_BYTES]
        places = [_flip_in(pid, start, stop, needle) for start, stop in _own_memory(pid)]
        return state.version, sum(places)
    finally:
        os.kill(pid, signal.SIGCONT)


def _own_memory(pid: int) -> list[tuple[int, int]]:
    """Private memory that can be written: not what is shared with the learner."""
    regions = []
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        addresses, permissions, *_ = line.split()
        if permissions == "rw-p":
            start, stop = (int(address, 16) for address in addresses.split("-"))
            regions.append((start, stop))
    return regions


def _flip_in(pid: int, start: int, stop: int, needle: bytes) -> int:
    with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
        try:
            memory.seek(start)
            content = memory.read(stop - start)
        except OSError:  # a guard page, or one of the kernel's
            return 0
        found, place = 0, content.find(needle)
        while place >= 0:
            memory.seek(start + place)
            memory.write(bytes([content[place] ^ 0x10]))
            found, place = found + 1, content.find(needle, place + 1)
        return found


def damage(node: NodeProcess, fragment: int, which: str) -> JsonObject:
    """Until a flip meets the state that is in use, since what is on disk may be one merge behind;
    returns what the page says of the fragment then.
    """
    rng = random.Random(0)
    for _ in range(FLIPS_MAX):
        # Right after a stop the node catches up, and its disk is always behind.
        time.sleep(rng.uniform(0.0, 2.0))
        version, places = flip_a_bit(node, fragment, which)

        def outcome(version: int = version) -> JsonObject | None:
            """The damage was found, or what was hit is in use no more."""
            status = node.status()
            held: JsonObject | None = status and status["fragments"][fragment]
            decided = held and (held["damaged_times"] or held["version"] > version + 1)
            return held if decided else None

        found = wait_until("the damage to be found", outcome)
        if places and found["damaged_times"]:
            return found
    raise AssertionError(f"none of {FLIPS_MAX} flips has met the state in use")


def test_damage_is_told_and_healed_and_nobody_builds_on_it(swarm: Swarm) -> None:
    nodes = swarm.living()
    victim = wait_until("a synchronizer", partial(synchronizer, swarm))
    damage(victim, 0, "anchor")

    def is_mended(status: JsonObject) -> bool:
        fragment = status["fragments"][0]
        return fragment["mended_s_ago"] is not None and fragment["state"] != "diverged"

    events = victim.until("the damage to be mended", is_mended)["events"]
    assert any("was damaged in memory" in event["text"] for event in events)
    assert "was damaged in memory" in victim.words()
    swarm.wait_for_merges(2)

    if swarm.first.spec.rounds.stores_momentum:
        leader = wait_until("a synchronizer", partial(synchronizer, swarm))
        damage(next(node for node in nodes if node is not leader), 1, "momentum")
        swarm.wait_for_merges(2)

    settle_on_one_lineage(nodes)
    for node in nodes:
        status = node.get()
        assert not [reason for reason in status["refusals"] if "diverged" in reason]
        assert status["tokens"]["adds_up"]
        assert node.is_alive and "Traceback" not in node.words()
