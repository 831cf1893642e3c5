"""Runs a demo, from starting the first process to returning its outcome."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.control import request_headers
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.page_file import running_page
from p2pdiloco_daemon.system.signals import calling_on_signals
from p2pdiloco_daemon.system.waiting import is_set_within
from p2pdiloco_daemon.workflows.demo.display import Display
from p2pdiloco_daemon.workflows.demo.evaluation import Request, evaluate
from p2pdiloco_daemon.workflows.demo.outcome import NodeOutcome, result
from p2pdiloco_daemon.workflows.demo.processes import (
    Home,
    NodeProcess,
    bootstrap_peer,
    end,
    start_node,
)

SETTLE_TIMEOUT_S = 60.0
"""The time for open rounds to end and reach every node after training, even on a busy machine."""

_STAY = ("--stay",)
"""Keeps the nodes up if the run ends by itself, since the outcome needs their last status."""

_READ_TIMEOUT = aiohttp.ClientTimeout(total=2)
"""A page answers from memory, so this is ample. A slower node is shown with its last status."""
_AT_REST = ("settled", "finished")


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOptions:
    spec_file: Path
    """The run's TOML file. The owner's key is beside it."""
    directory: Path
    """The directory for the bootstrap peer, the nodes and their logs."""
    checkpoint: Path
    """The folder for the exported model. An earlier checkpoint there is replaced."""
    num_nodes: int
    first_port: int
    minutes: float | None
    """How long to train, or None to train until Ctrl-C or the run's end."""
    home: Home
    device: str = "auto"


class StopRequests:
    """Escalates with each stop signal.

    The first stops the training, the second skips the settling, and the third cancels the demo.
    Later signals are ignored, so that they do not interrupt the cleanup.
    """

    def __init__(self, cancel: Callable[[], object]) -> None:
        self.stop = asyncio.Event()
        self.hurry = asyncio.Event()
        self._cancel = cancel
        self._is_cancelled = False

    def add(self) -> None:
        if self._is_cancelled:
            return
        if self.hurry.is_set():
            self._is_cancelled = True
            self._cancel()
        elif self.stop.is_set():
            self.hurry.set()
        else:
            self.stop.set()


async def run_demo(options: DemoOptions, display: Display) -> JsonObject:
    """Runs the demo, and returns its outcome as a JSON object.

    Raises UserError if no node has started, or CancelledError if a stop signal came before any
    could.
    """
    display.say("starting the bootstrap peer and making the first weights ...")
    task = asyncio.current_task()
    assert task
    requests = StopRequests(task.cancel)
    requests.hurry.set()  # Nothing is trained yet, so the first signal cancels the demo.
    with calling_on_signals(requests.add):
        outcomes = await _train(options, display, requests)
        if not outcomes:
            if requests.stop.is_set():
                raise asyncio.CancelledError
            raise UserError(f"no node came up; {_last_log_line(options.directory)}")
        display.say("evaluating the trained model ...")
        requests.hurry.set()  # Training is over, so the next signal cancels the evaluation.
        return result(await evaluate(_request(options, outcomes)), outcomes)


def _request(options: DemoOptions, outcomes: Sequence[NodeOutcome]) -> Request:
    """Returns the request to evaluate the living nodes, or the first node if all have died."""
    living = [outcome.name for outcome in outcomes if outcome.end is None]
    return Request(
        bootstrap=options.directory / "bootstrap",
        nodes={name: options.directory / name for name in living or [outcomes[0].name]},
        checkpoint=options.checkpoint,
    )


async def _train(
    options: DemoOptions, display: Display, requests: StopRequests
) -> list[NodeOutcome]:
    """Runs the processes to the end, and returns the outcome of each node that has the model."""
    directory = options.directory
    bootstrap = bootstrap_peer(
        options.spec_file, directory / "bootstrap", directory / "bootstrap.log", options.home
    )
    async with (
        bootstrap as invite,
        _nodes(options, invite) as nodes,
        aiohttp.ClientSession() as session,
    ):
        for node in nodes:
            display.say(f"{node.name}: {node.page.url_with_token} (process {node.process.pid})")
        reader = StatusReader(session, nodes)
        requests.hurry.clear()
        await _watch(nodes, reader, requests, options.minutes, display)
        display.say("settling: training stops, merges in flight reach everybody ...")
        settled = await _settle(reader, requests)
        return [
            NodeOutcome(node.name, reader.latest[node.name], node.end, settled)
            for node in nodes
            if node.name in reader.latest and has_model(reader.latest[node.name])
        ]


def has_model(status: JsonObject) -> bool:
    """Whether the node has received every fragment, so that it can be evaluated."""
    return bool(status["fragments"]) and all(part["version"] >= 0 for part in status["fragments"])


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
        status = await self._ask(node, "GET", "status")
        if status:
            self.latest[node.name] = status

    async def _settle(self, node: NodeProcess) -> None:
        await self._ask(node, "POST", "settle")  # If it fails, the verdict says "unsettled".

    async def _ask(self, node: NodeProcess, method: str, name: str) -> JsonObject | None:
        """Returns the answer of the node's page, or None if the node is starting, busy or dying."""
        page = await asyncio.to_thread(running_page, node.directory)
        if page is None:
            return None
        url = f"{page.url}api/{name}"
        headers = request_headers(page.token)
        request = self._session.request(method, url, headers=headers, timeout=_READ_TIMEOUT)
        with suppress(aiohttp.ClientError, TimeoutError, ValueError):
            async with request as response:
                return await response.json() if response.ok else None
        return None


@contextlib.asynccontextmanager
async def _nodes(options: DemoOptions, invite: str) -> AsyncIterator[list[NodeProcess]]:
    """Starts the nodes, each with its own invite, and stops them all when the block ends."""
    nodes: list[NodeProcess] = []
    signed = await asyncio.to_thread(read_signed_spec, options.directory / "bootstrap")
    assert signed, "the bootstrap peer has started"
    files = OwnerFiles(options.directory / "bootstrap", signed)
    digest = signed.spec.code_digest
    consent = ("--allow-code", digest) if digest else ()  # the user is the run's owner
    try:
        for index in range(options.num_nodes):
            directory = options.directory / f"node-{index + 1}"
            port = options.first_port + index
            flags = (*_STAY, *consent, f"--device={options.device}")
            own = await asyncio.to_thread(files.invite_like, invite, directory.name)
            nodes.append(await start_node(directory, port, own, options.home, flags))
        yield nodes
    finally:
        await end(nodes)


async def _watch(
    nodes: list[NodeProcess],
    reader: StatusReader,
    requests: StopRequests,
    minutes: float | None,
    display: Display,
) -> None:
    """Shows the nodes once a second, until training is to stop.

    That is when the time is up, a stop is requested, the run is finished, or all nodes have ended.
    """
    started = time.monotonic()
    with display.watching():
        while not requests.stop.is_set() and any(node.end is None for node in nodes):
            elapsed_s = time.monotonic() - started
            if minutes is not None and elapsed_s >= minutes * 60:
                return
            await reader.refresh()
            display.show(nodes, reader.latest, _headline(elapsed_s, minutes))
            if reader.finished():
                return
            await is_set_within(requests.stop, 1)


async def _settle(reader: StatusReader, requests: StopRequests) -> bool:
    """Asks the nodes to settle, and returns whether all living ones agreed in time.

    The request is repeated, because a busy node may have missed it.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + SETTLE_TIMEOUT_S
    while True:
        await reader.settle()
        await reader.refresh()
        if reader.settled():
            return True
        if requests.hurry.is_set() or now() >= deadline:
            return False
        await is_set_within(requests.hurry, 0.5)


def _headline(elapsed_s: float, minutes: float | None) -> str:
    minute, second = divmod(int(elapsed_s), 60)
    end = "Ctrl-C ends the demo" if minutes is None else f"ends after {minutes:g} min, or at Ctrl-C"
    return f"{minute}:{second:02d} of training; {end}"


def _last_log_line(directory: Path) -> str:
    """Quotes the last non-empty line of the first node's log."""
    log = directory / "node-1.log"
    lines = log.read_text(errors="replace").split("\n") if log.exists() else []
    last = next((line.strip() for line in reversed(lines) if line.strip()), "its log is empty")
    return f"the last line of {log} is: {last}"


def _heads(status: JsonObject) -> list[tuple[int, int, str | None]]:
    return [
        (fragment["version"], fragment["head_version"], fragment["record_digest"])
        for fragment in status["fragments"]
    ]
