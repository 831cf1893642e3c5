"""A real member loses all others. Only its patience is shorter than the shipped one."""

import os
import sys
from pathlib import Path

import pytest

from benchmarks.harness.daemons import NodeProcess, free_port, wait_until
from benchmarks.harness.launchers import Executed
from benchmarks.harness.swarm import Swarm
from p2pdiloco_bootstrap.libp2p.interfaces import local_interfaces
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

_SCRIPT = """
import sys
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.training import isolation
isolation.NOTICE_S, isolation.PATIENCE_S = 2.0, 10.0
sys.exit(main(sys.argv[5:]))
"""
IMPATIENT = Executed((sys.executable, "-c", _SCRIPT))


def waits(status: JsonObject) -> bool:
    return status["findings"][0]["cause"] == "cut_off" and status["learner"]["state"] == "paused"


def steps_on(node: NodeProcess) -> JsonObject:
    before = node.until("a step", lambda s: s["learner"]["state"] == "training")["learner"]["step"]
    return node.until("more steps", lambda s: s["learner"]["step"] > before + 20)


def test_a_member_waits_for_the_others_and_goes_on_with_them_or_when_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("systemd-inhibit", "caffeinate"):
        (tmp_path / name).write_text("#!/bin/sh\nexec cat\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with Swarm(tmp_path, port=free_port()) as swarm:
        node, partner = swarm.join("node", launcher=IMPATIENT), swarm.join("partner")
        swarm.wait_until_together()
        saved = node.directory / "partners.json"
        peer_id = partner.get()["peer_id"]
        wait_until("a saved partner", lambda: saved.exists() and peer_id in saved.read_text())
        assert "is kept awake" in node.words()

        swarm.first.end()
        partner.end()
        node.until("the wait", waits)
        node.until("a still learner", lambda s: s["learner"]["step_s"] is None)
        assert main(["status", "--dir", str(node.directory)]) == 0
        for said in (capsys.readouterr().out, node.words()):
            assert "has lost all others" in said and "p2pdiloco resume" in said
            assert ("Ask the owner" if local_interfaces() else "has no network") in said
        assert "training stops in 1 minute" in node.words()

        swarm.start_first()
        partner = swarm.rejoin("partner")
        swarm.wait_until_together()
        merged = steps_on(node)["tokens"]["merged"]
        node.until("a merge", lambda s: s["tokens"]["merged"] > merged)

        node.leave()
        assert node.left_nothing()
        swarm.first.end()
        partner.end()
        node = swarm.join("node", launcher=IMPATIENT)
        node.until("the wait after a restart", waits)
        assert main(["resume", "--dir", str(node.directory)]) == 0
        assert steps_on(node)["findings"][0]["cause"] == "isolated"
        wait_until("no saved partner", lambda: peer_id not in saved.read_text())

        swarm.start_first()
        partner = swarm.rejoin("partner")
        wait_until("the partner again", lambda: peer_id in saved.read_text())
        swarm.first.end()
        swarm.wait_until_together()
        partner.leave()
        wait_until("its goodbye", lambda: peer_id not in saved.read_text())
        assert "Traceback" not in node.words()
