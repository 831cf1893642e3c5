"""The count of tokens in a run that gossips."""

import random

from protocol_builders import A, B, C

from p2pdiloco.protocol.ledger import COUNT_MAX, Tally
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.wire import TALLIES_MAX, tag_of_peer


def test_counts_travel_through_others_and_none_counts_twice() -> None:
    rng, tallies = random.Random(1), {peer: Tally() for peer in (A, B, C)}
    for tokens, peer in zip((1, 10, 100), tallies, strict=True):
        tallies[peer].add(peer, tokens)
    for sender, receiver in ((A, B), (B, C), (A, C), (C, B), (B, C)):
        tallies[receiver].take(tallies[sender].sample(sender, rng))
    assert [tally.total for tally in tallies.values()] == [1, 111, 111]


def test_size_and_values_are_bounded() -> None:
    tally = Tally()
    tally.take((tag, tag + 1) for tag in range(MEMBERS_MAX + 5))
    tally.take([(tag_of_peer(A), COUNT_MAX)])
    tally.add(A, 5)
    sample = tally.sample(A, random.Random(1))
    assert len(tally.counts) == MEMBERS_MAX and tally.total == sum(tally.counts.values())
    assert len(sample) == TALLIES_MAX and sample[0] == (tag_of_peer(A), COUNT_MAX)
