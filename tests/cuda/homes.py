"""Starts `train` and `join` on machines that each have a card of the null GPU."""

import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from benchmarks.harness.daemons import (
    PATIENCE_S,
    Daemon,
    NodeProcess,
    PagedDaemon,
    free_port,
)
from benchmarks.harness.launchers import FORKED, Launcher
from benchmarks.harness.null_gpu.cards import CARDS, SharedCard
from p2pdiloco_daemon.status.view import JsonObject


@dataclass(frozen=True, slots=True)
class Homes:
    """Each card is a machine's, and all processes of that machine share its memory."""

    folder: Path
    _stack: ExitStack

    def card(self, name: str) -> SharedCard:
        return SharedCard(CARDS[name], self.folder / f"card-{name}")

    def train(
        self, card: str, model: Path, data: Path | None, *options: str, launcher: Launcher = FORKED
    ) -> PagedDaemon:
        """Starts a run that ends with the export `run-model`."""
        what = ["--model", str(model), *(["--data", str(data)] if data else []), *options]
        where = ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0"]
        words = ["train", str(self.folder / "run.toml"), *what, *where]
        words += ["--no-upnp", "--verbose"]
        with patch.dict(os.environ, self.card(card).environment()):
            owner = PagedDaemon(self.folder / "owner", words, launcher=launcher)
        self._stack.callback(owner.end)
        return owner

    def join(
        self, card: str, invite: str, options: Sequence[str] = (), launcher: Launcher = FORKED
    ) -> NodeProcess:
        with patch.dict(os.environ, self.card(card).environment()):
            node = NodeProcess(self.folder / "member", invite, options=options, launcher=launcher)
        self._stack.callback(node.end)
        return node


def after_a_step(owner: PagedDaemon) -> JsonObject:
    """Waits until the learner of `train` has taken a step, and returns the node's status."""
    return owner.until("a step", has_stepped)


def has_stepped(status: JsonObject) -> bool:
    return bool((status["learner"] or {}).get("step_s"))


def setup_of(status: JsonObject) -> tuple[str, str, int]:
    """Returns a learner's device, its precision, and how often it has been restarted."""
    learner = status["learner"]
    return learner["device"], learner["fit"]["precision"], learner["restarts"]


def output_of(command: Daemon) -> str:
    """Waits until the command has succeeded, and returns what it has said."""
    assert command.process.wait(PATIENCE_S) == 0, command.words()
    assert not re.search("Traceback|leaked", command.words()), command.words()
    return command.words()
