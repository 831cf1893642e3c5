"""The typed options of command lines, as the real parsers read them."""

from collections.abc import Sequence
from typing import Any

import pytest

from p2pdiloco_daemon.cli.commands import command_in
from p2pdiloco_daemon.options.peer_options import PeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.workflows.train.options import TrainOptions


def options_of(words: Sequence[str]) -> Any:
    command = command_in(words)
    return command.options.parsed(command.parse(words[1:]))


def run_command(words: Sequence[str]) -> int:
    """Runs a command as `main` does, but lets its errors through."""
    return command_in(words).function(options_of(words))


def train_options(words: list[str]) -> TrainOptions:
    return options_of(words)


def bootstrap_options(words: list[str]) -> BootstrapOptions:
    return options_of(words).peer


def set_default_port(monkeypatch: pytest.MonkeyPatch, kind: type[PeerOptions], port: int) -> None:
    """Replaces a command's default port, which a test must not use."""
    monkeypatch.setattr(kind, "port", port)
    monkeypatch.setitem(kind.__init__.__kwdefaults__, "port", port)
