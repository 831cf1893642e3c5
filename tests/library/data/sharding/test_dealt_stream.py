from pathlib import Path

import pytest

from benchmarks.harness.convergence.dealt_epochs import write_numbered_shards
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.stream import DealtStream, ShardStream
from p2pdiloco.protocol.blocks import SHARD_BLOCKS
from p2pdiloco.spec.files import shard_name


def stream(folder: Path, node_key: str = "anna") -> DealtStream[Example]:
    return DealtStream(ShardStream(folder, 2, 0, node_key))


def rows(stream: DealtStream[Example] | ShardStream, n: int) -> list[int]:
    return [int(example.tokens[0]) for example in stream.next_batch(n)]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    write_numbered_shards(tmp_path / "data", 200, 2)
    return tmp_path / "data"


@pytest.mark.parametrize("num_rows", [6, 7473, 40_000])
def test_the_blocks_of_an_epoch_hold_each_example_once(tmp_path: Path, num_rows: int) -> None:
    write_numbered_shards(tmp_path / "data", num_rows, 2)
    anna, bert = (stream(tmp_path / "data", name) for name in ("anna", "bert"))
    anna.deal([(0, 1500)]), bert.deal([(5000, 2 * SHARD_BLOCKS), (1500, 5000)])
    num_first = 1500 * -(-num_rows // 2) // SHARD_BLOCKS
    read = rows(anna, num_first)
    while (left := num_rows - len(read)) > 0:
        read += rows(bert, min(left, 1 + len(read) % 37))
    assert sorted(read) == list(range(num_rows))


def test_each_epoch_has_another_order(folder: Path) -> None:
    first, second = stream(folder), stream(folder)
    first.deal([(0, SHARD_BLOCKS)]), second.deal([(2 * SHARD_BLOCKS, 3 * SHARD_BLOCKS)])
    orders = rows(first, 100), rows(second, 100)
    assert orders[0] != orders[1] and sorted(orders[0]) == sorted(orders[1])


def test_without_a_deal_it_reads_in_the_nodes_own_order(folder: Path) -> None:
    dealt, own = stream(folder), ShardStream(folder, 2, 0, "anna")
    assert rows(dealt, 150) == rows(own, 150) and (dealt.cursor, dealt.begun) == (own.cursor, ())


def test_a_deal_that_crossed_a_step_repeats_nothing(folder: Path) -> None:
    dealt, read = stream(folder), list[int]()
    for _ in range(10):
        dealt.deal([(0, SHARD_BLOCKS)])
        read += rows(dealt, 10)
    assert len(set(read)) == 100


def test_a_missing_shard_is_asked_for_and_its_blocks_are_read_when_it_arrives(folder: Path) -> None:
    own = ShardStream(folder, 2, 0, "anna")
    dealt = DealtStream(own)
    (folder / shard_name(1)).rename(folder / "away")
    dealt.deal([(SHARD_BLOCKS, 2 * SHARD_BLOCKS), (0, 1000)])
    assert {row % 2 for row in rows(dealt, 50)} == {0} and dealt.begun == ((0, 1000),)
    assert own.wanted_shard(dealt.turns) == 1
    (folder / "away").rename(folder / shard_name(1))
    assert sorted(rows(dealt, 100)) == list(range(1, 200, 2))


def test_ranks_that_drew_different_batches_notice_it_and_draw_again(folder: Path) -> None:
    ranks = stream(folder), stream(folder)
    for rank in ranks:
        rank.deal([(SHARD_BLOCKS, SHARD_BLOCKS + 500), (0, 1000)])
    start = ranks[0].cursor
    (folder / shard_name(1)).rename(folder / "away")
    rows(ranks[0], 30)
    (folder / "away").rename(folder / shard_name(1))
    rows(ranks[1], 30)
    assert ranks[0].cursor != ranks[1].cursor
    ranks[0].cursor = ranks[1].cursor = start
    assert rows(ranks[0], 30) == rows(ranks[1], 30) and ranks[0].cursor == ranks[1].cursor
