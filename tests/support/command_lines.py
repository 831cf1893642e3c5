"""The typed options of command lines, as the real parsers read them."""

import pytest

from p2pdiloco_daemon.cli.main import build_parser
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.storage.peer_options import PeerOptions
from p2pdiloco_daemon.workflows.train.options import TrainOptions


def train_options(words: list[str]) -> TrainOptions:
    return TrainOptions.parsed(vars(build_parser(["train"]).parse_args(words)))


def bootstrap_options(words: list[str]) -> BootstrapOptions:
    return BootstrapOptions.parsed(vars(build_parser(["bootstrap"]).parse_args(words)))


def set_default_port(monkeypatch: pytest.MonkeyPatch, kind: type[PeerOptions], port: int) -> None:
    """Replaces a command's default port, which a test must not use."""
    monkeypatch.setattr(kind, "port", port)
    monkeypatch.setitem(kind.__init__.__kwdefaults__, "port", port)
