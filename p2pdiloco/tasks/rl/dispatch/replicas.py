"""The dispatcher's model of one worker's engine, a replica: its speed, cache and active turns.

The model is updated by load reports and placements. An error in it can cost time, but never a turn.
The completion estimate has the terms of Dynamo's and Preble's cost functions, at this replica's
speed:

    wait for a place + prompts ahead + uncached prompt / prefill speed
        + expected turns * (link + expected tokens * seconds per token at the batch with it)

The estimate covers all remaining turns, since a trajectory usually stays on its replica.

The trajectories of a *group* are attempts at one task, and share their prompt. A trajectory is
*active* here while its turn is generated or its environment acts. It stays a *resident*, with this
replica as its *home*, until it moves or ends. Each *row* of the engine generates one sequence at a
time, and the *window* limits how many trajectories are active (`concurrency.py`).
"""

import math
from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco.tasks.rl.dispatch.concurrency import ConcurrencyLimit
from p2pdiloco.tasks.rl.dispatch.turns import Load

FOLLOW = 0.2
"""Weight of a new turn in the mean time that a trajectory takes per turn."""


@dataclass(frozen=True, slots=True)
class Need:
    """The resources that a turn needs at a replica."""

    trajectory: int
    group: int
    group_tokens: int
    """The length of the group's shared prompt."""
    num_tokens: int
    """The length of the turn's prompt."""
    new_tokens: float
    """The expected length of one answer."""
    turns_left: float
    """The expected remaining turns, including this one."""
    later_tokens: float = 0.0
    """The tokens that the turns after this one are expected to add."""
    answer_tokens_max: int = 0
    """The longest answer, for which the engine reserves room, or 0 if that is unknown."""
    is_growth_known: bool = False
    """Whether `later_tokens` rests on any observation."""

    @property
    def new_tokens_max(self) -> float:
        """The length of the longest answer, or the expected length if that is unknown."""
        return max(self.new_tokens, self.answer_tokens_max)

    @property
    def row_length(self) -> float:
        """The length of the row that the turn needs."""
        return self.num_tokens + self.new_tokens_max

    @property
    def own_tokens(self) -> float:
        """The cache tokens that the turn needs in addition to its group's prompt."""
        return self.num_tokens - self.group_tokens + self.new_tokens


class PrefixMemory:
    """An LRU estimate of what a replica has cached.

    The prefix cache holds group prompts, and each trajectory's suffix. Besides, a whole history
    stays parked in its row until another trajectory needs that row (rollout/cache.py).
    """

    def __init__(self) -> None:
        self._tokens: OrderedDict[tuple[str, int], int] = OrderedDict()
        self._total = 0
        self._rows: OrderedDict[int, Need] = OrderedDict()
        """The latest turn of each trajectory that has a row."""
        self._groups_in_rows: set[int] = set()

    def num_cached(self, need: Need) -> int:
        """Returns how many tokens of the turn's prompt are cached."""
        shared = self._tokens.get(("group", need.group), 0)
        # A suffix is of no use without the group's prompt before it.
        own = self._tokens.get(("trajectory", need.trajectory), 0) if shared else 0
        return min(max(shared + own, self._num_in_rows(need)), need.num_tokens)

    def keep(self, need: Need, capacity: int, num_rows: int = 0) -> None:
        """Records that the turn's prompt is cached. `num_rows` rows keep their histories."""
        self._rows[need.trajectory] = need
        self._rows.move_to_end(need.trajectory)
        while len(self._rows) > num_rows:
            self._rows.popitem(last=False)
        self._groups_in_rows = {each.group for each in self._rows.values()}
        self._put(("trajectory", need.trajectory), need.num_tokens - need.group_tokens)
        # The group's prompt is put last, so that it is evicted after the suffixes that need it.
        self._put(("group", need.group), need.group_tokens)
        while self._total > capacity:
            self._total -= self._tokens.popitem(last=False)[1]

    def forget(self, trajectory: int) -> None:
        """Drops the suffix of a trajectory that has ended."""
        self._total -= self._tokens.pop(("trajectory", trajectory), 0)
        # Its group's prompt stays in the row, until the next trajectory takes that over.
        self._rows.pop(trajectory, None)

    def _num_in_rows(self, need: Need) -> int:
        if need.trajectory in self._rows:
            return self._rows[need.trajectory].num_tokens
        return need.group_tokens if need.group in self._groups_in_rows else 0

    def _put(self, key: tuple[str, int], num_tokens: int) -> None:
        self._total += num_tokens - self._tokens.pop(key, 0)
        self._tokens[key] = num_tokens


@dataclass(slots=True)
class _Active:
    """A trajectory that is active at a replica."""

    need: Need
    since: float
    computed: int
    """Tokens of the prompt that were computed here in earlier turns."""
    generating: bool = True


class Replica:
    """The estimated state of one worker's engine."""

    def __init__(self, name: PeerId, load: Load, rtt_s: float) -> None:
        self.name = name
        self.load = load
        self.rtt_s = rtt_s
        self._token_s: dict[int, float] = {}
        self._row_length = 1.0
        """The longest row that an active trajectory needs."""
        self._final_row_length = 1.0
        """The longest row that one is expected to need for its last turn."""
        self.window = ConcurrencyLimit(float(self.num_rows))
        self.memory = PrefixMemory()
        self.num_generating = 0
        self.residents: set[int] = set()
        """The trajectories whose latest turn was here, and whose next one will probably be."""
        self._active: dict[int, _Active] = {}
        self._own_tokens = 0.0
        self._later_tokens = 0.0
        """This and `_own_tokens` are the sums of those values of `Need` over the active turns."""
        self._num_active_by_group: Counter[int] = Counter()
        """Active trajectories of each group that has any."""
        self._group_tokens = 0
        """The total length of those groups' prompts."""
        self.cycle_s = 0.0
        """Mean time of a trajectory per turn here, environment included; 0 before it is known."""
        self._prefilled_at = 0.0
        """When the prompts of all turns placed so far are expected to be computed."""

    def reported(self, load: Load, rtt_s: float) -> None:
        self.load = load
        self.rtt_s = rtt_s
        self._token_s = {}

    @property
    def num_active(self) -> int:
        return len(self._active)

    @property
    def num_rows(self) -> int:
        """The sequences that can run at once, at the length of the active ones."""
        return self._num_rows_of(self._row_length)

    @property
    def use(self) -> float:
        """Share of the cache that the active trajectories need; a group's prompt counts once."""
        return (self._own_tokens + self._group_tokens) / self.load.cache_tokens

    @property
    def num_free(self) -> int:
        """The number of further turns that the window and the rows allow."""
        return min(int(self.window.size) - self.num_active, self.num_rows - self.num_generating)

    def fits(self, need: Need, *, is_home: bool = False) -> bool:
        """Returns whether the cache has room for this turn too. A single turn always fits.

        It has room if every active trajectory can keep a row, or else if the prefixes hold all
        their histories.

        A trajectory that is new here also needs room for all trajectories to grow to their end.
        They would otherwise evict each other's histories just when those are longest.
        """
        if self._keeps_row_for(need, is_home=is_home):
            return True
        if self.load.row_tokens and self.num_generating >= self.load.num_rows:
            return False  # A further row would take the room of the prefixes.
        more = need.own_tokens + (0 if self._num_active_by_group[need.group] else need.group_tokens)
        if not is_home:
            more += self._later_tokens + need.later_tokens
        return not self._active or self.use + more / self.load.cache_tokens <= 1.0

    def num_residents_beside(self, need: Need) -> int:
        """Returns the number of residents other than the turn's own trajectory."""
        if need.trajectory in self.residents:
            return len(self.residents) - 1
        return len(self.residents)

    def hit(self, need: Need) -> float:
        """Returns the share of the turn's prompt that is cached here."""
        return self.memory.num_cached(need) / need.num_tokens

    def completion_s(self, need: Need, ahead: float, now: float, *, is_home: bool = False) -> float:
        """Estimates the seconds until the trajectory would end here, ignoring its environment.

        `ahead` is the number of other turns that wait for a place here. The batch counts all
        residents, because those between two turns will soon be back. A replica whose turns have
        just ended together would otherwise look idle.
        """
        batch = min(self.num_residents_beside(need) + 1, self.num_rows)
        turn_s = self.rtt_s + need.new_tokens * self.token_s(batch)
        has_room = self.num_free > 0 and self.fits(need, is_home=is_home)
        wait_s = 0.0 if has_room else self._wait_s(need, ahead)
        return wait_s + self._prefill_s(need, now) + need.turns_left * turn_s

    def turn_s(self, need: Need, now: float) -> float:
        """Estimates the seconds that the turn's longest answer would take, if it were placed now.

        If all rows of the engine are taken, this includes the time in its queue.
        """
        batch = min(self.num_generating + 1, self.num_rows)
        decode_s = need.new_tokens_max * self.token_s(batch)
        queued = self.num_generating // self.num_rows
        return self.rtt_s + self._prefill_s(need, now) + decode_s * (1 + queued)

    def place(self, need: Need, computed: int, now: float) -> None:
        """Records a placement; earlier turns here computed `computed` tokens of its prompt."""
        self._prefilled_at = now + self._prefill_s(need, now)
        self._enter(need, _Active(need, now, computed))
        self._keep(need)

    def adopt(self, need: Need, now: float, *, generating: bool) -> None:
        """Records a trajectory that the worker reports as active."""
        self.left(need.trajectory, now)
        self._enter(need, _Active(need, now, 0, generating))
        self._keep(need)

    def holds(self, need: Need) -> None:
        """Records that the worker has this trajectory's history, between two of its turns."""
        self._keep(need)
        self.residents.add(need.trajectory)

    def finished(self, need: Need, num_reused: int, num_wanted: int) -> None:
        """Records a generated turn. `need` includes the answer; `num_wanted` caps the window.

        `num_reused` counts the prompt's tokens that came from the cache. Their share of those that
        were computed here before is the hit rate, by which the window adapts.
        """
        active = self._active.get(need.trajectory)
        self._keep(need)
        if active is None or not active.generating:
            return
        active.generating = False
        self.num_generating -= 1
        if active.computed:
            self.window.observe(min(1.0, num_reused / active.computed), self.use)
            self.window.bound(num_wanted)
        self._own_tokens += need.own_tokens - active.need.own_tokens
        self._later_tokens += need.later_tokens - active.need.later_tokens
        active.need = need
        self._update_row_lengths()

    def left(self, trajectory: int, now: float) -> None:
        """Records that the trajectory is no longer active here; its prefix may stay."""
        active = self._active.pop(trajectory, None)
        if active is None:
            return
        self._update_row_lengths()
        group = active.need.group
        if active.generating:
            self.num_generating -= 1
        self._own_tokens -= active.need.own_tokens
        self._later_tokens -= active.need.later_tokens
        self._num_active_by_group[group] -= 1
        if not self._num_active_by_group[group]:
            del self._num_active_by_group[group]
            self._group_tokens -= active.need.group_tokens
        took_s = now - active.since
        before_s = self.cycle_s or took_s
        self.cycle_s = before_s + FOLLOW * (took_s - before_s)

    def token_s(self, batch: int) -> float:
        """Returns the seconds per token of each sequence, at this batch size."""
        if batch not in self._token_s:
            self._token_s[batch] = pass_s(self.load.token_s, batch)
        return self._token_s[batch]

    def _keep(self, need: Need) -> None:
        """Records that the turn's prompt is cached.

        It also counts as kept in a row, but only if the worker reports `row_tokens`.
        """
        length = max(self._row_length, need.row_length)
        num_rows = self._num_rows_of(length) if self.load.row_tokens else 0
        self.memory.keep(need, self.load.cache_tokens, num_rows)

    def _enter(self, need: Need, active: _Active) -> None:
        if not self._num_active_by_group[need.group]:
            self._group_tokens += need.group_tokens
        self._num_active_by_group[need.group] += 1
        self._own_tokens += need.own_tokens
        self._later_tokens += need.later_tokens
        if active.generating:
            self.num_generating += 1
        self._active[need.trajectory] = active
        self.residents.add(need.trajectory)
        self._update_row_lengths()

    def _update_row_lengths(self) -> None:
        needs = [active.need for active in self._active.values()]
        self._row_length = max((need.row_length for need in needs), default=1.0)
        final_lengths = (need.row_length + need.later_tokens for need in needs)
        self._final_row_length = max(final_lengths, default=1.0)

    def _num_rows_of(self, length: float) -> int:
        num_fitting = int(self.load.row_tokens / length)
        return min(ROWS_MAX, max(self.load.num_rows, num_fitting))

    def _keeps_row_for(self, need: Need, *, is_home: bool) -> bool:
        """Returns whether this trajectory and all active ones can each keep a row."""
        if not self.load.row_tokens:
            return False
        if is_home:
            length = max(self._row_length, need.row_length)
        elif need.is_growth_known:
            length = max(self._final_row_length, need.row_length + need.later_tokens)
        else:
            length = math.inf
        return self.num_active < self._num_rows_of(length)

    def _wait_s(self, need: Need, ahead: float) -> float:
        """Estimates the wait for a slot, which is freed when a trajectory ends."""
        turn_s = need.new_tokens * self.token_s(max(1, self.num_generating))
        cycle_s = max(turn_s, self.cycle_s)
        return (1 + ahead) * need.turns_left * cycle_s / max(1, self.num_active)

    def _prefill_s(self, need: Need, now: float) -> float:
        """Estimates the prefill time, including the prompts queued ahead."""
        uncached = need.num_tokens - self.memory.num_cached(need)
        ahead_s = max(0.0, self._prefilled_at - now)
        return ahead_s + uncached / self.load.prefill_tokens_per_s


def pass_s(table: Sequence[tuple[int, float]], batch: int) -> float:
    """Returns the seconds of a decoding pass, from a table of (batch size, seconds).

    The time is interpolated within the table, and proportional to the batch size beyond it.
    """
    below = max((cell for cell in table if cell[0] <= batch), default=table[0])
    above = min((cell for cell in table if cell[0] >= batch), default=table[-1])
    if below[0] >= above[0]:
        return below[1] * max(1.0, batch / below[0])
    share = (batch - below[0]) / (above[0] - below[0])
    return below[1] + share * (above[1] - below[1])
