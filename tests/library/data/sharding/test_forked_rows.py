"""A chat of several sequences is stored as one prefix tree, and read back as those sequences."""

import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from token_builders import small_tokenizer

from p2pdiloco.data.records import ChatPiece, DataReport, Example, Fork
from p2pdiloco.data.sharding.row_formats import TreeRowFormat
from p2pdiloco.data.sharding.shards import Shard, write_shards
from p2pdiloco.data.tokenizing.segments import Position, SegmentLog
from p2pdiloco.errors import StoreError
from p2pdiloco.spec.files import shard_name

FORMAT = TreeRowFormat(2)
TOKENS = st.lists(st.integers(0, 2), min_size=1, max_size=6)


def sequence(prompt: list[int], answer: list[int]) -> Example:
    return Example(np.array(prompt + answer), np.arange(len(prompt + answer)) >= len(prompt))


def as_lists(sequences: Sequence[Example]) -> list[tuple[list[int], list[bool]]]:
    return [(each.tokens.tolist(), each.is_target.tolist()) for each in sequences]


SEQUENCES = [sequence([1, 2, 3], [4, 5]), sequence([1, 2, 3, 5, 6], [7, 8])]
TREE = Example.forked(SEQUENCES)


@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.lists(st.builds(sequence, TOKENS, TOKENS), min_size=1, max_size=5))
def test_a_stored_tree_has_the_sequences_and_targets_that_it_was_made_of(
    sequences: list[Example],
) -> None:
    row = FORMAT.encode(Example.forked(sequences))
    tree = FORMAT.decode(row)
    assert as_lists(tree.sequences()) == as_lists(sequences)
    assert tree.num_targets == sum(each.num_targets for each in sequences)
    assert FORMAT.longest_pass(row) == max(len(each.tokens) for each in sequences)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.builds(Fork, st.integers(0, 10), st.integers(0, 10)), max_size=3))
def test_any_forks_are_refused_or_give_whole_sequences(forks: list[Fork]) -> None:
    row = FORMAT.encode(Example(TREE.tokens, TREE.is_target, forks=tuple(forks)))
    with suppress(ValueError):
        lengths = [len(each.tokens) for each in FORMAT.decode(row).sequences()]
        assert min(lengths) >= 2
        assert sum(lengths) == len(TREE.tokens) + sum(fork.num_shared for fork in forks)


@pytest.mark.parametrize("row", [b"", struct.pack("<I", 1 << 31) + b"\0" * 5])
def test_a_shard_with_a_damaged_tree_is_refused(row: bytes, tmp_path: Path) -> None:
    Shard.write(tmp_path / "a.shard", FORMAT.header, [row])
    with pytest.raises(StoreError, match="damaged"):
        Shard(tmp_path / "a.shard")


@pytest.mark.parametrize("example", [TREE, SEQUENCES[1]], ids=["tree", "sequence"])
def test_only_shards_with_trees_have_the_new_format(example: Example, tmp_path: Path) -> None:
    summary = write_shards([example], "chat", small_tokenizer(), 8, tmp_path)
    path = tmp_path / shard_name(0)
    _, kind = struct.unpack_from("<HH", path.read_bytes(), 12)
    assert kind == (3 if example.forks else 1)
    assert summary.example_tokens_max == 7
    assert as_lists(Shard(path)[0].sequences()) == as_lists(example.sequences())


def test_trees_survive_an_interrupted_tokenizing(tmp_path: Path) -> None:
    piece = ChatPiece(TREE.tokens, TREE.is_target, TREE.tokens[:3], forks=TREE.forks)
    examples = [SEQUENCES[0], TREE, piece]
    SegmentLog(tmp_path, "key").append(Position(), DataReport(), examples)
    [(_, _, saved)] = SegmentLog(tmp_path, "key").read()
    assert [each.forks for each in saved] == [each.forks for each in examples]
    assert isinstance(saved[2], ChatPiece)
