"""A real node whose write budget is spent: an export, a crash and a stop."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.launchers import Executed
from benchmarks.harness.swarm import Swarm, all_reached
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.workflows.export.saved_models import newest_states

pytestmark = pytest.mark.loopback

WITHOUT_BUDGET = """
import sys
from p2pdiloco_daemon.cli import main
from p2pdiloco_daemon.storage import write_budget
write_budget.BYTES_PER_DAY = 1
sys.exit(main.main(sys.argv[5:]))
"""
SPENT = Executed((sys.executable, "-c", WITHOUT_BUDGET))


@pytest.mark.timeout(600)
@pytest.mark.exhaustive
def test_what_was_put_off_reaches_an_export_and_the_disk(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node, spec = swarm.join("anna", launcher=SPENT), swarm.first.spec

        def on_disk() -> list[int]:
            return [s.version for s in newest_states(spec, fragments_of(spec), node.directory)]

        node.until("merges", lambda status: status["checkpoint"]["unsaved_merges"] > 3)
        node.until("its offer", lambda _: (node.directory / "fragments" / "unsaved").exists())
        held = node.versions()
        command = cli_command("export", str(tmp_path / "model"), "--from", str(node.directory))
        export = subprocess.run(command, capture_output=True, text=True, check=True)
        assert "asking the running node" in export.stderr
        [warning] = [line for line in export.stderr.splitlines() if "warning" in line]
        assert "this is not the final model" in warning
        assert all_reached(on_disk(), held)

        held = node.versions()
        node.end()
        node = swarm.join("anna", launcher=SPENT)
        node.until("its return", lambda status: status["checkpoint"]["unsaved_merges"] > 3)
        node.until("the lost merges", lambda _: all_reached(node.versions(), held))
        held = node.versions()
        node.leave()
        assert all_reached(on_disk(), held)


@pytest.mark.exhaustive
def test_a_limit_takes_the_place_of_the_budget_and_the_page_says_so(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.join("anna", "--writes", "1TB/day", launcher=SPENT)
        saved = node.until("merges", lambda _: min(node.versions() or [0]) > 3)["checkpoint"]
        assert (saved["budget_bytes_per_day"], saved["unsaved_merges"]) == (10**12, 0)
        assert saved["save_period_s"] == 1
