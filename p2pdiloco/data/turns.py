"""Converts messages in OpenAI and ShareGPT form to the form that chat templates take."""

import json

from pydantic import JsonValue

from p2pdiloco.data.cells import as_text, column_name, structured
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import Message

Turn = tuple[Message, bool]
"""A message, and whether it is learnt if it is the assistant's."""

_CALL_ROLES = ("function_call", "tool_call")
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "model", "bot", "ai"), "assistant"),
    **dict.fromkeys(_CALL_ROLES, "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython"), "tool"),
    **dict.fromkeys(("tool_response", "function_response"), "tool"),
}
_TEXT_PARTS = ("text", "input_text", "output_text")


def is_message(value: JsonValue) -> bool:
    return isinstance(value, dict) and str(value.get("role", value.get("from"))).lower() in _ROLES


def turn(role: str, content: str, is_learnt: bool = True) -> Turn:
    return {"role": role, "content": content}, is_learnt


def read_turns(value: JsonValue, column: str) -> list[Turn]:
    items = structured(value, f"column {column}")
    if not isinstance(items, list):
        raise RowError(f"column {column} is not a list of messages")
    return [_read_turn(_object(item, "a message")) for item in items]


def read_tools(value: JsonValue) -> list[JsonValue] | None:
    """Returns the tools as {"type": "function", "function": {...}}, or None if there are none."""
    tools: list[JsonValue] = []
    for tool in _objects(value, "a tool"):
        function = _function(tool, "a tool")
        if "parameters" in function:
            function["parameters"] = structured(function["parameters"], "a tool's parameter list")
        tools.append({"type": "function", "function": function})
    return tools or None


def _read_turn(item: Message) -> Turn:
    fields: Message = {column_name(key): value for key, value in item.items() if value is not None}
    name = column_name(as_text(_take(fields, "role", "from", "speaker"), "a role"))
    if name not in _ROLES:
        got = json.dumps(name[:30]) if name else "none"
        raise RowError(f"a message's role must be system, user, assistant or tool, got {got}")
    content = _take(fields, "content", "value", "text", "parts")
    calls = _take(fields, "tool_calls", "function_call")
    weight = _take(fields, "weight", "train", "training")
    if weight not in (None, 0, 1):
        raise RowError("a message's weight must be 0 or 1")
    if name in _CALL_ROLES:
        content, calls = None, calls or content
    if tool_calls := [_tool_call(call) for call in _objects(calls, "a tool call")]:
        fields["tool_calls"] = tool_calls
    elif content is None:
        raise RowError("a message has no content")
    role = _ROLES[name]
    return {"role": role, "content": _content(content, role), **fields}, weight != 0


def _take(fields: Message, *keys: str) -> JsonValue:
    return next((fields.pop(key) for key in keys if key in fields), None)


def _content(value: JsonValue, role: str) -> str:
    if not isinstance(value, list | dict):
        return as_text(value, "a message")
    parts = value if isinstance(value, list) else [value]
    are_typed = parts and all(isinstance(p, dict) and p.get("type") in _TEXT_PARTS for p in parts)
    if role == "tool" and not are_typed:
        return json.dumps(value, ensure_ascii=False)
    return "".join(map(_part_text, parts))


def _part_text(part: JsonValue) -> str:
    if isinstance(part, dict) and part.get("type", "text") in _TEXT_PARTS:
        part = part.get("text")
    if not isinstance(part, str):
        raise RowError("a message has a part that is not text, such as an image")
    return part


def _tool_call(call: Message) -> JsonValue:
    function = _function(call, "a tool call")
    arguments = _take(function, "arguments", "parameters", "args") or {}
    return {
        **({"id": call["id"]} if call.get("id") is not None else {}),
        "type": "function",
        "function": {
            "name": function["name"],
            "arguments": _object(arguments, "the arguments field of a tool call"),
        },
    }


def _function(item: Message, what: str) -> Message:
    function = _object(item.get("function", item), what)
    if not isinstance(function.get("name"), str):
        raise RowError(f"{what} has no name")
    return {key: value for key, value in function.items() if value is not None and key != "type"}


def _objects(value: JsonValue, what: str) -> list[Message]:
    value = structured(value, what) or []
    return [_object(item, what) for item in (value if isinstance(value, list) else [value])]


def _object(value: JsonValue, what: str) -> Message:
    if isinstance(value, str) and value.lstrip().startswith("{"):
        value = structured(value, what)
    if not isinstance(value, dict):
        raise RowError(f"{what} is not a JSON object")
    return value
