"""Finds out from a run's rendered examples whether it has tools, and how it writes them."""

import json
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from transformers import PreTrainedTokenizerBase

from p2pdiloco.export.ollama.chats import Chat, Tool, Turn, prompt_of
from p2pdiloco.prefixes import shared_length

TOOLS_MAX = 1000
"""The most tools that are taken from the examples. Comparing that many takes about a second."""

_NAME = "weather"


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
    function = {"name": _NAME, "description": "Tells the weather.", "parameters": parameters}
    return {"type": "function", "function": function}


def _introduction(tokenizer: PreTrainedTokenizerBase, system: str | None) -> str:
    """Returns the longest line that the template adds before a tool's name, or ""."""
    turns = [Turn("user", "Why?")]
    plain = prompt_of(Chat(turns, system), tokenizer) or ""
    offering = prompt_of(Chat(turns, system, [invented_tool(())]), tokenizer) or ""
    added = offering[shared_length(plain, offering) :]
    before, name, _ = added.partition(_NAME)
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
