"""pause, resume, limit and leave against real nodes of one swarm."""

import signal
import socket
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import LEAVE_S, NodeProcess, free_port, wait_until
from benchmarks.harness.small_run import SPEC
from benchmarks.harness.swarm import Swarm
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.record import load_kept
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.join_options import remembered_paths

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

Start = Callable[..., NodeProcess]


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("swarm"), SPEC) as running:
        running.join("steady")
        yield running


def counts_on(swarm: Swarm, peer_id: str) -> bool:
    members = swarm.nodes["steady"].get()["members"]
    return any(m["peer"] == peer_id and m["ready"] and m["alive"] for m in members)


@pytest.fixture
def start(swarm: Swarm, tmp_path: Path) -> Iterator[Start]:
    """Starts the test's own node, each time in the same directory."""
    with ExitStack() as stack:

        def start(*options: str) -> NodeProcess:
            node = NodeProcess(tmp_path / "guest", swarm.first.invite, options=options)
            stack.callback(node.end)
            assert node.page
            return node

        yield start


def command(node: NodeProcess, *words: str) -> int:
    return main([*words, "--dir", str(node.directory)])


def at_rest(node: NodeProcess, cause: str) -> JsonObject:
    """Waits for the pause, and checks that only a page without torch is left of the node."""
    maps = Path(f"/proc/{node.process.pid}/maps")
    node.until("a pause", lambda s: s["state"] == "paused" and "libtorch" not in maps.read_text())
    status, process = node.get(), node.daemon()
    assert status["control"]["pause"]["cause"] == cause
    assert "libtorch" not in maps.read_text()
    assert not process.children() and node.left_nothing()
    assert {each.laddr.port for each in process.net_connections()} == {node.port}
    return status


def contributes(node: NodeProcess) -> JsonObject:
    before = node.until("a core", lambda s: s["members"])["tokens"]["merged"]
    wait_until("the other node", lambda: node.sees(2))
    return node.until("merged tokens", lambda s: s["tokens"]["merged"] > before)


@pytest.mark.essential
def test_a_node_pauses_takes_a_limit_and_leaves(
    swarm: Swarm, start: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    node = start("--name", "kitchen")
    peer_id = contributes(node)["peer_id"]
    assert "kitchen" in [member["name"] for member in swarm.nodes["steady"].get()["members"]]

    node.children()
    assert command(node, "pause", "2h") == 0
    status = at_rest(node, "asked")
    assert status["sentence"] in capsys.readouterr().out
    assert (status["node_name"], status["run"]["name"]) == ("kitchen", "small")
    wait_until("the goodbye", lambda: not counts_on(swarm, peer_id))
    assert b'p2pdiloco_state{state="paused"} 1' in node.ask(f"{node.page}/metrics")
    assert main(["status", "--port", str(node.port)]) == 0
    assert capsys.readouterr().out.startswith("Paused until")

    assert main(["limit", "--port", str(node.port), "--upload", "50mbit"]) == 0
    control = node.get()["control"]
    assert control["limits"]["upload"] == "50Mbit/s" and control["traffic_bytes"] > 0

    assert command(node, "leave") == 0
    assert node.process.wait(LEAVE_S) == 0
    assert command(node, "join", "--unless-ended") == 0
    assert "Traceback" not in node.words()


@pytest.mark.exhaustive
def test_limits_that_replace_both_p2pd_and_the_node_are_taken_at_once(start: Start) -> None:
    node = start()
    contributes(node)
    learner = node.learner()
    assert command(node, "limit", "--upload", "50mbit", "--threads", "2") == 0
    wait_until("another learner", lambda: node.learner() not in (None, learner))
    assert "Traceback" not in node.words()


@pytest.mark.exhaustive
def test_a_node_that_cannot_start_after_a_pause_waits_until_it_can(start: Start) -> None:
    port = free_port()
    node = start("--listen", f"127.0.0.1:{port}")
    contributes(node)
    assert command(node, "pause") == 0
    at_rest(node, "asked")

    in_the_way = node.directory / "node.json.tmp"
    in_the_way.mkdir()
    with socket.create_server(("127.0.0.1", port)):
        assert command(node, "resume") == 0
        node.until("a wait for the port", lambda s: f"again: port {port}" in s["sentence"])
    assert command(node, "resume") == 0
    node.until("a wait for the disk", lambda s: "again: Cannot use" in s["sentence"])
    in_the_way.rmdir()
    contributes(node)
    assert "Traceback" not in node.words()


def test_a_node_that_starts_paused_remembers_its_data(start: Start, tmp_path: Path) -> None:
    (mine := tmp_path / "mine.txt").write_text("my own words")
    hour = time.localtime().tm_hour
    later = f"{(hour + 3) % 24:02}:00-{(hour + 4) % 24:02}:00"
    node = start("--data", str(mine), "--hours", later)
    at_rest(node, "hours")
    assert remembered_paths(RunFiles.in_directory(node.directory)) == [str(mine)]


@pytest.mark.exhaustive
def test_a_paused_node_is_killed_starts_paused_resumes_and_leaves(
    swarm: Swarm, start: Start
) -> None:
    node = start("--upload", "50mbit")
    peer_id = contributes(node)["peer_id"]
    assert command(node, "pause", "2h") == 0
    control = at_rest(node, "asked")["control"]

    node.kill()
    node = start()
    assert at_rest(node, "asked")["control"] == control
    assert command(node, "resume") == 0
    assert contributes(node)["peer_id"] == peer_id

    node.children()
    assert command(node, "leave") == 0
    assert node.process.wait(LEAVE_S) == 0 and node.left_nothing()
    wait_until("the goodbye", lambda: not counts_on(swarm, peer_id))
    assert "Traceback" not in node.words()


def test_each_limit_pauses_or_restarts_a_node(
    start: Start, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = start("--memory", "300MB")
    assert "of memory, and the limit is 300MB" in at_rest(node, "memory")["sentence"]

    hour = time.localtime().tm_hour
    later = f"{(hour + 3) % 24:02}:00-{(hour + 4) % 24:02}:00"
    assert command(node, "limit", "--memory", "1500MB", "--hours", later) == 0
    assert at_rest(node, "hours")["sentence"].startswith(f"Paused until {later[:5]}")
    assert command(node, "resume") == 0
    assert "the memory limit leaves" in contributes(node)["learner"]["fit"]["reason"]

    learner = node.learner()
    assert learner
    assert command(node, "limit", "--threads", "2") == 0
    wait_until("another learner", lambda: node.learner() not in (None, learner))
    status = node.until("traffic", lambda s: s["control"]["traffic_bytes"] > 10**6)
    assert status["control"]["threads"] == 2

    assert command(node, "limit", "--traffic", "1MB/month") == 0
    used = at_rest(node, "traffic")["control"]["traffic_bytes"]
    assert command(node, "resume") == 2
    assert "raise or lift it" in capsys.readouterr().err
    assert main(["export", str(tmp_path / "model"), "--from", str(node.directory)]) == 0
    node.kill()
    assert sum(load_kept(node.directory).usage.values()) == used


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_a_signal_during_the_exec_ends_the_node(start: Start, number: signal.Signals) -> None:
    node = start()
    process = node.daemon()
    assert command(node, "pause") == 0
    wait_until("the exec", lambda: "--handover-fd" in " ".join(process.cmdline()))
    node.process.send_signal(number)
    assert node.process.wait(LEAVE_S) == 0
    assert "Traceback" not in node.words()


@pytest.mark.exhaustive
def test_a_node_pauses_and_ends_while_it_imports(start: Start) -> None:
    node = start()
    maps = Path(f"/proc/{node.process.pid}/maps")
    for _ in range(2):
        assert command(node, "pause") == 0
        at_rest(node, "asked")
        assert command(node, "resume") == 0
        wait_until("the import", lambda: "libtorch" in maps.read_text())
    node.leave()
    assert node.process.returncode == 0 and "Traceback" not in node.words()


def test_requests_need_the_header_and_a_json_object(start: Start) -> None:
    node = start()
    with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
        node.ask(urllib.request.Request(f"{node.page}/api/leave", b"{}"))
    refusal.value.close()
    for body in (b"[", b"[]", b'{"until": 2}', b'{"until": "soon"}'):
        with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
            node.post("pause", body)
        refusal.value.close()
    assert node.get()["control"]["pause"] is None


@pytest.mark.exhaustive
def test_a_node_pauses_while_it_looks_for_the_run(swarm: Swarm, start: Start) -> None:
    first = swarm.first.daemon()
    first.suspend()
    try:
        node = start()
        wait_until("its network", node.network_process)
        assert command(node, "pause") == 0
        assert at_rest(node, "asked")["run"]["name"] == ""
    finally:
        first.resume()
