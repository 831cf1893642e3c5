"""The HTTP client of the peer API, whose server is `p2pdiloco_bootstrap.http.peer_api`.

`Exchange` sends the protocol's messages, and fetches specs, merge records and contributions. Large
bodies, such as a fragment's state, come in chunks from several donors. The client also counts the
traffic, and times messages and probes for the estimate of the uplink.

Every request has limits for connecting, for silence and for size, so every call ends. A peer that
violates the protocol causes a PeerError. A peer that is dead, slow or busy, or that lacks what was
asked for, causes an `ExchangeError`. That is an OSError, and the caller may try again or ask
another peer.

    ExchangeError
    ├── Unreachable   there is no connection, it broke, or the peer was silent for too long
    ├── Refused       the peer answered with an error; see `status`
    │   └── Busy      status 503: the request may be repeated in a moment
    └── FetchFailed   none of several donors delivered; see `reasons` and `invalid_senders`
"""

import asyncio
import io
import secrets
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp
from yarl import URL

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.learn.predictions import PREDICTIONS_BYTES
from p2pdiloco_bootstrap.http.download import (
    Check,
    CheckedFetch,
    Download,
    Fetched,
    check_payload,
    gather_chunks,
)
from p2pdiloco_bootstrap.http.peer_api import (
    HELD_HEADER,
    MESSAGE_BYTES_MAX,
    PROBE_PATH,
    RECEIPT_BYTES,
    RECEIPT_HEADER,
    RECORDS_BYTES_MAX,
    STEPS_HEADER,
    TOKENS_HEADER,
    UPLOAD_TIMEOUT_S,
    Contribution,
    MixVector,
    RecordsPage,
    contribution_path,
    mix_path,
)
from p2pdiloco_bootstrap.libp2p.p2pd.control import is_failed_dial
from p2pdiloco_bootstrap.libp2p.transport.serving import CHUNK_BYTES, GrowingBody, Traffic
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url

CONNECT_TIMEOUT_S = 8.0
"""The time limit for connecting, which catches a hung peer. Like the timeouts below, it grows with
the round trip to the peer."""

MESSAGE_TIMEOUT_S = 8.0
"""The time limit for a message, including connecting. The protocol repeats a lost message that
matters."""

HANDED_TIMEOUT_S = 90.0
"""A peer has this long to check a body that we posted."""

IDLE_TIMEOUT_S = 10.0
"""A transfer fails after this long without a byte."""

STREAM_IDLE_TIMEOUT_S = 4.0
"""The same for a streamed merge. It is shorter because a whole branch of the tree is waiting, and
other donors have the merge too."""

BYTES_PER_S_MIN = 4 * 1024
"""A response times out after a minute plus its size at this rate."""

SPEC_BYTES_MAX = 1 << 20

CHUNKS_IN_FLIGHT_MAX = 8
"""The most chunks in flight over all fetches. More would share a slow downlink until all of them
time out. Downloads of states have slots of their own."""

BUSY_PAUSES_S = (0.1, 0.3, 1.0)
"""The pauses after which a busy peer is asked again for its contribution, which the round would
otherwise lose."""

_ANSWER_BYTES_MAX = 200
"""An error quotes at most this much of a peer's response."""

_COUNTER_MAX = 2**50
"""The largest number of steps or tokens that is accepted in a header."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """A range of the body at `path`, which is fetched by one request."""

    path: str
    start: int
    total_bytes: int
    """The size of the whole body."""
    place: memoryview
    """The destination, which has the length of the chunk."""
    idle_timeout_s: float
    progress: Callable[[int], None]
    """Called whenever bytes arrive, with the number received so far."""


class ExchangeError(ConnectionError):
    """A request to a peer failed, and may be tried again or elsewhere."""


class Unreachable(ExchangeError):
    """The connection could not be made, or it broke, or the peer was silent."""


class Refused(ExchangeError):
    """The peer answered with an HTTP error."""

    def __init__(self, peer: str, status: int, words: str) -> None:
        super().__init__(f"{peer} refused: {status} {words}")
        self.status = status


class Busy(Refused):
    """The peer has too much to do just now."""


class FetchFailed(ExchangeError):
    """No donor gave the requested body. `reasons` has each donor's last failure."""

    def __init__(
        self, path: str, reasons: Mapping[str, str], invalid_senders: Sequence[str]
    ) -> None:
        told = "; ".join(
            why.replace(donor, short_id(donor)) if donor in why else f"{short_id(donor)}: {why}"
            for donor, why in reasons.items()
        )
        super().__init__(f"none of {len(reasons)} donors gave {path}: {told}")
        self.reasons = dict(reasons)
        self.invalid_senders = tuple(invalid_senders)


class Exchange:
    """Makes requests to peers. `url` turns a peer's id and a path into a URL for `session`."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        traffic: Traffic,
        url: Callable[[str, str], URL] = peer_url,
    ) -> None:
        self._session = session
        self._traffic = traffic
        self.throttle = traffic.throttle
        self._url = url
        self._slots = asyncio.Semaphore(CHUNKS_IN_FLIGHT_MAX)
        self.arriving: dict[str, Download] = {}
        """The downloads in progress, by path."""

    def path_s(self, peer: str) -> float:
        """Returns the shortest recent round trip to the peer, or 0 if none is known."""
        return self._traffic.round_trips.least(peer)

    async def send(self, peer: str, message: bytes) -> None:
        """Sends a message, and returns when it is in the peer's inbox.

        The time that this takes is reported to the uplink's rate control as a sample of its delay.
        A message that times out is reported too, with the timeout as its delay.
        """
        if len(message) > MESSAGE_BYTES_MAX:
            raise ValueError(f"a message has at most {MESSAGE_BYTES_MAX} bytes, got {len(message)}")
        timeout_s = self._traffic.round_trips.timeout_s(peer, MESSAGE_TIMEOUT_S)
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=timeout_s)
        now = asyncio.get_running_loop().time
        started = now()
        try:
            await self._post(peer, "/v1/message", message, timeout)
        except Unreachable:
            if now() >= started + timeout_s:
                self._note_round_trip(peer, timeout_s, is_answered=False)
            raise
        self._note_round_trip(peer, now() - started, is_answered=True)
        self._traffic.up["message"] += len(message)

    async def hand(self, peer: str, path: str, body: bytes) -> None:
        """Posts a large body to the peer, and returns when the peer has accepted it."""
        headers = {"Content-Length": str(len(body))}
        timeout = self._timeout(peer, len(body), HANDED_TIMEOUT_S)
        await self._post(peer, path, self._pieces(_kind(path), body), timeout, headers)

    async def time_upload(self, peer: str, num_bytes: int) -> float:
        """Sends filler bytes as a probe, and returns the seconds until the peer had read them all.

        The probe bypasses the uplink's token bucket.
        """
        now = asyncio.get_running_loop().time
        timeout = aiohttp.ClientTimeout(total=UPLOAD_TIMEOUT_S)
        # The peer must repeat the random last bytes, so it cannot answer before they arrive.
        tail = secrets.token_bytes(min(num_bytes, RECEIPT_BYTES))
        filler = io.BytesIO(tail.rjust(num_bytes))
        started = now()
        self._traffic.up["probe"] += num_bytes
        headers = await self._post(peer, PROBE_PATH, filler, timeout)
        if headers.get(RECEIPT_HEADER) != tail.hex():
            raise PeerError(f"{peer} confirms an upload that it has not read")
        return now() - started

    async def spec(self, peer: str) -> bytes:
        """Returns the signed run spec, unverified."""
        return bytes(await self.get(peer, "/v1/spec", SPEC_BYTES_MAX))

    async def records(self, peer: str, fragment: int, since: int) -> RecordsPage:
        """Returns the peer's merge records of the fragment after version `since`, unverified."""
        path = f"/v1/records/{fragment}"
        query = {"since": str(since)}
        data, _ = await self._get(peer, path, RECORDS_BYTES_MAX, IDLE_TIMEOUT_S, query)
        return RecordsPage.unpack(data)

    async def pull_contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int, max_bytes: int
    ) -> Contribution:
        """Returns the peer's outer gradient for one round, of at most `max_bytes`.

        The round is named by the fragment, the version that it makes, and the `term` and `attempt`
        of its synchronizer's election.
        """
        path = contribution_path(fragment, version, term, attempt)
        data, headers = await self._get_with_retries(peer, path, max_bytes)
        steps, tokens = (_counter(headers, name) for name in (STEPS_HEADER, TOKENS_HEADER))
        return Contribution(steps, tokens, data)

    async def pull_vector(
        self,
        peer: str,
        part: str,
        fragment: int,
        round_: int,
        held: int | None,
        max_bytes: int,
        idle_timeout_s: float | None = None,
    ) -> MixVector:
        """Returns the peer's gossip vector, or its difference to that of round `held`.

        `held` is the round of the peer's vector that we already have, if any. The peer says in a
        header whether it has sent a difference. `idle_timeout_s` can shorten the limits for
        connecting and for silence, but not the time that a steady transfer may take.
        """
        query = {} if held is None else {"held": str(held)}
        path = mix_path(part, fragment, round_)
        idle_s = min(IDLE_TIMEOUT_S, idle_timeout_s or IDLE_TIMEOUT_S)
        connect_s = min(CONNECT_TIMEOUT_S, idle_s)
        data, headers = await self._get(peer, path, max_bytes, idle_s, query, connect_s)
        named = headers.get(HELD_HEADER, "")
        if named not in ("", str(held)):
            raise PeerError(f"{peer} sends a difference to {named[:20]!r}, we hold {held}")
        return MixVector(held if named else None, bytes(data))

    async def predictions(self, peer: str) -> bytes:
        """Returns the peer's predictions on a fixed held-out batch, unchecked."""
        return bytes(await self.get(peer, "/v1/predictions", PREDICTIONS_BYTES))

    async def get(
        self, peer: str, path: str, max_bytes: int, idle_timeout_s: float = IDLE_TIMEOUT_S
    ) -> bytearray:
        """Returns the body at `path`. Raises PeerError if it is above `max_bytes`."""
        data, _ = await self._get(peer, path, max_bytes, idle_timeout_s)
        return data

    async def stream(
        self, peer: str, path: str, body: GrowingBody, idle_timeout_s: float = STREAM_IDLE_TIMEOUT_S
    ) -> None:
        """Fills `body` from a single response, unverified.

        Its readers get the bytes as they arrive.
        """
        timeout = self._timeout(peer, body.num_bytes, idle_timeout_s)
        async with self._request("GET", peer, path, timeout) as response:
            await self._receive(peer, response, memoryview(body.data), _kind(path), body.grow_to)

    async def fetch(
        self,
        donors: Sequence[str],
        path: str,
        num_bytes: int,
        digest: str,
        *,
        check: Check = check_payload,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
        body: Download | None = None,
    ) -> Fetched:
        """Downloads the body at `path` from several donors, and verifies it. Raises FetchFailed.

        If `body` is given, the chunks that it already has are not requested again, and new ones are
        kept in it. If the assembled body is wrong, each donor in turn is asked for all of it, and
        `body` is of no further use.
        """
        if not donors and not (body and body.is_whole):
            raise FetchFailed(path, {}, ())

        async def gather(some: Sequence[str], into: Download) -> None:
            await self.gather(some, path, into, idle_timeout_s)

        attempt = CheckedFetch(gather, digest, check)
        fetched = await attempt.run(donors, body or Download(num_bytes))
        if fetched is None:
            raise FetchFailed(path, attempt.reasons, attempt.invalid_senders)
        return fetched

    async def gather(
        self,
        donors: Sequence[str],
        path: str,
        body: Download,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        """Fills `body` from the donors, unverified.

        Raises NotGathered if all of them have failed.
        """

        async def fetch(
            donor: str, start: int, place: memoryview, progress: Callable[[int], None]
        ) -> None:
            whole = len(body.data)
            chunk = Chunk(path, start, whole, place, idle_timeout_s, progress)
            await self.fetch_chunk(donor, chunk)

        self.arriving[path] = body
        try:
            await gather_chunks(donors, body, fetch, self._slots)
        finally:
            self.arriving.pop(path, None)

    async def has(self, peer: str, path: str, num_bytes: int, timeout_s: float) -> bool:
        """Returns whether the peer serves a body of this size at `path`.

        A busy peer is assumed to have it. Raises OSError if the peer cannot be reached.
        """
        first_byte = memoryview(bytearray(1))
        chunk = Chunk(path, 0, num_bytes, first_byte, timeout_s, lambda _: None)
        try:
            await self.fetch_chunk(peer, chunk)
        except Busy:
            return True
        except PeerError:
            return False
        return True

    async def fetch_chunk(self, donor: str, chunk: Chunk) -> None:
        """Requests one chunk from a donor, and writes it to `chunk.place`."""
        start = chunk.start
        stop = chunk.start + len(chunk.place)
        asked = {"Range": f"bytes={start}-{stop - 1}"}
        timeout = self._timeout(donor, len(chunk.place), chunk.idle_timeout_s)
        try:
            async with self._request("GET", donor, chunk.path, timeout, headers=asked) as response:
                got = response.headers.get("Content-Range")
                if got != f"bytes {start}-{stop - 1}/{chunk.total_bytes}":
                    raise PeerError(
                        f"{donor} was asked for bytes {start}-{stop - 1} of {chunk.total_bytes}, "
                        f"sent {str(got)[:60]}"
                    )
                await self._receive(donor, response, chunk.place, _kind(chunk.path), chunk.progress)
        except Busy:  # This is a `Refused` too, but a busy donor is worth another try.
            raise
        except Refused as error:  # The donor lacks the body, so asking it again is of no use.
            raise PeerError(str(error)) from error

    def _note_round_trip(self, peer: str, took_s: float, is_answered: bool) -> None:
        now = asyncio.get_running_loop().time()
        self._traffic.uplink.round_trip(peer, took_s, now, self.path_s(peer), is_answered)

    async def _get_with_retries(
        self, peer: str, path: str, max_bytes: int
    ) -> tuple[bytearray, Mapping[str, str]]:
        """Like `_get`, but asks a busy peer again after each of `BUSY_PAUSES_S`."""
        for pause_s in BUSY_PAUSES_S:
            with suppress(Busy):
                return await self._get(peer, path, max_bytes, IDLE_TIMEOUT_S)
            await asyncio.sleep(pause_s)
        return await self._get(peer, path, max_bytes, IDLE_TIMEOUT_S)

    async def _post(
        self,
        peer: str,
        path: str,
        data: object,
        limits: aiohttp.ClientTimeout,
        headers: Mapping[str, str] | None = None,
    ) -> Mapping[str, str]:
        """Returns the headers of a successful answer."""
        async with self._request("POST", peer, path, limits, data=data, headers=headers) as answer:
            return answer.headers

    async def _get(
        self,
        peer: str,
        path: str,
        max_bytes: int,
        idle_timeout_s: float,
        query: Mapping[str, str] | None = None,
        connect_timeout_s: float | None = None,
    ) -> tuple[bytearray, Mapping[str, str]]:
        """Returns a response's body and headers.

        Raises PeerError if the body exceeds `max_bytes`.
        """
        timeout = self._timeout(peer, max_bytes, idle_timeout_s, connect_timeout_s)
        async with self._request("GET", peer, path, timeout, params=query) as response:
            size = response.content_length
            if size is None or size > max_bytes:
                raise PeerError(
                    f"{peer} announces {size} bytes for {path}, at most {max_bytes} fit"
                )
            data = bytearray(size)
            await self._receive(peer, response, memoryview(data), _kind(path))
            return data, response.headers

    @asynccontextmanager
    async def _request(
        self, method: str, peer: str, path: str, limits: aiohttp.ClientTimeout, **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yields a successful response, or raises an ExchangeError.

        Redirects are never followed.
        """
        url = self._url(peer, path)
        async with (
            asking(peer),
            self._session.request(
                method, url, timeout=limits, allow_redirects=False, **options
            ) as response,
        ):
            await _require_success(peer, response)
            yield response

    def _timeout(
        self,
        peer: str,
        num_bytes: int,
        idle_timeout_s: float,
        connect_timeout_s: float | None = None,
    ) -> aiohttp.ClientTimeout:
        timeout_s = partial(self._traffic.round_trips.timeout_s, peer)
        return aiohttp.ClientTimeout(
            total=timeout_s(60.0 + num_bytes / BYTES_PER_S_MIN),
            sock_connect=timeout_s(connect_timeout_s or CONNECT_TIMEOUT_S),
            sock_read=timeout_s(idle_timeout_s),
        )

    async def _pieces(self, kind: str, body: bytes) -> AsyncIterator[memoryview]:
        """Yields a body in pieces, and counts each as sent traffic."""
        for start in range(0, len(body), CHUNK_BYTES):
            piece = memoryview(body)[start : start + CHUNK_BYTES]
            yield piece
            self._traffic.up[kind] += len(piece)

    async def _receive(
        self,
        peer: str,
        response: aiohttp.ClientResponse,
        place: memoryview,
        kind: str,
        progress: Callable[[int], None] = lambda _num_bytes: None,
    ) -> None:
        """Reads a response into `place`, which it must fill exactly.

        At most one piece of the response is held elsewhere.
        """
        offset = 0
        async for piece in response.content.iter_any():
            if offset + len(piece) > len(place):
                raise PeerError(f"{peer} sends more than the {len(place)} bytes it announced")
            place[offset : offset + len(piece)] = piece
            offset += len(piece)
            self._traffic.down[kind] += len(piece)
            progress(offset)
        if offset != len(place):
            raise Unreachable(f"{peer} broke off after {offset} of {len(place)} bytes")


@asynccontextmanager
async def asking(peer: str) -> AsyncIterator[None]:
    """Turns aiohttp's connection errors into Unreachable."""
    try:
        yield
    except ExchangeError:
        raise
    except TimeoutError as error:
        raise Unreachable(f"{peer} is silent") from error
    except (aiohttp.ClientError, OSError) as error:
        why = str(error) or type(error).__name__
        if is_failed_dial(error):  # Its text lists all addresses, which no ledger should keep.
            why = "it cannot be reached"
        raise Unreachable(f"{peer}: {why}") from error


def _kind(path: str) -> str:
    """Returns the kind of traffic: "merge" for "/v1/merge/3/..."."""
    return path.split("/")[2]


def _counter(headers: Mapping[str, str], name: str) -> int:
    """Returns the non-negative integer in a header.

    Raises PeerError if it is missing or invalid.
    """
    text = headers.get(name, "")
    # `isdigit` alone accepts other scripts' digits. `_COUNTER_MAX` has 16 digits.
    if text.isascii() and text.isdigit() and len(text) <= 16 and int(text) <= _COUNTER_MAX:
        return int(text)
    raise PeerError(f"expected a counter in the header {name}, got {text[:40]!r}")


async def _require_success(peer: str, response: aiohttp.ClientResponse) -> None:
    """Raises Refused or Busy, with the start of the peer's answer, unless the request succeeded."""
    if response.status < 300:
        return
    words = (await response.content.read(_ANSWER_BYTES_MAX)).decode(errors="replace")
    kind = Busy if response.status == 503 else Refused
    raise kind(peer, response.status, words)
