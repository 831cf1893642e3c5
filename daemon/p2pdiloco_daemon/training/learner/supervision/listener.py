"""The socket on which a node accepts attached scripts, one at a time.

It is open from the node's start, so that a script can be told what it is waiting for.
"""

import asyncio
import select
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training.learner.handshake import (
    SOCKET_NAME,
    SOCKET_OWNER,
    Refused,
    Waiting,
    Welcome,
)

POLL_S = 0.2
"""The interval at which the node's state is polled for a waiting script."""
LEAVING_S = 1.0
"""A second script is refused only after this wait, because the first may have just left."""


@dataclass(frozen=True, slots=True)
class LearnerSlot:
    """The learner's place that a script can take. `serve` returns once the script has left."""

    memory_fd: int
    has_model: Callable[[], bool]
    serve: Callable[[socket.socket], Awaitable[None]]


class ScriptListener:
    """Accepts a script, and keeps it informed until there is a `slot` with a model.

    `doing` returns what the node is doing meanwhile, in words.
    """

    def __init__(self, doing: Callable[[], str], page_url: str) -> None:
        self.slot: LearnerSlot | None = None
        self._doing = doing
        self._welcome = pack(Welcome(version("p2pdiloco"), page_url))

    async def run(self, listening: socket.socket) -> None:
        """Accepts scripts for ever, and refuses any that connects while another is attached."""
        loop = asyncio.get_running_loop()
        serving: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as tasks:
            while True:
                connection, _ = await loop.sock_accept(listening)
                if serving:
                    await asyncio.wait([serving], timeout=LEAVING_S)
                if serving is None or serving.done():
                    serving = tasks.create_task(self._serve(connection), name="attached script")
                    continue
                with connection, suppress(OSError):
                    connection.send(pack(Refused("another script is attached to its node")))

    async def _serve(self, connection: socket.socket) -> None:
        with connection:
            try:
                slot = await self._wait_for_model(connection)
                socket.send_fds(connection, [self._welcome], [slot.memory_fd])
            except OSError:  # the script has left, or is not reading
                return
            await slot.serve(connection)

    async def _wait_for_model(self, connection: socket.socket) -> LearnerSlot:
        """Waits until the node has a model. Raises OSError if the script leaves first."""
        last_reason: str | None = None
        readable = select.poll()
        readable.register(connection, select.POLLIN)
        while not (self.slot and self.slot.has_model()):
            # A waiting script sends nothing, so a readable socket means that it has left.
            if readable.poll(0):
                raise ConnectionAbortedError
            reason = self._doing()
            if reason != last_reason:
                last_reason = reason
                connection.sendall(pack(Waiting(reason)))
            await asyncio.sleep(POLL_S)
        return self.slot


@asynccontextmanager
async def listening_for_scripts(directory: Path, scripts: ScriptListener) -> AsyncIterator[None]:
    """Accepts scripts on the directory's control socket during the block.

    Only this user can connect. Raises UserError if the socket cannot be created.
    """
    owner = directory / SOCKET_OWNER
    with socket_prefix(owner) as prefix, socket.socket(socket.AF_UNIX) as listener:
        path = Path(prefix + SOCKET_NAME)
        try:
            listener.bind(str(path))
            await asyncio.to_thread(path.chmod, 0o600)
        except OSError as error:
            raise UserError(
                f"the socket {path} cannot be made ({error.strerror}); choose another directory"
            ) from error
        listener.listen()
        listener.setblocking(False)
        async with in_background(scripts.run(listener), "listening for scripts"):
            yield
