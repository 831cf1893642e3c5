"""Fetches a file from several peers at once, one segment after the other.

Only the whole file has a digest. If a file from several sources turns out to be corrupt, it is
fetched again from one donor at a time, which reveals who sends wrong bytes.

A *donor* is a peer that has the file, and `Donors` finds them. `PeerFetcher` holds one *segment* of
the file in memory at a time, and its donors send that segment in smaller *chunks*.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from math import inf

from p2pdiloco.data.records import Progress
from p2pdiloco.display import short_id
from p2pdiloco.spec import RunFile
from p2pdiloco_bootstrap.http.download import KEPT, Download, NotGathered, gather_chunks
from p2pdiloco_bootstrap.http.peer_api import file_path
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Chunk, Exchange
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

SEGMENT_BYTES = 32 << 20
"""The part of a file that is held in memory. Donors are chosen anew for each segment."""

WRITE_EVERY_S = 0.5

ATTEMPTS_MAX = 3
"""The attempts in one `fetch`. The first uses all donors, and each later one a single donor. The
next `fetch` continues with the donors that are left."""

RELAYED_BASE_BYTES_MAX = 32_000_000
"""The largest base model, over all its files of weights, that is fetched through a free relay.

It equals about a minute of the traffic that a relayed member may plan while it trains.
"""
MEMBERS_ASKED_MAX = 16

SAMPLE_KEPT_S = 30.0
"""After this time the members are looked up again, and unreachable ones get another chance."""

ANSWER_S = 20.0
"""The time that a peer gets to answer. With a full uplink, even one byte may take seconds."""

GRACE_S = 0.5
"""Once one peer has said that it has the file, the others get only this much longer to answer."""

BAN_S = 600.0
"""A peer that sent a corrupt file is not asked for that file for this long. The ban ends because a
restart of the peer repairs its copy."""


logger = logging.getLogger(__name__)


class Unavailable(Exception):
    """A file cannot be fetched from peers at the moment."""

    def __init__(self, file: RunFile, reason: str) -> None:
        super().__init__(f"Cannot get {file.name}: {reason}.")


class TooLargeForRelay(Unavailable):
    """A large base model is held only by peers that are reached through a free relay."""

    def __init__(self, file: RunFile) -> None:
        super().__init__(
            file,
            "the peers that have it are reached only through a free relay, which is not used for "
            f"a base model of more than {RELAYED_BASE_BYTES_MAX // 10**6} MB. Copy the model to "
            "this machine and join with --base FOLDER, or ask the owner to add a relay with "
            "`p2pdiloco relay INVITE`",
        )


class PeerFetcher:
    """Fetches the run's files from peers into the store, one file at a time.

    The `bulk_files` are never fetched through a free relay.
    """

    def __init__(
        self,
        exchange: Exchange,
        donors: Donors,
        store: FileStore,
        report: ProvisionReport,
        bulk_files: Container[RunFile],
    ) -> None:
        self.donors = donors
        self._exchange = exchange
        self._store = store
        self._report = report
        self._bulk_files = bulk_files
        self._arrived_corrupt: set[RunFile] = set()

    async def fetch(self, file: RunFile) -> None:
        """Fetches a file, unless the store has it or another file with the same digest.

        Raises Unavailable or StoreError. A later call resumes where this one stopped.
        """
        if self._store.has(file):
            return
        twin = self._store.served.get(file.sha256)
        if twin and await self._store.adopt(file, [twin]):
            return
        for _ in range(ATTEMPTS_MAX):
            sources = await self._download(file)
            if await self._store.finish(file):
                return
            names = ", ".join(
                sorted(short_id(source) or "an earlier attempt" for source in sources)
            )
            logger.warning("%s from %s has a wrong digest; it is fetched again", file.name, names)
            self._arrived_corrupt.add(file)
            if len(sources) == 1 and KEPT not in sources:
                self.donors.ban(sources.pop(), file)
        raise Unavailable(file, "peers sent wrong bytes")

    async def _download(self, file: RunFile) -> set[str]:
        """Completes the partial file, and returns where its bytes came from."""
        offset = await self._store.resume_offset(file)
        sources = {KEPT} if offset else set()  # `KEPT` stands for the bytes of an earlier attempt.
        with self._report.working(f"Fetching {file.name}", is_transfer=True) as progress:
            progress(offset, file.num_bytes)
            for start in range(offset, file.num_bytes, SEGMENT_BYTES):
                donors = await self._choose_donors(file, sources)
                try:
                    sources |= await self._fetch_segment(file, start, donors, progress)
                except NotGathered as error:
                    raise Unavailable(file, "the peers that have it stopped sending") from error
        return sources

    async def _choose_donors(self, file: RunFile, sources: set[str]) -> list[str]:
        """Returns the donors of the next segment, or raises Unavailable.

        A file that has arrived corrupt before gets a single donor: preferably one that is among its
        `sources` already, and otherwise a bootstrap peer.
        """
        is_suspect = file in self._arrived_corrupt
        donors = await self.donors.of(file, patient=is_suspect)
        if not donors:
            raise Unavailable(file, self.donors.why_none(file))
        donors = [donor for donor in donors if self._may_send(donor, file)]
        if not donors:
            raise TooLargeForRelay(file)
        if is_suspect:
            return [max(donors, key=lambda d: (d in sources, d in self.donors.bootstrap_peers))]
        return donors

    def _may_send(self, donor: str, file: RunFile) -> bool:
        return file not in self._bulk_files or self.donors.may_send_bulk(donor)

    async def _fetch_segment(
        self, file: RunFile, start: int, donors: Sequence[str], progress: Progress
    ) -> set[str]:
        """Fetches the segment that begins at `start`, and returns the donors that sent its chunks.

        Each chunk is appended to the partial file soon after all chunks before it have arrived.
        """
        body = Download(min(SEGMENT_BYTES, file.num_bytes - start))
        path = file_path(file.sha256)

        async def fetch(
            donor: str, at: int, place: memoryview, alive: Callable[[int], None]
        ) -> None:
            if not self._may_send(donor, file):
                raise ConnectionError("its path now leads through a free relay")
            chunk = Chunk(path, start + at, file.num_bytes, place, ANSWER_S, alive)
            await self._exchange.fetch_chunk(donor, chunk)

        gathering = asyncio.create_task(gather_chunks(donors, body, fetch), name=file.name)
        num_written = 0
        has_ended = False
        try:
            while not has_ended:
                await asyncio.wait((gathering,), timeout=WRITE_EVERY_S)
                has_ended = gathering.done()
                while num_written in body.donors:  # Its keys are the chunks that have arrived.
                    await self._store.append(file, memoryview(body.data)[body.span(num_written)])
                    self._report.set_problem(None)
                    num_written += 1
                progress(start + body.num_bytes_received, file.num_bytes)
            gathering.result()
        finally:
            gathering.cancel()
            await asyncio.wait((gathering,))
            if not gathering.cancelled():
                # Retrieve any exception, or asyncio would log it if the disk failed at the same
                # time.
                gathering.exception()
            # Free the buffer now, because cancelled tasks hold `body` until the next garbage
            # collection.
            body.data = bytearray()
        return set(body.donors.values())


class Donors:
    """Keeps a sample of the peers, and finds a file's donors by asking them for its first byte.

    `find_members` returns the other members that are known now, alive or not. `may_send_bulk`
    returns whether a peer is reached without a free relay.
    """

    def __init__(
        self,
        exchange: Exchange,
        bootstrap_peers: Sequence[str],
        find_members: Callable[[], Awaitable[Sequence[str]]],
        may_send_bulk: Callable[[str], bool] = lambda _peer: True,
    ) -> None:
        self.may_send_bulk = may_send_bulk
        self.bootstrap_peers = bootstrap_peers
        self._exchange = exchange
        self._find_members = find_members
        self._sample: list[str] = []
        self._sampled_at = -inf
        self._banned_until: dict[tuple[str, RunFile], float] = {}
        self._now = asyncio.get_running_loop().time

    async def of(self, file: RunFile, *, patient: bool = False) -> list[str]:
        """Returns the peers to fetch the file from, or an empty list if none is known to have it.

        Members that have it come first, then bootstrap peers that have it, and then peers that have
        not answered yet. A `patient` call waits for every answer, and returns only peers that have
        it.
        """
        await self._renew_sample()
        asked = [peer for peer in self._sample if (peer, file) not in self._banned_until]
        answers = await self._ask_all(asked, file, ANSWER_S if patient else GRACE_S)
        holders = [peer for peer in asked if answers.get(peer)]
        if patient or not holders:
            return holders
        slow = [peer for peer in asked if peer not in answers]
        return holders + slow

    async def known(self) -> list[str]:
        """Returns the bootstrap peers, then a sample of the members."""
        await self._renew_sample()
        return sorted(self._sample, key=lambda peer: peer not in self.bootstrap_peers)

    def why_none(self, file: RunFile) -> str:
        """Returns in words why no donor was found for the file."""
        if any(banned == file for _, banned in self._banned_until):
            return "the peers that have it sent wrong bytes"
        return "no reachable peer has it" if self._sample else "no peer can be reached"

    def ban(self, peer: str, file: RunFile) -> None:
        self._banned_until[peer, file] = self._now() + BAN_S

    def look_again(self) -> None:
        """Makes the next call draw a new sample of the peers."""
        self._sampled_at = -inf

    async def _renew_sample(self) -> None:
        if self._now() < self._sampled_at + SAMPLE_KEPT_S:
            return
        members = sorted(set(await self._find_members()) - set(self.bootstrap_peers))
        random.shuffle(members)
        self._sample = [*members[:MEMBERS_ASKED_MAX], *self.bootstrap_peers]
        now = self._now()
        self._sampled_at = now
        self._banned_until = {key: end for key, end in self._banned_until.items() if end > now}

    async def _ask_all(
        self, peers: Sequence[str], file: RunFile, grace_s: float
    ) -> dict[str, bool]:
        """Asks the peers at once, and returns for each that answered whether it has the file.

        After the first yes, the other peers get `grace_s` to answer.
        """
        answers: dict[str, bool] = {}

        async def ask(peer: str) -> None:
            has_it = await self.has(peer, file_path(file.sha256), file.num_bytes)
            is_first_yes = has_it and not any(answers.values())
            if is_first_yes and not deadline.expired():
                deadline.reschedule(self._now() + grace_s)
            answers[peer] = has_it

        with suppress(TimeoutError):
            async with asyncio.timeout(2 * ANSWER_S) as deadline, asyncio.TaskGroup() as group:
                for peer in peers:
                    group.create_task(ask(peer), name=f"asking {peer}")
        return answers

    async def has(self, peer: str, path: str, num_bytes: int) -> bool:
        """Returns whether the peer serves a body of this size at `path`.

        A busy peer is assumed to have it. An unreachable peer is dropped from the sample.
        """
        try:
            return await self._exchange.has(peer, path, num_bytes, ANSWER_S)
        except OSError:
            self._sample = [other for other in self._sample if other != peer]
            return False
