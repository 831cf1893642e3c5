"""The tunnel's process: it runs an iroh endpoint, and obeys the `messages` of its host.

It reads them from its standard input, and ends when that closes, so it never outlives the host.
"""

import asyncio
import os
import sys
from contextlib import suppress

import iroh

from p2pdiloco_bootstrap.tunnel import messages
from p2pdiloco_bootstrap.tunnel.binding import FAILURES, bind_endpoint, reason_of
from p2pdiloco_bootstrap.tunnel.links import Links
from p2pdiloco_bootstrap.tunnel.messages import NO_ANSWER, Message
from p2pdiloco_bootstrap.tunnel.mirror import OuterAddresses, is_outer
from p2pdiloco_bootstrap.tunnel.overhead import Overhead
from p2pdiloco_bootstrap.tunnel.relays import Relays

POLL_S = 0.5
"""How often the links are looked after."""

CLOSE_TIMEOUT_S = 0.5
"""The time limit for telling the peers that we leave. Otherwise they notice by a timeout."""


class TunnelProcess:
    """Carries out the host's messages on one endpoint."""

    def __init__(
        self, endpoint: iroh.Endpoint, start: messages.Start, tasks: asyncio.TaskGroup
    ) -> None:
        self._endpoint = endpoint
        self._tasks = tasks
        self._port = int(endpoint.bound_sockets()[0].rpartition(":")[2])
        self._overhead = Overhead()
        self._relays = Relays(endpoint, start.relay_faults, self._overhead, tasks)
        self._links = Links(
            endpoint, self._relays, self._overhead, start.target, tasks, self._report
        )
        self._outer_addresses = OuterAddresses(endpoint, self._port, self._overhead)
        tasks.create_task(self._relays.maintain(), name="relays")
        tasks.create_task(self._links.accept_all(), name="accepting")
        tasks.create_task(self._outer_addresses.keep_current(), name="outer addresses")
        tasks.create_task(self._watch_links(), name="links")

    def obey(self, message: Message) -> None:
        match message:
            case messages.Configure():
                self._relays.configure(message.relays, message.meeting_points)
                self._links.set_members(message.members)
                self._outer_addresses.configure(message)
            case messages.Dial(key, was_absent):
                self._tasks.create_task(self._dial(key, was_absent), name="dial")
            case messages.HangUp(key):
                self._links.hang_up(key)
            case messages.Poll():
                self._report()

    async def _dial(self, key: str, was_absent: bool) -> None:
        try:
            link = await self._links.dial(key, was_absent)
            if not link.is_open:
                raise ConnectionError("the peer has closed the tunnel")
            answer = messages.Dialed(key=key, address=link.listen())
        except FAILURES as error:
            failure = reason_of(error) or NO_ANSWER
            has_timed_out = isinstance(error, TimeoutError)
            answer = messages.Dialed(key=key, failure=failure, has_timed_out=has_timed_out)
        self._report()
        _send(answer)

    async def _watch_links(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            self._links.close_unused()
            self._outer_addresses.note_links(bool(self._links.all()))

    def _report(self) -> None:
        address = self._endpoint.addr()
        sent_bytes, received_bytes = self._links.traffic()
        health = self._relays.health
        report = messages.Report(
            home_relay=health.home,
            relay_faults=health.faults,
            client_faults=health.client_faults,
            is_unreachable=health.is_unreachable,
            outer_addresses=list(filter(is_outer, address.direct_addresses())),
            port=self._port,
            sent_bytes=sent_bytes + round(self._overhead.sent_bytes),
            received_bytes=received_bytes + round(self._overhead.received_bytes),
            links=[link.report() for link in self._links.all() if link.is_open],
        )
        _send(report)


async def serve() -> None:
    """Runs until the host closes our standard input, and then ends the process."""
    lines = asyncio.StreamReader(messages.LINE_BYTES_MAX)
    protocol = asyncio.StreamReaderProtocol(lines)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    first_line = await lines.readline()
    if not first_line:
        return
    start = messages.decode(first_line)
    assert isinstance(start, messages.Start)
    endpoint = await _bind(start)
    async with asyncio.TaskGroup() as tasks:
        process = TunnelProcess(endpoint, start, tasks)
        while line := await lines.readline():
            process.obey(messages.decode(line))
        with suppress(*FAILURES):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await endpoint.close()
        os._exit(0)  # iroh's threads must not call into an interpreter that is shutting down.


async def _bind(start: messages.Start) -> iroh.Endpoint:
    """Binds the wanted UDP port, or else any free one. The reports tell the host which."""
    secret = bytes.fromhex(start.secret)
    with suppress(iroh.IrohError):
        return await bind_endpoint(secret, start.listen_host, start.listen_port)
    try:
        return await bind_endpoint(secret, start.listen_host, 0)
    except iroh.IrohError as error:
        sys.exit(f"cannot open a UDP port: {reason_of(error)}")


def _send(message: Message) -> None:
    with suppress(BrokenPipeError):  # The host is gone, which the end of our input tells too.
        sys.stdout.buffer.write(messages.encode(message))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    asyncio.run(serve())
