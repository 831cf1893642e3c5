"""Decides from a run's rows which system message and thinking its chat template gets by default.

That precedes any rendering. Examples are rendered with those defaults, and exports have them too. A
model is therefore asked as it was trained.

A template's generation prompt may open or close a think block, and a variable may switch that. Many
templates also write an empty think block in a prompt, but none before the earlier answers. What a
template does is found by rendering short test chats. A *setting* is a `Thinking`, which says how
the template is to be changed.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import (
    THINKING_SWITCHES,
    PromptDefaults,
    Thinking,
    defaults_in,
    with_defaults,
)
from p2pdiloco.data.chat.reasoning import open_think_block, reasons
from p2pdiloco.data.chat.rendering import try_template
from p2pdiloco.data.records import Conversation, Message
from p2pdiloco.spec import DataSpec

SYSTEMS_MAX = 1000
"""The most system messages that are counted at once. The usual one is never among those dropped."""


GEMMA_EMPTY_BLOCK = "<|channel>thought\n<channel|>"
"""The empty think block in a prompt of the larger Gemma 4. Earlier answers do not get this one,
since Ollama takes no template for that family, and writes them without it."""

_QUESTION = "qu73059"
_ANSWER = "an73059"
_ASKED: list[Message] = [{"role": "user", "content": _QUESTION}]
_ANSWERED: list[Message] = [*_ASKED, {"role": "assistant", "content": _ANSWER}]
_CONTINUED: list[Message] = [*_ANSWERED, {"role": "user", "content": "?"}]


class ChatTally:
    """Counts the system messages of any number of chats, and notes whether one of them reasons."""

    def __init__(self) -> None:
        self._num_chats = 0
        self._systems = Counter[str]()
        self._any_reasons = False

    def counted(self, chats: Iterable[Conversation]) -> Iterator[Conversation]:
        """Yields and counts the chats that the template will render."""
        for chat in chats:
            if chat.is_rendered:
                continue
            self._num_chats += 1
            self._systems.update(_system_messages([chat.messages]))
            if len(self._systems) > SYSTEMS_MAX:
                self._systems = Counter(dict(self._systems.most_common(SYSTEMS_MAX // 2)))
            sides = (side for side in (chat, chat.rejected) if isinstance(side, Conversation))
            self._any_reasons = self._any_reasons or any(map(reasons, sides))
            yield chat

    def defaults(self, tokenizer: PreTrainedTokenizerBase) -> PromptDefaults:
        """Returns the defaults that the chats call for. Without chats, the template keeps its own.

        The system message is the one that nine chats in ten have. Thinking is on if any answer has
        reasoning.
        """
        earlier = defaults_in(tokenizer)
        if not (self._num_chats and tokenizer.chat_template):
            return earlier
        usual = _usual(self._systems, self._num_chats)
        system = usual if usual and _changes_prompts(usual, tokenizer) else earlier.system
        tokenizer = with_defaults(tokenizer, replace(earlier, system=system))
        thinking = thinking_on(tokenizer) if self._any_reasons else thinking_off(tokenizer)
        return PromptDefaults(system, thinking)


def defaults_of_rows(
    chats: Iterable[Conversation], tokenizer: PreTrainedTokenizerBase
) -> PromptDefaults:
    """Returns the defaults that these chats call for."""
    tally = ChatTally()
    deque(tally.counted(chats), maxlen=0)
    return tally.defaults(tokenizer)


def with_run_defaults(
    tokenizer: PreTrainedTokenizerBase, defaults: PromptDefaults, data: DataSpec
) -> PreTrainedTokenizerBase:
    """Returns the tokenizer with these defaults, except for the system message of private data."""
    if data.source == "own":
        defaults = replace(defaults, system=defaults_in(tokenizer).system)
    return with_defaults(tokenizer, defaults)


def usual_system_message(chats: Sequence[object]) -> str | None:
    """Returns the system message that nine chats in ten have. Each chat is a list of messages."""
    return _usual(Counter(_system_messages(chats)), len(chats))


def thinks_by_default(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether a plain prompt lets the model think.

    That is so if it opens a think block, or if a variable would turn thinking off or down.
    """
    own = defaults_in(tokenizer).thinking
    prompt = _test_chat_text(tokenizer, own, _ASKED)
    less = {**dict.fromkeys(THINKING_SWITCHES, False), "reasoning_effort": "low"}
    has_switch = prompt != _test_chat_text(tokenizer, own, _ASKED, variables=less)
    return has_switch or bool(open_think_block(prompt))


def thinking_on(tokenizer: PreTrainedTokenizerBase) -> Thinking:
    """Returns the setting for a model that reasons. It is empty if the template's default is on."""
    switches = dict.fromkeys(_switches(tokenizer), True)
    switched = _test_chat_text(tokenizer, Thinking(), _ASKED, variables=switches)
    return (
        Thinking()
        if switched == _test_chat_text(tokenizer, Thinking(), _ASKED)
        else Thinking(switches)
    )


def thinking_off(tokenizer: PreTrainedTokenizerBase) -> Thinking:
    """Returns the setting for a model that never reasons, which opens all its answers alike.

    It is empty if the template knows nothing of thinking.
    """
    thinking = without_think_block(tokenizer)
    opening = _after_question(_test_chat_text(tokenizer, thinking, _ASKED))
    header = _after_question(_test_chat_text(tokenizer, thinking, _CONTINUED))
    # What a prompt has beyond the header of an earlier answer is an empty think block.
    empty_block = opening.removeprefix(header)
    is_fillable = empty_block.strip() not in ("", GEMMA_EMPTY_BLOCK)
    if header.strip() and opening.startswith(header) and is_fillable:
        return replace(thinking, header=header, empty_block=empty_block)
    return thinking


def around_question(tokenizer: PreTrainedTokenizerBase, thinking: Thinking) -> tuple[str, str]:
    """Returns the texts before and after the question in a plain prompt with this setting."""
    before, _, after = _test_chat_text(tokenizer, thinking, _ASKED).partition(_QUESTION)
    return before, after


def is_nearly_all(count: int, total: int) -> bool:
    """Returns whether `count` is at least nine tenths of `total`."""
    return count >= total - total // 10


def without_think_block(tokenizer: PreTrainedTokenizerBase) -> Thinking:
    """Returns a setting whose prompt leaves no think block open.

    If no switch does that, the prompt ends as a finished chat does before an answer.
    """
    thinking = Thinking(dict.fromkeys(_switches(tokenizer), False))
    if not open_think_block(_test_chat_text(tokenizer, thinking, _ASKED)):
        return thinking
    closing = _after_question(_test_chat_text(tokenizer, thinking, _ASKED, opens_turn=False))
    between = _after_question(_test_chat_text(tokenizer, thinking, _ANSWERED, opens_turn=False))
    opening = between.removeprefix(closing)
    if between.startswith(closing) and opening and not open_think_block(opening):
        return replace(thinking, opening=opening)
    return thinking


def _system_messages(chats: Iterable[object]) -> Iterator[str]:
    for chat in chats:
        match chat:
            case [{"role": "system" | "developer", "content": str(system)}, *_] if system.strip():
                yield system


def _usual(systems: Counter[str], num_chats: int) -> str | None:
    usual = (system for system, count in systems.items() if is_nearly_all(count, num_chats))
    return next(usual, None)


def _changes_prompts(system: str, tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the template takes this system message, and does not write it by itself."""
    question = {"role": "user", "content": "?"}
    without = try_template(tokenizer, [question], prompt=True)
    messages = [{"role": "system", "content": system}, question]
    return try_template(tokenizer, messages, prompt=True) not in (None, without)


def _switches(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns the variables with which this template switches thinking."""

    def prompt(name: str, value: bool) -> str:
        # As a variable of the request, the switch needs no further template to be compiled.
        return _test_chat_text(tokenizer, Thinking(), _ASKED, variables={name: value})

    return [name for name in THINKING_SWITCHES if prompt(name, True) != prompt(name, False)]


def _test_chat_text(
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
