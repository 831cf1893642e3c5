"""A `join` stops the process that serves the final model only if it can take its place."""

import gc
import logging
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec, SyncSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.member import claim as node_claim
from p2pdiloco_daemon.member import process as node_process
from p2pdiloco_daemon.member.delivery_lease import grant_lease, has_lease, revoke_lease
from p2pdiloco_daemon.member.standby import StandbyOutcome
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import CONTROL_FILE, UNDELIVERED_FILE
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.system.terminal import is_essential

pytestmark = pytest.mark.usefixtures("data")

OWNER = Identity.generate()


@dataclass(frozen=True)
class Server:
    """It holds the lock, the lease and the ports of a serving process."""

    directory: Path
    page_port: int
    listen_port: int


def invite_to(run_id: str) -> str:
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.peer_id}"
    return make_invite(OWNER, run_id, [address], time.time() + 3600, Identity.generate())


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    for name in ("configure_logging", "open_log_file"):
        monkeypatch.setattr(node_claim, name, Mock())
    monkeypatch.setattr(
        node_process, "build_standby", lambda *_: Mock(wait=lambda: StandbyOutcome.EXIT)
    )
    directory = tmp_path / "node"
    words = [invite_to("ab" * 16), f"--dir={directory}", "--port=0", "--listen=127.0.0.1:0"]
    claim = node_claim.claim_node(join.parse_options(words), this_machine())
    assert claim
    with ExitStack() as held:
        held.enter_context(closing(claim.fds))
        listen_port = held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        remember_options(directory, [f"--listen=127.0.0.1:{listen_port}"])
        (directory / UNDELIVERED_FILE).parent.mkdir()
        (directory / UNDELIVERED_FILE).touch()
        grant_lease(directory)

        def exit_and_revoke(directory: Path) -> None:
            held.close()
            revoke_lease(directory)

        monkeypatch.setattr(node_claim, "revoke_lease", exit_and_revoke)
        yield Server(directory, claim.fds.page.port, listen_port)


def run_join(server: Server, *words: str) -> int:
    options = [f"--dir={server.directory}", "--port=0", "--listen=127.0.0.1:0", *words]
    return node_process.run_join(join.parse_options(options))


@pytest.mark.parametrize(
    ("words", "refusal"),
    [
        ("{other_run}", "belongs to run"),
        ("--port={taken}", "cannot be used"),
        ("--listen=127.0.0.1:{taken}", "cannot be used"),
        ("--announce=192.0.2.1:8600", "needs a fixed one"),
        ("--new-key", "needs an invite"),
    ],
)
def test_a_refused_join_leaves_the_server_running(server: Server, words: str, refusal: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        word = words.format(other_run=invite_to("cd" * 16), taken=other_program.getsockname()[1])
        with pytest.raises(UserError, match=refusal):
            run_join(server, word)
    assert has_lease(server.directory)


def test_an_invalid_pacing_target_leaves_the_server_running(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    paced = RunSpec(name="run", sync=SyncSpec(pacing="calibrated", slack_steps=4))
    monkeypatch.setattr(NodeDirectory, "spec", lambda _: SimpleNamespace(spec=paced))
    with pytest.raises(UserError, match="seconds above 0"):
        run_join(server, "--serve", "--pacing-target=-1")
    with pytest.raises(UserError, match="add --serve"):
        run_join(server, "--pacing-target=0.1")
    assert has_lease(server.directory)
    assert run_join(server, "--serve", "--pacing-target=0.1") == 0


def test_a_damaged_file_of_limits_leaves_the_server_running(server: Server) -> None:
    (server.directory / CONTROL_FILE).write_text("{")
    with pytest.raises(UserError, match="is damaged"):
        run_join(server)
    assert has_lease(server.directory)


def test_a_join_may_ask_for_the_servers_own_ports(server: Server) -> None:
    ports = f"--port={server.page_port}", f"--listen=127.0.0.1:{server.listen_port}"
    assert run_join(server, *ports) == 0
    assert not has_lease(server.directory)


def test_a_join_that_fails_after_the_takeover_says_how_to_serve_again(
    server: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(
        node_process, "build_standby", Mock(side_effect=UserError("no such device"))
    )
    with pytest.raises(UserError, match="no such device"):
        run_join(server)
    assert f"to serve it again: p2pdiloco join --dir {server.directory}" in caplog.text


@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_join_that_is_stopped_before_the_delivery_says_how_to_serve_again(
    server: Server,
    is_delivered: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def serve(*_: object, until: float | None) -> bool:
        if is_delivered:
            (server.directory / UNDELIVERED_FILE).unlink()
        return False

    monkeypatch.setattr(
        node_process, "build_standby", lambda *_: Mock(wait=lambda: StandbyOutcome.RUN)
    )
    monkeypatch.setattr(
        "p2pdiloco_daemon.member.delivery.run_delivery", AsyncMock(side_effect=serve)
    )
    monkeypatch.setattr(gc, "freeze", Mock())
    with caplog.at_level(logging.INFO, node_process.logger.name):
        assert run_join(server, "--device=cpu") == 0
    shown = "\n".join(record.getMessage() for record in caplog.records if is_essential(record))
    advice = f"to serve it again: p2pdiloco join --dir {server.directory}"
    assert (advice in shown) != is_delivered
