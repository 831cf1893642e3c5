"""Sums each member's tokens in the lineages that the first peer follows.

Recent merges may still be undone by a fork or a rollback, so they are counted from the chain and
never saved. Older ones are *settled* into totals, before the chain forgets them.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import RECORDS_KEPT, Chain, Record
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco_daemon.first_peer.directory import FOLDER, read_model, write_model

UNSETTLED_MAX = RECORDS_KEPT * 3 // 4
"""The most merges that stay unsettled. The rest of a chain covers a crash since the last save."""


class _Settled(BaseModel):
    versions: dict[int, int] = {}
    """By fragment, the newest merge in the totals."""
    epochs: dict[int, int] = {}
    """By fragment. After a rollback the versions are counted again; the totals stay."""
    tokens: Counter[str] = Counter()
    refusals: Counter[str] = Counter()


@dataclass(frozen=True, slots=True)
class _Merge:
    digest: str
    tokens: dict[str, int]
    refused: tuple[str, ...]


class Tally:
    """Counts `tokens` and `refusals` by peer, summed over the fragments. All calls block."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FOLDER / "tally.json"
        self._settled = read_model(self._path, _Settled) or _Settled()
        self._recent: dict[int, dict[int, _Merge]] = {}
        """By fragment and version."""
        self._is_saved = True
        self.tokens = self._settled.tokens.copy()
        self.refusals = self._settled.refusals.copy()

    def update(self, chains: Sequence[Chain | None], known: Collection[str]) -> None:
        """Counts the new records of `chains`.

        A two-stage merge names its members by hash, so only the `known` ones are found in it.
        """
        for fragment, chain in enumerate(chains):
            if chain:
                self._follow(fragment, chain, known)
                self._settle(fragment, max(chain.base, chain.version - UNSETTLED_MAX))
        self.tokens, self.refusals = _largest(self.tokens), _largest(self.refusals)

    def save(self) -> None:
        """Writes the settled totals if they have changed. Raises StoreError."""
        if not self._is_saved:
            settled = self._settled
            settled.tokens, settled.refusals = _largest(settled.tokens), _largest(settled.refusals)
            write_model(self._path, settled)
            self._is_saved = True

    def _follow(self, fragment: int, chain: Chain, known: Collection[str]) -> None:
        recent = self._recent.setdefault(fragment, {})
        for version, merge in list(recent.items()):
            if version >= chain.base and chain.digest_at(version) != merge.digest:
                del recent[version]
                self.tokens.subtract(merge.tokens)
                self.refusals.subtract(merge.refused)
        settled = self._settled.versions.get(fragment, 0)
        if chain.head and (epoch := chain.head.epoch) > self._settled.epochs.get(fragment, 0):
            first = next(record.version for record in chain.records if record.epoch == epoch)
            settled = self._settled.versions[fragment] = min(settled, first - 1)
            self._settled.epochs[fragment], self._is_saved = epoch, False
        for record in chain.records:
            if record.version > settled and record.version not in recent:
                refused = tuple(refusal.peer for refusal in record.refused)
                merge = _Merge(record.digest, _shares(record, known), refused)
                recent[record.version] = merge
                self.tokens.update(merge.tokens)
                self.refusals.update(merge.refused)

    def _settle(self, fragment: int, newest: int) -> None:
        recent = self._recent[fragment]
        for version in sorted(version for version in recent if version <= newest):
            merge = recent.pop(version)
            self._settled.tokens.update(merge.tokens)
            self._settled.refusals.update(merge.refused)
            self._settled.versions[fragment] = version
            self._is_saved = False


def _shares(record: Record, known: Collection[str]) -> dict[str, int]:
    """Splits a record's tokens among its contributors.

    A record does not say whose tokens it has discounted, so the largest claims are cut.
    """
    peers = {part.peer for part in record.contributors}
    if record.groups:
        peers.update(map(PeerId, known))
    claims = sorted((tokens, peer) for peer in peers if (tokens := record.tokens_of(peer)))
    shares, left = dict[str, int](), record.tokens
    for index, (claim, peer) in enumerate(claims):
        shares[peer] = min(claim, left // (len(claims) - index))
        left -= shares[peer]
    return shares


def _largest(counts: Counter[str]) -> Counter[str]:
    return +Counter(dict(counts.most_common(MEMBERS_MAX)))
