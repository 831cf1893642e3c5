"""Encodes text and messages as a model's prompt, and decodes the model's answer.

An RL conversation grows by appending tokens. Those that the model has generated are kept, and
`chat_continuation` encodes only the text that follows them. A chat template that rewrites earlier
turns therefore cannot change what the model is trained on.
"""

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property

from jinja2.defaults import DEFAULT_NAMESPACE
from pydantic import JsonValue
from transformers import GenerationConfig, PreTrainedTokenizerBase
from transformers.utils.chat_template_utils import render_jinja_template

from p2pdiloco.data.chat.prompt_defaults import (
    THINKING_SWITCHES,
    PromptDefaults,
    defaults_in,
    start_of_own_text,
    with_defaults,
)
from p2pdiloco.data.chat.rendering import RENDER_ERRORS, end_of_turn_ids, template_marks
from p2pdiloco.data.chat.template_marks import TemplateMarks
from p2pdiloco.data.records import Message
from p2pdiloco.errors import one_line
from p2pdiloco.rollout.tool_calls import ToolFormat, involves_tools

TEMPLATE_DATE = datetime(2025, 1, 1)
"""Some templates print the date, and all nodes of an RL run must render the same prompt."""
_DATE_CALL = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")

_RESERVED_VARIABLES = frozenset(
    [
        *inspect.signature(PreTrainedTokenizerBase.apply_chat_template).parameters,
        *inspect.signature(render_jinja_template).parameters,
        *PreTrainedTokenizerBase.SPECIAL_TOKENS_ATTRIBUTES,
        *DEFAULT_NAMESPACE,
        *("messages", "raise_exception", "strftime_now"),
    ]
)
"""The names that a request may not use for a template's variables. In transformers they would
replace an argument of the renderer, a special token, or a function of the template."""
_PIECE_CHARACTERS = 1 << 14
"""The tokens of a long text are first counted in pieces of this size."""
_SEAM_TOKENS = 128
"""Cutting a text between two pieces adds at most this many tokens to its count."""


class PromptTooLong(ValueError):
    """A prompt has more tokens than its caller allows, and was not tokenized to its end."""


def end_tokens_of(
    tokenizer: PreTrainedTokenizerBase, generation: GenerationConfig | None
) -> tuple[int, ...]:
    """Returns the end tokens of the tokenizer, its chat template and the generation settings."""
    configured = generation.eos_token_id if generation else None
    configured_ids = [configured] if isinstance(configured, int) else configured or ()
    tokens = {tokenizer.eos_token_id, *configured_ids}
    known = {token for token in tokens if token is not None and 0 <= token < len(tokenizer)}
    return tuple(sorted(known.union(end_of_turn_ids(tokenizer))))


class Prompter:
    """Renders prompts for one model.

    Methods raise ValueError, with the cause, for messages that the chat template cannot render.

    The template may begin with lines that set the run's *defaults*: the system message and the
    thinking mode with which the model is trained (data/chat/prompt_defaults.py).

    With `fixes_date`, the rest of the template prints `TEMPLATE_DATE` in place of today's date.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        end_tokens: Iterable[int],
        *,
        fixes_date: bool = True,
    ) -> None:
        self.tokenizer = tokenizer
        self._fixes_date = fixes_date
        self._defaults = defaults_in(tokenizer)
        self.end_tokens = frozenset(end_tokens)
        self._end_token_pattern = _pattern_of(tokenizer, self.end_tokens)
        self._newline_tokens = self._encode("\n")
        """Some tokenizers add or drop a space at the start of a text. A text that follows other
        tokens is therefore encoded and decoded behind a line break, which is then removed."""
        first = tokenizer.encode("a")[:1]
        self._start_tokens: list[int] = first if first == [tokenizer.bos_token_id] else []
        """The BOS token if the tokenizer puts one before a text, and otherwise nothing."""

    @cached_property
    def tool_format(self) -> ToolFormat:
        return ToolFormat(self.tokenizer, self._apply_template, self._end_token_pattern)

    @cached_property
    def marks(self) -> TemplateMarks:
        return template_marks(self.tokenizer)

    def task_prompt(self, messages: Sequence[Message], tools: Sequence[JsonValue]) -> list[int]:
        """Encodes the prompt of an RL task, as `chat_prompt` does.

        Some data has the chat template applied to its questions already. Such a question is encoded
        as it stands.
        """
        text = self.marks.rendered_prompt(messages)
        return self.chat_prompt(messages, tools) if text is None else self._encode(text)

    def text_prompt(self, text: str, tokens_max: int | None = None) -> list[int]:
        """Encodes plain text, with the start token in front if the tokenizer uses one.

        Raises PromptTooLong if the text is far beyond `tokens_max`.
        """
        self._refuse_far_too_long(text, tokens_max)
        tokens = self._encode(text)
        return tokens if tokens[:1] == self._start_tokens else self._start_tokens + tokens

    def chat_prompt(
        self,
        messages: Sequence[Message],
        tools: Sequence[JsonValue] = (),
        arguments: Mapping[str, JsonValue] | None = None,
        tokens_max: int | None = None,
    ) -> list[int]:
        """Encodes a chat up to the start of the assistant's turn.

        `arguments` are variables of the template, such as `enable_thinking`. Raises PromptTooLong
        if the chat is far beyond `tokens_max`.
        """
        _require_template_variables(arguments or (), self.tokenizer)
        text = self._render(messages, tools, opens_turn=True, arguments=arguments)
        self._refuse_far_too_long(text, tokens_max)
        return self._encode(text)

    def chat_continuation(
        self,
        messages: Sequence[Message],
        replies: Sequence[Message],
        tools: Sequence[JsonValue],
        *,
        has_end_token: bool,
    ) -> list[int]:
        """Returns the tokens between the model's last answer and its next one.

        `messages` end with the last answer, and `replies` are the environment's reply to it. In
        ChatML, the reply "more" gives the tokens of

            <|im_end|>\\n<|im_start|>user\\nmore<|im_end|>\\n<|im_start|>assistant\\n

        With `has_end_token`, the model has written the first `<|im_end|>`, so that is left out.
        """
        before = self._render(messages, tools, opens_turn=False)
        after = self._render([*messages, *replies], tools, opens_turn=True)

        # A template may rewrite an answer once a reply follows, as by dropping its thinking. If the
        # answer is closed by the n-th end token of `before`, we look for the n-th one of `after`.
        ends_before = list(self._end_token_pattern.finditer(before))
        ends_after = list(self._end_token_pattern.finditer(after))
        is_closed = bool(ends_before) and not before[ends_before[-1].end() :].strip()
        if is_closed and len(ends_after) >= len(ends_before):
            end = ends_after[len(ends_before) - 1]
            return self.continuation(after[end.end() if has_end_token else end.start() :])

        # Otherwise the continuation is the text that the replies have appended.
        if not after.startswith(before):
            raise ValueError("the chat template does not show where the model's turn ends")
        rest = after[len(before) :]
        closing = self._end_token_pattern.match(rest) if has_end_token else None
        return self.continuation(rest[closing.end() :] if closing else rest)

    def continuation(self, text: str) -> list[int]:
        """Encodes text that follows other tokens, without the leading space of some tokenizers."""
        tokens = self._encode(f"\n{text}")
        num_newline_tokens = len(self._newline_tokens)
        if tokens[:num_newline_tokens] == self._newline_tokens:
            return tokens[num_newline_tokens:]
        return self._encode(text)  # The line break has merged with the text's first token.

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text of an answer, with any leading space and without the end token."""
        kept = tokens[:-1] if tokens and tokens[-1] in self.end_tokens else tokens
        text = self._decode([*self._newline_tokens, *kept])
        return text.removeprefix(self._decode(self._newline_tokens))

    def message(self, answer: str, tools: Sequence[JsonValue] = ()) -> Message:
        """Returns the answer as an assistant's message. Calls are parsed only with `tools`."""
        if tools:
            return self.tool_format.message(answer, tools)
        return {"role": "assistant", "content": answer}

    def line_break_tokens(self) -> frozenset[int]:
        """Returns all tokens whose text contains a line break."""
        texts = self.tokenizer.batch_decode([[token] for token in range(len(self.tokenizer))])
        return frozenset(token for token, text in enumerate(texts) if "\n" in text)

    def _refuse_far_too_long(self, text: str, tokens_max: int | None) -> None:
        """Raises PromptTooLong if the text certainly has more than `tokens_max` tokens.

        It counts piece by piece and stops at the limit, so a huge text is never tokenized whole.
        """
        if tokens_max is None or len(text) <= max(_PIECE_CHARACTERS, tokens_max):
            return
        num_tokens = 0
        for start in range(0, len(text), _PIECE_CHARACTERS):
            num_tokens += len(self._encode(text[start : start + _PIECE_CHARACTERS])) - _SEAM_TOKENS
            if num_tokens > tokens_max:
                raise PromptTooLong(f"the prompt has more than {tokens_max} tokens")

    def _encode(self, text: str) -> list[int]:
        return list(self.tokenizer.encode(text, add_special_tokens=False, verbose=False))

    def _decode(self, tokens: Sequence[int]) -> str:
        return str(self.tokenizer.decode(tokens, clean_up_tokenization_spaces=False))

    def _render(
        self,
        messages: Sequence[Message],
        tools: Sequence[JsonValue],
        *,
        opens_turn: bool,
        arguments: Mapping[str, JsonValue] | None = None,
    ) -> str:
        if tools or involves_tools(messages):
            # The default system message is added first, since the tools may be listed in it.
            messages = self._defaults.with_system(messages)
            messages, tools = self.tool_format.for_template(messages, tools)
        return self._apply_template(messages, tools, opens_turn=opens_turn, arguments=arguments)

    def _apply_template(
        self,
        messages: Sequence[Message],
        tools: Sequence[JsonValue],
        *,
        opens_turn: bool,
        arguments: Mapping[str, JsonValue] | None = None,
    ) -> str:
        if not self.tokenizer.chat_template:
            raise ValueError("the model has no chat template")
        try:
            template = self._tokenizer_for(arguments).get_chat_template(tools=list(tools) or None)
            if self._fixes_date:
                start = start_of_own_text(template)
                template = template[:start] + _DATE_CALL.sub(_fixed_date, template[start:])
            text = self.tokenizer.apply_chat_template(
                list(messages),
                tools=list(tools) or None,
                add_generation_prompt=opens_turn,
                tokenize=False,
                chat_template=template,
                **(arguments or {}),
            )
        except RENDER_ERRORS as error:
            raise ValueError(
                f"the chat template refuses the messages: {one_line(error)}"
            ) from error
        return str(text)

    def _tokenizer_for(self, arguments: Mapping[str, JsonValue] | None) -> PreTrainedTokenizerBase:
        """Returns the tokenizer whose template renders a request with these arguments.

        If a run trains without thinking, its defaults force thinking off, because llama.cpp and
        Ollama switch it on unasked. Here only the client can switch it on, so such a request gets
        a template whose only default is the system message.
        """
        if arguments and any(arguments.get(name) for name in THINKING_SWITCHES):
            return with_defaults(self.tokenizer, PromptDefaults(self._defaults.system))
        return self.tokenizer


def _pattern_of(tokenizer: PreTrainedTokenizerBase, tokens: Iterable[int]) -> re.Pattern[str]:
    """Returns a pattern that matches the text of any of these tokens, except blank ones."""
    texts = [tokenizer.decode([token]) for token in sorted(tokens)]
    matches_nothing = "(?!)"
    return re.compile("|".join(map(re.escape, filter(str.strip, texts))) or matches_nothing)


def _require_template_variables(names: Iterable[str], tokenizer: PreTrainedTokenizerBase) -> None:
    """Raises ValueError for a name that the renderer uses itself."""
    for name in names:
        if name in _RESERVED_VARIABLES or name in tokenizer.special_tokens_map:
            raise ValueError(
                f"chat_template_kwargs: {name} is set by the server; expected only the chat "
                "template's own variables, such as enable_thinking"
            )


def _fixed_date(call: re.Match[str]) -> str:
    return repr(TEMPLATE_DATE.strftime(call[2]))
