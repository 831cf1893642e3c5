"""Derives from a run's examples what its API and its exports must know about the model.

The model is used to a system message and to a certain end of its prompts, and it writes certain
special tokens. The owner records these conventions in the run's files, since a member may hold no
shard when it exports.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from os.path import commonprefix
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import Thinking, defaults_in
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.export.modelfile import around_system, rendered
from p2pdiloco.export.plain_rows import opening_of_rows
from p2pdiloco.export.thinking import is_nearly_all, thinking_of
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, shard_name, shards_in
from p2pdiloco.spec.section import added

CONVENTIONS_FILE = "model/lessons.json"
SYSTEM_FILE = "system_message.txt"
"""The file in an export that holds the system message, for people and for `sample`. Exports before
0.6.0 have the message nowhere else."""

SAMPLE_SIZE = 200
"""The most examples that are decoded back into text. That takes well under a second."""


class ChatConventions(BaseModel, frozen=True):
    system: str | None = None
    """The system message that at least nine chats in ten have, unless it is the template's default.
    If there is none, this is the spec's system message, provided that the examples have it."""
    special_tokens: tuple[str, ...] = ()
    """The special tokens that the model learns to write, except those that begin, end or pad a
    text."""
    thinking: Thinking | None = added(None)
    """The setting that makes a prompt end as in the examples, or None if the template's does."""
    row_opening: str | None = added(None)
    """The text between question and answer in a prompt, if the model has learnt conversations as
    plain rows."""
    has_labels: bool = added(False)
    """Whether the answers are labels, of which the likeliest is wanted rather than a sample."""

    def write(self, files: RunFiles) -> None:
        """Adds the conventions to the run's files, unless there are none."""
        if self != ChatConventions():
            files.model.mkdir(parents=True, exist_ok=True)
            (files.root / CONVENTIONS_FILE).write_text(self.model_dump_json(), encoding="utf-8")


def recorded_system_message(export: Path) -> str | None:
    """Returns the system message that an export's model was trained with, if it has one."""
    path = export / SYSTEM_FILE
    return path.read_bytes().decode(errors="replace") if path.is_file() else None


def examples_in(folder: Path) -> Sequence[Example]:
    """Returns the examples of the first shard in `folder`, if any. Each shard samples all data."""
    paths = [folder / name for name in (*map(shard_name, shards_in(folder)), HELD_OUT_SHARD)]
    return next((Shard(path) for path in paths if path.exists()), ())


def conventions_of(
    examples: Sequence[Example],
    tokenizer: PreTrainedTokenizerBase,
    given_system: str | None = None,
    *,
    has_rows: bool = False,
) -> ChatConventions:
    """Derives the conventions from a run's examples.

    `given_system` is the spec's system message, which only chats get. `has_rows` says whether the
    task `text` has made the examples from conversations, since they look like any other document.
    """
    targets = {token for each in examples for token in each.tokens[each.is_target].tolist()}
    targets -= {getattr(tokenizer, f"{name}_token_id") for name in ("bos", "eos", "pad", "unk")}
    known = tokenizer.added_tokens_decoder
    special = tuple(known[i].content for i in sorted(targets & known.keys()) if known[i].special)
    sample = _sample(examples)
    if not tokenizer.chat_template:
        texts = _decoded([each.tokens for each in sample], tokenizer)
        opening = opening_of_rows(texts, tokenizer) if has_rows and tokenizer.eos_token else None
        return ChatConventions(special_tokens=special, row_opening=opening)
    prompts = [each.tokens[: each.is_target.argmax()] for each in sample]
    system = _system_message(list(_decoded(prompts, tokenizer)), tokenizer)
    chats = list(_decoded([each.tokens for each in sample], tokenizer))
    if not system and given_system and any(given_system.strip() in chat for chat in chats):
        system = given_system  # The task `text` joins chats, so it has no prompts to compare.
    earlier = defaults_in(tokenizer)
    thinking = thinking_of(chats, system or earlier.system, tokenizer)
    if thinking == earlier.thinking:
        thinking = None
    return ChatConventions(system=system, special_tokens=special, thinking=thinking)


def conventions_of_prompts(prompts: Sequence[object]) -> ChatConventions:
    """Returns the conventions of an RL task's prompts, which are texts or lists of messages."""
    systems: Counter[str] = Counter()
    for prompt in prompts:
        match prompt:
            case [{"role": "system", "content": str(system)}, *_] if system:
                systems[system] += 1
    usual = (system for system, count in systems.items() if is_nearly_all(count, len(prompts)))
    return ChatConventions(system=next(usual, None))


def texts_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns some examples as a program would send them: chats rendered, documents bare."""
    sample = _sample(examples)
    if all(each.is_target.all() for each in sample):
        return [str(tokenizer.decode(each.tokens, skip_special_tokens=True)) for each in sample]
    return list(_decoded([each.tokens for each in sample], tokenizer))


def _sample(examples: Sequence[Example]) -> Sequence[Example]:
    """Returns an evenly spaced sample of at most `SAMPLE_SIZE` examples."""
    return examples[:: 1 + len(examples) // SAMPLE_SIZE]


def _decoded(rows: list[NDArray[np.int64]], tokenizer: PreTrainedTokenizerBase) -> Iterator[str]:
    """Decodes without the space that some tokenizers put after each added token."""
    known = tokenizer.added_tokens_decoder
    for tokens in (row.tolist() for row in rows):
        text = str(tokenizer.decode(tokens, clean_up_tokenization_spaces=False))
        bare = text
        for token in sorted(known.keys() & tokens):
            bare = bare.replace(f"{known[token]} ", str(known[token]))
        is_bare = bare != text and tokenizer.encode(bare, add_special_tokens=False) == tokens
        yield bare if is_bare else text


def _system_message(prompts: list[str], tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the system message of nine prompts in ten, unless it is the template's default."""
    if not prompts:
        return None
    around = around_system(tokenizer)
    if not around:
        return None
    # Once sorted, any nine tenths that share a prefix are neighbours, so their ends show it.
    ordered = sorted(prompts)
    num_others = len(prompts) // 10
    ends = zip(ordered, ordered[-1 - num_others :], strict=False)
    shared = max((commonprefix(pair) for pair in ends), key=len)  # noqa: RUF071
    before, after = around
    message = "(.*?)" if after.strip() else "(.*)"  # white space may also be inside the message
    found = re.match(re.escape(before) + message + re.escape(after), shared, re.DOTALL)
    if not found or rendered(tokenizer, found[1], 1) == rendered(tokenizer, None, 1):
        return None
    return found[1]
