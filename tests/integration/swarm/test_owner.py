"""The owner's commands against real daemons, with the bootstrap peer up and then down."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, wait_until
from benchmarks.harness.small_run import SPECS
from benchmarks.harness.swarm import Swarm
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(900)]

Command = Callable[..., str]


@pytest.fixture(params=["default", pytest.param("fixed", marks=pytest.mark.exhaustive)])
def swarm(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path, SPECS[request.param]) as running:
        yield running


@pytest.fixture
def owner(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Command:
    def command(*arguments: str) -> str:
        assert main([*arguments, "--dir", str(tmp_path / "boot")]) == 0
        return capsys.readouterr().out

    return command


def test_the_owner_admits_revokes_amends_and_finishes(swarm: Swarm, owner: Command) -> None:
    def members() -> dict[str, dict[str, object]]:
        return {m["invite_name"]: m for m in json.loads(owner("members", "--json"))["members"]}

    def assert_shut_out(node: NodeProcess, why: str) -> None:
        assert node.process.wait(PATIENCE_S) == 2
        assert why in node.words().splitlines()[-1]

    invites = {name: owner("invite", "--name", name).strip() for name in ("ann", "bob")}
    ann, bob = (swarm.join(name, invite=invite) for name, invite in invites.items())
    wait_until(
        "merged tokens", lambda: sum(m["tokens_merged"] > 0 for m in members().values()) == 2
    )
    assert ann.get()["access"]["members_only"]

    assert "invite bob" in owner("revoke", bob.get()["peer_id"][-8:])
    assert_shut_out(bob, "the owner has revoked this node")
    assert_shut_out(swarm.rejoin("bob"), "the owner has revoked this node")
    assert [m["state"] for _, m in sorted(members().items())] == ["online", "revoked"]

    wait_until("the order at ann", lambda: ann.get()["orders"])
    swarm.first.leave()
    ann.kill()
    ann = swarm.rejoin("ann")
    [address] = wait_until("ann's address", lambda: (ann.get()["access"] or {}).get("addresses"))
    again = swarm.join("bob-again", "--via", address, invite=invites["bob"])
    assert_shut_out(again, "this node's invite")
    assert not (again.directory / "run.spec").exists()
    cid = swarm.join("cid", "--via", address)
    wait_until("a newcomer without the bootstrap peer", lambda: cid.sees(2))

    assert "it reached 2 members" in owner("amend", "--outer-lr", "0.25")
    for node in (ann, cid):
        wait_until("the new rate", lambda n=node: n.get()["learning_rates"]["outer"] == 0.25)
    owner("finish")
    for node in (ann, cid):
        assert node.process.wait(PATIENCE_S) == 0
        assert "p2pdiloco export" in node.words()
