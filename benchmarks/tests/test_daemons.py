"""The harness keeps tests apart, although it reuses signed runs and they share a machine."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.daemons import LOG_LINES_SHOWN, Daemon, free_port, wait_until
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import REPOSITORY
from benchmarks.harness.swarm import Swarm

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


@pytest.mark.exhaustive
def test_an_option_holds_only_for_the_run_that_it_was_given_to(tmp_path: Path) -> None:
    awaited = []
    for number, options in enumerate([["--wait-for=3"], [], ["--wait-for=2"]]):
        (root := tmp_path / str(number)).mkdir()
        with Swarm(root, options=options) as swarm:
            awaited.append(swarm.first.spec.sync.wait_for)
    assert awaited == [3, 0, 2]


def test_a_failed_wait_shows_the_end_of_each_daemons_log(tmp_path: Path) -> None:
    log = tmp_path / "anna.log"
    log.write_text("the first line\n" + LOG_LINES_SHOWN * "a later line\n")
    daemon = Daemon(tmp_path / "anna", ["--version"], launcher=EXECUTED)
    daemon.process.wait()
    with pytest.raises(AssertionError, match="not within 0 s: nothing") as failure:
        wait_until("nothing", lambda: None, timeout_s=0)
    daemon.end()
    (tail,) = [note for note in failure.value.__notes__ if str(log) in note]
    assert "a later line" in tail and "the first line" not in tail


def test_a_free_port_goes_to_nobody_else() -> None:
    first, last = free_port(3), free_port()
    program = "from benchmarks.harness.daemons import free_port; print(free_port())"
    theirs = int(subprocess.check_output([sys.executable, "-c", program], cwd=REPOSITORY))
    with socket.create_server(("127.0.0.1", 0)) as of_the_kernel:
        assert first + 2 < last < of_the_kernel.getsockname()[1]
    assert theirs // 100 not in (first // 100, last // 100)
