"""Reads from a run's examples what its export must know: the system message that the model is used
to, and the special tokens that it writes.

The owner records both in the run's files, since a member may hold no shard when it exports.
"""

import re
from collections.abc import Iterator, Sequence
from os.path import commonprefix
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.records import Example
from p2pdiloco.data.shards import Shard
from p2pdiloco.export.modelfile import around_system, rendered
from p2pdiloco.spec.files import HELD_OUT_SHARD, shard_name, shards_in

LESSONS_FILE = "model/lessons.json"
SYSTEM_FILE = "system_message.txt"
"""In an export, for `sample` and for people."""

SAMPLE_SIZE = 200
"""Examples that are turned back into text, which takes well under a second."""


class Lessons(BaseModel, frozen=True):
    system: str | None = None
    """The system message of at least nine chats in ten, unless it is the template's default."""
    special_tokens: tuple[str, ...] = ()
    """Those among the targets, without the ones that begin, end or pad a text."""


def examples_in(folder: Path) -> Sequence[Example]:
    """Returns a shard that is there, if any is. Each one samples all of the data."""
    paths = [folder / name for name in (*map(shard_name, shards_in(folder)), HELD_OUT_SHARD)]
    return next((Shard(path) for path in paths if path.exists()), ())


def lessons_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> Lessons:
    targets = {token for each in examples for token in each.tokens[each.is_target].tolist()}
    targets -= {getattr(tokenizer, f"{name}_token_id") for name in ("bos", "eos", "pad", "unk")}
    added = tokenizer.added_tokens_decoder
    special = [added[i].content for i in sorted(targets & added.keys()) if added[i].special]
    prompts = _decoded(
        [each.tokens[: each.is_target.argmax()] for each in _some(examples)], tokenizer
    )
    return Lessons(system=_system_message(list(prompts), tokenizer), special_tokens=tuple(special))


def texts_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns some examples as a program would send them: chats rendered, documents bare."""
    some = _some(examples)
    if all(each.is_target.all() for each in some):
        return [str(tokenizer.decode(each.tokens, skip_special_tokens=True)) for each in some]
    return list(_decoded([each.tokens for each in some], tokenizer))


def _some(examples: Sequence[Example]) -> Sequence[Example]:
    return examples[:: 1 + len(examples) // SAMPLE_SIZE]


def _decoded(rows: list[NDArray[np.int64]], tokenizer: PreTrainedTokenizerBase) -> Iterator[str]:
    """Decodes without the space that some tokenizers put after each added token."""
    added = tokenizer.added_tokens_decoder
    for tokens in (row.tolist() for row in rows):
        text = bare = str(tokenizer.decode(tokens, clean_up_tokenization_spaces=False))
        for token in sorted(added.keys() & tokens):
            bare = bare.replace(f"{added[token]} ", str(added[token]))
        is_bare = bare != text and tokenizer.encode(bare, add_special_tokens=False) == tokens
        yield bare if is_bare else text


def _system_message(prompts: list[str], tokenizer: PreTrainedTokenizerBase) -> str | None:
    if not (prompts and tokenizer.chat_template and (around := around_system(tokenizer))):
        return None
    ordered, num_others = sorted(prompts), len(prompts) // 10
    ends = zip(ordered, ordered[-1 - num_others :], strict=False)
    shared = max((commonprefix(pair) for pair in ends), key=len)  # noqa: RUF071
    before, after = around
    message = "(.*?)" if after.strip() else "(.*)"  # white space may also be inside the message
    found = re.match(re.escape(before) + message + re.escape(after), shared, re.DOTALL)
    if not found or rendered(tokenizer, found[1], 1) == rendered(tokenizer, None, 1):
        return None
    return found[1]
