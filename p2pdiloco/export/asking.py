"""Decides how a trained model is prompted by the API, by `sample` and in exports.

The decision takes the form of a chat template. All three apply it, so they cannot differ.
"""

import copy

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.export.conventions import ChatConventions, row_opening_of
from p2pdiloco.export.plain_rows import template_of_rows
from p2pdiloco.spec import RunSpec


def tokenizer_as_trained(
    spec: RunSpec, tokenizer: PreTrainedTokenizerBase, conventions: ChatConventions
) -> PreTrainedTokenizerBase:
    """Returns the run's tokenizer, with a template that writes prompts as they were in training.

    Any default that this run does not decide is kept from the export that the run began with.
    """
    opening = _row_opening(spec, tokenizer, conventions)
    if opening is not None:
        tokenizer = copy.copy(tokenizer)
        tokenizer.chat_template = template_of_rows(tokenizer, opening)
    earlier = defaults_in(tokenizer)
    defaults = PromptDefaults(
        system=_system_message(spec, conventions) or earlier.system,
        thinking=conventions.thinking or earlier.thinking,
    )
    return with_defaults(tokenizer, defaults)


def names_rows(spec: RunSpec) -> bool:
    """Returns whether the spec shows that the task `text` learns questions and their answers."""
    return bool(spec.data.prompt_column) and spec.traits.packs_documents


def private_system_message(spec: RunSpec, conventions: ChatConventions) -> str | None:
    """Returns the system message that only this member's own data has. It is neither exported nor
    served, since other members can ask the model to repeat it."""
    is_private = spec.data.source == "own" and conventions.system != spec.data.system
    return conventions.system if is_private else None


def _system_message(spec: RunSpec, conventions: ChatConventions) -> str | None:
    """Returns the system message that the template should add by default, or None."""
    if conventions.system and not private_system_message(spec, conventions):
        return conventions.system
    has_chats = spec.traits.marks_answers or names_rows(spec) or conventions.row_opening is not None
    return spec.data.system if has_chats else None


def _row_opening(
    spec: RunSpec, tokenizer: PreTrainedTokenizerBase, conventions: ChatConventions
) -> str | None:
    """Returns the text between question and answer if the model learnt plain rows, or else None.

    A member may have neither a record of that text nor examples, and then uses the tokenizer alone.
    """
    if conventions.row_opening is None and names_rows(spec):
        return row_opening_of((), tokenizer)
    return conventions.row_opening
