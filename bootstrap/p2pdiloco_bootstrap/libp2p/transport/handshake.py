"""Exchanges certificates with peers, and disconnects those that have none.

The side that first needs to know the other opens the stream, and both then follow the same steps:
each sends a hello with its certificate, and then its verdict on the other's. A peer that has
restarted therefore asks its callers again, without their having to notice the restart.

`require` is for the peers that we call, and `check` for those that call us. Both shake hands only
if the `Gate` does not admit the peer yet. p2pd itself accepts anybody, so a stranger can hold a
connection, and a relay reservation with it, until a periodic sweep closes it.
"""

import asyncio
import logging
import struct
from collections import Counter, OrderedDict
from contextlib import suppress
from typing import Any

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient, Stream, UnsupportedProtocolError
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.libp2p.transport.serving import counted
from p2pdiloco_bootstrap.membership import gate as gates
from p2pdiloco_bootstrap.membership.certificate import Refusal
from p2pdiloco_bootstrap.membership.gate import Gate

logger = logging.getLogger(__name__)

ADMISSION_PROTOCOL = "/p2pdiloco/admission/1"
"""This name and the framing of its messages never change, so that peers of any two protocols can
tell which of them is the older."""

HANDSHAKE_TIMEOUT_S = 8.0
"""The time limit of a handshake: three round trips, and a dial that may go through a relay."""

REFUSED_S = 2.0
"""A refusal is remembered for this long, so that a stranger's requests cost no more handshakes."""

HANDSHAKES_MAX = 256
"""The most concurrent handshakes in each direction.

With this many, a restarted bootstrap peer meets 1,000 members in a few seconds.
"""
HANDSHAKES_PER_PEER = 2

SWEEP_S = 2.0
"""How often the connections are searched for strangers."""
GRACE_S = HANDSHAKE_TIMEOUT_S
"""A peer that is not admitted stays connected for this long, so that it can learn why."""

SPONSOR_RETRY_S = (10.0, 600.0)
"""The first and the longest pause before a member is asked again to be our *sponsor*, which
countersigns our certificate."""

_LENGTH = struct.Struct(">I")


class NotAdmitted(ConnectionError):
    """The peer that we wanted to call is not a member, or not of our run or protocol."""

    def __init__(self, peer: str, refusal: Refusal) -> None:
        super().__init__(f"{short_id(peer)} is not admitted: {refusal.value}")


class Handshakes:
    """The certificate handshakes of one host. `run` must be running for `check` to finish."""

    def __init__(self, gate: Gate, control: P2pdClient, round_trips: RoundTrips) -> None:
        self.gate = gate
        self._round_trips = round_trips
        self._control = control
        self._wanted: asyncio.Queue[str] = asyncio.Queue()
        self._pending: dict[str, asyncio.Future[Refusal | OSError | None]] = {}
        """The handshakes that we have asked for. Their limit also bounds `_wanted`."""
        self._refused: OrderedDict[str, tuple[float, Refusal]] = OrderedDict()
        self._answering: Counter[str] = Counter()
        self._asked_to_sponsor = Backoff(*SPONSOR_RETRY_S)
        self._in_other_run = Backoff(REFUSED_S, REFUSED_S)
        """Keeps our own requests to a member of another run from costing a handshake each."""

    async def require(self, peer: str, *, in_run: bool = False) -> None:
        """Raises ConnectionError unless `peer`, which we want to call, is a member.

        With `in_run`, it must also hold the spec of our run.
        """
        now = asyncio.get_running_loop().time
        was_just_asked = not self._in_other_run.over(PeerId(peer), now())
        if in_run and was_just_asked and not self.gate.shares_run(peer):
            raise NotAdmitted(peer, Refusal.OTHER_RUN)
        outcome = await self._outcome(peer, in_run)
        if outcome is Refusal.OTHER_RUN:
            self._in_other_run.begin(PeerId(peer), now())
        if isinstance(outcome, OSError):
            raise ConnectionError(str(outcome) or "no answer in time") from outcome
        if outcome:
            raise NotAdmitted(peer, outcome)

    async def check(self, peer: str, *, in_run: bool = False) -> Refusal | None:
        """Returns why a request from `peer` is refused, and counts the refusal. None admits it."""
        outcome = await self._outcome(peer, in_run)
        refusal = Refusal.MISSING if isinstance(outcome, OSError) else outcome
        # A member without a spec cannot know that the owner has just signed one, so its refusal is
        # not counted.
        is_early = refusal is Refusal.OTHER_RUN and self.gate.runs[peer] is None
        if refusal and not is_early:
            self.gate.count(peer, refusal)
        return refusal

    def greet(self, peer: str) -> None:
        """Shakes hands with a member again, which brings the orders that we lack."""
        self._start(peer)

    async def answer(self, info: Any, reader: Any, writer: Any) -> None:
        """Handles a stream that a peer has opened."""
        peer = info.peer_id.to_base58()
        answering = self._answering
        if answering[peer] >= HANDSHAKES_PER_PEER or answering.total() >= HANDSHAKES_MAX:
            writer.transport.abort()
            return
        with counted(answering, peer), suppress(OSError):
            async with asyncio.timeout(self._round_trips.timeout_s(peer, HANDSHAKE_TIMEOUT_S)):
                await self._meet(peer, (reader, writer))

    async def run(self) -> None:
        """Carries out the requested handshakes and sweeps for strangers, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._sweep(), name="strangers")
            while True:
                peer = await self._wanted.get()
                tasks.create_task(self._call(peer), name=f"handshake with {peer}")

    async def _outcome(self, peer: str, in_run: bool) -> Refusal | OSError | None:
        """Returns None if the peer is admitted, after a handshake if needed, and otherwise why not.

        With `in_run`, a member that has named another run is asked again, as it may have ours now.
        """
        is_accepted = self.gate.shares_run if in_run else self.gate.admits
        if is_accepted(peer):
            return None
        refused_at, refusal = self._refused.get(peer, (float("-inf"), Refusal.MISSING))
        is_remembered = asyncio.get_running_loop().time() < refused_at + REFUSED_S
        if is_remembered and not self.gate.admits(peer):
            return refusal
        pending = self._start(peer)
        outcome = await asyncio.shield(pending) if pending else OSError("too many handshakes")
        if is_accepted(peer):
            return None
        if self.gate.admits(peer):
            return outcome or Refusal.OTHER_RUN
        return outcome or self._known_refusal(peer)

    def _known_refusal(self, peer: str) -> Refusal:
        """Returns why a peer that has passed the handshake is still not admitted.

        The peer's own verdict may have brought us the order that revokes it.
        """
        certificate = self.gate.certificates.get(peer)
        return (certificate and self.gate.refusal_of(certificate)) or Refusal.MISSING

    def _start(self, peer: str) -> asyncio.Future[Refusal | OSError | None] | None:
        """Requests a handshake, and returns its future, or None if too many are pending."""
        if peer not in self._pending and len(self._pending) < HANDSHAKES_MAX:
            self._pending[peer] = asyncio.get_running_loop().create_future()
            self._wanted.put_nowait(peer)
        return self._pending.get(peer)

    async def _call(self, peer: str) -> None:
        """Opens a stream for a requested handshake, and resolves its future."""
        outcome: Refusal | OSError | None = ConnectionError("the network process p2pd has ended")
        try:
            async with asyncio.timeout(self._round_trips.timeout_s(peer, HANDSHAKE_TIMEOUT_S)):
                stream = await self._control.open_stream(peer, ADMISSION_PROTOCOL)
                outcome = await self._meet(peer, stream)
        except UnsupportedProtocolError:  # Every member answers handshakes.
            outcome = self._refuse(peer, Refusal.MISSING)
        except OSError as error:
            outcome = error
        finally:
            self._pending.pop(peer).set_result(outcome)

    async def _meet(self, peer: str, stream: Stream) -> Refusal | None:
        """Exchanges hellos and verdicts on the stream. Returns why we refuse the peer, if we do."""
        reader, writer = stream
        gate = self.gate
        try:
            _write(writer, gates.pack(gates.HELLO, gate.hello()))
            hello = gates.unpack_hello(await _read(reader, gates.HELLO_BYTES_MAX))
            refusal, verdict = gate.judge(peer, hello)
            _write(writer, gates.pack(gates.VERDICT, verdict))
            if refusal:
                return self._refuse(peer, refusal)
            with suppress(PeerError):
                answer = await _read(reader, gates.VERDICT_BYTES_MAX)
                gate.take_verdict(peer, gates.unpack(gates.VERDICT, answer))
            return None
        except PeerError:
            return self._refuse(peer, Refusal.MALFORMED)
        finally:
            writer.close()

    def _refuse(self, peer: str, refusal: Refusal) -> Refusal:
        """Remembers the refusal for `REFUSED_S`, and returns it."""
        self._refused[peer] = asyncio.get_running_loop().time(), refusal
        self._refused.move_to_end(peer)
        if len(self._refused) > HANDSHAKES_MAX:
            self._refused.popitem(last=False)
        return refusal

    async def _sweep(self) -> None:
        """Starts handshakes with connected strangers, and disconnects those that stay
        unadmitted."""
        now = asyncio.get_running_loop().time
        strangers_since: dict[str, float] = {}
        while True:
            await asyncio.sleep(SWEEP_S)
            try:
                connected = await self._control.connections()
                strangers = (p for p in connected if not self.gate.admits(p))
                strangers_since = {
                    p: strangers_since.get(p, now()) for p in strangers if p not in self.gate.visits
                }
                for peer, first_seen in list(strangers_since.items()):
                    if now() < first_seen + self._round_trips.timeout_s(peer, GRACE_S):
                        self._start(peer)
                    else:
                        del strangers_since[peer]
                        await self._control.disconnect(peer)
            except OSError as error:  # p2pd hangs or is gone, which `Host.watch` reports.
                logger.debug("cannot look for strangers: %s", error)
            else:
                self._seek_sponsor([PeerId(peer) for peer in connected], now())

    def _seek_sponsor(self, connected: list[PeerId], now: float) -> None:
        """Asks one member for a better countersignature, as needed after our sponsor is revoked."""
        asked = self._asked_to_sponsor
        for peer in connected:
            if self.gate.would_sponsor_us(peer) and asked.over(peer, now):
                asked.begin(peer, now)
                self._start(peer)
                return


def _write(writer: asyncio.StreamWriter, message: bytes) -> None:
    writer.write(_LENGTH.pack(len(message)) + message)


async def _read(reader: asyncio.StreamReader, bytes_max: int) -> bytes:
    try:
        (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
        if size > bytes_max:
            raise PeerError(f"a message of {size} bytes; at most {bytes_max} are read")
        return await reader.readexactly(size)
    except EOFError as error:
        raise ConnectionError("the handshake was broken off") from error
