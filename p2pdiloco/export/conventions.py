"""Records what a run's API and its exports must know about the model.

The model is used to a system message and to a certain end of its prompts, and it writes certain
special tokens. The owner records these conventions in the run's files, since a member may hold no
shard when it exports. A peer with data of its own keeps a private record.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, Thinking, defaults_in
from p2pdiloco.data.chat.row_defaults import usual_system_message
from p2pdiloco.data.chat.thinking import thinking_off
from p2pdiloco.data.classes import classes_among
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.export.plain_rows import opening_of_rows
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, shard_name, shards_in

CONVENTIONS_FILE = "model/lessons.json"
OWN_CONVENTIONS_FILE = "own-conventions.json"
"""The record of a peer's own data. No manifest lists it, so it is not sent to others. It outlives
the shards of the owner's sample, because the bootstrap peer may write the export."""
SYSTEM_FILE = "system_message.txt"
"""The file in an export that holds the system message, for people and for `sample`."""

TEXT_TOKENS = 50_000
"""The tokens of the texts on which tokenizers are compared, each of which encodes them all."""
SAMPLE_SIZE = 200
"""The most examples that are decoded back into text. That takes well under a second."""


class ChatConventions(BaseModel, frozen=True):
    system: str | None = None
    """The system message that nine chats in ten have, unless the template writes it by itself."""
    special_tokens: tuple[str, ...] = ()
    """The special tokens that the model learns to write, except those that begin, end or pad a
    text."""
    thinking: Thinking | None = None
    """The setting with which the examples were rendered, or None if the template's own is right."""
    row_opening: str | None = None
    """The text between question and answer in a prompt, if the model has learnt conversations as
    plain rows."""
    has_labels: bool = False
    """Whether the answers are labels, of which the likeliest is wanted rather than a sample."""

    def write(self, files: RunFiles, *, is_private: bool = False) -> None:
        """Adds the conventions to the run's files. An empty record is written only if private."""
        if is_private or self != ChatConventions():
            path = files.root / (OWN_CONVENTIONS_FILE if is_private else CONVENTIONS_FILE)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(self.model_dump_json(), encoding="utf-8")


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
    defaults: PromptDefaults,
    report: DataReport,
    *,
    has_rows: bool = False,
) -> ChatConventions:
    """Returns the conventions of examples that have just been made.

    `defaults` are those that the rows called for, and `report` is that of their tokenizing.
    `has_rows` says whether the task `text` has made the examples from conversations, since they
    look like any other document.
    """
    can_think = defaults.thinking != Thinking() or thinking_off(tokenizer) != Thinking()
    return ChatConventions(
        system=None if defaults.system == defaults_in(tokenizer).system else defaults.system,
        special_tokens=learnt_special_tokens(examples, tokenizer),
        thinking=defaults.thinking if can_think else None,
        row_opening=row_opening_of(examples, tokenizer) if has_rows else None,
        has_labels=bool(classes_among(report.answers)),
    )


def conventions_of_prompts(prompts: Sequence[object]) -> ChatConventions:
    """Returns the conventions of an RL task's prompts, which are texts or lists of messages."""
    return ChatConventions(system=usual_system_message(prompts))


def row_opening_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the text between question and answer in plain rows, or None if there are no such."""
    if tokenizer.chat_template or not tokenizer.eos_token:
        return None
    texts = decoded([each.tokens for each in sample_of(examples)], tokenizer)
    return opening_of_rows(texts, tokenizer)


def texts_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns some examples as a program would send them: chats rendered, documents bare."""
    sample = list(until_full(sample_of(examples), lambda each: len(each.tokens), TEXT_TOKENS))
    if all(each.is_target.all() for each in sample):
        return [str(tokenizer.decode(each.tokens, skip_special_tokens=True)) for each in sample]
    return list(decoded([each.tokens for each in sample], tokenizer))


def sample_of(examples: Sequence[Example]) -> Sequence[Example]:
    """Returns an evenly spaced sample of at most `SAMPLE_SIZE` examples."""
    return examples[:: 1 + len(examples) // SAMPLE_SIZE]


def decoded(rows: list[NDArray[np.int64]], tokenizer: PreTrainedTokenizerBase) -> Iterator[str]:
    """Decodes without the space that some tokenizers put after each added token."""
    known = tokenizer.added_tokens_decoder
    for tokens in (row.tolist() for row in rows):
        text = str(tokenizer.decode(tokens, clean_up_tokenization_spaces=False))
        bare = text
        for token in sorted(known.keys() & tokens):
            bare = bare.replace(f"{known[token]} ", str(known[token]))
        is_bare = bare != text and tokenizer.encode(bare, add_special_tokens=False) == tokens
        yield bare if is_bare else text


def learnt_special_tokens(
    examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase
) -> tuple[str, ...]:
    """Returns the special tokens among the targets, except those that begin, end or pad a text."""
    known = tokenizer.added_tokens_decoder
    usual = {getattr(tokenizer, f"{name}_token_id") for name in ("bos", "eos", "pad", "unk")}
    special = {index for index, token in known.items() if token.special} - usual
    if not special:
        return ()  # A pass over the examples takes a while.
    targets = {token for each in examples for token in each.tokens[each.is_target].tolist()}
    return tuple(known[index].content for index in sorted(targets & special))
