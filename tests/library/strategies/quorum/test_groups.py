"""The groups of a two-stage merge, and their records."""

from dataclasses import replace

import pytest

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.credentials import NEVER, Credential, Grant
from p2pdiloco.protocol.signed.lineage import (
    CONTRIBUTORS_MAX,
    GROUP_MAX,
    Attestation,
    Contributor,
    GroupRecord,
    Record,
    Subject,
    Voucher,
    check_groups,
    group_bytes_to_sign,
    pack_members,
    refusal,
    unpack_record,
)
from p2pdiloco.protocol.signed.orders import Amendment, Order
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco.strategies.quorum.election import draw_groups
from p2pdiloco.strategies.quorum.records import GROUP_REFUSALS_MAX

PEERS = [PeerId(f"{index:052}") for index in range(2500)]
DIGEST, RUN, TOKENS = "a" * 64, "r" * 32, 2**32 - 1
SIGNER = KeyedSigner(PEERS[0])


def drawn(num: int, version: int = 1) -> list[list[PeerId]]:
    groups = draw_groups(RoundId(0, version, 0, 0), PEERS[:num], dict.fromkeys(PEERS[:64], 1.0), 64)
    return [[aggregator, *members] for aggregator, members in groups.items()]


def record_of(num: int) -> Record:
    parts, groups = [], []
    for peers in drawn(num):
        members = pack_members(dict.fromkeys(peers, TOKENS), DIGEST)
        signature = KeyedSigner(peers[0]).sign(group_bytes_to_sign(RUN, DIGEST, 2**33, members))
        parts.append(Contributor(peers[0], TOKENS * len(peers), 2**33))
        groups.append(GroupRecord(members, signature))
    start = (RUN, 0, 1, DIGEST, DIGEST, 1, DIGEST, tuple(parts), ())
    return Record(*start, 0, 0, 1, "x" * 200, PEERS[0], groups=tuple(groups))


@pytest.mark.parametrize("num", [65, 100, 1000, GROUP_MAX**2])
def test_every_member_is_in_one_group_of_about_the_square_root(num: int) -> None:
    assert sorted(peer for group in drawn(num) for peer in group) == PEERS[:num]
    assert all(abs(len(group) - num**0.5) < 2 for group in drawn(num))


def test_members_that_find_no_room_change_with_the_round() -> None:
    first, second = ({peer for group in drawn(2500, v) for peer in group} for v in (1, 2))
    assert len(first) == len(second) == GROUP_MAX**2 < len(first | second)


def test_a_member_reads_its_tokens_from_the_record() -> None:
    record = record_of(100)
    assert [record.tokens_of(peer) for peer in PEERS[:102]] == [TOKENS] * 100 + [0, 0]


@pytest.mark.parametrize("is_grouped", [True, False])
def test_the_largest_record_is_within_the_size_limit(is_grouped: bool) -> None:
    record, signature, most = record_of(2500), bytes(64), 2**52
    attested = Attestation(DIGEST, 2**39, signature)
    rate = 1.0 if is_grouped else 0.35
    parts = [
        Contributor(peer, 2**50, 2**39, attested, 63, rate) for peer in PEERS[:CONTRIBUTORS_MAX]
    ]
    shown = Credential(PEERS[0], Grant(DIGEST, NEVER, signature), signature)
    subject = Subject(0, most, DIGEST, most, most, most, PEERS[0])
    groups = tuple(replace(group, signature=signature) for group in record.groups)
    num_refused = GROUP_REFUSALS_MAX if is_grouped else CONTRIBUTORS_MAX
    largest = replace(
        record,
        contributors=tuple(parts[: len(groups)] if is_grouped else parts),
        groups=groups if is_grouped else (),
        refused=(refusal(PEERS[0], "€" * 200),) * num_refused,
        signature=signature,
        amendment=Order(1, 0, Amendment(1.0, 1.0, 1.0, most, most), signature),
        credentials=(shown,) * 3,
        voucher=Voucher(subject, (parts[0], parts[1]), (shown, shown)),
    )
    assert unpack_record(largest.pack()) == largest


def test_a_synchronizer_cannot_change_what_aggregators_signed() -> None:
    record = record_of(100)
    check_groups(record, SIGNER)
    first, *others = record.contributors
    for change in (
        {"groups": record.groups[:-1]},
        {"groups": record.groups[::-1]},
        {"parent": "b" * 64},
        {"contributors": (replace(first, tokens=1), *others)},
        {"contributors": (replace(first, steps=1), *others)},
    ):
        with pytest.raises(PeerError):
            check_groups(replace(record, **change), SIGNER)


@pytest.mark.parametrize("num_bytes", [0, 9, 15, 10 * GROUP_MAX + 10])
def test_a_malformed_list_of_members_is_refused(num_bytes: int) -> None:
    with pytest.raises(PeerError):
        unpack_record(replace(record_of(65), groups=(GroupRecord(bytes(num_bytes), b""),)).pack())
