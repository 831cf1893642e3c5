"""Downloads one body from several donors at once, chunk by chunk, and verifies it.

A *donor* is a peer that serves the body. Each has two chunks in flight, which hides its latency. If
a donor fails, its chunk goes back to the others. If nothing else is left to do while a slow donor
still holds a chunk, a faster donor is asked for that chunk too. Each request also takes one of the
*slots* of a semaphore, through which several downloads can share one limit.

The chunks are collected in a `Download`, which outlives the fetch. After all donors have failed,
the next fetch therefore asks only for the rest. This module knows nothing of HTTP, and gets the
bytes from a `FetchChunk`.

`CheckedFetch` compares the body with its digest, and finds out which donors sent wrong bytes.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any
from weakref import WeakValueDictionary

from p2pdiloco.errors import PayloadError, PeerError

CHUNK_BYTES = 1 << 20
"""The size of a chunk. It takes 0.8 s at 10 Mbit/s, which is the most that a dying donor can waste
on each connection."""

WORKERS_PER_DONOR = 2

ACTIVE_DONORS_MAX = 4
"""The most donors that are used at once, while the rest wait in reserve. More would only divide the
same downlink."""

FAILURES_MAX = 3
"""A donor is dropped from a fetch after this many consecutive failures."""

RETRY_PAUSE_S = 0.25

STALLED_S = 2.0
"""After this long without a byte, an idle donor is asked for the same chunk."""

SILENT_SHARE = 1 / 3
"""A silence counts as a stall only if it is at least this share of the chunk's time so far. On a
slow, busy link a connection may pause for seconds, and a second request would waste a chunk."""

PATIENCE_S = 1.0
"""A chunk younger than this is never asked for twice, however fast the waiting donor is."""

FetchChunk = Callable[[str, int, memoryview, Callable[[int], None]], Coroutine[Any, Any, None]]
"""Fetches one chunk, given the donor, the offset, the destination and a progress callback. It
raises OSError if another try is worthwhile, and PeerError if this donor is of no use."""

KEPT = ""
"""This stands for the donor of a chunk that was already on disk."""

Check = Callable[[bytearray | memoryview, str], object]
"""Verifies a whole body against the expected digest, and raises PeerError unless they match. It
runs in a thread."""


class DonorSlots:
    """Limits each donor to two chunks in flight, over several fetches.

    Otherwise slow donors would come to fill all the slots that those fetches share, while a fast
    donor waits.
    """

    def __init__(self) -> None:
        # The references are weak, so a donor is forgotten once no fetch uses it.
        self._in_use: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def of(self, donor: str) -> asyncio.Semaphore:
        return self._in_use.setdefault(donor, asyncio.Semaphore(WORKERS_PER_DONOR))


class Download:
    """An unverified body that is being assembled, and the donor of each chunk that has arrived."""

    def __init__(
        self, num_bytes: int, buffer: memoryview | None = None, num_zeros: int = 0
    ) -> None:
        """Starts an empty download, in `buffer` if one is given.

        The last `num_zeros` bytes are known to be zero, and are not fetched.
        """
        assert num_bytes > num_zeros
        self.data = bytearray(num_bytes) if buffer is None else buffer
        self.num_bytes_wanted = num_bytes - num_zeros
        self.num_chunks = -(-self.num_bytes_wanted // CHUNK_BYTES)  # rounded up
        self.slots: asyncio.Semaphore | None = None
        """Slots to use instead of the shared ones, so that others do not queue behind a long
        download."""
        self.donor_slots: DonorSlots | None = None
        """A limit for each donor that this download shares with others, if there is one."""
        self.donors: dict[int, str] = {}
        """By chunk, the donor that has sent it."""
        self.begun: dict[int, int] = {}
        """The most bytes that any donor has sent of each chunk that is not here yet."""
        self.on_chunk: Callable[[int], None] = lambda chunk: None
        """Called with the index of each chunk that has arrived. Its bytes no longer change."""

    def span(self, chunk: int) -> slice:
        """Returns the place of a chunk in `data`."""
        return slice(chunk * CHUNK_BYTES, min((chunk + 1) * CHUNK_BYTES, self.num_bytes_wanted))

    def add_kept(self, spans: Iterable[tuple[int, int]]) -> None:
        """Marks chunks that were read from disk into `data` as arrived.

        Each span is an offset and a length, and must match a whole chunk.
        """
        for offset, size in spans:
            span = self.span(offset // CHUNK_BYTES)
            if (span.start, span.stop) == (offset, offset + size):
                self.donors[offset // CHUNK_BYTES] = KEPT

    @property
    def is_whole(self) -> bool:
        return len(self.donors) == self.num_chunks

    @property
    def num_bytes_here(self) -> int:
        """The bytes of the chunks that are complete."""
        return sum(span.stop - span.start for span in map(self.span, self.donors))

    @property
    def num_bytes_received(self) -> int:
        """The bytes received so far, including those of unfinished chunks, for a progress bar."""
        return self.num_bytes_here + sum(self.begun.values())


class NotGathered(Exception):
    """All donors have failed. `reasons` has the last failure of each."""

    def __init__(self, reasons: dict[str, str]) -> None:
        super().__init__("; ".join(f"{donor}: {why}" for donor, why in reasons.items()))
        self.reasons = reasons


async def gather_chunks(
    donors: Sequence[str],
    body: Download,
    fetch_chunk: FetchChunk,
    slots: asyncio.Semaphore | None = None,
) -> None:
    """Fetches the chunks that `body` lacks. Raises NotGathered if all donors have failed.

    Earlier donors in the list are used first. Each chunk in flight takes one of `body.slots` or, if
    the body has none, one of `slots`, which several fetches may share.
    """
    if not body.is_whole:
        slots = body.slots or slots or asyncio.Semaphore(ACTIVE_DONORS_MAX * WORKERS_PER_DONOR)
        await _ChunkScheduler(donors, body, fetch_chunk, slots).run()


Gather = Callable[[Sequence[str], Download], Awaitable[None]]
"""Fills a download from these donors, or raises NotGathered."""


@dataclass(frozen=True, slots=True)
class Fetched:
    """A verified body, and which donors it came from."""

    data: bytearray | memoryview
    bytes_by_donor: Mapping[str, int]
    invalid_senders: tuple[str, ...]
    """The donors that sent wrong bytes for this digest."""


def check_payload(data: bytearray | memoryview, digest: str) -> None:
    """Raises PayloadError unless `digest` is the blake2b-256 of the bytes, in hex."""
    got = blake2b(data, digest_size=32).hexdigest()
    if got != digest:
        raise PayloadError(f"expected bytes with digest {digest}, got {got}")


class CheckedFetch:
    """Fetches a body from all donors together, and if the result is wrong, from one after another.

    A correct body from a single donor then shows which chunks of the first attempt were wrong.
    """

    def __init__(self, gather: Gather, digest: str, check: Check) -> None:
        self._gather_from = gather
        self._digest = digest
        self._check = check
        self.reasons: dict[str, str] = {}
        """The last failure of each donor."""
        self.invalid_senders: list[str] = []

    async def run(self, donors: Sequence[str], together: Download) -> Fetched | None:
        """Returns the verified body, or None if no donor gave the right bytes."""
        if not await self._gather(donors, together):
            return None
        if await self._is_good(together):
            return self._fetched(together)
        for donor in dict.fromkeys(donors):
            if donor in self.invalid_senders:
                continue
            alone = Download(len(together.data))
            if await self._gather([donor], alone) and await self._is_good(alone):
                for invalid_sender in await asyncio.to_thread(_differing_donors, together, alone):
                    self._accuse(invalid_sender)
                return self._fetched(alone)
        return None

    async def _gather(self, donors: Sequence[str], body: Download) -> bool:
        """Fills `body` from the donors, and returns whether it is complete."""
        try:
            await self._gather_from(donors, body)
        except NotGathered as error:
            self.reasons |= error.reasons
            return False
        return True

    async def _is_good(self, body: Download) -> bool:
        """Verifies a complete body.

        If it is wrong and came from one donor, that donor is accused.
        """
        try:
            await asyncio.to_thread(self._check, body.data, self._digest)
        except PeerError as error:
            donors = set(body.donors.values())
            if len(donors) == 1 and KEPT not in donors:
                self._accuse(*donors)
                self.reasons[body.donors[0]] = str(error)
            return False
        return True

    def _accuse(self, donor: str) -> None:
        if donor not in self.invalid_senders:
            self.invalid_senders.append(donor)
            self.reasons.setdefault(donor, "sent wrong bytes")

    def _fetched(self, body: Download) -> Fetched:
        by_donor: dict[str, int] = {}
        for chunk, donor in body.donors.items():
            span = body.span(chunk)
            by_donor[donor] = by_donor.get(donor, 0) + span.stop - span.start
        by_donor.pop(KEPT, None)
        return Fetched(body.data, by_donor, tuple(self.invalid_senders))


@dataclass(slots=True)
class _UnderWay:
    """A chunk that has been requested from one or more donors."""

    started_at: float
    progress_at: float
    donors: list[str] = field(default_factory=list)


class _ChunkScheduler:
    """Assigns the missing chunks of one download to its donors, until it is complete."""

    def __init__(
        self,
        donors: Sequence[str],
        body: Download,
        fetch_chunk: FetchChunk,
        slots: asyncio.Semaphore,
    ) -> None:
        self._fetch_chunk = fetch_chunk
        self._body = body
        self._slots = slots
        self._pending = deque(c for c in range(body.num_chunks) if c not in body.donors)
        self._under_way: dict[int, _UnderWay] = {}
        self._reserve = deque(dict.fromkeys(donors))
        # A single donor cannot crowd out another one of this fetch, so it is not limited.
        self._donor_slots = body.donor_slots if len(self._reserve) > 1 else None
        self._failures: Counter[str] = Counter()
        self._reasons: dict[str, str] = {}
        self._typical_s: dict[str, float] = {}
        """By donor, the seconds that its last chunk took."""
        self._changed = asyncio.Event()
        self._workers: list[asyncio.Task[None]] = []
        self._given_up: set[str] = set()
        self._now = asyncio.get_running_loop().time

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(ACTIVE_DONORS_MAX):
                self._start_next_donor(group)
        if not self._body.is_whole:
            raise NotGathered(self._reasons)

    def _start_next_donor(self, group: asyncio.TaskGroup) -> None:
        if self._reserve:
            donor = self._reserve.popleft()
            for _ in range(WORKERS_PER_DONOR):
                self._workers.append(
                    group.create_task(self._work(donor, group), name=f"from {donor}")
                )

    async def _work(self, donor: str, group: asyncio.TaskGroup) -> None:
        """Fetches chunks from one donor, until the body is complete or the donor is given up."""
        donor_slot = self._donor_slots.of(donor) if self._donor_slots else nullcontext()
        while not self._body.is_whole:
            if self._failures[donor] >= FAILURES_MAX:
                self._give_up(donor, group)
                return
            async with donor_slot, self._slots:
                chunk = self._choose(donor)
                arrived = chunk is not None and await self._fetch(donor, chunk)
            if chunk is None:
                await self._wait_for_change()
            elif not arrived:
                await asyncio.sleep(RETRY_PAUSE_S)
        for worker in self._workers:
            # The body is whole, so what the other workers are still fetching is not needed.
            if worker is not asyncio.current_task():
                worker.cancel()

    def _give_up(self, donor: str, group: asyncio.TaskGroup) -> None:
        """Replaces a failed donor by one from the reserve, once for both of its workers."""
        if donor not in self._given_up:
            self._given_up.add(donor)
            self._start_next_donor(group)

    def _choose(self, donor: str) -> int | None:
        """Returns the donor's next chunk: a pending one, or else the oldest late one, or None."""
        if self._pending:
            return self._pending.popleft()
        now = self._now()
        late = [
            (under_way.started_at, chunk)
            for chunk, under_way in self._under_way.items()
            if donor not in under_way.donors and self._is_late(under_way, donor, now)
        ]
        return min(late)[1] if late else None

    def _is_late(self, under_way: _UnderWay, donor: str, now: float) -> bool:
        """Returns whether a chunk has stalled, or is taking far longer than `donor` would need."""
        under_way_s = now - under_way.started_at
        stalled = now - under_way.progress_at > max(STALLED_S, SILENT_SHARE * under_way_s)
        typical_s = self._typical_s.get(donor)
        slow = typical_s is not None and under_way_s > max(PATIENCE_S, 2 * typical_s)
        return stalled or slow

    async def _wait_for_change(self) -> None:
        """Waits until a chunk is done or given back, or it is time to look for late ones."""
        self._changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S / 2):
                await self._changed.wait()

    async def _fetch(self, donor: str, chunk: int) -> bool:
        started_at = self._now()
        under_way = self._under_way.setdefault(chunk, _UnderWay(started_at, started_at))
        under_way.donors.append(donor)

        def progress(num_bytes: int) -> None:
            under_way.progress_at = self._now()
            if chunk not in self._body.donors:
                self._body.begun[chunk] = max(num_bytes, self._body.begun.get(chunk, 0))

        span = self._body.span(chunk)
        # Each request has a buffer of its own, because two donors may be sending the same chunk.
        received = bytearray(span.stop - span.start)
        try:
            await self._fetch_chunk(donor, span.start, memoryview(received), progress)
        except (OSError, PeerError) as error:
            self._note_failure(donor, error)
            self._give_back(donor, chunk)
            return False
        self._failures[donor] = 0
        self._typical_s[donor] = self._now() - started_at
        if chunk not in self._body.donors:  # Another donor may have been faster.
            self._body.data[span] = received
            self._body.donors[chunk] = donor
            self._body.begun.pop(chunk, None)
            del self._under_way[chunk]
            self._changed.set()
            self._body.on_chunk(chunk)
        return True

    def _note_failure(self, donor: str, error: Exception) -> None:
        """Counts a donor's failure. A single PeerError is enough to give the donor up."""
        self._reasons[donor] = str(error)
        hopeless = isinstance(error, PeerError)
        self._failures[donor] = FAILURES_MAX if hopeless else self._failures[donor] + 1

    def _give_back(self, donor: str, chunk: int) -> None:
        """Makes a chunk pending again after a failure, unless another donor is still sending it."""
        under_way = self._under_way.get(chunk)
        if under_way is None or chunk in self._body.donors:
            return
        under_way.donors.remove(donor)
        if not under_way.donors:
            del self._under_way[chunk]
            self._pending.appendleft(chunk)
            self._changed.set()


def _differing_donors(suspect: Download, good: Download) -> list[str]:
    """Returns the donors whose chunks differ from the verified body."""
    differing = []
    for chunk, donor in sorted(suspect.donors.items()):
        span = suspect.span(chunk)
        if donor != KEPT and suspect.data[span] != good.data[span]:
            differing.append(donor)
    return differing
