"""The events of a real daemon, fed to a new core, give the same actions."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S
from benchmarks.harness.launchers import Executed
from benchmarks.harness.replayed_peer import SUFFIX
from benchmarks.harness.swarm import Swarm
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

REPLAYED = Executed((sys.executable, "-m", "benchmarks.harness.replayed_peer"))


def test_the_events_of_a_whole_run_replay_its_members_and_its_bootstrap_peer(
    tmp_path: Path,
) -> None:
    with Swarm(tmp_path, launcher=REPLAYED) as swarm:
        members = [swarm.join(name, invite=swarm.first.invite_for(name)) for name in ("a", "b")]
        swarm.wait_until_together()
        swarm.wait_for_merges(3)
        assert main(["finish", "--dir", str(swarm.first.directory)]) == 0
        swarm.first.until("the end", lambda status: status["state"] == "finished")
        for member in members:
            assert member.process.wait(PATIENCE_S) == 0
        swarm.first.leave()
    seen: set[str] = set()
    for peer in (swarm.first, *members):
        outcome = json.loads(peer.directory.with_suffix(SUFFIX).read_text())
        assert outcome["difference"] is None, peer.name
        assert outcome["saves_the_same"], peer.name
        seen.update(outcome["events"])
    assert seen >= {"RoundMerged", "StateReached", "OrdersFound"}
    assert seen >= {"ClockRead", "UplinkMeasured", "RoundTripsMeasured"}
