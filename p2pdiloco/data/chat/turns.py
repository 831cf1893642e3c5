"""Converts messages to the form that chat templates take.

It reads the forms of OpenAI, Anthropic, Gemini, ShareGPT and LLaMA-Factory. A message's content is
text, or a list of parts.

A message or a part may have a *mark*, such as `weight: 0`, which says whether it is learnt. Text is
therefore collected as `Piece`s, which pair a string with that flag. *Remarks* are the sentences for
the report on what was changed or left out.
"""

import json
from dataclasses import dataclass, field, replace

from pydantic import JsonValue

from p2pdiloco.data.cells import as_text, column_name, structured, take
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


_TEXT_TYPES = ("text", "input_text", "output_text", "refusal")
_THOUGHT_TYPES = ("thinking", "reasoning", "reasoning_text", "summary_text", "thought")
_CALL_TYPES = ("tool_use", "tool_call", "function_call", "functioncall")
_RESULT_TYPES = ("tool_result", "function_response", "functionresponse")
PICTURE_TYPES = ("image", "image_url", "input_image")
_TEXT_KEYS = ("text", "value", "content", "thinking", "reasoning", "summary", "refusal")
_RESULT_AS_JSON = Change("a tool's result is written as JSON")
_RESULT_AS_PARTS = Change("a tool's result is read as the parts of a message")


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


@dataclass(slots=True)
class Content:
    """The parts of one message, by kind."""

    texts: list[Piece] = field(default_factory=list)
    thoughts: list[Piece] = field(default_factory=list)
    calls: list[JsonValue] = field(default_factory=list)
    results: list[Message] = field(default_factory=list)
    """Tools' responses, which some formats put into the user's message."""
    remarks: list[str] = field(default_factory=list)

    @property
    def text(self) -> str:
        return "".join(text for text, _ in self.texts)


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


def read_content(value: JsonValue, *, is_tool: bool = False) -> Content:
    """Sorts a message's parts by kind. A tool's result may be any data, and then becomes JSON."""
    if not isinstance(value, list | dict):
        return Content([(as_text(value, "a message"), True)])
    parts = value if isinstance(value, list) else [value]
    if is_tool and not (parts and all(map(_is_known_part, parts))):
        return Content([(json.dumps(value, ensure_ascii=False), True)], remarks=[_RESULT_AS_JSON])
    content = Content(remarks=[_RESULT_AS_PARTS] if is_tool else [])
    for part in parts:
        if isinstance(part, str):
            content.texts.append((part, True))
        elif isinstance(part, dict):
            fields: dict[str, JsonValue] = {
                column_name(key): item for key, item in part.items() if item is not None
            }
            _add_part(content, fields)
        else:
            raise RowError("a message has a part that is neither text nor an object")
    return content


def _continues(last: Turn, call: Turn) -> bool:
    """Returns whether `call` has no text, and is an assistant's message that can join `last`."""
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


def _is_known_part(value: JsonValue) -> bool:
    """Returns whether an item of a tool's result is a part of a message, and not plain data."""
    if not isinstance(value, dict):
        return False
    has_known_type = value.get("type") in (*_TEXT_TYPES, *_RESULT_TYPES, *PICTURE_TYPES)
    return has_known_type or any(column_name(key) in _RESULT_TYPES for key in value)


def _add_part(content: Content, part: Message) -> None:
    """Adds one part to `content` according to its type. Raises RowError for an unknown type."""
    kind = _take_type(part)
    if kind in _TEXT_TYPES or kind in _THOUGHT_TYPES:
        thought_flag = part.pop("thought", None)
        _add_text(content, part, is_thought=thought_flag is True or kind in _THOUGHT_TYPES)
    elif kind in _CALL_TYPES:
        content.calls.append(take(part, kind, "value") or part)
    elif kind in _RESULT_TYPES:
        inner = part.get(kind)
        _add_result(content, dict(inner) if isinstance(inner, dict) else part)
    elif kind == "redacted_thinking":
        content.remarks.append(Omission("reasoning that is redacted"))
    else:
        raise RowError(
            f"a message has a part of type {json.dumps(kind[:30])}, which is not text, reasoning "
            "or a tool's call or result"
        )


def _take_type(part: Message) -> str:
    """Removes a part's type and returns it. Gemini's parts have none, so their key decides."""
    if "type" in part:
        return column_name(str(part.pop("type")))
    for key in (*_CALL_TYPES, *_RESULT_TYPES, *_TEXT_TYPES, *_THOUGHT_TYPES):
        if key in part:
            return key
    if "value" in part:
        return "text"
    return next(iter(part), "none")


def _add_text(content: Content, part: Message, *, is_thought: bool) -> None:
    """Adds a part that holds text or reasoning. Its marks apply to everything inside it."""
    value = take(part, *_TEXT_KEYS)
    if value is None:
        raise RowError("a part of a message has no text")
    inner = read_content(value)
    marks = read_marks(part)
    if inner.calls or inner.results:
        raise RowError("a text part holds a tool's call or result")
    is_part_learnt = all(marks.values())
    thoughts = [(text, is_learnt and is_part_learnt) for text, is_learnt in inner.thoughts]
    texts = [(text, is_learnt and is_part_learnt) for text, is_learnt in inner.texts]
    content.thoughts += thoughts
    if is_thought:
        content.thoughts += texts
    else:
        content.texts += texts
    content.remarks += inner.remarks


def _add_result(content: Content, part: Message) -> None:
    """Adds a tool's result as a message of the role `tool`."""
    result = take(part, "content", "response", "output", "value")
    inner = read_content(result, is_tool=True)
    names = {"tool_call_id": take(part, "tool_use_id", "id"), "name": part.get("name")}
    known = {key: value for key, value in names.items() if value is not None}
    content.results += [{"role": "tool", "content": inner.text, **known}, *inner.results]
    # The formats that have such parts define how a result is read, so that is no change.
    content.remarks += [each for each in inner.remarks if not isinstance(each, Change)]
