"""Finds how a prompt must end, so that the model thinks only if its examples did.

A template's generation prompt may open or close a think block, whatever the examples had there.
"""

import re
from collections.abc import Sequence
from dataclasses import replace

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import (
    THINKING_SWITCHES,
    PromptDefaults,
    Thinking,
    with_defaults,
)
from p2pdiloco.data.chat.rendering import RENDER_ERRORS

_QUESTION = "qu73059"
_ANSWER = "an73059"
_THINK_TAG = re.compile("think|thought", re.IGNORECASE)


def thinking_of(
    chats: Sequence[str], system: str | None, tokenizer: PreTrainedTokenizerBase
) -> Thinking | None:
    """Returns the setting for thinking whose prompt best matches these rendered chats.

    The best prompt includes as much as possible of what the chats have before their answers: an
    empty think block if they do not reason, and an open one if they do. Returns None if the chats
    give no evidence, for example because they are documents.
    """
    defaults = PromptDefaults(system)
    tokenizer = with_defaults(tokenizer, defaults)
    start, usual_end = _around_question(tokenizer, opens_turn=True)
    if not usual_end:
        return None
    by_end = {usual_end: Thinking()}
    for name in THINKING_SWITCHES:
        for value in (False, True):
            switched = Thinking(switches={name: value})
            variant = with_defaults(tokenizer, replace(defaults, thinking=switched))
            other_start, end = _around_question(variant, opens_turn=True)
            if other_start == start:  # examples are rendered without switches
                by_end.setdefault(end, switched)
    counts = {end: sum(end in chat for chat in chats) for end in by_end}
    most = max(counts.values())
    if most:
        common_ends = [end for end in by_end if is_nearly_all(counts[end], most)]
        return by_end[max(common_ends, key=len)]
    return _without_switch(chats, tokenizer) if _THINK_TAG.search(usual_end) else None


def is_nearly_all(count: int, total: int) -> bool:
    """Returns whether `count` is at least nine tenths of `total`."""
    return count >= total - total // 10


def _without_switch(chats: Sequence[str], tokenizer: PreTrainedTokenizerBase) -> Thinking | None:
    """Returns the setting for a template that has no switch for thinking, or None.

    Such a template always opens a think block in a prompt, but writes none in an example.
    """
    _, closing = _around_question(tokenizer, opens_turn=False)
    _, answered = _around_question(tokenizer, opens_turn=False, is_answered=True)
    between, answer, _ = answered.partition(_ANSWER)
    opening = between.removeprefix(closing)
    if answer and opening and between.startswith(closing) and any(between in c for c in chats):
        return Thinking(opening=opening)
    return None


def _around_question(
    tokenizer: PreTrainedTokenizerBase, *, opens_turn: bool, is_answered: bool = False
) -> tuple[str, str]:
    """Renders a chat with one question, and returns the text before and after that question.

    Both texts are empty if the template refuses the chat.
    """
    messages = [{"role": "user", "content": _QUESTION}]
    if is_answered:
        messages.append({"role": "assistant", "content": _ANSWER})
    try:
        text = tokenizer.apply_chat_template(
            messages, add_generation_prompt=opens_turn, tokenize=False
        )
    except RENDER_ERRORS:
        return "", ""
    before, _, after = str(text).partition(_QUESTION)
    return before, after
