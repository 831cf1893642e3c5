"""Chat templates of our own that behave like those of five common families of models.

They have the families' markers, by which llama.cpp and Ollama recognize reasoning and tool calls,
and put each part of a chat where the family puts it. Their wording is shorter.
"""

from dataclasses import dataclass

from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast


@dataclass(frozen=True, slots=True)
class Family:
    """A chat template, and the tokens that it needs."""

    template: str
    bos: str | None
    """The token that both the template and the tokenizer put first, if any."""
    eos: str
    special_tokens: tuple[str, ...]
    plain_tokens: tuple[str, ...] = ()
    """Markers that are one token each but not special, so that decoding keeps them."""
    has_tools: bool = True
    has_reasoning: bool = False
    """Whether the template prints an answer's `reasoning_content`."""

    def tokenizer(self) -> PreTrainedTokenizerFast:
        """Returns a byte-level tokenizer with this template, in which only "in" is merged."""
        names = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "in"]
        vocabulary = {name: index for index, name in enumerate(names)}
        backend = Tokenizer(models.BPE(vocabulary, [("i", "n")]))
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        backend.decoder = decoders.ByteLevel()
        ends = [self.bos, self.eos] if self.bos else [self.eos]
        backend.add_special_tokens([*ends, *self.special_tokens])
        backend.add_tokens([AddedToken(each, normalized=False) for each in self.plain_tokens])
        if self.bos:
            backend.post_processor = processors.TemplateProcessing(
                f"{self.bos} $A", special_tokens=[(self.bos, backend.token_to_id(self.bos))]
            )
        tokenizer = PreTrainedTokenizerFast(
            tokenizer_object=backend, bos_token=self.bos, eos_token=self.eos, pad_token=self.eos
        )
        tokenizer.chat_template = self.template
        return tokenizer


_SPLIT_SYSTEM = r"""
{%- set has_system = messages[0].role == 'system' -%}
{%- set system = messages[0].content if has_system else '' -%}
{%- set turns = messages[1:] if has_system else messages -%}
{%- set question = namespace(last=-1) -%}
{%- for turn in turns -%}
    {%- if turn.role == 'user' -%}{%- set question.last = loop.index0 -%}{%- endif -%}
{%- endfor -%}
""".lstrip()

_SPLIT_THOUGHT = r"""
        {%- set thought = turn.reasoning_content or '' -%}
        {%- if not thought and '</think>' in text -%}
            {%- set thought = text.split('</think>')[0].split('<think>')[-1] -%}
            {%- set text = text.split('</think>')[-1].lstrip('\n') -%}
        {%- endif -%}
"""

_RESULTS_AS_ONE_QUESTION = r"""
        {%- if turns[loop.index0 - 1].role != 'tool' -%}{{- '<|im_start|>user' -}}{%- endif -%}
        {{- '\n<tool_response>\n' + text + '\n</tool_response>' -}}
        {%- if loop.last or turns[loop.index0 + 1].role != 'tool' -%}
            {{- '<|im_end|>\n' -}}
        {%- endif -%}
"""

_QWEN3 = (
    _SPLIT_SYSTEM
    + r"""
{%- if has_system or tools -%}
    {{- '<|im_start|>system\n' + system -}}
    {%- if tools -%}
        {{- ('\n\n' if has_system else '') + 'Use these if they help:\n<tools>\n' -}}
        {%- for tool in tools -%}{{- tool | tojson -}}{{- '\n' -}}{%- endfor -%}
        {{- '</tools>' -}}
    {%- endif -%}
    {{- '<|im_end|>\n' -}}
{%- endif -%}
{%- for turn in turns -%}
    {%- set text = turn.content or '' -%}
    {%- if turn.role == 'assistant' -%}"""
    + _SPLIT_THOUGHT
    + r"""
        {{- '<|im_start|>assistant\n' -}}
        {%- if loop.index0 > question.last and (thought or loop.last) -%}
            {{- '<think>\n' + thought.strip('\n') + '\n</think>\n\n' -}}
        {%- endif -%}
        {{- text -}}
        {%- for call in turn.tool_calls or [] -%}
            {{- '\n' if text or not loop.first else '' -}}
            {{- '<tool_call>\n{"name": "' + call.function.name + '", "arguments": ' -}}
            {%- set given = call.function.arguments -%}
            {{- given if given is string else given | tojson -}}
            {{- '}\n</tool_call>' -}}
        {%- endfor -%}
        {{- '<|im_end|>\n' -}}
    {%- elif turn.role == 'tool' -%}"""
    + _RESULTS_AS_ONE_QUESTION
    + r"""
    {%- else -%}
        {{- '<|im_start|>' + turn.role + '\n' + text + '<|im_end|>\n' -}}
    {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}
    {{- '<|im_start|>assistant\n' -}}
    {%- if enable_thinking is defined and not enable_thinking -%}
        {{- '<think>\n\n</think>\n\n' -}}
    {%- endif -%}
{%- endif -%}"""
)

_QWEN3_5 = (
    _SPLIT_SYSTEM
    + r"""
{%- if question.last < 0 -%}{{- raise_exception('The chat has no question.') -}}{%- endif -%}
{%- if has_system or tools -%}
    {{- '<|im_start|>system\n' -}}
    {%- if tools -%}
        {{- 'Use these if they help:\n<tools>\n' -}}
        {%- for tool in tools -%}{{- tool | tojson -}}{{- '\n' -}}{%- endfor -%}
        {{- '</tools>' + ('\n\n' if system | trim else '') -}}
    {%- endif -%}
    {{- system | trim + '<|im_end|>\n' -}}
{%- endif -%}
{%- for turn in turns -%}
    {%- set text = (turn.content or '') | trim -%}
    {%- if turn.role == 'assistant' -%}"""
    + _SPLIT_THOUGHT
    + r"""
        {{- '<|im_start|>assistant\n' -}}
        {%- if loop.index0 > question.last -%}
            {{- '<think>\n' + thought | trim + '\n</think>\n\n' -}}
        {%- endif -%}
        {{- text -}}
        {%- for call in turn.tool_calls or [] -%}
            {{- ('\n\n' if text else '') if loop.first else '\n' -}}
            {{- '<tool_call>\n<function=' + call.function.name + '>\n' -}}
            {%- for key, value in call.function.arguments | items -%}
                {%- set is_nested = value is iterable and value is not string -%}
                {{- '<parameter=' + key + '>\n' -}}
                {{- value | tojson if is_nested else value | string -}}
                {{- '\n</parameter>\n' -}}
            {%- endfor -%}
            {{- '</function>\n</tool_call>' -}}
        {%- endfor -%}
        {{- '<|im_end|>\n' -}}
    {%- elif turn.role == 'tool' -%}"""
    + _RESULTS_AS_ONE_QUESTION
    + r"""
    {%- elif turn.role == 'user' -%}
        {{- '<|im_start|>user\n' + text + '<|im_end|>\n' -}}
    {%- else -%}
        {{- raise_exception('Only the first message may be a system message.') -}}
    {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}
    {{- '<|im_start|>assistant\n<think>\n' -}}
    {%- if enable_thinking is defined and not enable_thinking -%}
        {{- '\n</think>\n\n' -}}
    {%- endif -%}
{%- endif -%}"""
)

_LLAMA3_1 = (
    _SPLIT_SYSTEM
    + r"""
{%- macro header(role) -%}
    {{- '<|start_header_id|>' + role + '<|end_header_id|>\n\n' -}}
{%- endmacro -%}
{{- bos_token + header('system') + ('Tools: on\n' if tools else '') -}}
{{- 'Date: ' + (date_string if date_string is defined else '1 May 2024') + '\n\n' -}}
{{- system | trim + '<|eot_id|>' -}}
{%- for turn in turns -%}
    {%- if turn.tool_calls -%}
        {%- if turn.tool_calls | length > 1 -%}
            {{- raise_exception('An answer may have only one call.') -}}
        {%- endif -%}
        {%- set call = turn.tool_calls[0].function -%}
        {{- header('assistant') + '{"name": "' + call.name + '", "parameters": ' -}}
        {{- call.arguments | tojson -}}{{- '}' -}}
    {%- elif turn.role == 'tool' -%}
        {{- header('ipython') -}}{{- turn.content | tojson -}}
    {%- else -%}
        {{- header(turn.role) -}}
        {%- if tools and loop.first -%}
            {{- 'Use these if they help:\n\n' -}}
            {%- for tool in tools -%}{{- tool | tojson(indent=4) -}}{{- '\n\n' -}}{%- endfor -%}
        {%- endif -%}
        {{- turn.content | trim -}}
    {%- endif -%}
    {{- '<|eot_id|>' -}}
{%- endfor -%}
{%- if add_generation_prompt -%}{{- header('assistant') -}}{%- endif -%}"""
)

_GEMMA = (
    _SPLIT_SYSTEM
    + r"""
{{- bos_token -}}
{%- for turn in turns -%}
    {%- if (turn.role == 'user') == (loop.index0 % 2 == 1) -%}
        {{- raise_exception('Questions and answers must take turns.') -}}
    {%- endif -%}
    {{- '<start_of_turn>' + ('model' if turn.role == 'assistant' else turn.role) + '\n' -}}
    {{- system + '\n\n' if has_system and loop.first else '' -}}
    {{- turn.content | trim + '<end_of_turn>\n' -}}
{%- endfor -%}
{%- if add_generation_prompt -%}{{- '<start_of_turn>model\n' -}}{%- endif -%}"""
)

_MISTRAL = (
    _SPLIT_SYSTEM
    + r"""
{{- bos_token -}}
{%- for turn in turns -%}
    {%- if turn.role == 'user' -%}
        {%- if tools and loop.index0 == question.last -%}
            {{- '[AVAILABLE_TOOLS] ' -}}{{- tools | tojson -}}{{- '[/AVAILABLE_TOOLS]' -}}
        {%- endif -%}
        {{- '[INST] ' + (system + '\n\n' if has_system and loop.last else '') -}}
        {{- turn.content + '[/INST]' -}}
    {%- elif turn.tool_calls -%}
        {{- '[TOOL_CALLS] [' -}}
        {%- for call in turn.tool_calls -%}
            {%- if not call.id or call.id | length != 9 -%}
                {{- raise_exception('A call needs an id of nine characters.') -}}
            {%- endif -%}
            {{- '{"name": "' + call.function.name + '", "arguments": ' -}}
            {{- call.function.arguments | tojson -}}
            {{- ', "id": "' + call.id + '"}' + ('' if loop.last else ', ') -}}
        {%- endfor -%}
        {{- ']' + eos_token -}}
    {%- elif turn.role == 'assistant' -%}
        {{- ' ' + turn.content | trim + eos_token -}}
    {%- elif turn.role == 'tool' -%}
        {{- '[TOOL_RESULTS] {"content": ' + turn.content -}}
        {{- ', "call_id": "' + turn.tool_call_id + '"}[/TOOL_RESULTS]' -}}
    {%- else -%}
        {{- raise_exception('Only the first message may be a system message.') -}}
    {%- endif -%}
{%- endfor -%}"""
)

_QWEN_MARKERS = (
    *("<think>", "</think>"),
    *("<tool_call>", "</tool_call>"),
    *("<tool_response>", "</tool_response>"),
)

QWEN3 = Family(_QWEN3, None, "<|im_end|>", ("<|im_start|>",), _QWEN_MARKERS, has_reasoning=True)
"""Prints reasoning only after the last question, and an empty think block in a last answer without
any. The prompt opens no think block, and gets an empty one if `enable_thinking` is false."""

QWEN3_5 = Family(_QWEN3_5, None, "<|im_end|>", ("<|im_start|>",), _QWEN_MARKERS, has_reasoning=True)
"""Prints a think block in every answer after the last question. The prompt opens one, and also
closes it if `enable_thinking` is false. Tools precede the system message, and calls are XML."""

LLAMA3_1 = Family(
    _LLAMA3_1, "<|begin_of_text|>", "<|eot_id|>", ("<|start_header_id|>", "<|end_header_id|>")
)
"""Always has a system turn with a date. Tools are indented JSON in the first question, a call is
bare JSON, and a result is quoted."""

GEMMA = Family(_GEMMA, "<bos>", "<eos>", ("<start_of_turn>", "<end_of_turn>"), has_tools=False)
"""Puts the system message into the first question, and ends a turn with another token than EOS."""

MISTRAL = Family(
    _MISTRAL,
    "<s>",
    "</s>",
    (
        *("[INST]", "[/INST]", "[TOOL_CALLS]"),
        *("[AVAILABLE_TOOLS]", "[/AVAILABLE_TOOLS]"),
        *("[TOOL_RESULTS]", "[/TOOL_RESULTS]"),
    ),
)
"""Prints the system message only in a question that ends the chat, and tools before the last
question. It has no generation prompt, and calls and results have ids of nine characters."""

FAMILY_TEMPLATES = {
    "qwen3": QWEN3,
    "qwen3.5": QWEN3_5,
    "llama3.1": LLAMA3_1,
    "gemma": GEMMA,
    "mistral": MISTRAL,
}
