"""Decides from a run's rows, before any is rendered, which defaults its chat template gets.

Examples are rendered with those defaults, and exports have them too. A model is therefore asked as
it was trained.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.data.chat.reasoning import reasons
from p2pdiloco.data.chat.rendering import try_template
from p2pdiloco.data.chat.thinking import is_nearly_all, thinking_off, thinking_on
from p2pdiloco.data.records import Conversation
from p2pdiloco.spec import DataSpec

SYSTEMS_MAX = 1000
"""The most system messages that are counted at once. The usual one is never among those dropped."""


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
        """Returns the defaults that the chats call for. Without any, the template keeps its own.

        The system message is the one that nine chats in ten have. Thinking is on if any reasons.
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
