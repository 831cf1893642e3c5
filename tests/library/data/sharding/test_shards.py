"""Shards hold every example once, and a stream goes through those that are present."""

import errno
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from token_builders import small_tokenizer

from p2pdiloco.data.records import DataReport, Document, Example
from p2pdiloco.data.sharding.held_out import ALL_TRAINED_FILE
from p2pdiloco.data.sharding.row_formats import TreeRowFormat
from p2pdiloco.data.sharding.shards import Shard, ShardSummary, write_shards
from p2pdiloco.data.sharding.stream import ShardStream
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD, first_shard, shard_name, shards_in


@pytest.fixture(autouse=True)
def small_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pdiloco.data.sharding.shards.SHARD_TOKENS", 500)
    monkeypatch.setattr("p2pdiloco.data.sharding.shards.SHARDS_MAX", 4)
    monkeypatch.setattr("p2pdiloco.data.sharding.spool.BLOCK_BYTES", 999)
    monkeypatch.setattr("p2pdiloco.data.sharding.row_formats.RUN_TOKENS", 20)


def chat(number: int) -> Example:
    tokens = np.array([*divmod(number, 256), *[257] * (number % 17)])
    return Example(tokens, np.arange(len(tokens)) % 3 == 1)


def write(folder: Path, which: Iterable[int] = range(1000)) -> ShardSummary:
    return write_shards(map(chat, which), "chat", small_tokenizer(), 128, folder)


def numbers(examples: Iterable[Example]) -> list[int]:
    return [int(256 * example.tokens[0] + example.tokens[1]) for example in examples]


def trained(folder: Path) -> list[Example]:
    return [example for index in shards_in(folder) for example in Shard(folder / shard_name(index))]


def test_every_chat_comes_back_once_with_its_mask(tmp_path: Path) -> None:
    summary, examples = write(tmp_path), trained(tmp_path)
    assert sorted(numbers([*examples, *Shard(tmp_path / HELD_OUT_SHARD)])) == list(range(1000))
    for example, original in zip(examples, map(chat, numbers(examples)), strict=True):
        assert np.array_equal(example.tokens, original.tokens)
        assert np.array_equal(example.is_target, original.is_target)
    totals = sum(len(e.tokens) for e in examples), sum(e.num_targets for e in examples)
    assert summary == ShardSummary(4, 980, 20, *totals, 18, num_rows=980, num_held_out_rows=20)


def test_chats_without_forks_are_never_decoded_as_trees(tmp_path: Path) -> None:
    with patch.object(TreeRowFormat, "split", side_effect=AssertionError):
        assert write(tmp_path).num_examples == 980


def test_shards_and_held_out_prefixes_are_spread_over_sorted_data(tmp_path: Path) -> None:
    write(tmp_path)
    assert len({n // 200 for n in numbers(Shard(tmp_path / HELD_OUT_SHARD)[:5])}) == 5
    for index in range(4):
        fifths = [n // 200 for n in numbers(Shard(tmp_path / shard_name(index)))]
        assert np.bincount(fifths, minlength=5).min() > 35


def test_equal_data_gives_equal_files(tmp_path: Path) -> None:
    assert write(tmp_path / "a") == write(tmp_path / "b")
    for path in (tmp_path / "a").iterdir():
        assert path.read_bytes() == (tmp_path / "b" / path.name).read_bytes()


@pytest.mark.parametrize(("distinct", "copies"), [(1, 1), (5, 40), (20, 1), (20, 100), (199, 2)])
def test_small_data_is_all_trained_on_and_says_so(
    tmp_path: Path, distinct: int, copies: int
) -> None:
    summary = write(tmp_path, list(range(distinct)) * copies)
    assert (summary.num_examples, summary.num_held_out) == (distinct * copies, 0)
    assert sorted(numbers(Shard(tmp_path / HELD_OUT_SHARD))) == list(range(distinct))
    assert (tmp_path / ALL_TRAINED_FILE).exists()


@pytest.mark.parametrize(("distinct", "copies"), [(200, 1), (250, 20), (500, 2)])
def test_no_copy_of_a_held_out_chat_is_trained_on(
    tmp_path: Path, distinct: int, copies: int
) -> None:
    summary = write(tmp_path, list(range(distinct)) * copies)
    assert summary.num_examples >= 0.96 * distinct * copies
    assert summary.num_copies == summary.num_held_out * (copies - 1)
    assert set(numbers(trained(tmp_path))).isdisjoint(numbers(Shard(tmp_path / HELD_OUT_SHARD)))
    assert not (tmp_path / ALL_TRAINED_FILE).exists()


def test_a_chat_that_is_repeated_among_others_is_trained_on(tmp_path: Path) -> None:
    write(tmp_path, [*range(20), *[999] * 10, *range(20, 990)])
    assert numbers(trained(tmp_path)).count(999) == 10


def test_no_chat_that_begins_or_continues_a_held_out_one_is_trained_on(tmp_path: Path) -> None:
    whole = np.random.default_rng(0).integers(256, size=(300, 128))
    whole[:, :40] = 7  # a system message
    chats = (Example(each[:n], np.arange(n) > 50) for each in whole for n in (60, 91, 128))
    assert write_shards(chats, "chat", small_tokenizer(), 128, tmp_path).num_held_out > 9
    held_out = {each.tokens[:60].tobytes() for each in Shard(tmp_path / HELD_OUT_SHARD)}
    assert held_out.isdisjoint(each.tokens[:60].tobytes() for each in trained(tmp_path))


def test_held_out_text_is_unseen_though_its_copy_is_cut_elsewhere(tmp_path: Path) -> None:
    text = np.random.default_rng(0).integers(256, size=100_000)
    files = (Example(part, part >= 0) for part in (text, text[20_100:]))
    summary = write_shards(files, "text", byte_tokenizer(), 512, tmp_path)
    seen = b"".join(each.tokens.tobytes() for each in trained(tmp_path))
    assert summary.num_held_out > 2 and summary.num_tokens > 0.95 * 180_000
    for window in Shard(tmp_path / HELD_OUT_SHARD):
        assert not any(window.tokens[i : i + 64].tobytes() in seen for i in range(0, 449, 32))


@pytest.mark.parametrize("size", [1, 6, 7, 14, 15, 90])
def test_every_token_of_text_is_a_target_once(tmp_path: Path, size: int) -> None:
    text, tokenizer = bytes(range(34, 34 + size)), byte_tokenizer()
    documents = iter([Document(text.decode(), ""), Document("!", "")])
    _, examples = to_examples(documents, DataSpec(sequence_length=8), None, tokenizer, DataReport())
    assert write_shards(examples, "text", tokenizer, 8, tmp_path).example_tokens_max <= 9
    windows = trained(tmp_path)
    assert sorted(t for window in windows for t in window.tokens[1:]) == sorted(text[1:] + b"\n\n!")


def test_too_little_or_too_much_data_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="at least 2"):
        write(tmp_path, [])
    with (
        patch("p2pdiloco.data.sharding.shards.TOKENS_MAX", 99),
        pytest.raises(UserError, match="than 99"),
    ):
        write(tmp_path)


def test_a_full_disk_is_explained_and_leaves_nothing(tmp_path: Path) -> None:
    full = OSError(errno.ENOSPC, "No space left on device")
    with patch("os.fsync", side_effect=[None, full]), pytest.raises(UserError, match="No space"):
        write(tmp_path)
    assert not list(tmp_path.iterdir())


def test_a_damaged_shard_is_refused_even_with_a_matching_checksum(tmp_path: Path) -> None:
    write(tmp_path, range(3))
    path = tmp_path / shard_name(0)
    good = path.read_bytes()
    flipped = [good[:i] + bytes([good[i] ^ 128]) + good[i + 1 :] for i in range(len(good))]
    resealed = [good[:8] + struct.pack("<I", zlib.crc32(b[12:])) + b[12:] for b in flipped[12:48]]
    for bad in [*flipped, *resealed, *(good[:i] for i in range(len(good)))]:
        path.write_bytes(bad)
        with pytest.raises(StoreError, match="damaged"):
            Shard(path)


def test_each_lap_and_node_has_all_examples_in_its_own_order(tmp_path: Path) -> None:
    write(tmp_path)
    one, other = ShardStream(tmp_path, 4, 0, "a"), ShardStream(tmp_path, 4, 0, "b")
    assert one.shard == first_shard(0, "a", 4)
    laps = {tuple(numbers(stream.next_batch(980))) for stream in (one, one, other)}
    assert list(map(sorted, laps)) == [sorted(numbers(trained(tmp_path)))] * 3


def test_the_cursor_is_the_whole_state(tmp_path: Path) -> None:
    write(tmp_path)
    stream = ShardStream(tmp_path, 4, 0, "a")
    for _ in range(12):
        restored = ShardStream(tmp_path, 4, 0, "a")
        restored.cursor = stream.cursor
        assert numbers(restored.next_batch(99)) == numbers(stream.next_batch(99))


def test_a_stream_finishes_an_evicted_shard_and_passes_absent_ones(tmp_path: Path) -> None:
    write(tmp_path)
    stream, restored = ShardStream(tmp_path, 4, 0, "a"), ShardStream(tmp_path, 4, 0, "a")
    stream.next_batch(1)
    first, restored.cursor = stream.shard, stream.cursor
    for step in range(3):
        (tmp_path / shard_name((first + step) % 4)).unlink()
    stream.next_batch(9)
    restored.next_batch(999)
    assert (stream.shard, restored.shard) == (first, (first + 3) % 4)
    (tmp_path / shard_name(restored.shard)).unlink()
    with pytest.raises(StoreError, match="no training shard"):
        stream.next_batch(999)


@pytest.mark.parametrize(
    ("size", "length", "count"), [(140_000, 1024, 3), (140_000, 8192, 1), (30_000, 1024, 0)]
)
def test_much_text_spares_some_of_its_few_windows(
    tmp_path: Path, size: int, length: int, count: int
) -> None:
    text = np.random.default_rng(0).integers(256, size=size)
    summary = write_shards([Example(text, text >= 0)], "text", byte_tokenizer(), length, tmp_path)
    assert summary.num_held_out == count
