"""The limits of the owner's node, which outlives its pauses."""

import asyncio
from pathlib import Path

import msgpack
import pytest
from admission_builders import Owner
from command_lines import bootstrap_options
from polling import until

from p2pdiloco.limits.settings import Machine
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits import controller
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import (
    load_kept,
)
from p2pdiloco_daemon.network.network import OFFLINE, Network
from p2pdiloco_daemon.owner.bootstrap_peer.network_limits import keep_traffic_limit
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.system.waiting import in_background


@pytest.fixture
def peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalPeer:
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "data")
    monkeypatch.setattr(controller, "POLL_S", 0.001)
    monkeypatch.setattr(controller, "LIMITED_SAVE_S", 0.0)
    directory = tmp_path / "boot"
    lock_directory(directory).close()
    signed = {"spec": b'{"name": "sums"}', "owner": "00" * 32}
    (directory / "run.spec").write_bytes(msgpack.packb(signed))
    directories.remember_bootstrap_peer(directory)
    return LocalPeer.read(directory)


def controller_of(peer: LocalPeer) -> Controller:
    return Controller(peer.directory, load_kept(peer.directory), Machine(1 << 34, 8))


def network_with(traffic: Traffic) -> Network:
    return Network(
        lambda: HostOptions(identity_path=Path("unused"), gate=Owner().gate(Identity.generate())),
        traffic,
    )


def test_bootstrap_takes_limits() -> None:
    options = bootstrap_options(["bootstrap", "a", "--writes=9GB/day", "--wait-for", "3"])
    assert (options.limits, options.wait_for) == ({"writes": "9GB/day"}, 3)


def test_limit_finds_the_limits_of_the_owners_node(peer: LocalPeer) -> None:
    assert main(["limit", "--writes=9GB/day"]) == 0
    for mbit, where in enumerate(([], ["--run=sums"], [f"--dir={peer.directory}"]), 1):
        assert main(["limit", f"--upload={mbit}mbit", *where]) == 0
        limits = controller_of(peer).limits
        assert (limits.upload_bits_per_s, limits.write_bytes_per_day) == (mbit * 1e6, 9e9)


def test_only_used_up_traffic_takes_the_node_offline_also_after_a_kill(peer: LocalPeer) -> None:
    control = controller_of(peer)

    async def scenario() -> None:
        traffic = Traffic()
        network = network_with(traffic)
        control.follow(network)
        async with (
            network.session,
            control.watching(),
            in_background(keep_traffic_limit(control, network), "traffic"),
        ):
            await control.act("limits", {"traffic": "10MB/month"})
            await control.act("pause", {})
            assert not network.problem
            traffic.throttle.sent_bytes = traffic.throttle.received_bytes = 6_000_000
            await until(lambda: network.problem == OFFLINE)
            assert control.status.traffic_bytes == 12_000_000
            assert controller_of(peer).traffic_pause
            await control.act("limits", {"traffic": "20MB/month", "upload": "2mbit"})
            await until(lambda: not network.problem)
            assert traffic.throttle.cap == 250_000

    asyncio.run(scenario())


@pytest.mark.parametrize(("action", "fields"), [("pause", {}), ("limits", {"threads": "3"})])
def test_a_controller_can_stop_a_learner_again_and_again(
    peer: LocalPeer, action: str, fields: dict[str, str]
) -> None:
    control = controller_of(peer)

    async def scenario() -> None:
        async with control.watching():
            for _ in range(2):
                control.begin()
                assert not control.must_stop
                await control.act(action, fields)
                assert control.must_stop
                await control.end()
                await control.act("resume", {})
                await control.act("limits", {"threads": None})
                assert not control.status.pause

    asyncio.run(scenario())
