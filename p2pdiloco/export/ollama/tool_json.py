"""Says what is left of a tool's definition and a call's arguments in Ollama's templates.

Ollama keeps only the keys of a schema that it knows, and forgets the order of parameters. The list
`required` keeps its order, so we write those parameters first, and the others alphabetically.
`go_template.py` does the same in Go.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from p2pdiloco.export.ollama.chats import Call, Tool

_PROPERTY_KEYS = ("anyOf", "type", "items", "description", "enum", "properties", "required")
"""The keys that Ollama keeps of a parameter's schema, in the order in which it writes them."""


def tool_in_ollama(tool: Tool, *, is_required_first: bool = False) -> Tool:
    """Returns the tool as our Go template can write it."""
    function = tool["function"]
    given = function.get("parameters") or {}
    properties = given.get("properties") or {}
    parameters = {
        "type": given.get("type") or "object",
        "properties": {key: _property(properties[key]) for key in _order(properties, tool)},
    }
    for key in ("required", "$defs"):
        if given.get(key) is not None:
            parameters[key] = _sorted(given[key])
    if is_required_first and "required" in parameters:
        parameters = {key: parameters[key] for key in ("type", "required")} | parameters
    described = {"description": function["description"]} if function.get("description") else {}
    kept = {"name": function["name"], **described, "parameters": parameters}
    return {"type": "function", "function": kept}


def arguments_in_ollama(call: Call, tools: Sequence[Tool]) -> Mapping[str, Any]:
    """Returns the call's arguments as our Go template can write them."""
    tool = next((each for each in tools if each["function"]["name"] == call.name), None)
    return {key: _sorted(call.arguments[key]) for key in _order(call.arguments, tool)}


def _order(values: Mapping[str, Any], tool: Tool | None) -> list[str]:
    parameters = tool["function"].get("parameters") or {} if tool else {}
    required = [key for key in parameters.get("required") or () if key in values]
    return [*required, *sorted(values.keys() - required)]


def _property(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    kept = {key: _sorted(schema[key]) for key in _PROPERTY_KEYS if schema.get(key)}
    if isinstance(kept.get("anyOf"), list):
        kept["anyOf"] = [_property(each) for each in schema["anyOf"]]
    if isinstance(kept.get("properties"), dict):
        kept["properties"] = {key: _property(each) for key, each in schema["properties"].items()}
    return kept


def _sorted(value: Any) -> Any:
    """Returns a JSON value as Go writes it, with sorted keys and with 1.0 as 1."""
    match value:
        case dict():
            return {key: _sorted(value[key]) for key in sorted(value)}
        case list():
            return [_sorted(each) for each in value]
        case float() if value.is_integer():
            return int(value)
    return value
