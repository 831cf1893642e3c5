"""Describes a chat template in the terms that a Go template can follow.

A prompt is written in steps: one for each question, answer, tool call and result, and one for its
end. A step's text reaches from the last value of the step before to its own last value. It thus
closes the previous message, opens its own, and holds whatever the template puts between the two.

A `Layout` has one `Pattern` for each kind of step. A pattern is a sequence of fixed texts, *slots*
for the request's values, and branches on *facts* about the chat. In ChatML, an answer's pattern is

    ("<|im_end|>\\n<|im_start|>assistant\\n", Slot(Value.CONTENT, Form.AS_IS))

`Layout.prompt_of` fills the patterns in Python, to predict what Ollama will write. It therefore
also imitates how Ollama changes tools and arguments.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from p2pdiloco.export.ollama.chats import Call, Chat, Tool, Turn

BLANKS = " \t\r\n"
"""The characters that our Go template trims."""


_PROPERTY_KEYS = ("anyOf", "type", "items", "description", "enum", "properties", "required")
"""The keys that Ollama keeps of a parameter's schema, in the order in which it writes them."""


class Part(Enum):
    """The kinds of steps."""

    QUESTION = auto()
    ANSWER = auto()
    FIRST_CALL = auto()
    """An answer that calls tools, up to the end of its first call."""
    FURTHER_CALL = auto()
    RESULT = auto()
    END = auto()


class Fact(Enum):
    """The conditions on which a step's text may depend."""

    IS_FIRST = auto()
    FOLLOWS_QUESTION = auto()
    FOLLOWS_ANSWER = auto()
    FOLLOWS_CALL = auto()
    FOLLOWS_RESULT = auto()
    HAS_SYSTEM_TEXT = auto()
    HAS_SYSTEM_TURN = auto()
    """The chat has a system message, which may be empty to turn off the default."""
    HAS_TOOLS = auto()
    HAS_THINKING = auto()
    HAS_TEXT_BESIDE_CALLS = auto()
    IS_CURRENT = auto()
    """The message is the last question, or comes after it."""
    IS_LAST = auto()
    IS_THINKING_OFF = auto()


class Value(Enum):
    """The parts of a request that a prompt shows."""

    SYSTEM = auto()
    TOOLS = auto()
    CONTENT = auto()
    THINKING = auto()
    CALL_ID = auto()
    CALL_NAME = auto()
    ARGUMENTS = auto()
    RESULT_ID = auto()
    RESULT_NAME = auto()


class Form(Enum):
    """The ways in which a text or a call's arguments are written."""

    AS_IS = auto()
    TRIMMED = auto()
    JSON = auto()
    XML = auto()
    """Each argument is an element `<parameter=KEY>`, whose value is a bare text or else JSON."""
    XML_WITH_CAPITALS = auto()
    """Like XML, but with Python's `True` and `False`."""


@dataclass(frozen=True, slots=True)
class Slot:
    """The place of a text, or of a call's arguments."""

    value: Value
    form: Form

    def text(self, given: Any) -> str:
        match self.form:
            case Form.AS_IS:
                return str(given)
            case Form.TRIMMED:
                return str(given).strip(BLANKS)
            case Form.JSON:
                return _json(given)
            case Form.XML | Form.XML_WITH_CAPITALS:
                return "".join(self._element(key, each) for key, each in given.items())

    def _element(self, key: str, given: Any) -> str:
        bare_types = (str, bool) if self.form is Form.XML_WITH_CAPITALS else str
        text = given if isinstance(given, bare_types) else _json(given)
        return f"<parameter={key}>\n{text}\n</parameter>\n"


@dataclass(frozen=True, slots=True)
class ToolsSlot:
    """The place of the tools' definitions, which are JSON."""

    indent: int | None
    is_function_alone: bool
    """Whether only the value of each tool's key `function` is written."""
    separator: str = ""
    value: Value = Value.TOOLS

    def text(self, given: Any) -> str:
        shown = (tool["function"] if self.is_function_alone else tool for tool in given)
        return self.separator.join(_json(each, self.indent) for each in shown)


@dataclass(frozen=True, slots=True)
class Branch:
    fact: Fact
    then: Pattern
    otherwise: Pattern


Pattern = tuple[str | Slot | ToolsSlot | Branch, ...]


@dataclass(frozen=True, slots=True)
class Step:
    part: Part
    facts: frozenset[Fact]
    values: Mapping[Value, Any]
    """The values of this step's message or call."""


@dataclass(frozen=True, slots=True)
class Layout:
    patterns: Mapping[Part, Pattern]
    """A template without tools has no patterns for calls and results."""
    is_required_first: bool = False
    """Whether a tool's schema has `required` before `properties`. The run's data decides that."""

    @property
    def has_tools(self) -> bool:
        return Part.FIRST_CALL in self.patterns

    def slots(self) -> list[Slot | ToolsSlot]:
        return [slot for pattern in self.patterns.values() for slot in _slots_in(pattern)]

    def prompt_of(self, chat: Chat) -> str:
        """Returns the prompt that Ollama writes for the chat with this layout's Go template."""
        shared = shared_values_of(chat, is_required_first=self.is_required_first)
        return "".join(
            _filled(self.patterns.get(step.part, ()), step.facts, {**shared, **step.values})
            for step in steps_of(chat)
        )


POSITION_AFTER = {
    Part.QUESTION: Fact.FOLLOWS_QUESTION,
    Part.ANSWER: Fact.FOLLOWS_ANSWER,
    Part.FIRST_CALL: Fact.FOLLOWS_CALL,
    Part.FURTHER_CALL: Fact.FOLLOWS_CALL,
    Part.RESULT: Fact.FOLLOWS_RESULT,
}


def shared_values_of(chat: Chat, *, is_required_first: bool = False) -> dict[Value, Any]:
    """Returns the values that belong to no message, and that any step may show."""
    tools = [_tool_in_ollama(tool, is_required_first=is_required_first) for tool in chat.tools]
    return {Value.SYSTEM: chat.system or "", Value.TOOLS: tools}


def steps_of(chat: Chat) -> Iterator[Step]:
    """Yields the steps in which the chat's prompt is written."""
    of_chat = _true_of(
        {
            Fact.HAS_SYSTEM_TEXT: chat.system,
            Fact.HAS_SYSTEM_TURN: chat.system is not None,
            Fact.HAS_TOOLS: chat.tools,
            Fact.IS_THINKING_OFF: chat.is_thinking_off,
        }
    )
    position = Fact.IS_FIRST
    for index, turn in enumerate(chat.turns):
        of_turn = _facts_of(turn, chat.turns[index + 1 :])
        for part, values in _parts_of(turn, chat):
            yield Step(part, of_chat | of_turn | {position}, values)
            position = POSITION_AFTER[part]
    yield Step(Part.END, of_chat | {position}, {})


def _facts_of(turn: Turn, later: Sequence[Turn]) -> frozenset[Fact]:
    return _true_of(
        {
            Fact.HAS_THINKING: turn.thinking,
            Fact.HAS_TEXT_BESIDE_CALLS: turn.content and turn.calls,
            Fact.IS_CURRENT: all(each.role != "user" for each in later),
            Fact.IS_LAST: not later,
        }
    )


def _true_of(conditions: Mapping[Fact, object]) -> frozenset[Fact]:
    return frozenset(fact for fact, holds in conditions.items() if holds)


def _parts_of(turn: Turn, chat: Chat) -> Iterator[tuple[Part, dict[Value, Any]]]:
    def of_call(call: Call) -> dict[Value, Any]:
        arguments = _arguments_in_ollama(call, chat.tools)
        return {Value.CALL_ID: call.id, Value.CALL_NAME: call.name, Value.ARGUMENTS: arguments}

    texts = {Value.CONTENT: turn.content, Value.THINKING: turn.thinking}
    if turn.role == "user":
        yield Part.QUESTION, texts
    elif turn.role == "tool":
        source = {Value.RESULT_ID: turn.call_id, Value.RESULT_NAME: turn.tool_name}
        yield Part.RESULT, texts | source
    elif not turn.calls:
        yield Part.ANSWER, texts
    else:
        yield Part.FIRST_CALL, texts | of_call(turn.calls[0])
        yield from ((Part.FURTHER_CALL, of_call(call)) for call in turn.calls[1:])


def _filled(pattern: Pattern, facts: frozenset[Fact], values: Mapping[Value, Any]) -> str:
    text = ""
    for item in pattern:
        match item:
            case str():
                text += item
            case Branch(fact, then, otherwise):
                text += _filled(then if fact in facts else otherwise, facts, values)
            case _:
                text += item.text(values[item.value])
    return text


def _slots_in(pattern: Pattern) -> Iterator[Slot | ToolsSlot]:
    for item in pattern:
        if isinstance(item, Branch):
            yield from _slots_in(item.then + item.otherwise)
        elif not isinstance(item, str):
            yield item


def _json(value: object, indent: int | None = None) -> str:
    """Writes JSON as the filter `tojson` does in chat templates."""
    return json.dumps(value, ensure_ascii=False, indent=indent)


def _tool_in_ollama(tool: Tool, *, is_required_first: bool = False) -> Tool:
    """Returns the tool as our Go template can write it.

    Ollama keeps only the keys of a schema that it knows, and forgets the order of parameters. The
    list `required` keeps its order, so we write those parameters first, and the others
    alphabetically. `go_template.py` does the same in Go.
    """
    function = tool["function"]
    given = function.get("parameters") or {}
    properties = given.get("properties") or {}
    parameters = {
        "type": given.get("type") or "object",
        "properties": {
            key: _property(properties[key]) for key in _parameter_order(properties, tool)
        },
    }
    for key in ("required", "$defs"):
        if given.get(key) is not None:
            parameters[key] = _as_go_writes(given[key])
    if is_required_first and "required" in parameters:
        parameters = {key: parameters[key] for key in ("type", "required")} | parameters
    described = {"description": function["description"]} if function.get("description") else {}
    kept = {"name": function["name"], **described, "parameters": parameters}
    return {"type": "function", "function": kept}


def _arguments_in_ollama(call: Call, tools: Sequence[Tool]) -> Mapping[str, Any]:
    """Returns the call's arguments as our Go template can write them."""
    tool = next((each for each in tools if each["function"]["name"] == call.name), None)
    return {
        key: _as_go_writes(call.arguments[key]) for key in _parameter_order(call.arguments, tool)
    }


def _parameter_order(values: Mapping[str, Any], tool: Tool | None) -> list[str]:
    parameters = tool["function"].get("parameters") or {} if tool else {}
    required = [key for key in parameters.get("required") or () if key in values]
    return [*required, *sorted(values.keys() - required)]


def _property(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    kept = {key: _as_go_writes(schema[key]) for key in _PROPERTY_KEYS if schema.get(key)}
    if isinstance(kept.get("anyOf"), list):
        kept["anyOf"] = [_property(each) for each in schema["anyOf"]]
    if isinstance(kept.get("properties"), dict):
        kept["properties"] = {key: _property(each) for key, each in schema["properties"].items()}
    return kept


def _as_go_writes(value: Any) -> Any:
    """Returns a JSON value as Go writes it, with sorted keys and with 1.0 as 1."""
    match value:
        case dict():
            return {key: _as_go_writes(value[key]) for key in sorted(value)}
        case list():
            return [_as_go_writes(each) for each in value]
        case float() if value.is_integer():
            return int(value)
    return value
