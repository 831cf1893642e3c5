"""Real runs on loopback for scripts, which are the test's own process unless it starts one."""

import runpy
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import p2pdiloco
from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess, Daemon, NodeProcess, wait_until
from p2pdiloco_daemon.cli.main import main

EXAMPLES = Path(__file__).parents[2] / "examples"
ON_LOOPBACK = {
    "join_options": "--listen 127.0.0.1:0 --port 0",
    "bootstrap_options": "--listen 127.0.0.1 --port 0 --status-port 0",
}
attach = partial(p2pdiloco.attach, **ON_LOOPBACK)


class Run:
    """A bootstrap peer, and nodes that wait for scripts."""

    def __init__(self, root: Path, spec: str) -> None:
        self.root = root
        self.is_finishing = False
        self.bootstrap_peer = BootstrapProcess(root, spec=spec)
        self.daemons: list[Daemon] = [self.bootstrap_peer]

    def node(self, name: str) -> NodeProcess:
        node = NodeProcess(self.root / name, self.bootstrap_peer.invite, options=["--attach"])
        self.daemons.append(node)
        assert node.page
        return node

    def finish(self) -> None:
        self.is_finishing = True
        assert main(["finish", "--dir", str(self.root / "boot")]) == 0


@contextmanager
def running(root: Path, spec: str | None = None) -> Iterator[Run]:
    """Without a `spec` it runs the one that `new_run` has written to root/run.toml."""
    run = Run(root, spec or (root / "run.toml").read_text())
    try:
        yield run
    finally:
        for daemon in run.daemons:
            daemon.end()


def train_until(what: str, condition: Callable[[], object], *steps: Callable[[], object]) -> None:
    def holds_after_steps() -> object:
        for _ in range(6):
            for step in steps:
                step()
        return condition()

    wait_until(what, holds_after_steps, PATIENCE_S)


def tokens_merged(node: NodeProcess) -> int:
    status = node.status()
    return status["tokens"]["merged"] if status else 0


def run_example(name: str, *arguments: str, **options: object) -> dict[str, object]:
    """Runs it in this process, with more `options` for its call, and returns its variables."""
    calls = {
        name: partial(getattr(p2pdiloco, name), **ON_LOOPBACK | options)
        for name in ("attach", "SwarmCallback")
    }
    with (
        patch.object(sys, "argv", [name, *arguments]),
        patch.dict(vars(p2pdiloco), calls),
    ):
        return runpy.run_path(str(EXAMPLES / name), run_name="__main__")
