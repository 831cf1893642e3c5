"""The command of the service's file, with a real node or bootstrap peer."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.daemons import (
    PATIENCE_S,
    BootstrapProcess,
    NodeProcess,
    free_port,
    is_running,
    wait_until,
)
from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.cli.node_client import read_status
from p2pdiloco_daemon.service.job import BOOTSTRAP_PEER, Job
from p2pdiloco_daemon.service.supervisor import LOG_FILE, last_note
from p2pdiloco_daemon.storage.join_options import remembered_options
from p2pdiloco_daemon.storage.page_file import running_page

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]


def node_in(directory: Path, other_than: int) -> psutil.Process | None:
    """The node there, once it has loaded its run."""
    pid, page = int((directory / "lock").read_text() or other_than), running_page(directory)
    try:
        has_model = pid != other_than and page and read_status(page)["fragments"]
    except UserError:
        return None
    return psutil.Process(pid) if has_model else None


def test_the_service_takes_over_survives_a_crash_and_respects_leave(tmp_path: Path) -> None:
    directory, notes = tmp_path / "it's 100% $HOME", tmp_path / "notes"
    with ExitStack() as stack:
        first = BootstrapProcess(tmp_path)
        stack.callback(first.end)
        terminal = NodeProcess(directory, first.invite, options=["--device", "cpu"])
        stack.callback(terminal.end)
        wait_until("a merge in the terminal", lambda: max(terminal.versions(), default=0) > 0)
        options = remembered_options(directory)
        assert options == ("--port=0", "--listen=127.0.0.1:0", "--no-upnp", "--device=cpu")
        installed_by_0_2_0 = [sys.executable, "-P", "-m", "p2pdiloco_daemon.service.supervisor"]
        command = Job(Path(sys.executable), notes, directory, options).command
        assert command == [*installed_by_0_2_0, str(notes), str(directory), *options]

        def log_in() -> subprocess.Popen[bytes]:
            environment = {"HOME": str(tmp_path), "P2PDILOCO_RELAYS": "none"}
            service = stack.enter_context(subprocess.Popen(command, env=environment))
            stack.callback(service.kill)
            return service

        service = log_in()
        wait_until("the service waits", lambda: "already runs" in (last_note(notes) or ""))
        terminal.leave()
        node = wait_until("it takes over", lambda: node_in(directory, terminal.process.pid))
        node.kill()
        second = wait_until("a restart", lambda: node_in(directory, node.pid))
        children = second.children(recursive=True)
        service.send_signal(signal.SIGTERM)
        assert service.wait(PATIENCE_S) == 0 and not is_running(second)
        wait_until("its children end", lambda: not any(map(is_running, children)))

        service = log_in()
        wait_until("a start at login", lambda: node_in(directory, second.pid))
        assert main(["leave", "--dir", str(directory)]) == 0
        assert service.wait(PATIENCE_S) == 0
        holder = (directory / "lock").read_text()
        assert log_in().wait(PATIENCE_S) == 0
        assert (directory / "lock").read_text() == holder and "left" in (last_note(notes) or "")
        assert "killed by signal 9" in (notes / LOG_FILE).read_text()


def test_a_bootstrap_peer_comes_back_at_its_address_and_logs_no_invite(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    with ExitStack() as stack:
        first = BootstrapProcess(tmp_path, port=(port := free_port()))
        stack.callback(first.end)
        first.leave()
        options = remembered_options(first.directory)
        assert options
        job = Job(Path(sys.executable), notes, first.directory, options, BOOTSTRAP_PEER)
        environment = {**os.environ, "HOME": str(tmp_path)}
        service = stack.enter_context(subprocess.Popen(job.command, env=environment, cwd="/"))
        stack.callback(service.kill)
        log = notes / LOG_FILE
        wait_until("its welcome", lambda: log.exists() and "next: " in log.read_text())
        assert f"/ip4/127.0.0.1/tcp/{port}/" in log.read_text() and PREFIX not in log.read_text()
        children = psutil.Process(service.pid).children(recursive=True)
        service.send_signal(signal.SIGTERM)
        assert service.wait(PATIENCE_S) == 0
        wait_until("its children end", lambda: not any(map(is_running, children)))
