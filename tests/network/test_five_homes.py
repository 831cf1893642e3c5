"""An owner and four members, all behind NATs, as real daemons with the default settings."""

import json
import subprocess
from pathlib import Path

import pytest
from required_lab import required_lab

from benchmarks.harness.daemons import BootstrapProcess, RelayProcess, wait_until
from benchmarks.harness.network.homes_swarm import PACED, PORT, SPEC, Homes, Layout, running_homes
from benchmarks.harness.swarm import Swarm, has_two_relays, settle_on_one_lineage
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]


def members_of(first: BootstrapProcess) -> list[JsonObject]:
    command = cli_command("members", "--dir", str(first.directory), "--json")
    return list(json.loads(subprocess.check_output(command))["members"])


def test_with_one_relay_the_run_goes_on_without_its_owner(tmp_path: Path) -> None:
    with required_lab(), running_homes(Layout(), tmp_path) as homes:
        first = homes.swarm.first
        assert "who can use it: anybody, through the relay" in first.words()
        homes.swarm.wait_until_together()
        relays = [each for each in members_of(first) if each["is_relay"]]
        assert [each["state"] for each in relays] == ["relaying"]
        first.leave()
        assert "depend" not in first.words()
        homes.wait_for_merges_of_all()
        settle_on_one_lineage(homes.nodes)
        assert homes.relay
        relay = homes.relay
        wait_until("its count", lambda: "depending on this relay: 4" in relay.words())
        relay.leave()
        assert "cut off until this relay is back" in relay.words()


def test_an_owner_at_home_is_told_the_ways_out_and_gets_a_new_invite(tmp_path: Path) -> None:
    with required_lab() as lab:
        owner = lab.behind_nat("owner")
        with Swarm(tmp_path, SPEC, machine=owner, port=PORT, launcher=PACED) as swarm:
            first = swarm.first
            assert "192.168.1.2 on eth0" in first.line_starting("who can use it: only machines")
            assert all(way in first.words() for way in ("VPN", "--announce", "--relay"))
            [address] = lab.private_network([owner])
            wait_until("a new invite", lambda: f"{address} on vpn0" in first.words())
            assert len({line for line in first.words().split() if line.startswith(PREFIX)}) == 2


def test_a_bootstrap_peer_warns_of_its_dependents_until_a_relay_joins(tmp_path: Path) -> None:
    with required_lab() as lab:
        rented = lab.public("relay")
        with Swarm(tmp_path, SPEC, machine=lab.public("owner"), port=PORT, launcher=PACED) as swarm:
            homes = Homes(lab, swarm, None, ())
            for name in ("ann", "bob"):
                swarm.join(name, machine=lab.behind_nat(name))
            swarm.first.until("dependents", lambda s: s["network"]["num_dependents"] == 2)
            swarm.first.until("the page's top", lambda s: "2 members depend" in str(s["findings"]))
            swarm.first.leave()
            assert "2 members depend on this peer" in swarm.first.words()
            relay = RelayProcess(tmp_path / "relay", rented, swarm.start_first().invite)
            try:
                for node in homes.nodes:
                    node.until("both relays", has_two_relays)
                swarm.first.kill()
                homes.wait_for_merges_of_all()
                settle_on_one_lineage(homes.nodes)
            finally:
                relay.end()
