"""A node of two sharded ranks trains in one run with a plain node, and survives losing a rank."""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.daemons import LEAVE_S, BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.swarm import all_reached, settle_on_one_lineage

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="several devices need Linux"),
]


def merged_tokens(node: NodeProcess) -> int:
    return node.get()["tokens"]["merged"]


@pytest.mark.exhaustive
def test_a_sharded_node_trains_beside_a_plain_one_and_survives_a_rank(tmp_path: Path) -> None:
    with ExitStack() as stack:
        boot = BootstrapProcess(tmp_path)
        stack.callback(boot.end)
        options = ["--devices", "cpu,cpu", "--shard"]
        group = NodeProcess(tmp_path / "group", boot.invite, options=options)
        stack.callback(group.end)
        # Alone first: on a busy machine the plain node would close every round before it answers.
        wait_until("a contribution of the group", lambda: merged_tokens(group))
        plain = NodeProcess(tmp_path / "plain", boot.invite)
        stack.callback(plain.end)
        wait_until("both train", lambda: group.sees(2) and plain.sees(2))
        assert group.get()["learner"]["device"] == "2 x cpu (FSDP2)"

        learner = wait_until("the learner", group.learner)
        (rank,) = learner.children()
        addresses = {c.laddr.ip for each in (learner, rank) for c in each.net_connections()}
        assert addresses == {"127.0.0.1"}
        rank.kill()
        reason = wait_until("the reason", lambda: group.get()["learner"]["last_error"])
        assert "rank 1 (cpu) was killed" in reason
        wanted = [version + 1 for version in wait_until("versions", plain.versions)]
        wait_until("more merges", lambda: all_reached(plain.versions(), wanted))
        wait_until("a contribution of the plain node", lambda: merged_tokens(plain))
        wait_until("the group is back", lambda: group.get()["learner"]["state"] == "training")
        assert [node.get()["learner"]["restarts"] for node in (group, plain)] == [1, 0]
        settle_on_one_lineage([group, plain])

        wait_until("the next learner", group.learner).kill()  # its rank falls to the daemon
        wait_until("the restart", lambda: group.get()["learner"]["restarts"] == 2)
        children = psutil.Process(group.process.pid).children()
        assert psutil.STATUS_ZOMBIE not in [child.status() for child in children]
        wait_until("a new rank", lambda: (new := group.learner()) and new.children())
        group.children()
        group.process.send_signal(signal.SIGINT)
        assert group.process.wait(LEAVE_S) == 0
        assert group.left_nothing()
