"""Sums each member's tokens in the lineages that the bootstrap peer follows.

Recent merges may still be undone by a fork or a rollback, so they are counted from the chain and
never saved. Older ones are *settled* into totals, before the chain forgets them. The owner's
rollback can undo those too, so some earlier totals are kept as *marks*.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import RECORDS_KEPT, Chain, Record
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.orders import Target
from p2pdiloco_daemon.first_peer.directory import FOLDER, read_model, write_model

UNSETTLED_MAX = RECORDS_KEPT * 3 // 4
"""The most merges that stay unsettled. The rest of a chain covers a crash since the last save."""

MARKS_MAX = 32
"""Per fragment. The older they are, the further apart they lie."""


class _Mark(BaseModel):
    """The settled tokens of one fragment, at the merge with this `tokens_total`."""

    tokens_total: int = 0
    tokens: Counter[str] = Counter()


class _Settled(BaseModel):
    versions: dict[int, int] = {}
    """By fragment, the newest merge in the totals."""
    epochs: dict[int, int] = {}
    """By fragment. After a rollback the versions are counted again."""
    tokens: Counter[str] = Counter()
    refusals: Counter[str] = Counter()
    marks: dict[int, list[_Mark]] = {}
    """By fragment, the oldest first. The last is that of the newest settled merge."""


@dataclass(frozen=True, slots=True)
class _Merge:
    digest: str
    tokens_total: int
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
        self.tokens, self.refusals = _largest(self.tokens), _largest(self.refusals)

    def save(self) -> None:
        """Writes the settled totals if they have changed. Raises StoreError."""
        if not self._is_saved:
            settled = self._settled
            settled.tokens, settled.refusals = _largest(settled.tokens), _largest(settled.refusals)
            write_model(self._path, settled)
            self._is_saved = True

    def _follow(
        self, fragment: int, chain: Chain, known: Collection[str], targets: Sequence[Target]
    ) -> None:
        recent = self._recent.setdefault(fragment, {})
        for version, merge in list(recent.items()):
            if version >= chain.base and chain.digest_at(version) != merge.digest:
                del recent[version]
                self.tokens.subtract(merge.tokens)
                self.refusals.subtract(merge.refused)
        if chain.head and (epoch := chain.head.epoch) > self._settled.epochs.get(fragment, 0):
            first = next(record for record in chain.records if record.epoch == epoch)
            self._unsettle(fragment, first.version - 1, first.tokens_total - first.tokens)
            self._settled.epochs[fragment], self._is_saved = epoch, False
        elif (chain.version, chain.digest) in targets:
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
        recent = self._recent[fragment]
        for version in sorted(version for version in recent if version <= newest):
            merge = recent.pop(version)
            self._settled.tokens.update(merge.tokens)
            self._settled.refusals.update(merge.refused)
            self._settled.versions[fragment] = version
            self._is_saved = False
            marks = self._settled.marks.setdefault(fragment, [_Mark()])
            tokens = _largest(marks[-1].tokens + Counter(merge.tokens))
            marks.append(_Mark(tokens_total=merge.tokens_total, tokens=tokens))
            while len(marks) > MARKS_MAX:
                ages = [merge.tokens_total - mark.tokens_total + 1 for mark in marks]
                del marks[min(range(1, MARKS_MAX), key=lambda i: ages[i - 1] / ages[i + 1])]

    def _unsettle(self, fragment: int, version: int, tokens_total: int) -> None:
        """Takes the merges after `version` out of the totals. Between two marks, every member
        keeps the same share of its tokens."""
        if version >= self._settled.versions.get(fragment, 0):
            return
        marks = self._settled.marks.get(fragment, [_Mark()])
        kept = [mark for mark in marks if mark.tokens_total <= tokens_total]
        staying = kept[-1].tokens.copy()
        for after in marks[len(kept) :][:1]:
            part, whole = (t - kept[-1].tokens_total for t in (tokens_total, after.tokens_total))
            staying.update({p: n * part // whole for p, n in (after.tokens - staying).items()})
        for totals in (self.tokens, self._settled.tokens):
            totals.subtract(marks[-1].tokens - staying)
        self._settled.marks[fragment] = [*kept, _Mark(tokens_total=tokens_total, tokens=staying)]
        self._settled.versions[fragment], self._is_saved = version, False


def _shares(record: Record, known: Collection[str]) -> dict[str, int]:
    """Splits a record's tokens among its contributors."""
    peers = {part.peer for part in record.contributors}
    peers.update(map(PeerId, known if record.groups else ()))
    return {peer: tokens for peer in peers if (tokens := record.counted_tokens_of(peer))}


def _largest(counts: Counter[str]) -> Counter[str]:
    return +Counter(dict(counts.most_common(MEMBERS_MAX)))
