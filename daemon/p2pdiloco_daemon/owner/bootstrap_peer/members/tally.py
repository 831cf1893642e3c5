"""Counts each member's merged tokens in the lineages that the bootstrap peer follows.

A fork or a rollback may still undo recent merges, so those are counted from the chain and never
saved. Older merges are settled into saved totals before the chain forgets them. The owner's
rollback can undo settled merges too, so the totals at some earlier merges are kept as subtotals.

A `Chain` has the newest merge records of one fragment's lineage. A record's `epoch` is the number
of the last rollback before it, and its `tokens_total` counts all tokens merged up to it.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT, Chain, Record
from p2pdiloco.protocol.signed.orders import Target
from p2pdiloco_daemon.storage.files import read_json, write_json
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER

_FILE = f"{OWNERS_FOLDER}/tally.json"

UNSETTLED_MAX = RECORDS_KEPT * 3 // 4
"""The most merges of a fragment that stay unsettled.

A chain keeps more records than this, so merges settled since the last save survive a crash.
"""

SUBTOTALS_MAX = 32
"""The most subtotals of one fragment. Older ones are thinned so that they lie further apart."""


class _Subtotal(BaseModel):
    """Each member's settled tokens in one fragment, at the merge with this `tokens_total`."""

    tokens_total: int = 0
    tokens: Counter[str] = Counter()


class _Settled(BaseModel):
    """The content of `tally.json`."""

    versions: dict[int, int] = {}
    """The newest merge that the totals include, by fragment."""
    epochs: dict[int, int] = {}
    """The epoch of that merge, by fragment, since version numbers are reused after a rollback."""
    tokens: Counter[str] = Counter()
    refusals: Counter[str] = Counter()
    marks: dict[int, list[_Subtotal]] = {}
    """The subtotals by fragment, oldest first. The last subtotal is at the newest settled merge."""


@dataclass(frozen=True, slots=True)
class _Merge:
    """What one unsettled merge has added to the counts."""

    digest: str
    tokens_total: int
    tokens: dict[str, int]
    refused: tuple[str, ...]


class Tally:
    """Counts `tokens` and `refusals` by peer, summed over the fragments. All calls block."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / _FILE
        self._settled = read_json(self._path, _Settled) or _Settled()
        self._recent: dict[int, dict[int, _Merge]] = {}
        """The unsettled merges, by fragment and version."""
        self._is_saved = True
        self.tokens = self._settled.tokens.copy()
        self.refusals = self._settled.refusals.copy()

    def update(
        self, chains: Sequence[Chain | None], known: Collection[str], targets: Sequence[Target] = ()
    ) -> None:
        """Counts the new records of `chains`. `targets` are those of the owner's last rollback.

        A two-stage merge names its members by hash, so only the `known` ones are found in it.
        """
        for fragment, chain in enumerate(chains):
            if chain:
                self._follow(fragment, chain, known, targets)
                self._settle(fragment, max(chain.base, chain.version - UNSETTLED_MAX))
        self.tokens = _largest(self.tokens)
        self.refusals = _largest(self.refusals)

    def save(self) -> None:
        """Writes the settled totals if they have changed. Raises StoreError."""
        if not self._is_saved:
            settled = self._settled
            settled.tokens = _largest(settled.tokens)
            settled.refusals = _largest(settled.refusals)
            write_json(self._path, settled)
            self._is_saved = True

    def _follow(
        self, fragment: int, chain: Chain, known: Collection[str], targets: Sequence[Target]
    ) -> None:
        """Takes back the merges that have left the chain, and counts those that are new in it."""
        recent = self._recent.setdefault(fragment, {})
        for version, merge in list(recent.items()):
            if version >= chain.base and chain.digest_at(version) != merge.digest:
                del recent[version]
                self.tokens.subtract(merge.tokens)
                self.refusals.subtract(merge.refused)
        if chain.head and chain.head.epoch > self._settled.epochs.get(fragment, 0):
            # Merges have followed a rollback, whose target is the merge before the first of them.
            epoch = chain.head.epoch
            first = next(record for record in chain.records if record.epoch == epoch)
            self._unsettle(fragment, first.version - 1, first.tokens_total - first.tokens)
            self._settled.epochs[fragment] = epoch
            self._is_saved = False
        elif (chain.version, chain.digest) in targets:  # No merge has followed the rollback yet.
            self._unsettle(fragment, chain.version, chain.tokens_total)
        settled = self._settled.versions.get(fragment, 0)
        for record in chain.records:
            if record.version > settled and record.version not in recent:
                refused = tuple(refusal.peer for refusal in record.refused)
                merge = _Merge(record.digest, record.tokens_total, _shares(record, known), refused)
                recent[record.version] = merge
                self.tokens.update(merge.tokens)
                self.refusals.update(merge.refused)

    def _settle(self, fragment: int, newest: int) -> None:
        """Moves a fragment's merges up to version `newest` into the saved totals."""
        recent = self._recent[fragment]
        for version in sorted(version for version in recent if version <= newest):
            merge = recent.pop(version)
            self._settled.tokens.update(merge.tokens)
            self._settled.refusals.update(merge.refused)
            self._settled.versions[fragment] = version
            self._is_saved = False
            subtotals = self._settled.marks.setdefault(fragment, [_Subtotal()])
            tokens = _largest(subtotals[-1].tokens + Counter(merge.tokens))
            subtotals.append(_Subtotal(tokens_total=merge.tokens_total, tokens=tokens))
            while len(subtotals) > SUBTOTALS_MAX:
                # Drop the subtotal whose two neighbours are closest, by the ratio of their ages.
                ages = [merge.tokens_total - subtotal.tokens_total + 1 for subtotal in subtotals]
                most_crowded = min(range(1, SUBTOTALS_MAX), key=lambda i: ages[i - 1] / ages[i + 1])
                del subtotals[most_crowded]

    def _unsettle(self, fragment: int, version: int, tokens_total: int) -> None:
        """Subtracts the settled merges after `version` from the totals, after a rollback.

        If that point lies between two subtotals, each member's tokens are interpolated linearly.
        """
        if version >= self._settled.versions.get(fragment, 0):
            return
        subtotals = self._settled.marks.get(fragment, [_Subtotal()])
        kept = [subtotal for subtotal in subtotals if subtotal.tokens_total <= tokens_total]
        staying = kept[-1].tokens.copy()
        if len(kept) < len(subtotals):
            before = kept[-1]
            after = subtotals[len(kept)]
            part = tokens_total - before.tokens_total
            whole = after.tokens_total - before.tokens_total
            gained = after.tokens - staying
            staying.update({peer: tokens * part // whole for peer, tokens in gained.items()})
        for totals in (self.tokens, self._settled.tokens):
            totals.subtract(subtotals[-1].tokens - staying)
        kept.append(_Subtotal(tokens_total=tokens_total, tokens=staying))
        self._settled.marks[fragment] = kept
        self._settled.versions[fragment] = version
        self._is_saved = False


def begin_tally(directory: Path, tokens: Mapping[str, int]) -> None:
    """Writes the tally of a run whose members have earned these tokens in an earlier run."""
    write_json(directory / _FILE, _Settled(tokens=_largest(Counter(tokens))))


def _shares(record: Record, known: Collection[str]) -> dict[str, int]:
    """Splits a record's tokens among its contributors."""
    peers = {part.peer for part in record.contributors}
    peers.update(map(PeerId, known if record.groups else ()))
    return {peer: tokens for peer in peers if (tokens := record.counted_tokens_of(peer))}


def _largest(counts: Counter[str]) -> Counter[str]:
    """Returns the `MEMBERS_MAX` largest counts, without those that are zero or negative."""
    return +Counter(dict(counts.most_common(MEMBERS_MAX)))
