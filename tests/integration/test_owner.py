"""The owner's commands against real daemons, with the first peer up and then down."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from swarm_processes import PATIENCE_S, BootstrapProcess, Daemon, NodeProcess, wait_until

from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(900)]

Command = Callable[..., str]


@pytest.fixture
def daemons() -> Iterator[list[Daemon]]:
    started: list[Daemon] = []
    yield started
    for daemon in started:
        daemon.end()


@pytest.fixture
def owner(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Command:
    def command(*arguments: str) -> str:
        assert main([*arguments, "--dir", str(tmp_path / "boot")]) == 0
        return capsys.readouterr().out

    return command


def test_the_owner_admits_revokes_amends_and_finishes(
    tmp_path: Path, daemons: list[Daemon], owner: Command
) -> None:
    def join(name: str, invite: str | None, *options: str) -> NodeProcess:
        daemons.append(node := NodeProcess(tmp_path / name, invite, options=options))
        return node

    def members() -> dict[str, dict[str, object]]:
        return {m["invite_name"]: m for m in json.loads(owner("members", "--json"))["members"]}

    def assert_shut_out(node: NodeProcess, why: str) -> None:
        assert node.process.wait(PATIENCE_S) == 2
        assert why in node.words().splitlines()[-1]

    daemons.append(boot := BootstrapProcess(tmp_path))
    invites = {name: owner("invite", "--name", name).strip() for name in ("ann", "bob")}
    ann, bob = (join(name, invite) for name, invite in invites.items())
    wait_until(
        "merged tokens", lambda: sum(m["tokens_merged"] > 0 for m in members().values()) == 2
    )
    assert ann.get()["access"]["members_only"]

    assert "invite bob" in owner("revoke", bob.get()["node_name"])
    assert_shut_out(bob, "the owner has revoked this node")
    assert_shut_out(join("bob", None), "the owner has revoked this node")
    assert [m["state"] for _, m in sorted(members().items())] == ["online", "revoked"]

    wait_until("the order at ann", lambda: ann.get()["orders"])
    boot.leave()
    ann.kill()
    ann = join("ann", None)
    [address] = wait_until("ann's address", lambda: (ann.get()["access"] or {}).get("addresses"))
    assert_shut_out(join("bob-again", invites["bob"], "--via", address), "this node's invite")
    assert not (tmp_path / "bob-again" / "run.spec").exists()
    cid = join("cid", boot.invite, "--via", address)
    wait_until("a newcomer without the first peer", lambda: cid.sees(2))

    assert "it reached 2 members" in owner("amend", "--outer-lr", "0.25")
    for node in (ann, cid):
        wait_until("the new rate", lambda n=node: n.get()["learning_rates"]["outer"] == 0.25)
    owner("finish")
    for node in (ann, cid):
        assert node.process.wait(PATIENCE_S) == 0
        assert "p2pdiloco export" in node.words()
