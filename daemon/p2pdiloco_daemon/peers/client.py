"""The HTTP client of the peer API.

The server is `p2pdiloco_bootstrap.http.peer_api`.

Every call ends: it has a limit for connecting, for silence and for size. What fails because a peer
is dead, slow, busy or has not got it raises an `ExchangeError` (an OSError: try again or another);
what a peer does against the protocol raises PeerError.

ExchangeError
├── Unreachable   no connection, or it broke, or nobody spoke in time
├── Refused       answered no: `status` and the peer's words
│   └── Busy      503: the same again in a second
└── FetchFailed   none of several donors; `reasons` of each, and the `invalid_senders` among them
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
from p2pdiloco_bootstrap.http.peer_api import (
    HELD_HEADER,
    MESSAGE_BYTES_MAX,
    RECORDS_BYTES_MAX,
    STEPS_HEADER,
    TOKENS_HEADER,
    Contribution,
    MixVector,
    RecordsPage,
    contribution_path,
    mix_path,
)
from p2pdiloco_bootstrap.http.probe_route import (
    PROBE_PATH,
    RECEIPT_BYTES,
    RECEIPT_HEADER,
    UPLOAD_TIMEOUT_S,
)
from p2pdiloco_bootstrap.libp2p.growing_body import GrowingBody
from p2pdiloco_bootstrap.libp2p.p2pd_errors import is_failed_dial
from p2pdiloco_bootstrap.libp2p.serving import CHUNK_BYTES, Traffic
from p2pdiloco_bootstrap.libp2p.streams import peer_url
from p2pdiloco_daemon.peers.checked_fetch import Check, CheckedFetch, Fetched, check_payload
from p2pdiloco_daemon.peers.download import Download, gather_chunks

CONNECT_TIMEOUT_S = 8.0
"""A hung peer never answers. This and the timeouts below grow with the peer's round trip."""

MESSAGE_TIMEOUT_S = 8.0
"""This includes connecting. The protocol repeats what matters."""

HANDED_TIMEOUT_S = 90.0
"""A peer has this long to check a body that we posted."""

IDLE_TIMEOUT_S = 10.0
"""A transfer fails after this long without a byte."""

STREAM_IDLE_TIMEOUT_S = 4.0
"""A stream fails sooner, because a whole branch of its tree waits, and others have the merge."""

BYTES_PER_S_MIN = 4 * 1024
"""A response times out after a minute plus its size at this rate."""

SPEC_BYTES_MAX = 1 << 20

CHUNKS_IN_FLIGHT_MAX = 8
"""This bounds all fetches but those of states, which have slots of their own. More chunks would
share a slow downlink until all time out."""

BUSY_PAUSES_S = (0.1, 0.3, 1.0)
"""A busy peer is asked for its contribution again after each of these, or the round loses it."""

_ANSWER_BYTES_MAX = 200
"""An error quotes at most this much of a peer's response."""

_COUNTER_MAX = 2**50


@dataclass(frozen=True, slots=True)
class Chunk:
    """A piece of the body at `path`."""

    path: str
    start: int
    total_bytes: int
    """The size of the whole body."""
    place: memoryview
    """The destination, which has the length of the piece."""
    idle_timeout_s: float
    progress: Callable[[int], None]
    """To be called as bytes arrive, with their number so far."""


class ExchangeError(ConnectionError):
    """A request to a peer failed, and may be tried again or elsewhere."""


class Unreachable(ExchangeError):
    """A connection that cannot be made, broke, or is silent."""


class Refused(ExchangeError):
    """The peer answered, with a refusal."""

    def __init__(self, peer: str, status: int, words: str) -> None:
        super().__init__(f"{peer} refused: {status} {words}")
        self.status = status


class Busy(Refused):
    """The peer has too much to do just now."""


class FetchFailed(ExchangeError):
    """No donor gave the bytes wanted."""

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
    """Asks peers, over the session of a host; `url` says where a peer's paths are."""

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
        """The bodies that are being gathered, by path."""

    def path_s(self, peer: str) -> float:
        """Returns the shortest recent ping to the peer, or 0."""
        return self._traffic.round_trips.least(peer)

    async def send(self, peer: str, message: bytes) -> None:
        """Delivers a message into the peer's inbox; returns when it lies there."""
        if len(message) > MESSAGE_BYTES_MAX:
            raise ValueError(f"a message has at most {MESSAGE_BYTES_MAX} bytes, got {len(message)}")
        timeout_s = self._traffic.round_trips.timeout_s(peer, MESSAGE_TIMEOUT_S)
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=timeout_s)
        now = asyncio.get_running_loop().time
        started, uplink, path_s = now(), self._traffic.uplink, self.path_s(peer)
        try:
            await self._post(peer, "/v1/message", message, timeout)
        except Unreachable:
            if now() >= started + timeout_s:
                uplink.round_trip(peer, timeout_s, now(), path_s)
            raise
        uplink.round_trip(peer, now() - started, now(), path_s)
        self._traffic.up["message"] += len(message)

    async def hand(self, peer: str, path: str, body: bytes) -> None:
        """Gives the peer a body, piece by piece; returns when it has taken it."""
        headers = {"Content-Length": str(len(body))}
        timeout = self._timeout(peer, len(body), HANDED_TIMEOUT_S)
        await self._post(peer, path, self._pieces(_kind(path), body), timeout, headers)

    async def time_upload(self, peer: str, num_bytes: int) -> float:
        """Sends filler past the token bucket, and returns the seconds until the peer had it all."""
        now = asyncio.get_running_loop().time
        timeout = aiohttp.ClientTimeout(total=UPLOAD_TIMEOUT_S)
        tail = secrets.token_bytes(min(num_bytes, RECEIPT_BYTES))
        filler, started = io.BytesIO(tail.rjust(num_bytes)), now()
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
        """Returns the peer's outer gradient for that round, of at most `max_bytes`."""
        path = contribution_path(fragment, version, term, attempt)
        data, headers = await self._get_with_retries(peer, path, max_bytes)
        steps, tokens = (_counter(headers, name) for name in (STEPS_HEADER, TOKENS_HEADER))
        return Contribution(steps, tokens, data)

    async def pull_vector(
        self, peer: str, part: str, fragment: int, round_: int, held: int | None, max_bytes: int
    ) -> MixVector:
        """Returns the peer's gossip vector, or its difference to that of round `held`."""
        query = {} if held is None else {"held": str(held)}
        path = mix_path(part, fragment, round_)
        data, headers = await self._get(peer, path, max_bytes, IDLE_TIMEOUT_S, query)
        named = headers.get(HELD_HEADER, "")
        if named not in ("", str(held)):
            raise PeerError(f"{peer} sends a difference to {named[:20]!r}, we hold {held}")
        return MixVector(held if named else None, bytes(data))

    async def predictions(self, peer: str) -> bytes:
        """Returns the predictions of the peer's learner on the probe, unchecked."""
        return bytes(await self.get(peer, "/v1/predictions", PREDICTIONS_BYTES))

    async def get(
        self, peer: str, path: str, max_bytes: int, idle_timeout_s: float = IDLE_TIMEOUT_S
    ) -> bytearray:
        """Returns the body at `path`. Raises PeerError if it is above `max_bytes`."""
        data, _ = await self._get(peer, path, max_bytes, idle_timeout_s)
        return data

    async def stream(self, peer: str, path: str, body: GrowingBody) -> None:
        """Fills `body` from one response, unchecked, and releases its bytes as they arrive."""
        timeout = self._timeout(peer, body.num_bytes, STREAM_IDLE_TIMEOUT_S)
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
        """Downloads and checks the body at `path` from several donors, or raises FetchFailed.

        What `body` has already is not asked for again, and what arrives stays in it. If what came
        together is wrong, each donor is asked for all of it, one after the other, and `body` is of
        no more use.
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
        """Fills `body`, unchecked; NotGathered when all donors have failed."""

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

    async def fetch_chunk(self, donor: str, chunk: Chunk) -> None:
        """Puts the chunk into its place."""
        start, stop = chunk.start, chunk.start + len(chunk.place)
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
        except Busy:
            raise
        except Refused as error:  # it has not got it: asking this donor again is of no use
            raise PeerError(str(error)) from error

    async def _get_with_retries(
        self, peer: str, path: str, max_bytes: int
    ) -> tuple[bytearray, Mapping[str, str]]:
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
    ) -> tuple[bytearray, Mapping[str, str]]:
        timeout = self._timeout(peer, max_bytes, idle_timeout_s)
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
        """Gives a successful response. A redirect is never followed."""
        url = self._url(peer, path)
        async with (
            asking(peer),
            self._session.request(
                method, url, timeout=limits, allow_redirects=False, **options
            ) as response,
        ):
            await require_success(peer, response)
            yield response

    def _timeout(self, peer: str, num_bytes: int, idle_timeout_s: float) -> aiohttp.ClientTimeout:
        timeout_s = partial(self._traffic.round_trips.timeout_s, peer)
        return aiohttp.ClientTimeout(
            total=timeout_s(60.0 + num_bytes / BYTES_PER_S_MIN),
            sock_connect=timeout_s(CONNECT_TIMEOUT_S),
            sock_read=timeout_s(idle_timeout_s),
        )

    async def _pieces(self, kind: str, body: bytes) -> AsyncIterator[memoryview]:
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
        """Fills `place` exactly, without ever holding more than one piece beside it."""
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


async def require_success(peer: str, response: aiohttp.ClientResponse) -> None:
    if response.status < 300:
        return
    words = (await response.content.read(_ANSWER_BYTES_MAX)).decode(errors="replace")
    kind = Busy if response.status == 503 else Refused
    raise kind(peer, response.status, words)


def _kind(path: str) -> str:
    """Returns the kind of traffic: "merge" for "/v1/merge/3/..."."""
    return path.split("/")[2]


def _counter(headers: Mapping[str, str], name: str) -> int:
    text = headers.get(name, "")
    if text.isascii() and text.isdigit() and len(text) <= 16 and int(text) <= _COUNTER_MAX:
        return int(text)
    raise PeerError(f"expected a counter in the header {name}, got {text[:40]!r}")
