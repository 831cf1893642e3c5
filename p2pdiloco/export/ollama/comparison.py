"""Compares the prompts that Ollama will write with those of the Jinja template.

The chats here differ from those that the layout was derived from. `differences_of` predicts Ollama
from the layout, with the tools that `tools_in` finds in the run's rendered examples.
`expected_prompts` is for asking Ollama itself.
"""

import json
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from transformers import PreTrainedTokenizerBase

from p2pdiloco.export.expected_prompts import ExpectedPrompt, side_by_side
from p2pdiloco.export.ollama.chats import Call, Chat, Tool, Turn, prompt_of, request_of
from p2pdiloco.export.ollama.layout import Layout
from p2pdiloco.prefixes import shared_length

_SYSTEM = "Be brief."
_ARGUMENTS_BY_TYPE = {"integer": 1, "number": 1.5, "boolean": True, "array": [], "object": {}}


TOOLS_MAX = 1000
"""The most tools that are taken from the examples. Comparing that many takes about a second."""

_INVENTED_TOOL_NAME = "weather"


def differences_of(
    layout: Layout, tokenizer: PreTrainedTokenizerBase, examples: Sequence[str], bos: str = ""
) -> list[str]:
    """Returns a warning for each kind of chat that Ollama writes otherwise than the template.

    `examples` are rendered chats of the run, and `bos` is the token that Ollama adds itself.
    """
    kinds = {"a chat": _plain_chats()}
    warnings = []
    if layout.has_tools:
        tools = tools_in(examples) or [invented_tool(examples)]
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


def expected_prompts(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[str]
) -> Iterator[ExpectedPrompt]:
    """Yields invented chats with the template's prompts. One has a tool if the examples do."""
    question = Turn("user", "Question?")
    chats = {
        "a question": Chat([question]),
        "a system message": Chat([question], _SYSTEM),
        "a chat of several turns": Chat([question, Turn("assistant", "Answer."), question]),
    }
    if has_tools(tokenizer, examples):
        tool = invented_tool(examples)
        chats["a chat with tools"] = Chat([question, *_call_and_result(tool, "")], None, [tool])
    for kind, chat in chats.items():
        prompt = prompt_of(chat, tokenizer)
        if prompt is not None:
            yield ExpectedPrompt(kind=kind, request=request_of(chat), prompt=prompt)


def tools_in(examples: Sequence[str]) -> list[Tool]:
    """Returns the distinct tools whose definitions the examples have as JSON."""
    return list(islice(_distinct_tools(examples), TOOLS_MAX))


def has_tools(tokenizer: PreTrainedTokenizerBase, examples: Sequence[str]) -> bool:
    """Returns whether an example offers tools, in JSON or in a notation of the template's own."""
    lines = [_introduction(tokenizer, system) for system in (None, "Be brief.")]
    is_introduced = any(line in text for line in lines if line for text in examples)
    return is_introduced or bool(tools_in(examples))


def is_required_first(examples: Sequence[str]) -> bool:
    """Returns whether most of the examples' tools have `required` before `properties`."""
    orders = [list(tool["function"]["parameters"]) for tool in tools_in(examples)]
    votes = [
        keys.index("required") < keys.index("properties") for keys in orders if "required" in keys
    ]
    return 2 * sum(votes) > len(votes)


def invented_tool(examples: Sequence[str]) -> Tool:
    """Returns a tool that has nothing of the examples but the order of those two keys."""
    members = [
        ("properties", {"city": {"type": "string", "description": "Its name."}}),
        ("required", ["city"]),
    ]
    if is_required_first(examples):
        members.reverse()
    parameters = {"type": "object", **dict(members)}
    function = {
        "name": _INVENTED_TOOL_NAME,
        "description": "Tells the weather.",
        "parameters": parameters,
    }
    return {"type": "function", "function": function}


def _shows_tools(tokenizer: PreTrainedTokenizerBase) -> bool:
    turns = [Turn("user", "Why?")]
    with_tools = prompt_of(Chat(turns, tools=[invented_tool(())]), tokenizer)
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


def _warning(kind: str, trained: str, asked: str) -> str:
    return (
        f"Ollama cannot write {kind} exactly as the model learnt it; llama.cpp uses the chat "
        f"template itself\n{side_by_side(trained, asked)}"
    )


def _introduction(tokenizer: PreTrainedTokenizerBase, system: str | None) -> str:
    """Returns the longest line that the template adds before a tool's name, or ""."""
    turns = [Turn("user", "Why?")]
    plain = prompt_of(Chat(turns, system), tokenizer) or ""
    offering = prompt_of(Chat(turns, system, [invented_tool(())]), tokenizer) or ""
    added = offering[shared_length(plain, offering) :]
    before, name, _ = added.partition(_INVENTED_TOOL_NAME)
    lines = [line for line in before.splitlines() if name and line not in plain]
    return max(lines, key=len, default="")


def _distinct_tools(examples: Sequence[str]) -> Iterator[Tool]:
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
            except ValueError, RecursionError:
                continue
            yield found
