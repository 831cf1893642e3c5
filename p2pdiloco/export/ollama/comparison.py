"""Compares the prompts that Ollama will write with those of the Jinja template.

The chats here differ from those that the layout was derived from, and have the run's own tools.
"""

import json
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from os.path import commonprefix
from typing import Any

from transformers import PreTrainedTokenizerBase

from p2pdiloco.export.ollama.chats import Call, Chat, Tool, Turn, prompt_of
from p2pdiloco.export.ollama.layout import Layout

TOOLS_MAX = 1000
"""The most tools of the examples that are compared. That takes about a second."""
SHOWN_CHARACTERS = 60
"""How much a warning shows of each prompt, on either side of their first difference."""

_SYSTEM = "Be brief."
_TOOL: Tool = {
    "type": "function",
    "function": {
        "name": "weather",
        "description": "Tells the weather.",
        "parameters": {
            "type": "object",
            "properties": {"city": {"type": "string", "description": "Its name."}},
            "required": ["city"],
        },
    },
}
_ARGUMENTS_BY_TYPE = {"integer": 1, "number": 1.5, "boolean": True, "array": [], "object": {}}


def differences_of(
    layout: Layout, tokenizer: PreTrainedTokenizerBase, examples: Sequence[str], bos: str = ""
) -> list[str]:
    """Returns a warning for each kind of chat that Ollama writes otherwise than the template.

    `examples` are rendered chats of the run, and `bos` is the token that Ollama adds itself.
    """
    kinds = {"a chat": _plain_chats()}
    warnings = []
    if layout.has_tools:
        tools = list(islice(_tools_in(examples), TOOLS_MAX)) or [_TOOL]
        kinds["a chat with tools"] = _chats_with(tools)
    elif _shows_tools(tokenizer):
        warnings.append(
            "the Modelfile has the chat template without tool calls, since Ollama cannot write "
            "them as this template does; llama.cpp uses the template itself"
        )
    for kind, chats in kinds.items():
        for chat in chats:
            trained = prompt_of(chat, tokenizer)
            asked = bos + layout.prompt_of(chat)
            if trained is not None and trained != asked:
                warnings.append(_warning(kind, trained, asked))
                break
    return warnings


def _shows_tools(tokenizer: PreTrainedTokenizerBase) -> bool:
    turns = [Turn("user", "Why?")]
    with_tools = prompt_of(Chat(turns, tools=[_TOOL]), tokenizer)
    return with_tools not in (None, prompt_of(Chat(turns), tokenizer))


def _plain_chats() -> Iterator[Chat]:
    for system in (None, _SYSTEM):
        turns = [Turn("user", "Question 1?")]
        for number, thinking in enumerate(("", "Let me see.", ""), start=1):
            yield Chat(turns, system)
            answer = Turn("assistant", f"Answer {number}.", thinking)
            turns = [*turns, answer, Turn("user", f"Question {number + 1}?")]
        yield Chat(turns, system)


def _chats_with(tools: Sequence[Tool]) -> Iterator[Chat]:
    question = Turn("user", "Question?")
    for system in (None, _SYSTEM):
        for thinking in ("", "Let me see."):
            exchange = [question, *_call_and_result(tools[0], thinking)]
            answered = [*exchange, Turn("assistant", "Answer.", thinking)]
            for turns in ([question], exchange, [*answered, question], [*answered, *exchange]):
                yield Chat(turns, system, tools[:3])
    for tool in tools:
        yield Chat([question, *_call_and_result(tool, "")], None, [tool])


def _call_and_result(tool: Tool, thinking: str) -> list[Turn]:
    """Returns a call that gives each of the tool's parameters in order, and its result."""
    function = tool["function"]
    arguments = {}
    for key, schema in function["parameters"]["properties"].items():
        kind = schema.get("type") if isinstance(schema, dict) else None
        arguments[key] = _ARGUMENTS_BY_TYPE.get(str(kind), "text")
    call = Call("call00001", function["name"], arguments)
    result = Turn("tool", "Result.", call_id=call.id, tool_name=call.name)
    return [Turn("assistant", thinking=thinking, calls=(call,)), result]


def _tools_in(examples: Sequence[str]) -> Iterator[Tool]:
    """Yields each distinct tool whose definition the examples have as JSON."""
    seen = set()
    for text in examples:
        for found in _json_objects_in(text):
            tool = found if "function" in found else {"type": "function", "function": found}
            if _is_tool(tool) and json.dumps(tool) not in seen:
                seen.add(json.dumps(tool))
                yield tool


def _is_tool(candidate: Tool) -> bool:
    match candidate["function"]:
        case {"name": str(), "parameters": {"properties": dict()} as schema}:
            required = schema.get("required") or []
            return isinstance(required, list) and all(isinstance(key, str) for key in required)
    return False


def _json_objects_in(text: str) -> Iterator[dict[str, Any]]:
    decoder = json.JSONDecoder()
    end = 0
    for opening in re.finditer(r'\{\s*"', text):
        if opening.start() >= end:
            try:
                found, end = decoder.raw_decode(text, opening.start())
            except (ValueError, RecursionError):
                continue
            yield found


def _warning(kind: str, trained: str, asked: str) -> str:
    place = len(commonprefix([trained, asked]))  # noqa: RUF071
    shown = slice(max(0, place - SHOWN_CHARACTERS), place + SHOWN_CHARACTERS)
    return (
        f"Ollama cannot write {kind} exactly as the model learnt it; llama.cpp uses the chat "
        f"template itself\n  in training: {trained[shown]!r}\n  in Ollama:   {asked[shown]!r}"
    )
