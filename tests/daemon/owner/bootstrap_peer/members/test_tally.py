"""Each member is credited with its tokens on the lineage that won, once."""

import random
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import (
    RECORDS_KEPT,
    Chain,
    Contributor,
    GroupRecord,
    Record,
    Refused,
    pack_members,
)
from p2pdiloco.protocol.signed.orders import Target
from p2pdiloco_daemon.owner.bootstrap_peer.members.tally import Tally

GENESIS = "0" * 64
A, B, C = map(PeerId, "abc")


def merge(before: list[Record], **tokens: int) -> Record:
    parts = tuple(Contributor(PeerId(peer), num, 1) for peer, num in tokens.items())
    parent, refused = before[-1].digest if before else GENESIS, (Refused(C, "late"),)
    version = len(before) + 1
    total = (before[-1].tokens_total if before else 0) + sum(tokens.values())
    made = "run", 0, version, parent, GENESIS, 1, GENESIS
    return Record(*made, parts, refused, 0, 0, total, "", A)


def chain_of(lineage: list[Record]) -> Chain:
    kept = lineage[-RECORDS_KEPT:]
    return Chain(kept[0].version - 1, kept[0].parent, kept)


@pytest.mark.parametrize("seed", range(3))
def test_the_tally_is_exact_across_forks_rollbacks_and_crashes(seed: int, tmp_path: Path) -> None:
    rng, tally, lineage = random.Random(seed), Tally(tmp_path), [merge([], a=1)]
    while len(lineage) < 3 * RECORDS_KEPT:
        if rng.random() < 0.3:
            del lineage[max(1, len(lineage) - rng.randint(1, 20)) :]
        for _ in range(rng.randrange(30)):
            lineage.append(merge(lineage, a=rng.randint(1, 99), b=rng.randint(1, 99)))
        tally.update([chain_of(lineage)], ())
        if rng.random() < 0.3:  # it crashes before it has saved
            tally = Tally(tmp_path)
            tally.update([chain_of(lineage)], ())
        tally.save()
        assert tally.tokens == Counter({p: sum(r.tokens_of(p) for r in lineage) for p in (A, B)})
        assert tally.refusals == {C: len(lineage)}


def test_a_long_absence_loses_only_the_merges_that_nobody_keeps(tmp_path: Path) -> None:
    tally, lineage = Tally(tmp_path), list[Record]()
    for _ in range(RECORDS_KEPT + 50):
        lineage.append(merge(lineage, a=1))
    tally.update([chain_of(lineage[:10]), None], ())
    tally.update([chain_of(lineage), None], ())
    assert tally.tokens == {A: 10 + RECORDS_KEPT}


def test_discounted_tokens_come_off_the_largest_claim(tmp_path: Path) -> None:
    tally = Tally(tmp_path)
    tally.update([chain_of([replace(merge([], a=10, b=12, c=1000), discounted=980)])], ())
    assert tally.tokens == {A: 10, B: 12, C: 20}


def test_an_aggregator_is_not_credited_with_its_group(tmp_path: Path) -> None:
    tally, group = Tally(tmp_path), GroupRecord(pack_members({A: 1, B: 2, C: 4}, GENESIS), b"")
    tally.update([chain_of([replace(merge([], a=7), groups=(group,))])], known=[B])
    assert tally.tokens == {A: 1, B: 2}


@pytest.mark.parametrize("goes_on", [True, False], ids=["it trains on", "it was finished"])
@pytest.mark.parametrize("version", [3, 200, 400, 700])
def test_a_rollback_of_any_depth_takes_its_tokens_back(version, goes_on, tmp_path: Path) -> None:
    tally, lineage = Tally(tmp_path), [merge([], a=10)]
    while len(lineage) < 3 * RECORDS_KEPT:
        lineage.append(merge(lineage, a=10, **({"c": 10} if len(lineage) > 600 else {})))
        tally.update([chain_of(lineage)], ())
    tally.save()
    del lineage[version:]
    targets = [Target(version, lineage[-1].digest)]
    lineage += [replace(merge(lineage, b=7), epoch=1)] * goes_on
    for each in (tally, Tally(tmp_path)):
        each.update([chain_of(lineage)], (), targets)
        assert each.tokens == +Counter({p: sum(r.tokens_of(p) for r in lineage) for p in (A, B, C)})
