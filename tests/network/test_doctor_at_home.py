"""The doctor tells how others reach a machine, and what its link carries."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from required_lab import required_lab

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess
from benchmarks.harness.network.lab import Host, Rate
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.exhaustive, pytest.mark.loopback, pytest.mark.slow]

UP_MBIT = 4


def doctor(host: Host, invite: str, home: Path) -> dict[str, str]:
    command = cli_command("doctor", invite, "--json")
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
