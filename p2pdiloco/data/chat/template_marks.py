"""Recognizes text that is already in a model's chat template.

Text that begins as the template begins a chat is never wrapped again, whatever its task or column.
The reader flags such records, and the encoders take their text as it stands.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import Conversation, Message, Omission

_OTHER_SYSTEM = Omission("a system message beside text that is already in the chat template")
_MIXED = (
    "a message is already in the chat template, which only the question of a single plain exchange "
    "may be; give the messages without the template, or the whole chat as a column text"
)
_NO_HEADER = (
    "the question is already in the chat template, but lacks the header of the answer; render it "
    "with add_generation_prompt=True"
)


@dataclass(frozen=True, slots=True)
class TemplateMarks:
    """The texts by which a template's chats are known. Without a template, there are none."""

    start: str = ""
    """The start token, if the template writes one. Rendered text is often saved without it."""
    openings: tuple[str, ...] = ()
    """The ways in which a chat goes on after `start`, or `start` itself if a message follows it."""
    header: str = ""
    """The text between a question and its answer."""

    def is_rendered(self, text: object) -> bool:
        """Returns whether this is a text that begins as the template begins a chat."""
        if not (self.openings and isinstance(text, str)):
            return False
        whole = text.lstrip()
        rest = whole.removeprefix(self.start).lstrip()
        return whole.startswith(self.openings) or rest.startswith(self.openings)

    def with_start(self, text: str) -> str:
        """Returns rendered text with one start token, if the template writes one."""
        return self.start + text.lstrip().removeprefix(self.start) if self.start else text

    def rendered_prompt(self, messages: Sequence[Message]) -> str | None:
        """Returns the text to read, if the messages are one rendered question beside any system
        messages."""
        match [each for each in messages if each.get("role") != "system"]:
            case [{"role": "user", "content": str(text)}] if self.is_rendered(text):
                return self.with_start(text)
        return None

    def require_readable(self, question: Sequence[Message]) -> None:
        """Raises RowError if the messages before an answer are rendered only in part."""
        if self._any_rendered(question) and self.rendered_prompt(question) is None:
            raise RowError(_MIXED)

    def flagged(self, chat: Conversation) -> tuple[Conversation, list[str]]:
        """Returns the chat, flagged if it is already rendered, and remarks on what that leaves out.

        Raises RowError if it is rendered only in part.
        """
        if not self._any_rendered(chat.messages):
            return chat, []
        *asked, last = chat.messages
        prompt = self.rendered_prompt(asked)
        is_plain = last["role"] == "assistant" and not (chat.tools or chat.context_parts)
        if prompt is None or not is_plain or last.keys() - {"role", "content", "name"}:
            raise RowError(_MIXED)
        answer = str(last["content"])
        if self.is_rendered(answer) and self.with_start(answer).startswith(prompt):
            answer = self.with_start(answer).removeprefix(prompt)  # It holds the whole chat.
        if _without_blanks(self.header) not in _without_blanks(prompt + answer):
            raise RowError(_NO_HEADER)
        messages: list[Message] = [
            {"role": "user", "content": prompt},
            {"role": "assistant", "content": answer},
        ]
        exchange = replace(chat, messages=messages, context_turns=frozenset(), is_rendered=True)
        is_whole = all(str(each["content"]).strip() in prompt for each in asked)
        return exchange, [] if is_whole else [_OTHER_SYSTEM]

    def _any_rendered(self, messages: Sequence[Message]) -> bool:
        return any(self.is_rendered(each.get("content")) for each in messages)


NO_TEMPLATE = TemplateMarks()


def _without_blanks(text: str) -> str:
    return "".join(text.split())
