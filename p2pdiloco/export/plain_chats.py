"""Builds a chat template for a model that had none, and has learnt conversations as plain text.

The task `text` writes such a *plain chat* with an empty line between its parts, and an end token:

    What is 2 + 2?\\n\\n4</s>

A prompt should have the tokens that the question had in training. If it ended with the whole empty
line, it might not, because a tokenizer can split that line differently when an answer follows. The
*suffix* of a prompt is therefore as much of the empty line as keeps its tokens.
"""

import json
from collections.abc import Sequence

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.row_defaults import is_nearly_all
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.samples import decoded, sample_of

_SEPARATOR = "\n\n"
_SUFFIXES = (_SEPARATOR, "\n", "")
_CHATS_MAX = 200
_CONTEXT_CHARACTERS = 32
"""The characters on each side of the empty line that are tokenized. Text that is further away does
not change the tokens of the empty line."""

_TEMPLATE = r"""{%- for message in messages -%}
    {%- if message['role'] == 'system' -%}
        {{- message['content'] + '\n\n' -}}
    {%- elif message['role'] == 'assistant' -%}
        {{- '\n\n' + (message['content'] | trim) + eos_token -}}
    {%- else -%}
        {{- message['content'] -}}
    {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}{{- SUFFIX -}}{%- endif -%}"""


def plain_chat_template(tokenizer: PreTrainedTokenizerBase, suffix: str) -> str:
    """Returns a template that writes plain chats, and ends a prompt with `suffix`."""
    return _start_token_line(tokenizer) + _TEMPLATE.replace("SUFFIX", json.dumps(suffix))


def prompt_suffix_of(examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the longest suffix that suits nearly all of the examples' plain chats.

    The best suffix may depend on the answer, for example on whether it is a number. Without chats,
    the answer is assumed to be a word. Returns None if the tokenizer is not one for plain chats.
    """
    if tokenizer.chat_template or not tokenizer.eos_token:
        return None
    texts = decoded([each.tokens for each in sample_of(examples)], tokenizer)
    documents = (each for text in texts for each in text.split(tokenizer.eos_token)[:-1])
    chats = [each for each in documents if _SEPARATOR in each] or [f"a{_SEPARATOR}b"]
    sample = chats[:: 1 + len(chats) // _CHATS_MAX]
    counts = {
        suffix: sum(_begins_with_prompt(chat, suffix, tokenizer) for chat in sample)
        for suffix in _SUFFIXES
    }
    most = max(counts.values())
    return next(suffix for suffix in _SUFFIXES if is_nearly_all(counts[suffix], most))


def _begins_with_prompt(chat: str, suffix: str, tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the chat's tokens begin with the tokens of its question plus `suffix`."""
    question, _, answer = chat.rpartition(_SEPARATOR)
    question = question[-_CONTEXT_CHARACTERS:]
    learnt = _encode(question + _SEPARATOR + answer[:_CONTEXT_CHARACTERS], tokenizer)
    prompt = _encode(question + suffix, tokenizer)
    return learnt[: len(prompt)] == prompt


def _start_token_line(tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the line of Jinja that writes the start token, or "" if texts have none.

    Some tokenizers put a space before a text, but not after a start token that is written out. The
    line then writes that space too.
    """
    learnt = tokenizer.encode("a")
    if learnt[:1] != [tokenizer.bos_token_id]:
        return ""
    without_space = _encode(f"{tokenizer.bos_token}a", tokenizer)
    with_space = _encode(f"{tokenizer.bos_token} a", tokenizer)
    needs_space = without_space[:2] != learnt[:2] and with_space[:2] == learnt[:2]
    return "{{- bos_token + ' ' -}}\n" if needs_space else "{{- bos_token -}}\n"


def _encode(text: str, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    return list(tokenizer.encode(text, add_special_tokens=False))
