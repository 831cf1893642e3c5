"""Gives a tokenizer the chat template of its processor, in a form that serves the whole run."""

import copy

from transformers import PreTrainedTokenizerBase, ProcessorMixin

from p2pdiloco.data.chat.prompt_defaults import start_of_own_text
from p2pdiloco.data.chat.rendering import try_template
from p2pdiloco.data.image_chat.chat import with_parts
from p2pdiloco.data.image_chat.settings import loading_processor
from p2pdiloco.data.records import Message

_TEXT_AS_PARTS = """\
{#- p2pdiloco: the content of a message may also be plain text -#}
{%- set converted = namespace(messages=[]) -%}
{%- for message in messages -%}
    {%- if message['content'] is string -%}
        {%- set message = dict(message, content=[{'type': 'text', 'text': message['content']}]) -%}
    {%- endif -%}
    {%- set converted.messages = converted.messages + [message] -%}
{%- endfor -%}
{%- set messages = converted.messages %}
"""
_FIRST_TOKEN = "{{- bos_token }}"

_EXCHANGE: list[Message] = [
    {"role": "user", "content": "Question"},
    {"role": "assistant", "content": "Answer"},
]
_SYSTEM: Message = {"role": "system", "content": "Instruction"}


def with_picture_template(
    tokenizer: PreTrainedTokenizerBase, *, keeps_own: bool = False
) -> PreTrainedTokenizerBase:
    """Returns the tokenizer with its processor's template, or with its own if `keeps_own`.

    The template then renders a chat as the processor would tokenize it. It also accepts plain text
    as a message's content, although many such templates take only lists of parts.
    """
    tokenizer = copy.copy(tokenizer)
    template = None if keeps_own else _template_of_processor(tokenizer.name_or_path)
    template = template or tokenizer.chat_template
    tokenizer.chat_template = template.get("default") if isinstance(template, dict) else template
    if tokenizer.chat_template:
        additions = _TEXT_AS_PARTS if _misreads_plain_text(tokenizer) else ""
        if _lacks_first_token(tokenizer):
            additions += _FIRST_TOKEN
        text = tokenizer.chat_template
        start = start_of_own_text(text)
        tokenizer.chat_template = text[:start] + additions + text[start:]
    return tokenizer


def _template_of_processor(source: str) -> str | dict[str, str] | None:
    with loading_processor(source):
        table, _ = ProcessorMixin.get_processor_dict(source)
    template: str | dict[str, str] | None = table.get("chat_template")
    return template


def _misreads_plain_text(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the template renders string content differently from a list of parts."""
    for messages in (_EXCHANGE, [_SYSTEM, *_EXCHANGE]):
        of_parts = try_template(tokenizer, with_parts(messages))
        if of_parts is not None and of_parts != try_template(tokenizer, messages):
            return True
    return False


def _lacks_first_token(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the template omits a BOS token that the processor would add."""
    adds_bos = tokenizer.encode("a")[0] == tokenizer.bos_token_id
    text = try_template(tokenizer, with_parts(_EXCHANGE))
    return adds_bos and text is not None and not text.startswith(tokenizer.bos_token)
