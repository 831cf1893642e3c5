"""Verifies a download against its digest, and finds out which donors sent wrong bytes."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from p2pdiloco.errors import PayloadError, PeerError
from p2pdiloco_bootstrap.http.download import KEPT, Download, NotGathered

Check = Callable[[bytearray | memoryview, str], object]
"""Verifies a whole body against the expected digest, and raises PeerError unless they match. It
runs in a thread."""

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
            givers = set(body.donors.values())
            if len(givers) == 1 and KEPT not in givers:
                self._accuse(*givers)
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


def _differing_donors(suspect: Download, good: Download) -> list[str]:
    """Returns the donors whose chunks differ from the verified body."""
    differing = []
    for chunk, donor in sorted(suspect.donors.items()):
        span = suspect.span(chunk)
        if donor != KEPT and suspect.data[span] != good.data[span]:
            differing.append(donor)
    return differing
