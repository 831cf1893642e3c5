"""`bootstrap` gives its host and its invites the right relays. No host is started here."""

import json
from logging import Logger
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from p2pdiloco_bootstrap.libp2p import host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.membership.relay_urls import OWN_RELAYS, RELAYS_VARIABLE
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner import start as peer
from p2pdiloco_daemon.workflows.attach.owner import new_run

DEFAULT = "http://relay.invalid/"
OWNER_FILE = Path("peer/first-peer/owner.json")


def test_only_a_new_run_uses_the_default_relays_unasked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[HostOptions] = []

    def refuse(options: HostOptions, *_: str) -> None:
        started.append(options)
        raise OSError("not started")

    def relays_with(*words: str) -> tuple[str, ...]:
        main(["bootstrap", "run.toml", "--no-follow", "--dir", "peer", "--port", "0", *words])
        relays = started.pop().tunnel_relays
        assert json.loads(OWNER_FILE.read_text())["relays"] == list(relays), "those of the invites"
        return relays

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setenv(RELAYS_VARIABLE, DEFAULT)
    monkeypatch.setattr(host, "p2pd_arguments", refuse)
    monkeypatch.setattr(peer, "logging", SimpleNamespace(getLogger=Logger, WARNING=0))
    monkeypatch.setattr(peer, "configure_logging", lambda: None)
    new_run(torch.nn.Linear(4, 4), Path("run.toml"))

    assert relays_with() == relays_with() == (DEFAULT,)
    assert relays_with("--meet-at", "own") == relays_with() == (OWN_RELAYS,)
    assert relays_with("--meet-at", "none") == relays_with() == ()
    assert relays_with("--forget", "meet-at") == (DEFAULT,)
    assert relays_with("--meet-at", "public") == (DEFAULT,)


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("train --tunnel off", "--meet-at none"),
        ("bootstrap run.toml --tunnel=off", "--meet-at none"),
        ("join --meet-at none", "--tunnel off"),
    ],
)
def test_the_option_of_the_other_role_leads_to_the_right_one(
    command: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(command.split())
    assert advice in capsys.readouterr().err
