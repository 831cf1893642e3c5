"""Divides the training data among the members, so that an epoch uses each example once.

There is no coordinator. The `Deck` numbers the data in blocks, counting on from one epoch to the
next. Each member claims the spans of blocks that it will read next, by announcing them.

A member starts at a random free block and reads on until it meets blocks that another member has
read or claimed. It then jumps to another free place in the earliest epoch that still has one.
Members are thus far apart for most of an epoch, so late news costs little, and each needs only the
shards that it reads.

The blocks that have been read form a grow-only set, which spreads with the heartbeats. If two
members claim the same blocks, the one with the smaller peer id keeps them. A member also reports
the blocks that it has read but not yet merged. If it leaves, the others divide those among
themselves.

None of these reports can be verified, so a lie can hide blocks or have them read once more. It
cannot confine the swarm to a few blocks, however. Reports about epochs that the merged tokens do
not justify are ignored, and in those epochs each member reads all blocks by itself.

During a partition some blocks are read twice, and work that is refused or lost to a fork is not
assigned again. Members' own data, RL prompts and scripts' data are not divided in this way.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import accumulate

from p2pdiloco.protocol.actions import DealBlocks
from p2pdiloco.protocol.blocks import (
    BEGUN_KEPT,
    SHARD_BLOCKS,
    Deck,
    Span,
    Spans,
    flattened,
    joined,
    size_of,
    sliced,
    unflattened,
)
from p2pdiloco.protocol.ending import Progress
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import SAMPLE_MAX, STRETCH_MAX
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import READING_SPANS_MAX, Reading

AHEAD_S = 20.0
"""A member claims what it reads in this time: several heartbeats, and a shard's download."""
AHEAD_EPOCHS_MAX = 0.25
"""All claims together cover at most this share of an epoch, so that a short one is shared too."""
AHEAD_STEPS_MIN = 2
"""The fewest steps that a claim covers.

The learner draws a batch before it reports the last one.
"""
GONE_S = 30.0
"""A silent member may still merge its work, so that is reassigned only after this long."""
NEWS_BEATS = STRETCH_MAX + 1
"""Newly read blocks are reported in this many heartbeats, because a slow link skips some."""
SPANS_MAX = 512
"""The most spans in the set of read blocks, to which each reader adds about one.

Beyond this number, the smallest gaps are counted as read.
"""
OWN_SPANS_MAX = 32
"""The most spans in our claim, in our unmerged blocks, and in the blocks to be read again."""


class Dealer:
    """Chooses the blocks that this node's learner reads, from what the other members report."""

    def __init__(self, node: CoreState, deck: Deck, progress: Progress) -> None:
        self._node = node
        self._deck = deck
        self._progress = progress
        self._read = Spans(unflattened(deck.read_before))
        """The blocks that any member is known to have read."""
        self._begun: list[Span] = []
        """The blocks that the learner has read last, in order."""
        self._unmerged: list[Span] = []
        """The blocks that our learner has read, and whose tokens are not merged yet."""
        self._claim: list[Span] = []
        """The blocks that our learner reads next."""
        self._to_reread: list[Span] = []
        """Blocks that were read but not merged, and that this learner is to read first."""
        self._reassigned = Spans()
        """The blocks of departed members that have been divided among the others already."""
        self._reports: dict[PeerId, tuple[int, Reading]] = {}
        """The incarnation and the last report of each recently heard member."""
        self._next_block: int | None = None
        """The block after the learner's last one, or None until it has reported reading any."""
        self._news = deque([Spans()], maxlen=NEWS_BEATS)
        """The blocks that were read in each recent heartbeat period, the newest first."""
        self._step_blocks = 1
        """The number of blocks in the learner's last report."""
        self._assigned: list[Span] = []
        """The assignment that the learner was last given."""

    def save(self) -> list[int]:
        """Returns the read blocks to save.

        Unmerged blocks are left out, as a restart loses them.
        """
        return list(flattened(Spans(self._unmerged).outside(self._read)))

    def resume(self, saved: Sequence[int]) -> None:
        self._read = Spans(unflattened([max(0, int(number)) for number in saved]))

    def learner_started(self) -> None:
        """Gives a new learner its blocks, starting with those whose work the last one lost."""
        self._to_reread = [*self._unmerged, *self._to_reread][:OWN_SPANS_MAX]
        self._begun = []
        self._unmerged = []
        self._assigned = []
        self._assign(is_starting=True)

    def blocks_read(self, spans: Sequence[Span]) -> None:
        """Records the blocks that the learner has begun, and extends its claim if that runs low."""
        for span in spans:
            self._read.add(span)
            self._news[0].add(span)
        self._begun = joined([*self._begun, *spans])[-BEGUN_KEPT:]
        self._unmerged = joined([*self._unmerged, *spans])[-OWN_SPANS_MAX:]
        self._to_reread = Spans(spans).outside(self._to_reread)
        self._claim = self._read.outside(self._claim)
        self._step_blocks = max(1, size_of(spans))
        self._next_block = spans[-1][1] if spans else self._next_block
        # The claim is refilled once a quarter of it is used up, instead of after every report.
        if size_of(self._to_reread + self._claim) < 0.75 * self._num_wanted():
            self._assign()

    def heard(self, sender: PeerId) -> None:
        """Takes in the sender's report, and gives up blocks to which it has a better claim."""
        member = self._node.membership.members.get(sender)
        heartbeat = member.heartbeat if member else None
        if not heartbeat or not self._node.is_trusted(sender):
            return
        before = self._reports.pop(sender, None)
        # A new incarnation means that the sender has restarted, and lost its unmerged work.
        if before and before[0] != heartbeat.incarnation:
            self._take_over(sender, before[1])
        reading = heartbeat.reading
        if reading is None:
            return
        self._reports[sender] = heartbeat.incarnation, reading
        if len(self._reports) > SAMPLE_MAX:
            del self._reports[next(iter(self._reports))]
        for span in [*self._credible(reading.read), *self._credible(reading.unmerged)]:
            self._read.add(span)
        self._read.limit(SPANS_MAX)
        # The sender's claim beats ours only if it has the smaller peer id.
        claimed = Spans(self._credible(reading.claim) if sender < self._node.me else ())
        claim = claimed.outside(self._read.outside(self._claim))
        if claim != self._claim:
            self._claim = claim
            self._assign()

    def beat(self) -> None:
        """Updates our claim and our report, `node.reading`. Call it once per heartbeat period."""
        node = self._node
        for peer, (_, reading) in list(self._reports.items()):
            if self._is_gone(peer):
                del self._reports[peer]
                self._take_over(peer, reading)
        if node.learner_alive:
            # Only the newest blocks stay unmerged: as many as the ledger has tokens pending for.
            size = size_of(self._unmerged)
            self._unmerged = sliced(self._unmerged, size - self._num_pending(), size)
        self._read.limit(SPANS_MAX)
        self._assign()
        self._report()
        self._news.appendleft(Spans())

    def _assign(self, is_starting: bool = False) -> None:
        """Resizes our claim, and sends the learner its assignment if that has changed.

        `is_starting` is for a new learner, which the core does not yet count as alive.
        """
        node = self._node
        if not (node.learner_alive or is_starting) or node.is_ending:
            self._claim = []
            return
        taken = Spans(self._read)
        for peer, (_, reading) in self._reports.items():
            if node.is_alive(peer):
                for span in self._credible(reading.claim):
                    taken.add(span)
        self._fit_claim(taken, self._num_wanted() - size_of(self._to_reread))
        # The learner also gets the free blocks after the claim, in case its batch suddenly grows.
        after = self._claim[-1][1]
        spare = [gap for gap in taken.gaps((after, after + SHARD_BLOCKS)) if gap[0] == after]
        spans = joined([*self._to_reread, *self._claim, *spare])
        if spans != self._assigned:
            self._assigned = spans
            node.do(DealBlocks(tuple(spans)))

    def _fit_claim(self, taken: Spans, num_wanted: int) -> None:
        """Grows our claim to `num_wanted` blocks, or cuts it to twice that. Adds it to `taken`."""
        num_wanted = max(1, num_wanted)
        self._claim = sliced(self._claim, 0, 2 * num_wanted)[:OWN_SPANS_MAX]
        for span in self._claim:
            taken.add(span)
        while len(self._claim) < OWN_SPANS_MAX:
            missing = num_wanted - size_of(self._claim)
            if missing <= 0:
                break
            start, stop = self._free_place(taken, missing)
            span = start, min(stop, start + missing)
            self._claim = joined([*self._claim, span])
            taken.add(span)

    def _free_place(self, taken: Spans, num_blocks: int) -> Span:
        """Returns free blocks of the earliest epoch that has some, preferably after ours."""
        epoch_blocks = self._deck.epoch_blocks
        rng = self._node.rng
        # This is the lowest block that is not taken.
        first = taken[0][1] if taken and taken[0][0] == 0 else 0
        start = first - first % epoch_blocks
        gaps = taken.gaps((start, start + epoch_blocks))
        after = self._claim[-1][1] if self._claim else self._next_block
        if after is None:
            # A new learner begins in the shard that this node fetches first.
            start += self._deck.first_shard * SHARD_BLOCKS
            gaps = taken.gaps((start, start + SHARD_BLOCKS)) or gaps
        ahead = [gap for gap in gaps if gap[0] == after]
        if ahead:
            return ahead[0]
        # A gap is drawn in proportion to its size. In a large one we start well after its
        # beginning, where another member may be about to read on.
        [(start, stop)] = rng.choices(gaps, [stop - start for start, stop in gaps])
        if stop - start < 2 * num_blocks:
            return start, stop
        return rng.randint(start + num_blocks, stop - num_blocks), stop

    def _report(self) -> None:
        """Builds the report that our heartbeats carry.

        Newly read blocks are reported with the whole span around them, so that a lost heartbeat
        leaves no hole. One random span is added, for newcomers and for members that do not hear its
        reader directly.
        """
        node = self._node
        read = self._read
        most = READING_SPANS_MAX
        claim = [] if self._next_block is None else self._claim[:most]
        unmerged = self._unmerged[-most:]
        news = [read.around(start) for spans in self._news for start, _ in spans]
        some = [read[node.rng.randrange(len(read))]] if read else []
        told = list(dict.fromkeys(news + some))[:most]
        node.reading = Reading(*map(flattened, (claim, unmerged, told))) if claim or read else None

    def _take_over(self, leaver: PeerId, reading: Reading) -> None:
        """Takes over a part of a departed member's unmerged blocks, in proportion to our speed."""
        speeds = self._speeds()
        speeds.pop(leaver, None)
        if not speeds.get(self._node.me):
            return
        lost = self._reassigned.outside(Spans(self._credible(reading.unmerged)))
        for span in lost:
            self._reassigned.add(span)
        self._reassigned.limit(SPANS_MAX)
        # Every member cuts the lost blocks in the order of the peer ids, and takes its own slice.
        peers = sorted(speeds)
        borders = list(accumulate((speeds[peer] for peer in peers), initial=0.0))
        i = peers.index(self._node.me)
        size = size_of(lost)
        first, last = (round(size * (border / borders[-1])) for border in borders[i : i + 2])
        ours = Spans(self._begun).outside(sliced(lost, first, last))
        self._to_reread = [*self._to_reread, *ours][:OWN_SPANS_MAX]

    def _is_gone(self, peer: PeerId) -> bool:
        membership = self._node.membership
        member = membership.members.get(peer)
        return not (member and member.alive(self._node.now - GONE_S * membership.slowness))

    def _credible(self, numbers: Sequence[int]) -> Iterable[Span]:
        """Returns the reported spans, cut off where they become implausible.

        Honest members are ahead of the merged tokens only by their lost and pending work.
        """
        deck = self._deck
        # The limit is twice the number of epochs that the merged tokens have begun.
        limit = 2 * (self._progress.tokens_merged // deck.epoch_tokens + 1) * deck.epoch_blocks
        return [(start, min(stop, limit)) for start, stop in unflattened(numbers)]

    def _num_wanted(self) -> int:
        """Returns how many blocks the learner should have ahead of it."""
        node = self._node
        deck = self._deck
        speeds = self._speeds()
        share = speeds[node.me] / (sum(speeds.values()) or 1.0)
        in_time = deck.blocks_of(speeds[node.me] * AHEAD_S * node.membership.slowness)
        in_epoch = round(AHEAD_EPOCHS_MAX * share * deck.epoch_blocks)
        return max(AHEAD_STEPS_MIN * self._step_blocks, min(in_time, in_epoch))

    def _num_pending(self) -> int:
        """Returns the number of blocks whose tokens are not yet in every fragment."""
        ledger = self._node.ledger
        fragments = zip(ledger.pending, ledger.carried, strict=True)
        return self._deck.blocks_of(max(num + sum(carried.values()) for num, carried in fragments))

    def _speeds(self) -> dict[PeerId, float]:
        """Returns the speed of each member that reads assigned blocks. Attached scripts do not."""
        node = self._node
        heard = node.membership.ready(node.now)
        speeds = {m.peer: h.tokens_per_s for m, h in heard if h.reading and h.reading.claim}
        return speeds | {node.me: 0.0 if self._next_block is None else node.tokens_per_s}
