"""Finds what Ollama must know to tell reasoning and tool calls from the text of a reply."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from transformers import PreTrainedTokenizerBase

from p2pdiloco.export.ollama.chats import Call, Chat, Turn, finished_text_of, prompt_of
from p2pdiloco.export.ollama.layout import Form, Layout
from p2pdiloco.prefixes import shared_length

_QUESTION = Turn("user", "qu73059")
_THOUGHT = "th73059"
_ANSWER = "an73059"
_CALL = Call("id7305900", "fn73059", {"key": "value"})

_USUAL_TAGS = ("<think>", "</think>")
"""The tags around reasoning that is part of an answer's text."""
_TAG = r'[<\[][^\s{}"]+'
"""A tag that can stand in a Modelfile's template without quotes."""


@dataclass(frozen=True, slots=True)
class ReplyFormat:
    think_tags: tuple[str, str] | None = None
    """The tags around reasoning, or None if the model is not asked to reason."""
    call_tag: str = ""
    """The text with which a tool call begins. Without one, Ollama looks for bare JSON."""
    parser: str | None = None
    """The name of a parser that is built into Ollama. Its general one reads only JSON."""


def reply_format_of(
    tokenizer: PreTrainedTokenizerBase, layout: Layout, examples: Sequence[str]
) -> ReplyFormat:
    """Returns the format of the replies of a model that has learnt these rendered examples."""
    prompt = prompt_of(Chat([_QUESTION]), tokenizer) or ""
    prompt_end = prompt.partition(_QUESTION.content)[2]
    tags = _printed_tags(tokenizer)
    if tags is None and any(_USUAL_TAGS[0] in text for text in (prompt_end, *examples)):
        tags = _USUAL_TAGS
    if tags and tags[1] in prompt_end:
        tags = None
    if not layout.has_tools:
        return ReplyFormat(tags)
    forms = {getattr(slot, "form", None) for slot in layout.slots()}
    if forms & {Form.XML, Form.XML_WITH_CAPITALS}:
        # Both parsers read these calls. The first takes the start of each reply for reasoning.
        opens_thinking = tags and prompt_end.rstrip().endswith(tags[0])
        return ReplyFormat(tags, parser="qwen3.5" if opens_thinking else "qwen3-coder")
    return ReplyFormat(tags, _call_tag(tokenizer))


def _printed_tags(tokenizer: PreTrainedTokenizerBase) -> tuple[str, str] | None:
    """Returns the tags that the template itself puts around an answer's reasoning, if any."""
    text = _answered(Turn("assistant", _ANSWER, _THOUGHT), tokenizer)
    found = re.search(rf".*({_TAG})\s*{_THOUGHT}\s*({_TAG})\s*{_ANSWER}", text, re.DOTALL)
    return (found[1], found[2]) if found else None


def _call_tag(tokenizer: PreTrainedTokenizerBase) -> str:
    """Returns the text between the place where an answer would begin and a call's name or JSON."""
    with_text = _answered(Turn("assistant", _ANSWER), tokenizer)
    with_call = _answered(Turn("assistant", calls=(_CALL,)), tokenizer)
    call = with_call[shared_length(with_text, with_call) :]
    return re.split(f'[{{"]|{_CALL.name}', call)[0].strip()


def _answered(answer: Turn, tokenizer: PreTrainedTokenizerBase) -> str:
    return finished_text_of(Chat([_QUESTION, answer]), tokenizer) or ""
