"""Records how a run's model was prompted in training, and has it asked in the same way.

The model is used to a system message and to a certain end of its prompts, and it writes certain
special tokens. The owner records these conventions in the run's files, since a member may hold no
shard when it exports. A peer with data of its own keeps a private record.

`tokenizer_as_trained` turns the record into a chat template. The API, `sample` and the exports all
apply that, so they cannot differ.
"""

import copy
import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, Thinking, defaults_in, with_defaults
from p2pdiloco.data.chat.row_defaults import is_nearly_all, thinking_off, usual_system_message
from p2pdiloco.data.classes import classes_among
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.spec import RunSpec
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


_ROW_SEPARATOR = "\n\n"
"""If a model has no chat template, the task `text` learns a conversation as a plain row: with this
between its parts, and an end token after them."""
_ROW_OPENINGS = (_ROW_SEPARATOR, "\n", "")
_ROWS_MAX = 200
_CONTEXT_CHARACTERS = 32
"""The characters on each side of the empty line that are tokenized. Text that is further away does
not change the tokens of the empty line."""

_ROW_TEMPLATE = r"""{%- for message in messages -%}
    {%- if message['role'] == 'system' -%}
        {{- message['content'] + '\n\n' -}}
    {%- elif message['role'] == 'assistant' -%}
        {{- '\n\n' + (message['content'] | trim) + eos_token -}}
    {%- else -%}
        {{- message['content'] -}}
    {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}{{- OPENING -}}{%- endif -%}"""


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
    return _longest_stable_opening(texts, tokenizer)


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


def tokenizer_as_trained(
    spec: RunSpec, tokenizer: PreTrainedTokenizerBase, conventions: ChatConventions
) -> PreTrainedTokenizerBase:
    """Returns the run's tokenizer, with a template that writes prompts as they were in training.

    Any default that this run does not decide is kept from the export that the run began with.
    """
    opening = _row_opening(spec, tokenizer, conventions)
    if opening is not None:
        tokenizer = copy.copy(tokenizer)
        tokenizer.chat_template = _template_of_rows(tokenizer, opening)
    earlier = defaults_in(tokenizer)
    defaults = PromptDefaults(
        system=_system_message(spec, conventions) or earlier.system,
        thinking=conventions.thinking or earlier.thinking,
    )
    return with_defaults(tokenizer, defaults)


def private_system_message(spec: RunSpec, conventions: ChatConventions) -> str | None:
    """Returns the system message that only this member's own data has. It is neither exported nor
    served, since other members can ask the model to repeat it."""
    is_private = spec.data.source == "own" and conventions.system != spec.data.system
    return conventions.system if is_private else None


def _names_rows(spec: RunSpec) -> bool:
    """Returns whether the spec shows that the task `text` learns questions and their answers."""
    return bool(spec.data.prompt_column) and spec.traits.packs_documents


def _system_message(spec: RunSpec, conventions: ChatConventions) -> str | None:
    """Returns the system message that the template should add by default, or None."""
    if conventions.system and not private_system_message(spec, conventions):
        return conventions.system
    has_chats = (
        spec.traits.marks_answers or _names_rows(spec) or conventions.row_opening is not None
    )
    return spec.data.system if has_chats else None


def _row_opening(
    spec: RunSpec, tokenizer: PreTrainedTokenizerBase, conventions: ChatConventions
) -> str | None:
    """Returns the text between question and answer if the model learnt plain rows, or else None.

    A member may have neither a record of that text nor examples, and then uses the tokenizer alone.
    """
    if conventions.row_opening is None and _names_rows(spec):
        return row_opening_of((), tokenizer)
    return conventions.row_opening


def _template_of_rows(tokenizer: PreTrainedTokenizerBase, opening: str) -> str:
    """Returns a template that writes a question and its answer as a plain row."""
    return _start_token_line(tokenizer) + _ROW_TEMPLATE.replace("OPENING", json.dumps(opening))


def _longest_stable_opening(texts: Iterable[str], tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the part of the separator with which a prompt should end.

    This is the longest part that has the same tokens at the end of a prompt as in the rows of
    `texts`. The separator's tokens may depend on the answer, for example on whether it is a number.
    If the texts have no row, the answer is assumed to be a word.
    """
    whole = (row for text in texts for row in text.split(tokenizer.eos_token)[:-1])
    rows = [row for row in whole if _ROW_SEPARATOR in row] or [f"a{_ROW_SEPARATOR}b"]
    sample = rows[:: 1 + len(rows) // _ROWS_MAX]
    counts = {
        each: sum(_begins_with_prompt(row, each, tokenizer) for row in sample)
        for each in _ROW_OPENINGS
    }
    most = max(counts.values())
    return next(each for each in _ROW_OPENINGS if is_nearly_all(counts[each], most))


def _begins_with_prompt(row: str, opening: str, tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the row's tokens begin with the tokens of its question plus `opening`."""
    question, _, answer = row.rpartition(_ROW_SEPARATOR)
    question = question[-_CONTEXT_CHARACTERS:]
    learnt = _encode(question + _ROW_SEPARATOR + answer[:_CONTEXT_CHARACTERS], tokenizer)
    prompt = _encode(question + opening, tokenizer)
    return learnt[: len(prompt)] == prompt


def _start_token_line(tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the line of Jinja that writes the start token, or "" if rows have none.

    Some tokenizers put a space before a text, but not after a start token that is written out. The
    line then writes that space too.
    """
    learnt = tokenizer.encode("a")
    if learnt[:1] != [tokenizer.bos_token_id]:
        return ""
    without_space = _encode(f"{tokenizer.bos_token}a", tokenizer)
    with_space = _encode(f"{tokenizer.bos_token} a", tokenizer)
    needs_space = without_space[:2] != learnt[:2] and with_space[:2] == learnt[:2]
    return "{{- bos_token + ' ' -}}\n" if needs_space else "{{- bos_token -}}\n"


def _encode(text: str, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    return list(tokenizer.encode(text, add_special_tokens=False))
