"""The final model reaches an owner who was offline at the end, whoever comes back first."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import (
    PATIENCE_S,
    BootstrapProcess,
    Daemon,
    NodeProcess,
    free_port,
    wait_until,
)
from benchmarks.harness.launchers import FORKED, Launcher
from benchmarks.harness.small_run import SPEC
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.delivery_lease import revoke_lease
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.storage.layout import is_undelivered
from tests.integration.swarm.test_bootstrap_peer_run import exported, finished, tokens_merged

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

ENDING = f"{SPEC}[end]\nepochs = 100\n"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def finish_without_bootstrap_peer(
    root: Path, port: int, stack: ExitStack, launcher: Launcher = FORKED
) -> NodeProcess:
    stack.callback((first := BootstrapProcess(root, port=port, spec=ENDING)).end)
    stack.callback((node := NodeProcess(root / "node", first.invite, launcher=launcher)).end)
    wait_until("merges", lambda: tokens_merged(node))
    wait_until("its address, for the order", lambda: read_members(first.directory).member_addresses)
    node.children()
    first.leave()
    missed = read_members(first.directory).tokens_merged
    end = wait_until("more merges", lambda: (n := tokens_merged(node)) > missed and n) + 5000
    assert main(["amend", "--dir", str(first.directory), "--end-tokens", str(end)]) == 0
    assert is_undelivered(finished(node, "this unconfirmed model"))
    assert "the owner may lack it" in node.words()
    return node


def start_as_service(node: NodeProcess, stack: ExitStack) -> Daemon:
    """It listens on a new port, so that the bootstrap peer cannot dial it, as behind NAT."""
    node.log.unlink()
    where = ["--dir", str(node.directory), "--port", "0", "--listen", f"127.0.0.1:{free_port()}"]
    again = Daemon(node.directory, ["join", "--unless-ended", "--no-upnp", *where])
    stack.callback(again.end)
    return again


@pytest.mark.parametrize("comes_first", ["member", "owner"])
def test_the_final_model_reaches_the_owner(
    comes_first: str, tmp_path: Path, stack: ExitStack, capsys: pytest.CaptureFixture[str]
) -> None:
    node = finish_without_bootstrap_peer(tmp_path, port := free_port(), stack)
    early = exported(tmp_path / "boot", tmp_path / "early")
    assert "warning: this is not the final model" in capsys.readouterr().err
    if comes_first == "member":
        again = start_as_service(node, stack)
        wait_until("its own end", lambda: "no other node could confirm" in again.words())
        assert again.is_alive and len(again.children()) == 2, "p2pd and its guard, but no learner"
    else:
        revoke_lease(node.directory)
    stack.callback((first := BootstrapProcess(tmp_path, port=port, spec=ENDING)).end)
    if comes_first == "owner":
        again = start_as_service(node, stack)
    assert again.process.wait(PATIENCE_S) == 0, again.words()
    assert "has the final model now" in again.words() and "Traceback" not in again.words()
    first.line_starting("the final model")
    first.leave()
    final = exported(first.directory, tmp_path / "final")
    assert early != final == exported(node.directory, tmp_path / "member")
    assert "the final model of the run" not in capsys.readouterr().err
    start_as_service(node, stack).process.wait(PATIENCE_S)
    assert "so it is not started" in node.words()


def test_nothing_is_owed_to_a_bootstrap_peer_that_keeps_no_model(
    tmp_path: Path, stack: ExitStack
) -> None:
    spec = f"{SPEC}[end]\ntokens = 5000\n"
    stack.callback((first := BootstrapProcess(tmp_path, spec=spec, options=["--no-follow"])).end)
    stack.callback((node := NodeProcess(tmp_path / "node", first.invite)).end)
    assert not is_undelivered(finished(node, "this unconfirmed model"))
    assert "may lack" not in node.words()
