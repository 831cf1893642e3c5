"""Finds the settings with which a chat template lets a model think, or keeps it from thinking.

A template's generation prompt may open or close a think block, and a variable may switch that. Many
templates also write an empty think block in a prompt, but none before the earlier answers.
"""

from collections.abc import Mapping
from dataclasses import replace

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import (
    THINKING_SWITCHES,
    PromptDefaults,
    Thinking,
    defaults_in,
    with_defaults,
)
from p2pdiloco.data.chat.reasoning import open_think_block
from p2pdiloco.data.chat.rendering import try_template
from p2pdiloco.data.records import Message

GEMMA_EMPTY_BLOCK = "<|channel>thought\n<channel|>"
"""The empty think block in a prompt of the larger Gemma 4. Earlier answers do not get this one,
since Ollama takes no template for that family, and writes them without it."""

_QUESTION = "qu73059"
_ANSWER = "an73059"
_ASKED: list[Message] = [{"role": "user", "content": _QUESTION}]
_ANSWERED: list[Message] = [*_ASKED, {"role": "assistant", "content": _ANSWER}]
_CONTINUED: list[Message] = [*_ANSWERED, {"role": "user", "content": "?"}]


def thinks_by_default(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether a plain prompt lets the model think.

    That is so if it opens a think block, or if a variable would turn thinking off or down.
    """
    own = defaults_in(tokenizer).thinking
    prompt = _render(tokenizer, own, _ASKED)
    less = {**dict.fromkeys(THINKING_SWITCHES, False), "reasoning_effort": "low"}
    has_switch = prompt != _render(tokenizer, own, _ASKED, variables=less)
    return has_switch or bool(open_think_block(prompt))


def thinking_on(tokenizer: PreTrainedTokenizerBase) -> Thinking:
    """Returns the setting for a model that reasons. It is empty if the template's default is on."""
    switches = dict.fromkeys(_switches(tokenizer), True)
    switched = _render(tokenizer, Thinking(), _ASKED, variables=switches)
    return Thinking() if switched == _render(tokenizer, Thinking(), _ASKED) else Thinking(switches)


def thinking_off(tokenizer: PreTrainedTokenizerBase) -> Thinking:
    """Returns the setting for a model that never reasons, which opens all its answers alike.

    It is empty if the template knows nothing of thinking.
    """
    thinking = without_think_block(tokenizer)
    opening = _after_question(_render(tokenizer, thinking, _ASKED))
    header = _after_question(_render(tokenizer, thinking, _CONTINUED))
    empty_block = opening.removeprefix(header)
    is_fillable = empty_block.strip() not in ("", GEMMA_EMPTY_BLOCK)
    if header.strip() and opening.startswith(header) and is_fillable:
        return replace(thinking, header=header, empty_block=empty_block)
    return thinking


def around_question(tokenizer: PreTrainedTokenizerBase, thinking: Thinking) -> tuple[str, str]:
    """Returns the texts before and after the question in a plain prompt with this setting."""
    before, _, after = _render(tokenizer, thinking, _ASKED).partition(_QUESTION)
    return before, after


def is_nearly_all(count: int, total: int) -> bool:
    """Returns whether `count` is at least nine tenths of `total`."""
    return count >= total - total // 10


def without_think_block(tokenizer: PreTrainedTokenizerBase) -> Thinking:
    """Returns a setting whose prompt leaves no think block open.

    If no switch does that, the prompt ends as a finished chat does before an answer.
    """
    thinking = Thinking(dict.fromkeys(_switches(tokenizer), False))
    if not open_think_block(_render(tokenizer, thinking, _ASKED)):
        return thinking
    closing = _after_question(_render(tokenizer, thinking, _ASKED, opens_turn=False))
    between = _after_question(_render(tokenizer, thinking, _ANSWERED, opens_turn=False))
    opening = between.removeprefix(closing)
    if between.startswith(closing) and opening and not open_think_block(opening):
        return replace(thinking, opening=opening)
    return thinking


def _switches(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns the variables with which this template switches thinking."""

    def prompt(name: str, value: bool) -> str:
        # As a variable of the request, the switch needs no further template to be compiled.
        return _render(tokenizer, Thinking(), _ASKED, variables={name: value})

    return [name for name in THINKING_SWITCHES if prompt(name, True) != prompt(name, False)]


def _render(
    tokenizer: PreTrainedTokenizerBase,
    thinking: Thinking,
    messages: list[Message],
    *,
    opens_turn: bool = True,
    variables: Mapping[str, object] | None = None,
) -> str:
    """Renders a test chat with this setting, or returns "" if the template refuses it."""
    variant = with_defaults(tokenizer, PromptDefaults(defaults_in(tokenizer).system, thinking))
    return try_template(variant, messages, prompt=opens_turn, **(variables or {})) or ""


def _after_question(text: str) -> str:
    """Returns the text between a test chat's first question and its answer, or its end."""
    return text.partition(_QUESTION)[2].partition(_ANSWER)[0]
