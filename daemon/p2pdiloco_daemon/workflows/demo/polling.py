"""Polls the status API of the demo's nodes."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress

import aiohttp

from p2pdiloco_daemon.status.control import ACTION_HEADER
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.workflows.demo.processes import NodeProcess

_READ_TIMEOUT = aiohttp.ClientTimeout(total=2)
"""A page answers from memory, so this is ample. A slower node is shown with its last status."""
_AT_REST = ("settled", "finished")


class StatusReader:
    """Keeps the newest status of each node, by name. A node that has died keeps its last one."""

    def __init__(self, session: aiohttp.ClientSession, nodes: Sequence[NodeProcess]) -> None:
        self.latest: dict[str, JsonObject] = {}
        self._session = session
        self._nodes = nodes

    async def refresh(self) -> None:
        await self._for_each_living(self._read)

    async def settle(self) -> None:
        """Asks every living node to stop training and finish its merges."""
        await self._for_each_living(self._settle)

    def settled(self) -> bool:
        """Whether all living nodes are at rest, and agree on the version of every fragment."""
        living = self._living()
        heads = [_heads(status) for status in living if status and status["state"] in _AT_REST]
        return len(heads) == len(living) and all(head == heads[0] for head in heads)

    def finished(self) -> bool:
        """Whether the run has ended for all living nodes."""
        return all(status and status["state"] == "finished" for status in self._living())

    def _living(self) -> list[JsonObject | None]:
        return [self.latest.get(node.name) for node in self._nodes if node.end is None]

    async def _for_each_living(
        self, request: Callable[[NodeProcess], Coroutine[None, None, None]]
    ) -> None:
        async with asyncio.TaskGroup() as tasks:
            for node in self._nodes:
                if node.end is None:
                    tasks.create_task(request(node), name=f"request to {node.name}")

    async def _read(self, node: NodeProcess) -> None:
        with suppress(aiohttp.ClientError, TimeoutError, ValueError):  # starting, busy or dying
            async with self._session.get(_url(node, "status"), timeout=_READ_TIMEOUT) as response:
                if response.status == 200:
                    self.latest[node.name] = await response.json()

    async def _settle(self, node: NodeProcess) -> None:
        url = _url(node, "settle")
        headers = {ACTION_HEADER: "1"}
        with suppress(aiohttp.ClientError, TimeoutError):  # the verdict reports it as unsettled
            async with self._session.post(url, headers=headers, timeout=_READ_TIMEOUT):
                pass


def _heads(status: JsonObject) -> list[tuple[int, int, str | None]]:
    return [
        (fragment["version"], fragment["head_version"], fragment["record_digest"])
        for fragment in status["fragments"]
    ]


def _url(node: NodeProcess, name: str) -> str:
    return f"http://127.0.0.1:{node.port}/api/{name}"
