"""Divides a large round into about sqrt(n) groups, each with an aggregator."""

import math
from collections.abc import Mapping, Sequence

from p2pdiloco.protocol.group_record import GROUP_MAX
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.strategies.quorum.election import Drawing, Turn

Groups = dict[PeerId, tuple[PeerId, ...]]
"""By aggregator, the other members of its group."""


def draw_groups(
    round_id: RoundId, members: Sequence[PeerId], reliable: Mapping[PeerId, float], most: int
) -> Groups:
    """Draws by rendezvous hash of (round, peer), so the work rotates, and so do the members that
    find no room. Aggregators come from `reliable`, weighted by their uplinks. No stage merges more
    than `most` payloads."""
    most, turn = min(most, GROUP_MAX), Turn(round_id.version, round_id.attempt, round_id.fragment)
    num_groups = min(most, math.ceil(math.sqrt(len(members))))
    aggregators = Drawing("aggregators", turn, reliable).in_order()[:num_groups]
    others = {peer: 0.0 for peer in members if peer not in aggregators}
    drawn = Drawing("members", turn, others).in_order()
    return {
        aggregator: tuple(drawn[index :: len(aggregators)][: most - 1])
        for index, aggregator in enumerate(aggregators)
    }
