"""An owner who starts one run after another, and friends who follow. Each has a home of its own."""

from collections.abc import Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from benchmarks.harness.daemons import PATIENCE_S, PagedDaemon, free_port, wait_until
from benchmarks.harness.launchers import EXECUTED, LOOPBACK, Machine
from p2pdiloco_daemon.status.view import JsonObject

WAITING = "Waiting for the owner's next run."


class Home:
    """A person's machine, on which `p2pdiloco` uses its default directories."""

    def __init__(self, folder: Path, stack: ExitStack, machine: Machine = LOOPBACK) -> None:
        folder.mkdir()
        self.folder = folder
        self.machine = machine
        self._stack = stack
        self._numbers = count(1)
        self._is_local = machine is LOOPBACK

    @property
    def nodes(self) -> list[Path]:
        return sorted(self.folder.glob("home/**/p2pdiloco/nodes/*"))

    def start(self, *words: str) -> PagedDaemon:
        place = self.folder / f"{self.folder.name}-{next(self._numbers)}"
        daemon = PagedDaemon(place, words, self.machine, EXECUTED)
        self._stack.callback(daemon.end)
        return daemon

    def train(self, *words: str) -> PagedDaemon:
        """Starts `train`. On loopback, each start has another port, as each of two at once must."""
        local = ["--listen=127.0.0.1", "--no-upnp", f"--port={free_port()}"]
        return self.start("train", *words, "--status-port=0", *(local if self._is_local else ()))

    def join(self, *words: str) -> PagedDaemon:
        local = ["--listen=127.0.0.1", "--no-upnp"] if self._is_local else []
        return self.start("join", *words, "--port=0", *local)


def invites_of(owner: PagedDaemon) -> dict[str, str]:
    """Waits for the invites that `train` prints, and returns them by name."""
    owner.line_starting("next: ")
    lines = owner.words().splitlines()
    starts = [index for index, line in enumerate(lines) if line.startswith("invite for ")]
    return {lines[index].split()[2].rstrip(","): lines[index + 2] for index in starts}


def until_exported(owner: PagedDaemon) -> None:
    wait_until(f"{owner.name} to end", lambda: not owner.is_alive, PATIENCE_S)
    assert owner.process.returncode == 0, owner.words()


def until_waiting(follower: PagedDaemon, words: Sequence[str] = ()) -> JsonObject:
    """Returns the status once the follower is between two runs, and its page has these words."""
    wanted = (WAITING, *words)
    return follower.until(str(wanted), lambda s: all(each in s["sentence"] for each in wanted))
