"""Writes a tokenizer and its chat template into a GGUF file, and checks llama.cpp's tokens.

Only BPE tokenizers are supported. Other kinds are left to llama.cpp's converter. The check uses the
run's examples.
"""

import json
import re
from collections.abc import Sequence
from typing import Any

from gguf import GGUFWriter, TokenType
from tokenizers import Tokenizer, normalizers
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import start_of_own_text
from p2pdiloco.errors import NotConvertibleError
from p2pdiloco.export.ollama.comparison import is_required_first, tools_in
from p2pdiloco.export.same_tokens import difference

_CONTRACTIONS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|"
_REST = r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
SPLITS = {
    ("words",): "gpt-2",
    ("digits", "words"): "smollm",
    (_CONTRACTIONS + r"\p{N}" + _REST,): "qwen2",
    (_CONTRACTIONS + r"\p{N}{1,3}" + _REST,): "llama-bpe",
}
"""The names of llama.cpp's built-in pre-tokenizers, by their steps. A file must name one of
them."""

_IDLE_MERGE = "<none> <none>"
"""A dummy merge, since llama.cpp needs one. It never applies, since its halves are no tokens."""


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
"""Lines of Jinja that put each tool's `properties` back before its `required`. Ollama passes them
in the opposite order, whatever the request had. That matters from Ollama 0.30 on, which often takes
the GGUF file's template instead of the Modelfile's."""


def add_vocabulary(
    writer: GGUFWriter,
    tokenizer: PreTrainedTokenizerBase,
    size: int,
    end_tokens: Sequence[int],
    adds_bos: bool,
    examples: Sequence[str] = (),
) -> None:
    """Adds the tokenizer to the file.

    `size` is the number of embeddings, and `examples` are rendered chats of the run.
    """
    backend = getattr(tokenizer, "backend_tokenizer", None)
    parts: dict[str, Any]
    parts = json.loads(backend.to_str()) if backend else {"model": {"type": "not a fast one"}}
    model = parts["model"]
    if model["type"] != "BPE":
        raise NotConvertibleError(f"its tokenizer is {model['type']}, not BPE")
    known = {index: token for token, index in tokenizer.get_vocab().items()}
    tokens = [known.get(index, f"[PAD{index}]") for index in range(size)]
    merges = [pair.split(" ") if isinstance(pair, str) else pair for pair in model["merges"]]
    kinds = [TokenType.NORMAL if index in known else TokenType.UNUSED for index in range(size)]
    for added in (each for each in parts["added_tokens"] if each["id"] < size):
        is_control = added["special"] or added["id"] in end_tokens
        kinds[added["id"]] = TokenType.CONTROL if is_control else TokenType.USER_DEFINED
    if model.get("byte_fallback"):
        _add_sentencepiece(writer, tokenizer, tokens, kinds, merges)
    else:
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre(_name_of_split(parts["pre_tokenizer"], bool(merges)))
        writer.add_token_merges([" ".join(pair) for pair in merges] or [_IDLE_MERGE])
    writer.add_token_list(tokens)
    writer.add_token_types(kinds)
    _add_special_tokens(writer, tokenizer, end_tokens, size)
    writer.add_add_bos_token(adds_bos)
    writer.add_add_eos_token(False)
    template = template_for_llama_cpp(tokenizer, examples)
    if isinstance(template, dict):
        writer.add_chat_template([{"name": n, "template": text} for n, text in template.items()])
    elif template:
        writer.add_chat_template(template)


def compare_with_llama_cpp(tokenizer: PreTrainedTokenizerBase, texts: Sequence[str]) -> list[str]:
    """Returns a warning if llama.cpp would tokenize one of the texts differently.

    llama.cpp normalizes nothing, and matches added tokens exactly as they are spelt, without the
    white space around them. A copy of our tokenizer with those settings stands in for it.
    """
    parts = json.loads(tokenizer.backend_tokenizer.to_str())
    model = parts["model"]
    is_sentencepiece = model.get("byte_fallback")
    for token in parts["added_tokens"]:
        token |= dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    parts["normalizer"] = None
    if is_sentencepiece:
        parts["pre_tokenizer"] = None
        model["ignore_merges"] = False
    else:
        split = _name_of_split(parts["pre_tokenizer"], bool(model["merges"]))
        model["ignore_merges"] = split == "llama-bpe"
    theirs = Tokenizer.from_str(json.dumps(parts))
    cause = ""
    if is_sentencepiece:
        prefix = [normalizers.Prepend("▁")] if _adds_space(tokenizer) else []
        theirs.normalizer = normalizers.Sequence([*prefix, normalizers.Replace(" ", "▁")])
        cause = "; it puts a space (▁) at the start and after each special token, or at neither"
    return [warning + cause for warning in difference(tokenizer, theirs, texts, "llama.cpp")]


def template_for_llama_cpp(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[str] = ()
) -> str | dict[str, str] | None:
    """Returns the tokenizer's template or templates, adapted to what llama.cpp and Ollama pass.

    The variables that they set unasked are undefined again, and a tool's keys get back the order
    that they have in `examples`, which are rendered chats.
    """
    reorders = tools_in(examples) and not is_required_first(examples)
    lines = _PROPERTIES_FIRST if reorders else ""
    templates = tokenizer.chat_template
    if isinstance(templates, dict):
        return {name: _adapted(each, lines) for name, each in templates.items()}
    return _adapted(templates, lines) if templates else None


def _adds_space(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether llama.cpp should put a space at the start and after each special token.

    It cannot do one without the other. In a chat, the space after special tokens matters more.
    """
    before = (tokenizer.eos_token or "") if tokenizer.chat_template else ""
    return "▁" in "".join(tokenizer.tokenize(f"{before}a")).removeprefix(before)


def _add_sentencepiece(
    writer: GGUFWriter,
    tokenizer: PreTrainedTokenizerBase,
    tokens: list[str],
    kinds: list[TokenType],
    merges: Sequence[Sequence[str]],
) -> None:
    """Adds a SentencePiece vocabulary.

    llama.cpp first merges the pair whose result has the highest score, so a token's score is the
    negated rank of its merge.
    """
    ranks = {"".join(pair): rank for rank, pair in reversed(list(enumerate(merges)))}
    writer.add_tokenizer_model("llama")
    writer.add_tokenizer_pre("default")
    writer.add_token_scores([-float(ranks.get(token, len(merges))) for token in tokens])
    writer.add_add_space_prefix(_adds_space(tokenizer))
    for index, token in enumerate(tokens):
        if re.fullmatch("<0x[0-9A-F]{2}>", token):
            kinds[index] = TokenType.BYTE
        elif index == tokenizer.unk_token_id:
            kinds[index] = TokenType.UNKNOWN
        elif kinds[index] == TokenType.USER_DEFINED:  # these are looked for in the raw text
            tokens[index] = token.replace("▁", " ")


def _name_of_split(splitter: dict[str, Any] | None, has_merges: bool) -> str:
    """Returns llama.cpp's name for a pre-tokenizer, or raises NotConvertibleError."""
    steps: list[dict[str, Any]] = []
    if splitter:
        steps = splitter.get("pretokenizers") or [splitter]
    found: list[str] = []
    is_byte_level = False
    for step in steps:
        if step["type"] == "ByteLevel" and not step["add_prefix_space"]:
            is_byte_level = True
            if step.get("use_regex", True):
                found.append("words")
        elif step["type"] == "Digits" and step["individual_digits"]:
            found.append("digits")
        else:
            found.append(step.get("pattern", {}).get("Regex", step["type"]))
    name = SPLITS.get(tuple(found)) if has_merges else "gpt-2"
    if name is None or not is_byte_level:
        raise NotConvertibleError("its tokenizer splits text in a way of its own")
    return name


def _add_special_tokens(
    writer: GGUFWriter, tokenizer: PreTrainedTokenizerBase, end_tokens: Sequence[int], size: int
) -> None:
    """Adds the ids of the special tokens.

    GGUF has three keys for end tokens. Ollama also reads a list of all end tokens.
    """
    ends = [*end_tokens, None, None, None]
    for add, token in (
        (writer.add_bos_token_id, tokenizer.bos_token_id),
        (writer.add_unk_token_id, tokenizer.unk_token_id),
        (writer.add_pad_token_id, tokenizer.pad_token_id),
        (writer.add_eos_token_id, ends[0]),
        (writer.add_eot_token_id, ends[1]),
        (writer.add_eom_token_id, ends[2]),
    ):
        if token is not None and token < size:
            add(token)
    writer.add_array("tokenizer.ggml.eos_token_ids", list(end_tokens))


def _adapted(template: str, further_lines: str) -> str:
    """Inserts lines that undefine `_UNASKED_VARIABLES`, and `further_lines`, into a template.

    Nothing defines `undefined_as_in_training`, so assigning it makes a variable undefined.
    """
    used = (name for name in _UNASKED_VARIABLES if name in template)
    lines = "".join(f"{{% set {name} = undefined_as_in_training %}}\n" for name in used)
    start = start_of_own_text(template)
    return template[:start] + lines + further_lines + template[start:]
