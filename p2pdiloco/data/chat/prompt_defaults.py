"""Stores a default system message and a default for thinking in a chat template.

The defaults are a few lines of Jinja around the template's own text, so every program that applies
the template gets them. The lines use only Jinja features that published templates use, since
llama.cpp and others have their own renderers.

`with_defaults` writes them, and `defaults_in` reads them back. The result has this layout, in which
each part but the template's own text is optional:

    _BEGIN, the lines for the system message, the switches and the opening, _END
    _BEGIN_CHAT
    the template's own text, and _WRITE_OPENING
    _END_CHAT, the lines that add empty think blocks, _WRITE_CHAT
"""

import copy
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pdiloco.data.records import Message

if TYPE_CHECKING:  # The command line reads this module, and transformers is slow to import.
    from transformers import PreTrainedTokenizerBase

THINKING_SWITCHES = ("enable_thinking", "thinking")
"""The variables with which templates open or close a think block in the prompt."""

_BEGIN = "{#- p2pdiloco: the defaults with which this model was trained -#}\n"
_END = "{#- p2pdiloco: the end of the defaults #}\n"
"""The renderer drops this line break, and keeps any white space that begins the template."""

_SET_SYSTEM = "{%- set default_system_turn = {'role': 'system', 'content': VALUE} -%}\n"
_USE_SYSTEM = """\
{%- if messages[0]['role'] not in ['system', 'developer'] -%}
    {%- set messages = [default_system_turn] + messages -%}
{%- elif not messages[0]['content'] and messages | length > 1 -%}
    {%- set messages = messages[1:] -%}
{%- endif -%}
"""
_SWITCH_ON = "{%- if NAME is not defined -%}{%- set NAME = true -%}{%- endif -%}\n"
_SWITCH_OFF = "{%- set NAME = false -%}\n"
"""Off is not merely a default, because llama.cpp and Ollama pass `true` without being asked to."""
_SET_OPENING = "{%- set default_opening = VALUE -%}\n"
_CHOOSE_OPENING = """\
{%- set opens_by_default = add_generation_prompt and messages[-1]['role'] == 'user' -%}
{%- set add_generation_prompt = add_generation_prompt and not opens_by_default -%}
"""
_WRITE_OPENING = "{{ default_opening if opens_by_default else '' }}"

_BEGIN_CHAT = "{%- set rendered_chat %}\n"
_END_CHAT = "{{ '' }}{% endset -%}\n"
_SET_HEADER = "{%- set answer_header = VALUE -%}\n"
_SET_EMPTY_BLOCK = "{%- set empty_think_block = VALUE -%}\n"
_SET_TAG = "{%- set think_tag = VALUE -%}\n"
_WRITE_CHAT = """\
{#- p2pdiloco: an answer without a think block gets an empty one, as in training -#}
{{- rendered_chat | replace(answer_header, answer_header + empty_think_block)
    | replace(answer_header + empty_think_block + think_tag, answer_header + think_tag) -}}
"""
"""These lines capture the template's text and change it. They stand outside the lines of the
defaults."""


@dataclass(frozen=True, slots=True)
class Thinking:
    """Says how a prompt ends, which decides whether the model thinks."""

    switches: dict[str, bool] = field(default_factory=dict)
    """Variables of the template, such as `enable_thinking`. A request may override only `True`."""
    opening: str | None = None
    """The text that replaces the generation prompt, if no switch closes the block that it opens."""
    header: str | None = None
    """The text before an earlier answer, if a prompt has `empty_block` after that text."""
    empty_block: str | None = None
    """The empty think block that every `header` then gets, so that all answers open alike."""

    @property
    def is_off(self) -> bool:
        return bool(False in self.switches.values() or self.opening or self.empty_block)


@dataclass(frozen=True, slots=True)
class PromptDefaults:
    """What a prompt gets unless its request says otherwise."""

    system: str | None = None
    """The system message for a chat that has none. An empty system message turns it off."""
    thinking: Thinking = field(default_factory=Thinking)

    def with_system(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Adds the default system message as the template would, for a caller that extends it."""
        if not self.system or (messages and messages[0].get("role") in ("system", "developer")):
            return messages
        return [{"role": "system", "content": self.system}, *messages]


def defaults_in(tokenizer: PreTrainedTokenizerBase) -> PromptDefaults:
    """Returns the defaults that `with_defaults` has put into the tokenizer's template."""
    template = tokenizer.chat_template or ""
    if isinstance(template, dict):
        template = next(iter(template.values()))
    lines, _ = _split(template)
    switches = {
        name: value
        for name in THINKING_SWITCHES
        for value in (False, True)
        if f"{{%- set {name} = {json.dumps(value)} -%}}" in _without_texts(lines)
    }
    _, _, after_chat = template.partition(_END_CHAT)
    thinking = Thinking(
        switches,
        opening=_text_in(lines, _SET_OPENING),
        header=_text_in(after_chat, _SET_HEADER),
        empty_block=_text_in(after_chat, _SET_EMPTY_BLOCK),
    )
    return PromptDefaults(_text_in(lines, _SET_SYSTEM), thinking)


def with_defaults(
    tokenizer: PreTrainedTokenizerBase, defaults: PromptDefaults
) -> PreTrainedTokenizerBase:
    """Returns a tokenizer whose templates have these defaults in place of any earlier ones.

    The result shares its vocabulary with `tokenizer`, whose own templates do not change.
    """
    templates = tokenizer.chat_template
    if not templates:
        return tokenizer
    changed = copy.copy(tokenizer)
    if isinstance(templates, dict):
        changed.chat_template = {name: _wrapped(each, defaults) for name, each in templates.items()}
    else:
        changed.chat_template = _wrapped(templates, defaults)
    return tokenizer if changed.chat_template == templates else changed


def start_of_own_text(template: str) -> int:
    """Returns the index at which the lines of the defaults end, or 0 if the template has none."""
    lines, _ = _split(template)
    return len(lines) + len(_END) if lines else 0


def _wrapped(template: str, defaults: PromptDefaults) -> str:
    """Returns the template with lines for these defaults, which replace any earlier ones."""
    _, own = _split(template)
    lines = ""
    if defaults.system:
        lines += _filled(_SET_SYSTEM, defaults.system) + _USE_SYSTEM
    thinking = defaults.thinking
    for name, value in thinking.switches.items():
        lines += (_SWITCH_ON if value else _SWITCH_OFF).replace("NAME", name)
    body = own.removesuffix("\n")  # Jinja drops a line break only at the very end.
    last_break = own[len(body) :]
    if thinking.opening:
        lines += _filled(_SET_OPENING, thinking.opening) + _CHOOSE_OPENING
        body += _WRITE_OPENING
    if thinking.header and thinking.empty_block:
        body = _BEGIN_CHAT + body + _END_CHAT + _filling(thinking.header, thinking.empty_block)
    preamble = _BEGIN + lines + _END if lines else ""
    return preamble + body + last_break


def _filling(header: str, empty_block: str) -> str:
    """Returns the lines that write the captured chat, with `empty_block` after each `header`."""
    name, bracket, _ = empty_block.partition(">")
    return (
        _filled(_SET_HEADER, header)
        + _filled(_SET_EMPTY_BLOCK, empty_block)
        + _filled(_SET_TAG, name + bracket)
        + _WRITE_CHAT
    )


def _split(template: str) -> tuple[str, str]:
    """Returns the lines of the defaults, and the template's own text."""
    lines, end, own = template.partition(_END)
    if not (end and lines.startswith(_BEGIN)):
        lines = ""
        own = template
    captured, end_chat, filling = own.partition(_END_CHAT)
    if end_chat and _WRITE_CHAT in filling:
        own = captured.replace(_BEGIN_CHAT, "", 1) + filling.partition(_WRITE_CHAT)[2]
    return lines, own.replace(_WRITE_OPENING, "")


def _without_texts(lines: str) -> str:
    """Returns the lines without their string literals, which may hold anything."""
    return re.sub('".*"', "", lines)


def _filled(line: str, value: str) -> str:
    """Replaces VALUE in a line with the value as JSON, which Jinja always reads as a literal."""
    return line.replace("VALUE", json.dumps(value, ensure_ascii=False))


def _text_in(lines: str, line: str) -> str | None:
    """Returns the text that fills VALUE in `line`, or None if that line is not among `lines`."""
    pattern = "^" + re.escape(line).replace("VALUE", '(".*")')
    found = re.search(pattern, lines, re.MULTILINE)
    return str(json.loads(found[1])) if found else None
