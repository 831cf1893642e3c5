"""A swarm of real daemons loses its synchronizers, a learner, its bootstrap peer, and all at once.

The tests share one swarm, which is made whole before each of them.
"""

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from benchmarks.harness.chaos.watch import WAITING_S_MAX, WAITING_SHARE_MAX
from benchmarks.harness.daemons import (
    PATIENCE_S,
    NodeProcess,
    free_port,
    wait_until,
)
from benchmarks.harness.small_run import FIXED_ROUNDS, NUM_FRAGMENTS
from benchmarks.harness.swarm import Swarm, all_reached, settle_on_one_lineage
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.storage.store import Store

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]

NAMES = ("node-0", "node-1", "node-2")
KILLS = 4


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("swarm"), port=free_port()) as swarm:
        yield swarm


@pytest.fixture
def swarm(shared: Swarm) -> Iterator[Swarm]:
    """The bootstrap peer and three nodes that train together, whatever an earlier test ended."""
    if not shared.first.is_alive:
        shared.start_first()
    for name in NAMES:
        if name not in shared.nodes or not shared.nodes[name].is_alive:
            shared.join(name)
    shared.wait_until_together()
    shared.wait_for_merges(1)
    yield shared
    for name in shared.nodes.keys() - NAMES:
        shared.nodes.pop(name).end()
    for node in shared.nodes.values():
        assert "Traceback" not in node.words(), node.name


def name_of(swarm: Swarm, peer: str) -> str | None:
    """Returns the name of the living node with this peer id."""
    statuses = {node.name: node.status() for node in swarm.living()}
    return next((name for name, s in statuses.items() if s and s["peer_id"] == peer), None)


class Watch:
    """Knows since when learners train, and of how much of that they account for: steps, what is
    between them and evaluations. What they lack for a core is part of these, so that nobody waits
    because the machine is busy.
    """

    def __init__(self) -> None:
        self._first: dict[NodeProcess, tuple[float, float]] = {}

    def look(self, nodes: list[NodeProcess]) -> bool:
        """Whether all of them have been seen to train."""
        for node in nodes:
            if node not in self._first and (told := _accounted(node)):
                self._first[node] = told
        return all(node in self._first for node in nodes)

    def waits_at_most(self, node: NodeProcess) -> float:
        """Seconds that may be missing by now."""
        return WAITING_S_MAX + WAITING_SHARE_MAX * (time.monotonic() - self._first[node][0])

    def goes_on(self, node: NodeProcess, waited_s_max: float) -> bool:
        """Having waited no longer, as far as is known: what a page tells may be late."""
        told = _accounted(node)
        if told is None:
            return False
        passed_s, accounted_s = (b - a for a, b in zip(self._first[node], told, strict=True))
        return passed_s - accounted_s <= waited_s_max


def _accounted(node: NodeProcess) -> tuple[float, float] | None:
    """When, and how many seconds its learner accounts for, while it trains."""
    now, status = time.monotonic(), node.status()
    learner = status["learner"] if status else {"state": "unknown"}
    if learner["state"] != "training":
        return None
    return now, sum(float(learner[f"{part}_s"]) for part in ("compute", "stall", "evaluation"))


# -------------------------------------------------------------------- what is refused


def start_refused(swarm: Swarm) -> dict[str, NodeProcess]:
    """Three starts that cannot be, at once, since each first imports for seconds."""
    first = swarm.nodes["node-0"]
    once = swarm.root / "joined-once"
    once.mkdir()
    (once / "join.json").write_bytes((first.directory / "join.json").read_bytes())
    stranger = Identity.generate()
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{stranger.peer_id}"
    invite = make_invite(
        stranger, "0" * 32, (address,), int(time.time()) + 3600, Identity.generate()
    )
    return {
        "directory": NodeProcess(first.directory),
        "port": NodeProcess(swarm.root / "nobody", swarm.first.invite, first.port),
        "invite": NodeProcess(once, invite),
    }


def test_what_cannot_be_is_refused_with_a_sentence_and_harms_nobody(swarm: Swarm) -> None:
    first, refused = swarm.nodes["node-0"], start_refused(swarm)
    for node in refused.values():
        assert node.process.wait(PATIENCE_S) == 2
    assert all("Traceback" not in node.words() for node in refused.values())
    owner = f"in use by another p2pdiloco daemon (process {first.process.pid})"
    assert owner in refused["directory"].words()
    assert f"{first.port}" in refused["port"].words() and "--port" in refused["port"].words()
    ours = first.get()["run"]["membership_id"]
    assert f"belongs to run {ours}, the invite is to run {'0' * 32}" in refused["invite"].words()
    assert "choose another directory with --dir" in refused["invite"].words()
    assert first.sockets()
    swarm.wait_for_merges(1)


# -------------------------------------------------------------------- what is survived


def test_a_killed_learner_is_restarted_and_the_others_never_notice(swarm: Swarm) -> None:
    node = swarm.nodes["node-1"]
    restarts = {name: swarm.nodes[name].get()["learner"]["restarts"] for name in NAMES}
    wait_until("a learner", node.learner).kill()
    restarts[node.name] += 1
    status = node.until("the restart", lambda s: s["learner"]["restarts"] == restarts[node.name])
    assert "SIGKILL" in status["learner"]["last_error"]
    swarm.wait_for_merges(1)
    wait_until("the learner to step again", lambda: node.learner() and node.trains())
    assert {name: swarm.nodes[name].get()["learner"]["restarts"] for name in NAMES} == restarts
    assert node.get()["tokens"]["adds_up"]


@pytest.mark.essential
def test_a_killed_network_process_is_started_again_and_the_learner_trains_on(swarm: Swarm) -> None:
    node = swarm.nodes["node-2"]
    before = node.get()["learner"]
    wait_until("a network process", node.network_process).kill()
    node.until("the network", lambda s: s["network"]["connected"] and s["network"]["restarts"])
    assert "ended with code -9" in node.words()
    swarm.wait_until_together()
    wait_until("a step", lambda: node.get()["learner"]["step"] > before["step"])
    status = node.get()
    assert status["learner"]["restarts"] == before["restarts"]
    merged = status["tokens"]["merged"]
    wait_until("tokens of it to be merged", lambda: node.get()["tokens"]["merged"] > merged)


def test_a_joiner_ends_at_the_head_and_leaves_without_a_trace(swarm: Swarm) -> None:
    joiner, head = swarm.join("joiner"), wait_until("versions", swarm.head)
    wait_until("the joiner at the head", lambda: all_reached(joiner.versions(), head))
    joiner.until("merged tokens", lambda s: s["tokens"]["merged"])
    assert len(joiner.children()) >= 2
    joiner.leave()
    assert joiner.process.returncode == 0
    assert joiner.left_nothing()
    assert not joiner.sockets()
    assert "Traceback" not in joiner.words()
    swarm.wait_for_merges(1)


def kill_bootstrap_peer(swarm: Swarm) -> None:
    """Nodes that restart afterwards must find the others without it."""
    swarm.first.kill()
    wait_until("its network process to end", swarm.first.left_nothing)
    swarm.wait_for_merges(1)


@pytest.mark.exhaustive
def test_the_synchronizer_is_killed_once_a_term(swarm: Swarm) -> None:
    swarm.join("fourth")
    swarm.wait_until_together()
    kill_bootstrap_peer(swarm)
    watch, terms = Watch(), set[int]()

    def next_victim() -> tuple[int, str] | None:
        """A synchronizer of a term in which none was killed, while three train."""
        watch.look(swarm.living())
        training = [node for node in swarm.living() if node.trains()]
        status = training[0].status() if len(training) >= 3 else None
        if not status or status["term"] in terms or not status["synchronizer"]:
            return None
        name = name_of(swarm, status["synchronizer"]["peer"])
        return (status["term"], name) if name else None

    for _ in range(KILLS):
        term, name = wait_until("a synchronizer of a new term", next_victim)
        terms.add(term)
        swarm.nodes[name].kill()
        swarm.rejoin(name)
    assert len(terms) == KILLS
    swarm.wait_until_together()
    swarm.wait_for_merges(2)
    wait_until("all to be seen to train", lambda: watch.look(swarm.living()))
    for node in swarm.living():
        most_s = watch.waits_at_most(node)
        goes_on = partial(watch.goes_on, node, most_s)
        wait_until(f"{node.name} not to wait {most_s:.0f} s", goes_on)
    agree_and_leave(swarm)


def test_all_are_killed_go_on_from_the_newest_anchors_and_agree_to_the_last_bit(
    swarm: Swarm,
) -> None:
    kill_all_and_go_on(swarm)
    agree_and_leave(swarm)


@pytest.mark.exhaustive
def test_so_does_a_swarm_with_fixed_rounds(tmp_path: Path) -> None:
    with Swarm(tmp_path, FIXED_ROUNDS) as swarm:
        for name in NAMES:
            swarm.join(name)
        swarm.wait_until_together()
        swarm.wait_for_merges(1)
        kill_all_and_go_on(swarm)
        agree_and_leave(swarm)


def kill_all_and_go_on(swarm: Swarm) -> None:
    """Two nodes go on from their disks without the bootstrap peer, and the third follows later."""
    kill_bootstrap_peer(swarm)
    killed = swarm.living()
    for node in killed:
        node.kill()
    for node in killed:
        wait_until("learner and network process to end", node.left_nothing)
    names = ["node-0", "node-2"]
    on_disk = [_versions_on_disk(swarm.nodes[name].directory) for name in names]
    newest = [max(each) for each in zip(*on_disk, strict=True)]
    assert min(newest) > 0
    for name in names:
        swarm.rejoin(name)
    for node, held in zip(swarm.living(), on_disk, strict=True):
        first = wait_until("versions", node.versions)
        assert all(a >= b for a, b in zip(first, held, strict=True)), (first, held)
    beyond = [version + 1 for version in newest]
    wait_until("training beyond the newest anchors", lambda: all_reached(swarm.head(), beyond))
    swarm.wait_until_together()
    swarm.rejoin("node-1")
    swarm.wait_until_together()


def _versions_on_disk(directory: Path) -> list[int]:
    store = Store(directory, NUM_FRAGMENTS, read_only=True)
    stored = [store.load(p) for p in range(NUM_FRAGMENTS)]
    return [s.state.version + len(s.merges) if s else -1 for s in stored]


def agree_and_leave(swarm: Swarm) -> None:
    nodes = swarm.living()
    for node in nodes:  # one that has just come back may have been in no merge yet
        node.until("merged tokens", lambda s: s["tokens"]["merged"])
    settle_on_one_lineage(nodes)
    for node in nodes:
        status = node.get()
        assert status["tokens"]["adds_up"] and status["tokens"]["merged"] > 0
    swarm.leave()
    for node in nodes:
        assert node.process.returncode == 0
        assert node.left_nothing() and not node.sockets()
        assert "Traceback" not in node.words(), node.name
