"""Caps the speeds that members claim in their heartbeats, in a run that counts by invite.

The plan depends on medians, which one member among several cannot move. It also depends on the
throughput, which one member can move, because a GPU among laptops should indeed set the pace. The
fastest member is therefore believed only as far as its speed shows in merges that other
synchronizers have made. The steps in those merges are screened.

This needs at least three members. With two, each believes the other, so that a slow member need not
lead merges to learn the pace.
"""

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.protocol.state import CoreState

FRAGMENTS_READ = 4
"""A member's speed is read from the records of this many fragments."""
RECORDS_READ = 16
"""The number of newest records that are read of each, which spans several terms."""
SPEED_SLACK = 1.1
"""A claim may exceed the merged speed by this factor, since merges count only whole steps."""


class Lead(NamedTuple):
    """A member's speed as merges show it, in steps and in tokens.

    Since the rules of 0.6, both are per second. Before, they are multiples of the next member's.
    """

    steps: float
    tokens: float


Leads = dict[PeerId, Lead]
"""A cache of each member's `Lead`. The caller clears it from time to time."""


def with_capped_speeds(node: CoreState, ready: Heard, leads: Leads) -> Heard:
    """Returns the heartbeat of each member's fastest key, with the highest speeds capped."""
    slowest_first = sorted(ready, key=lambda each: _steps_per_s(each[1].step_s))
    heard = {node.member_of(m.peer): (m, h) for m, h in slowest_first}
    if len(heard) < 2:
        return list(heard.values())

    def bound(own: float, claims: dict[PeerId, float], index: int) -> dict[PeerId, float]:
        """Returns the highest claim after capping, if it needs a cap. `index` is into `Lead`."""
        top = max(claims, key=claims.__getitem__, default=None)
        second = max([own, *(claim for name, claim in claims.items() if name != top)])
        if top is None or top == heard[top][0].peer or not 0 < second < claims[top]:
            return {}  # A key that counts as a member by itself belongs to our own invite.
        is_timed = node.config.features.keeps_fast_pace
        if top not in leads:
            leads[top] = merged_speed_of(node, top) if is_timed else lead_of(node, top)
        shown = leads[top][index]
        most = max(second, SPEED_SLACK * shown) if is_timed else second * shown
        return {top: min(claims[top], most)}

    steps = {name: _steps_per_s(h.step_s) for name, (_, h) in heard.items()}
    for name, most in bound(_steps_per_s(node.step_s), steps, 0).items():
        heard[name] = heard[name][0], replace(heard[name][1], step_s=1 / most)
    tokens = {name: h.tokens_per_s for name, (_, h) in heard.items()}
    for name, most in bound(node.tokens_per_s, tokens, 1).items():
        heard[name] = heard[name][0], replace(heard[name][1], tokens_per_s=most)
    return list(heard.values())


def merged_speed_of(node: CoreState, member: PeerId) -> Lead:
    """Returns the work per second of the member's fastest key, in merges that others have led.

    A merge is timed from its parent, but only if the same synchronizer has made both, so that both
    times come from one clock. Unlike `lead_of`, this does not depend on the work of the other
    members, who may be in few merges.
    """
    chains = [register.chain for register in node.registers[:FRAGMENTS_READ] if register.chain]
    pairs = (pair for chain in chains for pair in pairwise(chain.records[-RECORDS_READ:]))
    steps = tokens = 0
    elapsed_s = 0.0
    for parent, record in pairs:
        is_its_own = member in (record.invite, node.member_of(record.synchronizer))
        if is_its_own or parent.synchronizer != record.synchronizer:
            continue
        parts = [part for part in record.contributors if node.member_of(part.peer) == member]
        if parts and record.made_at_ms > parent.made_at_ms:
            steps += max(part.steps for part in parts)
            tokens += max(part.tokens for part in parts)
            elapsed_s += (record.made_at_ms - parent.made_at_ms) / 1000
    return Lead(steps / elapsed_s, tokens / elapsed_s) if elapsed_s else Lead(0.0, 0.0)


def lead_of(node: CoreState, member: PeerId) -> Lead:
    """Returns the member's work as a multiple of the next member's, in merges led by others."""
    chains = [register.chain for register in node.registers[:FRAGMENTS_READ] if register.chain]
    steps = Counter[PeerId]()
    tokens = Counter[PeerId]()
    for record in (record for chain in chains for record in chain.records[-RECORDS_READ:]):
        is_merged = any(node.member_of(part.peer) == member for part in record.contributors)
        is_its_own = member in (record.invite, node.member_of(record.synchronizer))
        # The first merge is left out, because it shows who began first and not who is faster.
        if is_merged and record.version > 1 and not is_its_own:
            for part in record.contributors:
                steps[part.peer] += part.steps
                tokens[part.peer] += part.tokens

    def ratio(sums: Counter[PeerId]) -> float:
        own = max((num for peer, num in sums.items() if node.member_of(peer) == member), default=0)
        other = max(
            (num for peer, num in sums.items() if node.member_of(peer) != member), default=0
        )
        return max(1.0, own / other) if other else 1.0

    return Lead(ratio(steps), ratio(tokens))


def _steps_per_s(step_s: float) -> float:
    return 1 / max(step_s, STEP_MIN_S) if step_s else 0.0
