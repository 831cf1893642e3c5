"""A request to a chat model, and the prompt that a Jinja template writes for it."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import THINKING_SWITCHES
from p2pdiloco.data.chat.rendering import try_template

Tool = Mapping[str, Any]
"""A tool's definition in OpenAI's form: its `type`, and its `function` with a JSON schema."""


@dataclass(frozen=True, slots=True)
class Call:
    id: str
    name: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Turn:
    """A question, an answer or a tool's result."""

    role: str
    content: str = ""
    thinking: str = ""
    calls: tuple[Call, ...] = ()
    call_id: str = ""
    """The call that a result belongs to."""
    tool_name: str = ""


@dataclass(frozen=True, slots=True)
class Chat:
    turns: Sequence[Turn]
    system: str | None = None
    tools: Sequence[Tool] = ()
    is_thinking_off: bool = False
    """Whether the request says `think: false`."""


def prompt_of(chat: Chat, tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the prompt that the tokenizer's template writes, or None if it refuses the chat."""
    return _rendered(chat, tokenizer, prompt=True)


def finished_text_of(chat: Chat, tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the text of a chat that ends with an answer, or None if the template refuses it."""
    return _rendered(chat, tokenizer, prompt=False)


def nearest_prompt_of(chat: Chat, tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the prompt for this chat, or else for a rearrangement that the template accepts.

    A Go template cannot refuse a request, and should not lose a part of it.
    """
    prompts = (prompt_of(each, tokenizer) for each in _arrangements(chat))
    return next((each for each in prompts if each is not None), None)


def request_of(chat: Chat) -> dict[str, Any]:
    """Returns the chat as Ollama's route /api/chat takes it."""
    messages: list[dict[str, Any]] = []
    if chat.system is not None:
        messages.append({"role": "system", "content": chat.system})
    for turn in chat.turns:
        message = _message(turn)
        message.pop("reasoning_content", None)
        if turn.tool_name:
            message["tool_name"] = message.pop("name")
        messages.append(message)
    switch = {"think": False} if chat.is_thinking_off else {}
    return {"messages": messages, "tools": list(chat.tools), **switch}


def with_system_in_question(chat: Chat) -> Chat:
    """Moves the system message into the first question, for a template that has no place for it."""
    if not chat.system:
        return replace(chat, system=None)
    first, *others = _with_question_first(chat).turns
    first = replace(first, content=f"{chat.system}\n\n{first.content}")
    return replace(chat, system=None, turns=[first, *others])


def _arrangements(chat: Chat) -> Iterator[Chat]:
    yield chat
    yield _with_question_first(chat)
    yield _with_one_call_per_turn(chat)


def _with_question_first(chat: Chat) -> Chat:
    """Begins the chat with an empty question if it begins otherwise, as one that Ollama has cut."""
    if chat.turns[0].role == "user":
        return chat
    return replace(chat, turns=[Turn("user"), *chat.turns])


def _with_one_call_per_turn(chat: Chat) -> Chat:
    turns = []
    for turn in chat.turns:
        turns.append(replace(turn, calls=turn.calls[:1]))
        turns += [Turn("assistant", calls=(call,)) for call in turn.calls[1:]]
    return replace(chat, turns=turns)


def _rendered(chat: Chat, tokenizer: PreTrainedTokenizerBase, *, prompt: bool) -> str | None:
    messages = [] if chat.system is None else [{"role": "system", "content": chat.system}]
    messages += map(_message, chat.turns)
    switches = dict.fromkeys(THINKING_SWITCHES, False) if chat.is_thinking_off else {}
    tools = list(chat.tools) or None
    return try_template(tokenizer, messages, prompt=prompt, tools=tools, **switches)


def _message(turn: Turn) -> dict[str, Any]:
    calls = [
        {"type": "function", "id": c.id, "function": {"name": c.name, "arguments": c.arguments}}
        for c in turn.calls
    ]
    optional = {
        "reasoning_content": turn.thinking,
        "thinking": turn.thinking,
        "tool_calls": calls,
        "tool_call_id": turn.call_id,
        "name": turn.tool_name,
    }
    given = {key: value for key, value in optional.items() if value}
    return {"role": turn.role, "content": turn.content, **given}
