"""Decides from a run's rows, before any is rendered, which defaults its chat template gets.

Examples are rendered with those defaults, and exports have them too. A model is therefore asked as
it was trained.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.data.chat.reasoning import reasons
from p2pdiloco.data.chat.rendering import RENDER_ERRORS
from p2pdiloco.data.chat.thinking import is_nearly_all, thinking_off, thinking_on
from p2pdiloco.data.records import Conversation
from p2pdiloco.spec import DataSpec


def defaults_of_rows(
    chats: Sequence[Conversation], tokenizer: PreTrainedTokenizerBase
) -> PromptDefaults:
    """Returns the defaults that these chats call for. Without any chat, the template keeps its own.

    The system message is the one that nine chats in ten have. Thinking is on if any chat reasons.
    """
    earlier = defaults_in(tokenizer)
    if not (chats and tokenizer.chat_template):
        return earlier
    usual = usual_system_message([chat.messages for chat in chats])
    system = usual if usual and _changes_prompts(usual, tokenizer) else earlier.system
    tokenizer = with_defaults(tokenizer, replace(earlier, system=system))
    sides = (side for chat in chats for side in (chat, chat.rejected))
    any_reasons = any(reasons(side) for side in sides if isinstance(side, Conversation))
    return PromptDefaults(
        system, thinking_on(tokenizer) if any_reasons else thinking_off(tokenizer)
    )


def with_run_defaults(
    tokenizer: PreTrainedTokenizerBase, defaults: PromptDefaults, data: DataSpec
) -> PreTrainedTokenizerBase:
    """Returns the tokenizer with these defaults, except for the system message of private data."""
    if data.source == "own":
        defaults = replace(defaults, system=defaults_in(tokenizer).system)
    return with_defaults(tokenizer, defaults)


def usual_system_message(chats: Sequence[object]) -> str | None:
    """Returns the system message that nine chats in ten have. Each chat is a list of messages."""
    systems: Counter[str] = Counter()
    for chat in chats:
        match chat:
            case [{"role": "system" | "developer", "content": str(system)}, *_] if system.strip():
                systems[system] += 1
    usual = (system for system, count in systems.items() if is_nearly_all(count, len(chats)))
    return next(usual, None)


def _changes_prompts(system: str, tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the template takes this system message, and does not write it by itself."""

    def prompt(*first: dict[str, str]) -> object:
        messages = [*first, {"role": "user", "content": "?"}]
        try:
            return tokenizer.apply_chat_template(
                messages, add_generation_prompt=True, tokenize=False
            )
        except RENDER_ERRORS:
            return None

    return prompt({"role": "system", "content": system}) not in (None, prompt())
