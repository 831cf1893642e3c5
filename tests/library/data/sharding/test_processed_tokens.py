"""Rates count every token of an example, although a run counts only its targets."""

from pathlib import Path

import numpy as np
import pytest
from token_builders import small_tokenizer

from p2pdiloco.data.records import Example
from p2pdiloco.data.shard_sizes import processed_per_target
from p2pdiloco.data.sharding.shards import write_shards
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, shard_name


def chat(number: int, num_tokens: int, num_targets: int) -> Example:
    tokens = np.array([number, *[257] * (num_tokens - 1)])
    return Example(tokens, np.arange(num_tokens) >= num_tokens - num_targets)


def spec_of(task: str) -> RunSpec:
    return RunSpec(name="a").model_copy(update={"task": task})


def test_chats_count_their_prompts_too(tmp_path: Path) -> None:
    files = RunFiles(tmp_path)
    write_shards((chat(n, 20, 4) for n in range(200)), "chat", small_tokenizer(), 128, files.data)
    assert processed_per_target(spec_of("chat"), files) == pytest.approx(5.0)


def test_pairs_count_both_sides_and_no_padding(tmp_path: Path) -> None:
    files = RunFiles(tmp_path)
    pairs = (Example.joined([chat(n, 20, 8), chat(n, 14, 2)]) for n in range(200))
    write_shards(pairs, "dpo", small_tokenizer(), 128, files.data)
    assert processed_per_target(spec_of("dpo"), files) == pytest.approx(3.4)


@pytest.mark.parametrize("task", ["text", "vision"])
def test_text_and_images_are_counted_whole_already(tmp_path: Path, task: str) -> None:
    assert processed_per_target(spec_of(task), RunFiles(tmp_path)) == 1.0


def test_it_is_unknown_without_a_readable_shard(tmp_path: Path) -> None:
    files = RunFiles(tmp_path)
    assert processed_per_target(spec_of("chat"), files) is None
    files.data.mkdir()
    (files.data / shard_name(0)).write_bytes(b"damaged")
    assert processed_per_target(spec_of("chat"), files) is None
