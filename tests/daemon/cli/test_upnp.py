"""No p2pd asks the router for a port against its user's wish. None is started here."""

import asyncio
from logging import Logger
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from command_lines import train_options

from p2pdiloco_bootstrap.libp2p import host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions, p2pd_arguments
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.addresses import listen_address
from p2pdiloco_daemon.cli import join, relay, service
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.context import _host_options
from p2pdiloco_daemon.member.option_checks import node_options
from p2pdiloco_daemon.network.audience import wait_for_audience
from p2pdiloco_daemon.owner import start as peer
from p2pdiloco_daemon.owner.bootstrap_peer import order_delivery
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFile
from p2pdiloco_daemon.relay.directory import remembered_settings
from p2pdiloco_daemon.service.job import BOOTSTRAP_PEER, NODE
from p2pdiloco_daemon.workflows.attach.owner import new_run

ON, OFF = "-natPortMap=1", "-natPortMap=0"


@pytest.fixture
def started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The arguments of each p2pd, whose start then fails."""
    seen: list[list[str]] = []

    def refuse(options: HostOptions, listen: str, control: str) -> None:
        seen.append(p2pd_arguments(options, listen, control))
        raise OSError("not started")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setattr(host, "p2pd_arguments", refuse)
    monkeypatch.setattr(relay, "leave_out_torch", lambda: None)
    monkeypatch.setattr(peer, "logging", SimpleNamespace(getLogger=Logger, WARNING=0))
    for command in (peer, relay):
        monkeypatch.setattr(command, "configure_logging", lambda: None)
    return seen


@pytest.mark.parametrize("command", ["relay", "bootstrap run.toml --no-follow"])
def test_it_stays_off_until_that_is_taken_back(command: str, started: list[list[str]]) -> None:
    new_run(torch.nn.Linear(4, 4), Path("run.toml"))
    for line, flag in (
        ("--port 0", ON),
        ("--no-upnp", OFF),
        ("", OFF),
        ("--port 0", OFF),
        ("--forget no-upnp", ON),
        ("--listen 127.0.0.1 --port 0", OFF),
    ):
        main([*command.split(), "--dir", "peer", *line.split()])
        assert flag in started.pop(), line
        if command == "relay":
            assert remembered_settings(Path("peer")).port == 0
        elif not line:
            assert "--no-upnp" in service._options(BOOTSTRAP_PEER, Path("peer"), [])


def of_node(*words: str) -> list[str]:
    arguments = join.parse_options([*words, "--device=cpu", "--dir=node"])
    node: Any = SimpleNamespace(
        identity_path=Path("key"), bootstraps=(), contacts=(), relays=(), listen_port=lambda _: 1
    )
    options = _host_options(node_options(arguments, None, ["cpu"]), node, None, Traffic())
    return p2pd_arguments(options, listen_address(*options.listen), "control")


@pytest.mark.parametrize(
    ("line", "flag"),
    [
        ("--name anna", ON),
        ("--no-upnp", OFF),
        ("--listen 127.0.0.2:0", OFF),
        ("--listen ::1:0", OFF),
    ],
)
def test_a_node_keeps_the_choice_through_a_pause(line: str, flag: str) -> None:
    after_pause = join.parse_options(line.split()).for_successor().to_argv()
    assert flag in of_node(*line.split()) and flag in of_node(*after_pause)


def test_train_and_the_service_pass_it_to_their_node() -> None:
    assert not train_options(["train"]).peer.no_upnp
    assert train_options(["train", "--no-upnp"]).peer.no_upnp
    assert "no-upnp" in train_options(["train", "--forget", "no-upnp"]).peer.forget
    assert OFF in of_node(*service._options(NODE, Path(), ["--no-upnp"]))


def test_an_owners_command_never_asks(
    started: list[list[str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_delivery, "bootstrap_peer_gate", lambda *_: None)
    files = SimpleNamespace(directory=tmp_path, read=OwnerFile)
    with pytest.raises(OSError, match="not started"):
        asyncio.run(order_delivery.deliver_once(files, None, None, ()))
    assert OFF in started.pop()


def test_nobody_waits_for_a_router_that_was_not_asked() -> None:
    async def addresses() -> list[str]:
        return ["/ip4/192.168.1.2/tcp/1"]

    fake: Any = SimpleNamespace(
        entry_addresses=addresses, is_dialable=None, may_use_upnp=False, tunnel=None
    )
    assert not asyncio.run(wait_for_audience(fake, pytest.fail)).is_open
