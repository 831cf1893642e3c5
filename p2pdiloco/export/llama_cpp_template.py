"""Adapts a chat template to what llama.cpp and Ollama pass to it without being asked to."""

from collections.abc import Sequence

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import start_of_own_text
from p2pdiloco.export.ollama.run_tools import is_required_first, tools_in

_UNASKED_VARIABLES = ("date_string", "datetime")
"""llama.cpp sets these to today's date. Training leaves them undefined, so that Llama 3.1's
template, for example, writes a fixed date."""

_PROPERTIES_FIRST = """\
{%- if tools -%}
    {%- set reordered = namespace(tools=[]) -%}
    {%- for tool in tools -%}
        {%- set schema = (tool.function.parameters if tool.function else none) or {} -%}
        {%- if schema.keys() | list | join(' ') == 'type required properties' -%}
            {%- set schema = {
                'type': schema.type, 'properties': schema.properties, 'required': schema.required
            } -%}
            {%- set name = tool.function.name -%}
            {%- set text = tool.function.description -%}
            {%- set tool = {'type': 'function', 'function':
                {'name': name, 'description': text, 'parameters': schema} if text
                else {'name': name, 'parameters': schema}
            } -%}
        {%- endif -%}
        {%- set reordered.tools = reordered.tools + [tool] -%}
    {%- endfor -%}
    {%- set tools = reordered.tools -%}
{%- endif %}
"""
"""Ollama puts a tool's `required` before its `properties`, whatever the request's order was. That
matters from Ollama 0.30 on, which often takes this template instead of the Modelfile's."""


def template_for_llama_cpp(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[str] = ()
) -> str | dict[str, str] | None:
    """Returns the tokenizer's template or templates, with those variables undefined again.

    A tool's keys get back the order that they have in `examples`, which are rendered chats.
    """
    reorders = tools_in(examples) and not is_required_first(examples)
    lines = _PROPERTIES_FIRST if reorders else ""
    templates = tokenizer.chat_template
    if isinstance(templates, dict):
        return {name: _adapted(each, lines) for name, each in templates.items()}
    return _adapted(templates, lines) if templates else None


def _adapted(template: str, further_lines: str) -> str:
    used = (name for name in _UNASKED_VARIABLES if name in template)
    lines = "".join(f"{{% set {name} = undefined_as_in_training %}}\n" for name in used)
    start = start_of_own_text(template)
    return template[:start] + lines + further_lines + template[start:]
