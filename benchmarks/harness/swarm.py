"""A swarm of real daemons, for tests and benchmarks alike."""

import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Self

from benchmarks.harness.daemons import (
    LEAVE_S,
    BootstrapProcess,
    Daemon,
    NodeProcess,
    wait_until,
)
from benchmarks.harness.launchers import FORKED, LOOPBACK, Launcher, Machine
from benchmarks.harness.small_run import SPEC
from p2pdiloco_daemon.status.view import JsonObject


class Swarm:
    """A bootstrap peer and nodes by name, all under `root`. On exit it kills whatever is left.

    The arguments are those of `BootstrapProcess`; the launcher is also the nodes' default.
    """

    def __init__(
        self,
        root: Path,
        spec: str | None = SPEC,
        *,
        machine: Machine = LOOPBACK,
        port: int = 0,
        launcher: Launcher = FORKED,
        evaluates: bool = False,
        options: Sequence[str] = (),
    ) -> None:
        self.root = root
        self.nodes: dict[str, NodeProcess] = {}
        """The newest process of each name, living or not."""
        self._launcher = launcher
        self._started: list[Daemon] = []
        self._bootstrap = partial(
            BootstrapProcess, root, machine, port, spec, launcher, evaluates, options
        )
        self.start_first()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for daemon in self._started:
            daemon.end()

    def start_first(self) -> BootstrapProcess:
        """Starts the bootstrap peer. It is always the same peer, with the same `port` if given."""
        self.first = self._bootstrap()
        self._started.append(self.first)
        return self.first

    def join(
        self,
        name: str,
        *options: str,
        invite: str | None = None,
        machine: Machine = LOOPBACK,
        port: int = 0,
        launcher: Launcher | None = None,
    ) -> NodeProcess:
        """Starts a node with an invite, by default the bootstrap peer's; see its `invite_for`."""
        invite, launcher = invite or self.first.invite, launcher or self._launcher
        return self._add(NodeProcess(self.root / name, invite, port, machine, options, launcher))

    def rejoin(self, name: str, *options: str) -> NodeProcess:
        """Starts an ended node again, from its directory alone."""
        machine = self.nodes[name].machine
        return self._add(NodeProcess(self.root / name, None, 0, machine, options, self._launcher))

    def living(self) -> list[NodeProcess]:
        return [node for node in self.nodes.values() if node.is_alive]

    def head(self) -> list[int]:
        """Returns the newest version of each fragment that a living node holds."""
        held = [versions for node in self.living() if (versions := node.versions())]
        return [max(each) for each in zip(*held, strict=True)]

    def wait_for_merges(self, count: int) -> None:
        """Waits until each fragment has been merged `count` more times."""
        wanted = [version + count for version in wait_until("versions", self.head)]
        wait_until(f"each fragment at {wanted}", lambda: all_reached(self.head(), wanted))

    def wait_until_together(self) -> None:
        """Waits until the living nodes train, and each sees just them."""
        nodes = self.living()
        for node in nodes:
            wait_until(f"{node.name} to train among {len(nodes)}", partial(node.sees, len(nodes)))

    def leave(self) -> None:
        """Sends SIGTERM to all nodes at once, and waits for them."""
        nodes = self.living()
        for node in nodes:
            node.terminate()
        for node in nodes:
            node.process.wait(LEAVE_S)

    def _add(self, node: NodeProcess) -> NodeProcess:
        self._started.append(node)
        self.nodes[node.name] = node
        return node


def all_reached(versions: Sequence[int], wanted: Sequence[int]) -> bool:
    """Returns whether each fragment has its version or a later one; False for no versions."""
    return bool(versions) and all(v >= w for v, w in zip(versions, wanted, strict=True))


def settle_on_one_lineage(nodes: Sequence[NodeProcess]) -> None:
    """Stops training, and waits until all nodes have come to rest at the same heads."""
    for node in nodes:
        node.settle()

    def agreed() -> bool:
        found = [status for node in nodes if (status := node.status())]
        heads = [[(f["version"], f["digest"]) for f in status["fragments"]] for status in found]
        settled = [status["state"] == "settled" for status in found]
        one = len(found) == len(nodes) and all(settled) and all(h == heads[0] for h in heads)
        return one and all(digest for _version, digest in heads[0])

    wait_until("one lineage", agreed)


def has_two_relays(status: JsonObject) -> bool:
    return bool(re.search(r"through \w+ and \w+", status["network"]["reach"]))


def merged(num_merges: int) -> Callable[[JsonObject], bool]:
    """Returns the condition that a node has seen that many merges."""
    return lambda status: status["merges_total"] >= num_merges
