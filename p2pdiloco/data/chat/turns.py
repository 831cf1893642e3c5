"""Converts messages to the form that chat templates take.

It reads the forms of OpenAI, Anthropic, Gemini and ShareGPT.
"""

import json
from dataclasses import dataclass, replace

from pydantic import JsonValue

from p2pdiloco.data.cells import as_text, column_name, structured, take
from p2pdiloco.data.chat.parts import Content, read_content
from p2pdiloco.data.chat.reasoning import REASONING_KEYS
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.marks import read_marks
from p2pdiloco.data.records import Change, Message, Omission, Piece

_CALL_ROLES = ("function_call", "tool_call")
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "model", "bot", "ai"), "assistant"),
    **dict.fromkeys(_CALL_ROLES, "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython"), "tool"),
    **dict.fromkeys(("tool_response", "function_response"), "tool"),
}
_JOINED = Change("a remark and the tool calls after it are joined into one turn")
_NO_ANSWER = Omission("the marks that say to learn a message which is no answer")
_NO_THINKER = Omission("reasoning in a message which is no answer")
_ANALYSIS = (
    "a message is in the channel analysis; put its text under the key thinking of the answer that "
    "follows it"
)
_DECLARATIONS = ("functionDeclarations", "function_declarations")


@dataclass(frozen=True, slots=True)
class Turn:
    """A message, with what its row says about learning it and any remarks on it."""

    message: Message
    is_learnt: bool = True
    """Whether the message is learnt. This matters only for the assistant's messages."""
    pieces: tuple[Piece, ...] = ()
    """The pieces of its reasoning and text if only some of them are learnt, and otherwise empty."""
    remarks: tuple[str, ...] = ()
    is_in_prompt: bool = False
    """Whether the message is part of a row's prompt, and is therefore not learnt either."""

    @property
    def role(self) -> JsonValue:
        return self.message["role"]


def is_message(value: JsonValue) -> bool:
    if not isinstance(value, dict):
        return False
    role = value.get("role", value.get("from"))
    return str(role).lower() in _ROLES


def turn(role: str, content: str) -> Turn:
    return Turn({"role": role, "content": content})


def read_turns(value: JsonValue, column: str) -> list[Turn]:
    """Reads a list of messages, or a JSON string of one. `column` names it in errors."""
    items = structured(value, f"column {column}")
    if not isinstance(items, list):
        raise RowError(f"column {column} is not a list of messages")
    return [each for item in items for each in _read_message(_object(item, "a message"))]


def with_calls_joined(turns: list[Turn]) -> list[Turn]:
    """Adds each message that only calls tools to the assistant's message before it.

    As a turn of its own, it would teach the model to stop before the call.
    """
    joined = turns[:1]
    for each in turns[1:]:
        last = joined[-1]
        calls = each.message.get("tool_calls")
        earlier = last.message.get("tool_calls", [])
        if isinstance(calls, list) and isinstance(earlier, list) and _continues(last, each):
            message = last.message | {"tool_calls": earlier + calls}
            remarks = tuple(dict.fromkeys([*last.remarks, *each.remarks, _JOINED]))
            joined[-1] = replace(last, message=message, remarks=remarks)
        else:
            joined.append(each)
    return joined


def read_tools(value: JsonValue) -> list[JsonValue] | None:
    """Returns the tools as {"type": "function", "function": {...}}, or None if there are none."""
    tools: list[JsonValue] = []
    for group in _objects(value, "a tool"):
        # Gemini nests its functions in groups. In the other formats, each item is one tool.
        declared = _objects(take(dict(group), *_DECLARATIONS), "a tool")
        for tool in declared or [group]:
            function = _function(tool, "a tool")
            if "input_schema" in function:
                function["parameters"] = function.pop("input_schema")
            parameters = function.get("parameters")
            if parameters is not None:
                function["parameters"] = structured(parameters, "a tool's parameter list")
            tools.append({"type": "function", "function": function})
    return tools or None


def _continues(last: Turn, call: Turn) -> bool:
    has_text = any(call.message.get(key) for key in ("content", *REASONING_KEYS))
    is_alike = last.role == call.role == "assistant" and last.is_learnt == call.is_learnt
    return is_alike and not has_text


def _read_message(item: Message) -> list[Turn]:
    """Returns the message's turn, preceded by a turn for each tool result that it holds."""
    match item:
        case {"role": "system" | "user" | "assistant" as usual, "content": str(text)} if (
            len(item) == 2
        ):
            return [turn(usual, text)]  # Most messages are in the templates' form already.
    fields: Message = {column_name(key): value for key, value in item.items() if value is not None}
    written_role = take(fields, "role", "from", "speaker")
    name = column_name(as_text(written_role, "a role"))
    if name not in _ROLES:
        got = json.dumps(name[:30]) if name else "none"
        raise RowError(f"a message's role must be system, user, assistant or tool, got {got}")
    role = _ROLES[name]
    content = _take_content(fields, name)
    results = [Turn(result, remarks=tuple(content.remarks)) for result in content.results]
    if results and not (content.text or content.thoughts or content.calls):
        return results
    return [*results, _marked_turn(role, content, fields)]


def _marked_turn(role: str, content: Content, fields: Message) -> Turn:
    """Builds a turn from its content and its other fields, and applies the marks among those."""
    if fields.get("channel") == "analysis":
        raise RowError(_ANALYSIS)
    marks = read_marks(fields)
    remarks = content.remarks
    others = {k: v for k, v in fields.items() if k not in marks and k not in REASONING_KEYS}
    message: Message = {"role": role, "content": content.text, **others}
    if content.thoughts:
        key = next((name for name in REASONING_KEYS if name in fields), REASONING_KEYS[0])
        message[key] = "".join(text for text, _ in content.thoughts)
    if content.calls:
        message["tool_calls"] = list(map(_tool_call, content.calls))
    all_pieces = (*content.thoughts, *content.texts)
    pieces = [(text, is_learnt) for text, is_learnt in all_pieces if text.strip()]
    are_learnt = [is_learnt for _, is_learnt in pieces]
    is_content_learnt = any(are_learnt) or not pieces or bool(content.calls)
    # A call cannot be masked by itself, so its mark applies to its message.
    call_marks = [read_marks(_object(call, "a tool call")) for call in content.calls]
    is_learnt = is_content_learnt and all(all(each.values()) for each in (marks, *call_marks))
    if role != "assistant" and marks and is_learnt:
        remarks.append(_NO_ANSWER)
    if role != "assistant" and content.thoughts:
        remarks.append(_NO_THINKER)
    marked_pieces = () if all(are_learnt) else tuple(pieces)
    return Turn(message, is_learnt, marked_pieces, tuple(remarks))


def _take_content(fields: Message, name: str) -> Content:
    """Collects a message's text, reasoning and tool calls. `name` is its role as written.

    The keys of the text and the calls are removed from `fields`.
    """
    value = take(fields, "content", "value", "text", "parts")
    calls = take(fields, "tool_calls", "function_call")
    if name in _CALL_ROLES:
        calls = calls or value
        value = None
    content = read_content(value, is_tool=_ROLES[name] == "tool")
    content.calls += _objects(calls, "a tool call")
    if value is None and not content.calls:
        raise RowError("a message has no content")
    ranges = _objects(take(fields, "train_detail", "training_detail"), "train_detail")
    if ranges:
        content.texts = _in_ranges(content.text, ranges)
    for key in REASONING_KEYS:
        thought = fields.get(key)
        if thought and isinstance(thought, str | list | dict):
            inner = read_content(thought)
            pieces = inner.thoughts + inner.texts
            if pieces != content.thoughts:
                content.thoughts += pieces
            content.remarks += inner.remarks
    return content


def _in_ranges(text: str, ranges: list[Message]) -> list[Piece]:
    """Splits text into pieces by axolotl's ranges, whose end offsets are inclusive.

    Text outside the ranges is learnt only if none of the ranges is.
    """
    marked = []
    for each in ranges:
        match each:
            case {"begin_offset": int(begin), "end_offset": int(end)} if 0 <= begin <= end:
                marked.append((begin, end + 1, all(read_marks(each).values())))
            case _:
                raise RowError("train_detail needs a begin_offset and an end_offset that follows")
    is_rest_learnt = not any(is_learnt for _, _, is_learnt in marked)
    pieces: list[Piece] = []
    done = 0
    for begin, end, is_learnt in sorted(marked):
        if begin < done:
            raise RowError("the ranges in train_detail overlap")
        pieces += [(text[done:begin], is_rest_learnt), (text[begin:end], is_learnt)]
        done = end
    return [*pieces, (text[done:], is_rest_learnt)]


def _tool_call(value: JsonValue) -> JsonValue:
    """Returns a tool call in the form that templates take."""
    call = _object(value, "a tool call")
    function = _function(call, "a tool call")
    arguments = take(function, "arguments", "parameters", "args", "input") or {}
    return {
        **({"id": call["id"]} if call.get("id") is not None else {}),
        "type": "function",
        "function": {
            "name": function["name"],
            "arguments": _object(arguments, "the arguments field of a tool call"),
        },
    }


def _function(item: Message, what: str) -> Message:
    """Returns the function of a tool or a call, whether or not it is nested under `function`."""
    function = _object(item.get("function", item), what)
    if not isinstance(function.get("name"), str):
        raise RowError(f"{what} has no name")
    return {key: value for key, value in function.items() if value is not None and key != "type"}


def _objects(value: JsonValue, what: str) -> list[Message]:
    """Returns a list of objects from one object, a list of them, or a JSON string of either."""
    value = structured(value, what) or []
    items = value if isinstance(value, list) else [value]
    return [_object(item, what) for item in items]


def _object(value: JsonValue, what: str) -> Message:
    if isinstance(value, str) and value.lstrip().startswith("{"):
        value = structured(value, what)
    if not isinstance(value, dict):
        raise RowError(f"{what} is not a JSON object")
    return value
