"""Writes Ollama's Modelfile: the chat template, stop tokens and sampling settings.

Ollama uses Go templates, not Jinja. We build one from the text that the Jinja template puts around
the turns of a short conversation, and check it on a longer conversation.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from jinja2 import TemplateError
from transformers import GenerationConfig, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, with_defaults
from p2pdiloco.data.chat.rendering import end_of_turn_ids

FOUR_BITS = "q4_k_m"
"""The quantization type of Ollama's own models, as llama-quantize names it."""

# These placeholders stand for messages in test prompts. No template contains them by itself.
_SYSTEM = "Sxq0"
_USER = "Uxq{}"
_ANSWER = "Axq{}"


@dataclass(frozen=True, slots=True)
class Frame:
    """The text that a chat template puts around the messages of a conversation."""

    start: str
    """The text before the first question, if there is no system message."""
    before_system: str
    after_system: str
    before_answer: str
    after_answer: str
    """The text from the end of an answer to the next question."""
    end: str
    """The text after the last question."""

    def render(self, system: str | None, turns: Sequence[str]) -> str:
        """Returns the prompt for alternating questions and answers, which end with a question."""
        text = self.before_system + system + self.after_system if system else self.start
        for question, answer in zip(turns[:-1:2], turns[1::2], strict=True):
            text += question + self.before_answer + answer + self.after_answer
        return text + turns[-1] + self.end

    def in_go(self) -> str:
        """Returns a Go template for Ollama that writes the same prompts as `render`."""
        return "\n".join(
            (
                "{{- if .System }}" + _literal(self.before_system) + "{{ .System }}",
                _literal(self.after_system) + "{{ else }}" + _literal(self.start) + "{{ end }}",
                "{{- range $i, $_ := .Messages }}",
                "{{- $last := eq (len (slice $.Messages $i)) 1 }}",
                '{{- if eq .Role "user" }}{{ .Content }}',
                "{{- if $last }}" + _literal(self.end),
                "{{- else }}" + _literal(self.before_answer) + "{{ end }}",
                '{{- else if eq .Role "assistant" }}{{ .Content }}',
                "{{- if not $last }}" + _literal(self.after_answer) + "{{ end }}",
                "{{- end }}{{ end }}",
            )
        )


def write_modelfile(
    weights: Path,
    tokenizer: PreTrainedTokenizerBase,
    settings: GenerationConfig,
    system: str | None = None,
    context_tokens: int | None = None,
) -> list[str]:
    """Writes the Modelfile beside the GGUF file, and returns warnings.

    A second Modelfile serves the copy that llama-quantize can make of that file. A temperature of 0
    in `settings` means greedy decoding. Without `context_tokens`, Ollama chooses the context.
    """
    # A Modelfile has no escape sequences, and its parser drops unprintable characters. A Go
    # template has escapes, so a system message that needs them goes into the template.
    is_plain = system and '"""' not in system and re.sub("[\n\t]", "", system).isprintable()
    template, warnings = _template(tokenizer, None if is_plain else system)
    lines = [f'TEMPLATE """{template}"""'] if template else []
    if is_plain:
        lines.append(f'SYSTEM """{system}"""')
    stops = tokenizer.batch_decode([[token] for token in end_tokens_of(tokenizer, settings)])
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if stop.strip() and '"' not in stop]
    for key in ("temperature", "top_k", "top_p", "min_p"):
        value = getattr(settings, key)
        if value is not None:
            lines.append(f"PARAMETER {key} {value}")
    lines.append(f"PARAMETER repeat_penalty {settings.repetition_penalty or 1.0}")  # Ollama: 1.1
    if context_tokens:
        lines.append(f"PARAMETER num_ctx {context_tokens}")
    for file, modelfile in ((weights, weights.with_name("Modelfile")), in_four_bits(weights)):
        modelfile.write_text("\n".join([f"FROM ./{file.name}", *lines, ""]), encoding="utf-8")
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

    For a chat model, they should only if its template writes that token.
    """
    if tokenizer.bos_token_id is None or tokenizer.encode("a")[0] != tokenizer.bos_token_id:
        return False
    chat = rendered(tokenizer, None, 1) if tokenizer.chat_template else None
    return chat is None or chat.startswith(tokenizer.bos_token)


def frame_of(tokenizer: PreTrainedTokenizerBase) -> Frame | None:
    """Returns the text around the turns, or None if the template does not show each turn once.

    If the template takes no system message, the frame puts it before the first question.
    """
    plain = _prompt(tokenizer, None, 2)
    found = re.fullmatch("(.*)".join(["", *_turns(2), ""]), plain or "", re.DOTALL)
    if found is None:
        return None
    start, before_answer, after_answer, end = found.groups()
    before_system, after_system = around_system(tokenizer) or (start, "\n\n")
    if adds_bos(tokenizer):
        before_system = before_system.removeprefix(tokenizer.bos_token)
    return Frame(start, before_system, after_system, before_answer, after_answer, end)


def around_system(tokenizer: PreTrainedTokenizerBase) -> tuple[str, str] | None:
    """Returns the text before a system message, and the text between it and the first question."""
    chat = rendered(tokenizer, _SYSTEM, 1) or ""
    found = re.match(f"(.*){_SYSTEM}(.*){_turns(1)[0]}", chat, re.DOTALL)
    return (found[1], found[2]) if found else None


def rendered(tokenizer: PreTrainedTokenizerBase, system: str | None, count: int) -> str | None:
    """Renders a test prompt of `count` questions; None if the template refuses it."""
    messages = [{"role": "system", "content": system}] if system else []
    for index, turn in enumerate(_turns(count)):
        messages.append({"role": "assistant" if index % 2 else "user", "content": turn})
    try:
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    except (TemplateError, ValueError):
        return None
    return str(text)


def _template(
    tokenizer: PreTrainedTokenizerBase, default_system: str | None
) -> tuple[str | None, list[str]]:
    """Returns the Go template, or None if none can be made, and warnings about what it lacks."""
    if not tokenizer.chat_template:
        return "{{ .Prompt }}", []
    frame = frame_of(tokenizer)
    if frame is None:
        return None, [
            (
                "the chat template cannot be put into a Modelfile, so an older Ollama would guess "
                "one; add a TEMPLATE to it. llama.cpp uses the template itself"
            )
        ]
    differs = any(
        _prompt(tokenizer, system, count) not in (None, frame.render(system, _turns(count)))
        for system in (None, _SYSTEM)
        for count in (1, 3)
    )
    if default_system:
        frame = replace(frame, start=frame.before_system + default_system + frame.after_system)
    lacks = ["how it arranges longer chats or a system message"] if differs else []
    own_template = with_defaults(tokenizer, PromptDefaults()).chat_template
    if "tool" in str(own_template):
        lacks.append("tool calls")
    if not lacks:
        return frame.in_go(), []
    return frame.in_go(), [
        (
            f"the Modelfile has the chat template without {' and '.join(lacks)}; llama.cpp uses "
            "the template itself, and so does Ollama 0.33 or later if that has tools or thinking"
        )
    ]


def _turns(num_questions: int) -> list[str]:
    """Returns placeholder questions and answers in alternation, ending with a question."""
    pairs = ((_USER.format(index), _ANSWER.format(index)) for index in range(num_questions))
    return [turn for pair in pairs for turn in pair][:-1]


def _prompt(tokenizer: PreTrainedTokenizerBase, system: str | None, count: int) -> str | None:
    """Renders a test prompt, without the BOS token if Ollama adds that itself."""
    text = rendered(tokenizer, system, count)
    return text.removeprefix(tokenizer.bos_token) if text and adds_bos(tokenizer) else text


def _literal(text: str) -> str:
    """Quotes text for a Go template, which reads JSON's strings. The dash drops the line break
    before it."""
    quoted = json.dumps(text, ensure_ascii=False)
    escaped = "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in quoted)
    return "{{- " + escaped + " }}"
