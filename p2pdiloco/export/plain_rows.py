"""Makes a chat template for a model that had none, and learnt its conversations as plain rows.

The task `text` writes such a row with an empty line between its parts, and an end token after them.
"""

import json
from collections.abc import Iterable

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.thinking import is_nearly_all

_SEPARATOR = "\n\n"
_OPENINGS = (_SEPARATOR, "\n", "")
_ROWS_MAX = 200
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
{%- if add_generation_prompt -%}{{- OPENING -}}{%- endif -%}"""


def template_of_rows(tokenizer: PreTrainedTokenizerBase, opening: str) -> str:
    """Returns a template that writes a question and its answer as the training did."""
    return _start(tokenizer) + _TEMPLATE.replace("OPENING", json.dumps(opening))


def opening_of_rows(texts: Iterable[str], tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the part of the separator with which a prompt should end.

    This is the longest part that has the same tokens at the end of a prompt as in the rows of
    `texts`. The separator's tokens may depend on the answer, for example on whether it is a number.
    If the texts have no row, the answer is assumed to be a word.
    """
    whole = (row for text in texts for row in text.split(tokenizer.eos_token)[:-1])
    rows = [row for row in whole if _SEPARATOR in row] or [f"a{_SEPARATOR}b"]
    sample = rows[:: 1 + len(rows) // _ROWS_MAX]
    counts = {each: sum(_begins(row, each, tokenizer) for row in sample) for each in _OPENINGS}
    most = max(counts.values())
    return next(each for each in _OPENINGS if is_nearly_all(counts[each], most))


def _begins(row: str, opening: str, tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the row's tokens begin with the tokens of its question plus `opening`."""
    question, _, answer = row.rpartition(_SEPARATOR)
    question = question[-_CONTEXT_CHARACTERS:]
    learnt = _encode(question + _SEPARATOR + answer[:_CONTEXT_CHARACTERS], tokenizer)
    prompt = _encode(question + opening, tokenizer)
    return learnt[: len(prompt)] == prompt


def _start(tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the line of Jinja that writes the start token, or "" if rows have none.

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
