"""Stores a default system message and a default for thinking in a chat template.

The defaults are a few lines of Jinja around the template's own text, so every program that applies
the template gets them. The lines use only Jinja features that published templates use, since
llama.cpp and others have their own renderers.
"""

import copy
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.records import Message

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
_SET_SWITCH = "{%- if NAME is not defined -%}{%- set NAME = VALUE -%}{%- endif -%}\n"
_SET_OPENING = "{%- set default_opening = VALUE -%}\n"
_CHOOSE_OPENING = """\
{%- set opens_by_default = add_generation_prompt and messages[-1]['role'] == 'user'
    and not (enable_thinking is defined and enable_thinking)
    and not (thinking is defined and thinking) -%}
{%- set add_generation_prompt = add_generation_prompt and not opens_by_default -%}
"""
_WRITE_OPENING = "{{ default_opening if opens_by_default else '' }}"


@dataclass(frozen=True, slots=True)
class Thinking:
    """Says how a prompt ends, which decides whether the model thinks."""

    switches: dict[str, bool] = field(default_factory=dict)
    """Variables of the template, such as `enable_thinking`."""
    opening: str | None = None
    """The text that replaces the template's generation prompt if no switch has the right effect. It
    is not used if the request switches thinking on."""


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
        if f"\n{_switch_line(name, value)}" in lines
    }
    thinking = Thinking(switches, _text_in(lines, _SET_OPENING))
    return PromptDefaults(_text_in(lines, _SET_SYSTEM), thinking)


def with_defaults(
    tokenizer: PreTrainedTokenizerBase, defaults: PromptDefaults
) -> PreTrainedTokenizerBase:
    """Returns a tokenizer whose templates have these defaults in place of any earlier ones.

    The result shares its vocabulary with `tokenizer`, whose own templates do not change.
    """
    if not tokenizer.chat_template or defaults_in(tokenizer) == defaults:
        return tokenizer
    templates = tokenizer.chat_template
    changed = copy.copy(tokenizer)
    if isinstance(templates, dict):
        changed.chat_template = {name: _wrapped(each, defaults) for name, each in templates.items()}
    else:
        changed.chat_template = _wrapped(templates, defaults)
    return changed


def for_examples(tokenizer: PreTrainedTokenizerBase) -> PreTrainedTokenizerBase:
    """Returns the tokenizer without its default for thinking, which new examples decide afresh."""
    return with_defaults(tokenizer, PromptDefaults(defaults_in(tokenizer).system))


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
    for name, value in defaults.thinking.switches.items():
        lines += _switch_line(name, value)
    if defaults.thinking.opening:
        lines += _filled(_SET_OPENING, defaults.thinking.opening) + _CHOOSE_OPENING
        body = own.removesuffix("\n")  # Jinja drops a line break only at the very end.
        own = body + _WRITE_OPENING + own[len(body) :]
    if not lines:
        return own
    return _BEGIN + lines + _END + own


def _split(template: str) -> tuple[str, str]:
    """Returns the lines of the defaults, and the template's own text."""
    lines, end, own = template.partition(_END)
    if not (end and lines.startswith(_BEGIN)):
        return "", template
    return lines, own.replace(_WRITE_OPENING, "")


def _switch_line(name: str, value: bool) -> str:
    return _filled(_SET_SWITCH.replace("NAME", name), value)


def _filled(line: str, value: str | bool) -> str:
    """Replaces VALUE in a line with the value as JSON, which Jinja always reads as a literal."""
    return line.replace("VALUE", json.dumps(value, ensure_ascii=False))


def _text_in(lines: str, line: str) -> str | None:
    """Returns the text that fills VALUE in `line`, or None if that line is not among `lines`."""
    pattern = "\n" + re.escape(line).replace("VALUE", '(".*")')
    found = re.search(pattern, lines)
    return str(json.loads(found[1])) if found else None
