"""The limits of a bootstrap peer, alone and together with the node of `train`."""

import asyncio
import json
from datetime import date
from pathlib import Path

import msgpack
import pytest
from admission_builders import Owner
from command_lines import bootstrap_options
from polling import until

from p2pdiloco.errors import UserError
from p2pdiloco.limits.settings import Machine
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits import bootstrap_limits, controller
from p2pdiloco_daemon.limits.bootstrap_limits import prepare_limits
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.files import (
    BOOTSTRAP_TRAFFIC_FILE,
    CONTROL_FILE,
    load_kept,
    save_usage,
)
from p2pdiloco_daemon.member.place import reserve_for_owner
from p2pdiloco_daemon.network.network import OFFLINE, Network
from p2pdiloco_daemon.owner.bootstrap_peer import limiter as limiters
from p2pdiloco_daemon.owner.bootstrap_peer.limiter import Limiter
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.local_runs import LocalPeer


@pytest.fixture
def peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalPeer:
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "data")
    for module in (limiters, controller):
        monkeypatch.setattr(module, "POLL_S", 0.001)
    monkeypatch.setattr(controller, "LIMITED_SAVE_S", 0.0)
    directory = tmp_path / "boot"
    lock_directory(directory).close()
    signed = {"spec": b'{"name": "sums"}', "owner": "00" * 32}
    (directory / "run.spec").write_bytes(msgpack.packb(signed))
    directories.remember_bootstrap_peer(directory)
    return LocalPeer.read(directory)


def started(peer: LocalPeer, **given: str) -> Limiter:
    prepare_limits(peer.directory, peer.run_id, given)
    return Limiter(directories.limits_directory(peer.directory, peer.run_id))


def network_with(traffic: Traffic) -> Network:
    return Network(
        lambda: HostOptions(identity_path=Path("unused"), gate=Owner().gate(Identity.generate())),
        traffic,
    )


def test_bootstrap_takes_limits() -> None:
    options = bootstrap_options(["bootstrap", "a", "--writes=9GB/day", "--wait-for", "3"])
    assert (options.limits, options.wait_for) == ({"writes": "9GB/day"}, 3)


@pytest.mark.parametrize("command", ["bootstrap", "train --no-train", "train"])
def test_limit_finds_the_limits_of_the_bootstrap_peer(peer: LocalPeer, command: str) -> None:
    if command != "bootstrap":
        node = reserve_for_owner(peer.run_id, ())
    started(peer, writes="9GB/day")
    if command == "train":
        (node / "join.json").write_text(json.dumps({"run_id": peer.run_id}))
    with lock_directory(peer.directory):
        for mbit, where in enumerate(([], ["--run=sums"], [f"--dir={peer.directory}"]), 1):
            assert main(["limit", f"--upload={mbit}mbit", *where]) == 0
            limits = started(peer).limits
            assert (limits.upload_bits_per_s, limits.write_bytes_per_day) == (mbit * 1e6, 9e9)


def test_a_limit_that_only_a_node_keeps_is_refused(peer: LocalPeer) -> None:
    assert main(["limit", "--upload=1mbit", "--hours=22:00-07:00"]) != 0
    assert started(peer).limits.upload_bits_per_s is None


def test_train_takes_over_the_limits_and_the_count_of_bootstrap_once(peer: LocalPeer) -> None:
    started(peer, upload="1mbit", traffic="1GB/day")
    save_usage(peer.directory, {date.today(): 5}, BOOTSTRAP_TRAFFIC_FILE)
    node = reserve_for_owner(peer.run_id, ())
    started(peer, upload="none")
    limits = started(peer).limits
    assert limits.traffic and not limits.upload_bits_per_s
    assert sum(load_kept(node).total_usage.values()) == 5


def test_traffic_from_before_any_limit_counts_under_train(peer: LocalPeer) -> None:
    save_usage(peer.directory, {date.today(): 5}, BOOTSTRAP_TRAFFIC_FILE)
    node = reserve_for_owner(peer.run_id, ())
    started(peer, traffic="1GB/day")
    assert sum(load_kept(node).total_usage.values()) == 5
    save_usage(node, {date.today(): 9}, BOOTSTRAP_TRAFFIC_FILE)
    started(peer)
    assert sum(load_kept(node).total_usage.values()) == 9


def test_only_the_owners_node_has_half_of_the_writes(peer: LocalPeer, tmp_path: Path) -> None:
    node = reserve_for_owner(peer.run_id, ())
    started(peer, writes="20GB/day")
    for directory, expected in ((node, 10e9), (tmp_path, 20e9)):
        control = Controller(directory, load_kept(node), Machine(1 << 34, 8))
        assert control.write_bytes_per_day == expected


def test_limits_are_not_changed_behind_a_running_node(
    peer: LocalPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap_limits, "LEAVE_S", 0.0)
    node = reserve_for_owner(peer.run_id, ())
    started(peer, upload="1mbit")
    with lock_directory(node):
        started(peer, upload="1mbit")
        with pytest.raises(UserError, match="p2pdiloco limit"):
            started(peer, upload="2mbit")


def test_both_stop_when_their_sum_uses_up_the_traffic_and_resume_together(peer: LocalPeer) -> None:
    node = reserve_for_owner(peer.run_id, ())
    limiter = started(peer, traffic="10MB/month")
    control = Controller(node, load_kept(node), Machine(1 << 34, 8))

    async def scenario() -> None:
        of_peer, of_node = Traffic(), Traffic()
        network = network_with(of_peer)
        nodes_network = network_with(of_node)
        control.follow(nodes_network)
        async with (
            network.session,
            nodes_network.session,
            limiter.limiting(network),
            control.watching(),
        ):
            of_peer.throttle.sent_bytes = of_node.throttle.received_bytes = 6_000_000
            await until(lambda: network.problem == OFFLINE and control.status.pause)
            assert control.status.traffic_bytes == 12_000_000
            after_a_kill = started(peer)
            waiting = asyncio.create_task(after_a_kill.wait_for_allowance())
            await until(lambda: after_a_kill.pause)
            await control.act("limits", {"traffic": "20MB/month", "upload": "2mbit"})
            await until(lambda: waiting.done() and not network.problem)
            assert of_peer.throttle.cap == 250_000 and not control.status.pause

    asyncio.run(scenario())


@pytest.mark.parametrize("spender", ["node", "peer"])
def test_whichever_uses_up_the_traffic_tells_the_other_at_once(
    peer: LocalPeer, monkeypatch: pytest.MonkeyPatch, spender: str
) -> None:
    monkeypatch.setattr(controller, "LIMITED_SAVE_S", 1e9)
    node = reserve_for_owner(peer.run_id, ())
    limiter = started(peer, traffic="10MB/month")
    control = Controller(node, load_kept(node), Machine(1 << 34, 8))

    async def scenario() -> None:
        traffic = {"node": Traffic(), "peer": Traffic()}
        of_node = network_with(traffic["node"])
        of_peer = network_with(traffic["peer"])
        control.follow(of_node)
        async with of_node.session, of_peer.session, limiter.limiting(of_peer), control.watching():
            traffic[spender].throttle.sent_bytes = 11_000_000
            await until(lambda: limiter.pause and control.status.pause)

    asyncio.run(scenario())


def test_a_damaged_file_lifts_no_limit(peer: LocalPeer, caplog: pytest.LogCaptureFixture) -> None:
    limiter = started(peer, upload="2mbit")
    (peer.directory / CONTROL_FILE).write_text("{")

    async def scenario() -> None:
        traffic = Traffic()
        network = network_with(traffic)
        async with network.session, limiter.limiting(network):
            await until(lambda: traffic.throttle.cap == 250_000)

    asyncio.run(scenario())
    assert caplog.text.count("keeps its last limits") == 1
    with pytest.raises(UserError, match="damaged"):
        started(peer)
