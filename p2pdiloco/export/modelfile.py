"""Writes Ollama's Modelfile: the chat template, stop tokens and sampling settings.

Ollama uses Go templates, not Jinja. The package `ollama/` translates ours.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from transformers import GenerationConfig, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import defaults_in, with_defaults
from p2pdiloco.data.chat.rendering import end_of_turn_ids, try_template
from p2pdiloco.data.chat.row_defaults import GEMMA_EMPTY_BLOCK
from p2pdiloco.export.expected_prompts import PROMPTS_FILE, ExpectedPrompts, digest_of
from p2pdiloco.export.ollama.chats import Chat, Turn, prompt_of
from p2pdiloco.export.ollama.comparison import differences_of, expected_prompts, is_required_first
from p2pdiloco.export.ollama.go_template import go_template_of
from p2pdiloco.export.ollama.probing import layout_of, reply_format_of

FOUR_BITS = "q4_k_m"
"""The quantization type of Ollama's own models, as llama-quantize names it."""

# These placeholders stand for messages in test prompts. No template contains them by itself.
_USER = "Uxq{}"
_ANSWER = "Axq{}"


_GEMMA_OPENING = "<|turn>model\n"
_GEMMA_THINK_TOKEN = "<|think|>"


def write_modelfile(
    weights: Path,
    tokenizer: PreTrainedTokenizerBase,
    settings: GenerationConfig,
    system: str | None = None,
    context_tokens: int | None = None,
    examples: Sequence[str] = (),
) -> list[str]:
    """Writes the Modelfile and its expected prompts beside the GGUF file, and returns warnings.

    A second Modelfile serves the copy that llama-quantize can make of that file. A temperature of 0
    in `settings` means greedy decoding. Without `context_tokens`, Ollama chooses the context.
    `examples` are rendered chats of the run, which show its tools and whether it reasons.
    """
    # A Modelfile has no escape sequences, and its parser drops unprintable characters. A Go
    # template has escapes, so a system message that needs them goes into the template.
    is_plain = system and '"""' not in system and re.sub("[\n\t]", "", system).isprintable()
    with_system = tokenizer
    if system:
        with_system = with_defaults(tokenizer, replace(defaults_in(tokenizer), system=system))
    lines, warnings = _template_lines(tokenizer if is_plain else with_system, examples)
    if is_plain:
        lines.append(f'SYSTEM """{system}"""')
    stops = tokenizer.batch_decode([[token] for token in end_tokens_of(tokenizer, settings)])
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if stop.strip() and '"' not in stop]
    for key in ("temperature", "top_k", "top_p", "min_p"):
        value = getattr(settings, key)
        if value is not None:
            lines.append(f"PARAMETER {key} {value}")
    # This is always written, because Ollama's own default is 1.1.
    lines.append(f"PARAMETER repeat_penalty {settings.repetition_penalty or 1.0}")
    if context_tokens:
        lines.append(f"PARAMETER num_ctx {context_tokens}")
    for file, modelfile in ((weights, weights.with_name("Modelfile")), in_four_bits(weights)):
        text = "\n".join([f"FROM ./{file.name}", *lines, ""])
        modelfile.write_text(text, encoding="utf-8")
    # The two Modelfiles differ only in their first line, which the digest leaves out.
    expected = ExpectedPrompts(
        modelfile_digest=digest_of(text),
        bos=tokenizer.bos_token or "",
        chats=tuple(expected_prompts(with_system, examples)) if with_system.chat_template else (),
    )
    weights.with_name(PROMPTS_FILE).write_text(expected.model_dump_json(), encoding="utf-8")
    return warnings


def in_four_bits(weights: Path) -> tuple[Path, Path]:
    """Returns where llama-quantize is to write a GGUF file's 4-bit copy, and its Modelfile."""
    name = weights.stem.rpartition("-")[0]
    return weights.with_stem(f"{name}-{FOUR_BITS}"), weights.with_name(f"Modelfile.{FOUR_BITS}")


def end_tokens_of(tokenizer: PreTrainedTokenizerBase, settings: GenerationConfig) -> list[int]:
    """Returns the tokens that end an answer, with the likeliest ones first."""
    own = settings.eos_token_id
    ends = [tokenizer.eos_token_id, *end_of_turn_ids(tokenizer)]
    if isinstance(own, int):
        ends.append(own)
    elif own:
        ends.extend(own)
    return [token for token in dict.fromkeys(ends) if token is not None and token < len(tokenizer)]


def adds_bos(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether llama.cpp and Ollama should begin each prompt with the BOS token.

    For a chat model, they should only if its template writes that token. Ollama's renderer for
    Gemma 4 writes it too, and Ollama would then add a second one.
    """
    if tokenizer.bos_token_id is None or tokenizer.encode("a")[0] != tokenizer.bos_token_id:
        return False
    if not tokenizer.chat_template:
        return True
    if _built_in_lines(tokenizer):
        return False
    chat = rendered(tokenizer, None, 1)
    return chat is None or chat.startswith(tokenizer.bos_token)


def rendered(tokenizer: PreTrainedTokenizerBase, system: str | None, count: int) -> str | None:
    """Renders a test prompt of `count` questions; None if the template refuses it."""
    messages = [{"role": "system", "content": system}] if system else []
    for index, turn in enumerate(_turns(count)):
        messages.append({"role": "assistant" if index % 2 else "user", "content": turn})
    return try_template(tokenizer, messages, prompt=True)


def _template_lines(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Returns the Modelfile's lines for prompts and replies, and warnings about what they lack."""
    if not tokenizer.chat_template:
        return ['TEMPLATE """{{ .Prompt }}"""'], []
    built_in = _built_in_lines(tokenizer)
    if built_in:
        return built_in, []
    bos = tokenizer.bos_token if adds_bos(tokenizer) else ""
    layout = layout_of(tokenizer, bos)
    if layout is None:
        return [], [
            (
                "the chat template cannot be put into a Modelfile, so an older Ollama would guess "
                "one; add a TEMPLATE to it. llama.cpp uses the template itself"
            )
        ]
    layout = replace(layout, is_required_first=is_required_first(examples))
    replies = reply_format_of(tokenizer, layout, examples)
    lines = [f'TEMPLATE """{go_template_of(layout, replies)}"""']
    if replies.parser:
        lines.append(f"PARSER {replies.parser}")
    return lines, differences_of(layout, tokenizer, examples, bos)


def _turns(num_questions: int) -> list[str]:
    """Returns placeholder questions and answers in alternation, ending with a question."""
    pairs = ((_USER.format(index), _ANSWER.format(index)) for index in range(num_questions))
    return [turn for pair in pairs for turn in pair][:-1]


def _built_in_lines(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns the Modelfile's lines for a template of Gemma 4, and none for any other.

    Ollama gives every model of that architecture a built-in renderer, which overrides any template.
    Left to itself, it guesses the renderer from the model's name or size, and turns thinking on.
    """
    chat = Chat([Turn("user", "Why?")])
    without_thinking = prompt_of(replace(chat, is_thinking_off=True), tokenizer) or ""
    if not without_thinking.removesuffix(GEMMA_EMPTY_BLOCK).endswith(_GEMMA_OPENING):
        return []
    renderer = "gemma4-large" if without_thinking.endswith(GEMMA_EMPTY_BLOCK) else "gemma4-small"
    thinks = _GEMMA_THINK_TOKEN in (prompt_of(chat, tokenizer) or "")
    return [f"RENDERER {renderer}", f"PARSER {'gemma4' if thinks else 'gemma4-no-thinking'}"]
