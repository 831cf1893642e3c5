"""Reads the content of a message: text, or a list of parts.

The parts are those of OpenAI, Anthropic, Gemini and LLaMA-Factory.
"""

import json
from dataclasses import dataclass, field

from pydantic import JsonValue

from p2pdiloco.data.cells import as_text, column_name, take
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.marks import read_marks
from p2pdiloco.data.records import Change, Message, Omission, Piece

_TEXTS = ("text", "input_text", "output_text", "refusal")
_THOUGHTS = ("thinking", "reasoning", "reasoning_text", "summary_text", "thought")
_CALLS = ("tool_use", "tool_call", "function_call", "functioncall")
_RESULTS = ("tool_result", "function_response", "functionresponse")
PICTURE_TYPES = ("image", "image_url", "input_image")
_TEXT_KEYS = ("text", "value", "content", "thinking", "reasoning", "summary", "refusal")
_RESULT_AS_JSON = Change("a tool's result is written as JSON")
_RESULT_AS_PARTS = Change("a tool's result is read as the parts of a message")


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


def _is_known_part(value: JsonValue) -> bool:
    """Returns whether an item of a tool's result is a part of a message, and not plain data."""
    if not isinstance(value, dict):
        return False
    has_known_type = value.get("type") in (*_TEXTS, *_RESULTS, *PICTURE_TYPES)
    return has_known_type or any(column_name(key) in _RESULTS for key in value)


def _add_part(content: Content, part: Message) -> None:
    """Adds one part to `content` according to its type. Raises RowError for an unknown type."""
    kind = _take_type(part)
    if kind in _TEXTS or kind in _THOUGHTS:
        thought_flag = part.pop("thought", None)
        _add_text(content, part, is_thought=thought_flag is True or kind in _THOUGHTS)
    elif kind in _CALLS:
        content.calls.append(take(part, kind, "value") or part)
    elif kind in _RESULTS:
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
    for key in (*_CALLS, *_RESULTS, *_TEXTS, *_THOUGHTS):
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
