"""Reads a sample of a run's stored examples back, as examples or as text."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.spec.files import HELD_OUT_SHARD, shard_name, shards_in

TEXT_TOKENS = 50_000
"""The most tokens that `texts_of` decodes. Several tokenizers then encode those texts again."""
SAMPLE_SIZE = 200
"""The most examples that are decoded back into text. That takes well under a second."""


def examples_in(folder: Path) -> Sequence[Example]:
    """Returns the examples of the first shard in `folder`, if any. Each shard samples all data."""
    paths = [folder / name for name in (*map(shard_name, shards_in(folder)), HELD_OUT_SHARD)]
    return next((Shard(path) for path in paths if path.exists()), ())


def texts_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns some examples as a program would send them: chats rendered, documents bare."""
    sample = list(until_full(sample_of(examples), lambda each: len(each.tokens), TEXT_TOKENS))
    if all(each.is_target.all() for each in sample):
        return [str(tokenizer.decode(each.tokens, skip_special_tokens=True)) for each in sample]
    return list(decoded([each.tokens for each in sample], tokenizer))


def sample_of(examples: Sequence[Example]) -> Sequence[Example]:
    """Returns an evenly spaced sample of at most `SAMPLE_SIZE` examples."""
    return examples[:: 1 + len(examples) // SAMPLE_SIZE]


def decoded(
    sequences: list[NDArray[np.int64]], tokenizer: PreTrainedTokenizerBase
) -> Iterator[str]:
    """Decodes without the space that some tokenizers put after each added token."""
    known = tokenizer.added_tokens_decoder
    for tokens in (each.tolist() for each in sequences):
        text = str(tokenizer.decode(tokens, clean_up_tokenization_spaces=False))
        bare = text
        for token in sorted(known.keys() & tokens):
            bare = bare.replace(f"{known[token]} ", str(known[token]))
        is_bare = bare != text and tokenizer.encode(bare, add_special_tokens=False) == tokens
        yield bare if is_bare else text
