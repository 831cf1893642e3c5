"""Plays the merges of a robust run into a node's storage."""

from collections.abc import Awaitable, Callable
from pathlib import Path

from merge_history import P, make_history
from tiny_run import GENESIS, open_storage

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_daemon.storage.node_storage import NodeStorage

HEAD = 26
HISTORY = make_history(HEAD)


def play(directory: Path, scenario: Callable[[NodeStorage], Awaitable[None]]) -> None:
    """The storage is left as by `kill -9`."""

    async def main() -> None:
        async with open_storage(directory) as storage:
            await scenario(storage)

    run_virtual(main())


async def advance(storage: NodeStorage, head: int) -> None:
    if storage.replica.state(P) is None:
        storage.load(GENESIS[P], (), (), None)
    for index in range(storage.replica.state(P).version, head):
        await storage.apply(HISTORY.records[index], HISTORY.payloads[index])
    await storage.disk.run(lambda: None)
