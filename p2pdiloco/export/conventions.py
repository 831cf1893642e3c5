"""Records how a run's model was prompted in training, and has it asked in the same way.

A trained model expects a certain system message and a certain end of its prompts, and it writes
certain special tokens. The owner records these conventions in the run's files, since a member may
hold no shard when it exports. A peer with data of its own keeps a private record.

`tokenizer_as_trained` turns the record into a chat template. The API, `sample` and the exports all
apply that, so they cannot differ.
"""

import copy
from collections.abc import Sequence
from pathlib import Path

from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, Thinking, defaults_in, with_defaults
from p2pdiloco.data.chat.row_defaults import thinking_off, usual_system_message
from p2pdiloco.data.classes import classes_among
from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.export.plain_chats import plain_chat_template, prompt_suffix_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles

CONVENTIONS_FILE = "model/lessons.json"
"""The record of the run's data, which the owner signs and every member fetches."""
OWN_CONVENTIONS_FILE = "own-conventions.json"
"""The record of a peer's own data. No manifest lists it, so it is not sent to others. It is kept
when the shards are deleted, since an export may come later."""
SYSTEM_FILE = "system_message.txt"
"""The file in an export that holds the system message, for people and for `sample`."""


class ChatConventions(BaseModel, frozen=True):
    system: str | None = None
    """The system message that nine chats in ten have, unless the template writes it by itself."""
    special_tokens: tuple[str, ...] = ()
    """The special tokens that the model learns to write, except those that begin, end or pad a
    text."""
    thinking: Thinking | None = None
    """The setting with which the examples were rendered, or None if the template's own is right."""
    row_opening: str | None = None
    """The suffix of a prompt, if the model has learnt plain chats; see `plain_chats.py`."""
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
    `has_rows` says whether the task `text` has made the examples from rows of conversations, since
    they look like any other document.
    """
    can_think = defaults.thinking != Thinking() or thinking_off(tokenizer) != Thinking()
    return ChatConventions(
        system=None if defaults.system == defaults_in(tokenizer).system else defaults.system,
        special_tokens=learnt_special_tokens(examples, tokenizer),
        thinking=defaults.thinking if can_think else None,
        row_opening=prompt_suffix_of(examples, tokenizer) if has_rows else None,
        has_labels=bool(classes_among(report.answers)),
    )


def conventions_of_prompts(prompts: Sequence[object]) -> ChatConventions:
    """Returns the conventions of an RL task's prompts, which are texts or lists of messages."""
    return ChatConventions(system=usual_system_message(prompts))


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

    Its system message is the first of these that exists: the recorded one, unless that is private;
    the spec's, if the run learns chats; and that of the export with which the run began. The
    setting for thinking is the recorded one, or else that export's.
    """
    suffix = _prompt_suffix(spec, tokenizer, conventions)
    if suffix is not None:
        tokenizer = copy.copy(tokenizer)
        tokenizer.chat_template = plain_chat_template(tokenizer, suffix)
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


def _has_prompt_column(spec: RunSpec) -> bool:
    """Returns whether the spec shows that the task `text` learns questions and their answers."""
    return bool(spec.data.prompt_column) and spec.traits.packs_documents


def _system_message(spec: RunSpec, conventions: ChatConventions) -> str | None:
    """Returns the system message that the template should add by default, or None."""
    if conventions.system and not private_system_message(spec, conventions):
        return conventions.system
    has_chats = (
        spec.traits.marks_answers or _has_prompt_column(spec) or conventions.row_opening is not None
    )
    return spec.data.system if has_chats else None


def _prompt_suffix(
    spec: RunSpec, tokenizer: PreTrainedTokenizerBase, conventions: ChatConventions
) -> str | None:
    """Returns the suffix of a prompt if the model has learnt plain chats, or else None.

    A member may have neither a record of it nor examples, and then judges by the tokenizer alone.
    """
    if conventions.row_opening is None and _has_prompt_column(spec):
        return prompt_suffix_of((), tokenizer)
    return conventions.row_opening
