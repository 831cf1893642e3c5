"""Matches waiting turns to replicas with free slots.

A *replica* is the dispatcher's model of one worker. A trajectory's *home* is the replica of its
latest turn, and a replica's *residents* are the trajectories whose home it is.

`pairs` repeatedly takes the pair of turn and replica that ranks highest. A `Form` supplies the
ranking: `War` follows a paper, and `Swarm` is ours, for replicas of different speeds.

WAR (arXiv 2607.17299) scores pairs of request and replica:

    S = [t > share * ttl] * WAITING * t + TURNS * T_g + CACHE * H + IN_FLIGHT * N

with t the seconds that the turn has waited, T_g the expected turns of its group, H the cached share
of its prompt, N the replica's load; WAITING, CACHE > 0 > TURNS, IN_FLIGHT, and each term far
larger than the next. The paper gives no values; these keep the terms apart at the sizes that occur.

The form "swarm" ranks turns in this order: those that have waited too long, those whose history is
in this replica's cache (it will not stay there long), those with a history elsewhere, and then new
trajectories. Within each class, short trajectories come first while the cache is under pressure,
because they free memory soon. Otherwise long ones come first, because a step ends with its longest
trajectory (Seer, Heddle). Remaining ties go to the turn with the largest cached share.

In that form, a turn is placed only if the replica's cache has room for all active trajectories, and
also for their growth if the turn is new there (`fits`). No other replica may be expected to end the
trajectory sooner, including any wait (`suits`).
"""

from collections import deque
from collections.abc import Generator, Iterator, Sequence, Set
from dataclasses import dataclass
from typing import Literal, Protocol

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.replicas import Need, Replica

WAITING = 1e6
TURNS = -1e3
CACHE = 1e2
IN_FLIGHT = -1e-2
"""The weights of the four terms of WAR's score."""

USE_PRESSED = 0.7
"""Above this cache utilization a replica is short of memory."""

MOVE_GAIN = 0.7
"""A trajectory moves only if it is then expected to need less than this share of its remaining
time.

Estimates are rough, and after a move the history must be computed again.
"""

CROWDING_GAIN = 0.85
"""A trajectory begins on a more crowded replica only if it is expected to need less than this
share of its time there. Equal machines report speeds that differ by nearly as much."""

REFUSALS_MAX = 8
"""A replica is found unsuitable for at most this many new turns, and as many resumed ones, per
pass over the pairs. This bounds the cost of a decision."""

type Order = Literal["short first", "long first", "by use"]
type Key = tuple[float, ...]
type _Entry = tuple[Key, int, int]
"""A ranked pair: its rank, the replica's free slots, and the negated index of its queue. Of equal
ranks, the replica with more room thus wins, and then the earlier queue."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A waiting turn."""

    need: Need
    home: PeerId | None
    turns: float
    """The expected turns of a trajectory of its group."""
    overdue_s: float
    """The time waited, once its environment is at risk of being torn down; otherwise 0."""

    @property
    def is_new(self) -> bool:
        """Whether nothing of its trajectory is generated yet."""
        return self.need.num_tokens == self.need.group_tokens


class Form(Protocol):
    """Ranks and filters pairs of turn and replica."""

    def rank(self, candidate: Candidate, replica: Replica) -> Key:
        """Returns a pair's rank; the highest is placed."""

    def fits(self, candidate: Candidate, replica: Replica) -> bool:
        """Returns whether the replica's cache has room for the turn.

        The window is checked elsewhere.
        """

    def suits(self, candidate: Candidate, replica: Replica) -> bool:
        """Returns False if the turn should wait for another replica.

        This is called only for the best pair.
        """


class War:
    """The form "war", which ranks by the paper's score and refuses no pair."""

    def rank(self, candidate: Candidate, replica: Replica) -> Key:
        return (
            WAITING * candidate.overdue_s
            + TURNS * candidate.turns
            + CACHE * replica.hit(candidate.need)
            + IN_FLIGHT * replica.num_active,
        )

    def fits(self, candidate: Candidate, replica: Replica) -> bool:
        return True

    def suits(self, candidate: Candidate, replica: Replica) -> bool:
        return True


@dataclass(frozen=True, slots=True)
class Swarm:
    """The ranking for replicas of different speeds, valid for one decision."""

    order: Order
    replicas: Sequence[Replica]
    num_waiting: int
    now: float

    def rank(self, candidate: Candidate, replica: Replica) -> Key:
        need = candidate.need
        cached = replica.memory.num_cached(need)
        history = need.num_tokens - need.group_tokens
        is_cached = cached > need.group_tokens + history / 2
        history_rank = 0.0
        if history > 0:
            history_rank = 1.0 if is_cached else 0.5
        is_pressed = self.order == "by use" and replica.use > USE_PRESSED
        prefers_short = is_pressed or self.order == "short first"
        turns_left = -need.turns_left if prefers_short else need.turns_left
        return candidate.overdue_s, history_rank, turns_left, cached / need.num_tokens

    def fits(self, candidate: Candidate, replica: Replica) -> bool:
        return replica.fits(candidate.need, is_home=candidate.home == replica.name)

    def suits(self, candidate: Candidate, replica: Replica) -> bool:
        """Returns whether to place the turn here. It leaves its home only for a clear gain."""
        home = next((each for each in self.replicas if each.name == candidate.home), None)
        if home is None:
            return self._is_best_start(candidate, replica)
        home_s = self._completion_s(candidate, home)
        if replica is not home:
            return self._completion_s(candidate, replica) < MOVE_GAIN * home_s
        best_s = min(self._completion_s(candidate, each) for each in self.replicas)
        return best_s >= MOVE_GAIN * home_s

    def _is_best_start(self, candidate: Candidate, replica: Replica) -> bool:
        """Returns whether a trajectory without a home should begin on this replica.

        One of the least crowded replicas is best, unless another is clearly faster.
        """
        fewest = min(len(each.residents) for each in self.replicas)

        def penalized_s(place: Replica) -> float:
            completion_s = self._completion_s(candidate, place)
            return completion_s if len(place.residents) == fewest else completion_s / CROWDING_GAIN

        return penalized_s(replica) <= min(map(penalized_s, self.replicas))

    def _completion_s(self, candidate: Candidate, replica: Replica) -> float:
        # Each replica is assumed to have an equal share of the waiting turns ahead of this one.
        ahead = self.num_waiting / len(self.replicas)
        is_home = candidate.home == replica.name
        return replica.completion_s(candidate.need, ahead, self.now, is_home=is_home)


def pairs(
    queues: Sequence[deque[Candidate]],
    replicas: Sequence[Replica],
    form: Form,
    new_queues: Sequence[int],
    new_replicas: Set[PeerId],
) -> Iterator[tuple[Candidate, Replica]]:
    """Yields the pairs to place. The caller must place each before taking the next.

    The candidates of a queue are alike, so only its first is ranked. A pair is considered only if
    its queue's index is in `new_queues`, or its replica in `new_replicas`.

    A replica refuses a turn because another is better, which the next placement may change. The
    passes therefore repeat until one has placed nothing, and every refused turn has been offered to
    all replicas.
    """
    all_queues = range(len(queues))
    # For each replica, these are the indexes of the queues that it considers.
    offers = [set(all_queues if each.name in new_replicas else new_queues) for each in replicas]
    while True:
        rankings = [
            _Ranking(queues, sorted(offer), replica, form)
            for offer, replica in zip(offers, replicas, strict=True)
        ]
        has_placed = yield from _one_pass(rankings, form)
        refused = {index for ranking in rankings for index in ranking.refused if queues[index]}
        is_offered_to_all = all(refused <= offer for offer in offers)
        if not refused or (is_offered_to_all and not has_placed):
            return
        for offer in offers:
            offer.update(refused)


def _one_pass(
    rankings: Sequence[_Ranking], form: Form
) -> Generator[tuple[Candidate, Replica], None, bool]:
    """Yields or refuses the best pair, until none is left. Returns whether any pair was yielded."""
    has_placed = False
    while choices := [r for r in rankings if r.best is not None]:
        chosen = max(choices, key=lambda r: r.best or ())
        queue = chosen.queue
        if form.suits(queue[0], chosen.replica):
            yield queue.popleft(), chosen.replica
            has_placed = True
            chosen.rank()
        else:
            chosen.refuse()
    return has_placed


class _Ranking:
    """One replica's ranking of the queues. Only a placement on that replica changes it."""

    def __init__(
        self,
        queues: Sequence[deque[Candidate]],
        indexes: Sequence[int],
        replica: Replica,
        form: Form,
    ) -> None:
        self.replica = replica
        self._queues = queues
        self._indexes = indexes
        self._form = form
        self._refused: dict[bool, set[int]] = {True: set(), False: set()}
        """The refused queues, keyed by `Candidate.is_new`."""
        self._ranked: list[_Entry] = []
        """The pairs in ascending order, so that the best is last."""
        self.rank()

    @property
    def best(self) -> _Entry | None:
        """The best pair's entry, or None if there is none."""
        # Placements on other replicas may have emptied a queue since it was ranked here.
        while self._ranked and not self.queue:
            self._ranked.pop()
        return self._ranked[-1] if self._ranked else None

    @property
    def queue(self) -> deque[Candidate]:
        """The queue of the best pair."""
        return self._queues[_queue_index(self._ranked[-1])]

    @property
    def refused(self) -> set[int]:
        """The indexes of the queues that this replica has refused."""
        return self._refused[True] | self._refused[False]

    def rank(self) -> None:
        """Recomputes the ranking after a placement."""
        num_free = self.replica.num_free
        self._ranked = []
        if num_free <= 0:
            return
        for index in self._indexes:
            if not self._queues[index]:
                continue
            candidate = self._queues[index][0]
            is_refused = index in self._refused[candidate.is_new]
            if not is_refused and self._form.fits(candidate, self.replica):
                self._ranked.append((self._form.rank(candidate, self.replica), num_free, -index))
        self._ranked.sort()

    def refuse(self) -> None:
        """Drops the best pair, and after `REFUSALS_MAX` all of its kind (new or resumed)."""
        is_new = self.queue[0].is_new
        self._refused[is_new].add(_queue_index(self._ranked.pop()))
        if len(self._refused[is_new]) >= REFUSALS_MAX:
            self._indexes = [i for i in self._indexes if not self._is_of(i, is_new)]
            self._ranked = [r for r in self._ranked if not self._is_of(_queue_index(r), is_new)]

    def _is_of(self, index: int, is_new: bool) -> bool:
        queue = self._queues[index]
        return bool(queue) and queue[0].is_new is is_new


def _queue_index(entry: _Entry) -> int:
    return -entry[2]
