"""The doctor tells how others reach a machine, and what its link carries."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from required_lab import required_lab

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess
from benchmarks.harness.network.lab import Host, Rate
from benchmarks.harness.network.stand_in_relay import running_stand_in
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.exhaustive, pytest.mark.loopback, pytest.mark.slow]

UP_MBIT = 4

DROPPED_DOCTOR = """
import asyncio
import sys

from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.doctor import visit

dial_by_tunnel = visit._dial_by_tunnel

async def dial_and_wait(tunnel, control, peers):
    attempts = await dial_by_tunnel(tunnel, control, peers)
    while await control.connections():
        await asyncio.sleep(0.2)
    return attempts

visit._dial_by_tunnel = dial_and_wait
sys.exit(main(sys.argv[1:]))
"""
"""A doctor whose dials last until the peer has dropped it, as they may if other peers are off."""


def doctor(host: Host, invite: str, home: Path, program: Sequence[str] = ()) -> dict[str, str]:
    command = [*(program or cli_command()), "doctor", invite, "--json"]
    done = subprocess.run(
        [*host.prefix, *command],
        env=os.environ | {"HOME": str(home), "XDG_DATA_HOME": ""},
        capture_output=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done
    return {each["check"]: each["text"] for each in json.loads(done.stdout)["findings"]}


def test_a_public_machine_is_dialed_and_one_behind_a_nat_is_relayed(tmp_path: Path) -> None:
    with required_lab() as lab:
        town, home = lab.public("town"), lab.behind_nat("home", Rate(up=UP_MBIT, down=50))
        boot = BootstrapProcess(tmp_path, lab.public("first"))
        try:
            in_town, at_home = (doctor(host, boot.invite, tmp_path) for host in (town, home))
        finally:
            boot.end()
    assert in_town["reach"].startswith("directly")
    assert at_home["reach"] == "by relay; the peer cannot dial this machine"
    assert UP_MBIT / 4 < float(at_home["upload"].split()[0]) < 2 * UP_MBIT


def test_a_peer_that_has_dropped_the_doctor_is_dialed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with required_lab() as lab, running_stand_in(lab.public("relay")) as relays:
        monkeypatch.setenv(RELAYS_VARIABLE, ",".join(relays.urls))
        boot = BootstrapProcess(tmp_path, lab.behind_nat("owner"))
        try:
            program = [sys.executable, "-c", DROPPED_DOCTOR]
            found = doctor(lab.behind_nat("home"), boot.invite, tmp_path, program)
        finally:
            boot.end()
    assert found["bootstrap peer"].startswith("answers and admits this machine")
