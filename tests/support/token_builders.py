"""Small tokenizers, chat templates and messages for the tests of the data pipeline."""

from pydantic import JsonValue
from tokenizers import Tokenizer, decoders, models, normalizers, processors
from transformers import PreTrainedTokenizerFast

from p2pdiloco.data.records import Message

CALLS = (
    "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments | tojson }}"
    "{% endfor %}"
)
PROMPT = "{% if add_generation_prompt %}<go>assistant\n{% endif %}"


def each(body: str) -> str:
    return "{% for m in messages %}" + body + "{% endfor %}"


def chatml(body: str = "{{ m.content }}", after: str = PROMPT) -> str:
    return "<s>" + each("<go>{{ m.role }}\n" + body + "<end>\n") + after


def small_tokenizer(
    template: str | dict[str, str] | None = None, *, leading_space: bool = False
) -> PreTrainedTokenizerFast:
    """Adds BOS, pads with EOS, merges " A" and blank lines, and spells non-ASCII in bytes."""
    names = [*map(chr, range(128)), *(f"<0x{byte:X}>" for byte in range(128, 256))]
    vocabulary = {name: index for index, name in enumerate([*names, "<s>", "</s>", " A", "\n\n"])}
    backend = Tokenizer(models.BPE(vocabulary, [(" ", "A"), ("\n", "\n")], byte_fallback=True))
    backend.decoder = decoders.ByteFallback()
    backend.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 256)])
    if leading_space:
        backend.normalizer = normalizers.Prepend(" ")
    backend.add_special_tokens(["<go>", "<end>", "<call>"])
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="</s>", pad_token="</s>"
    )
    tokenizer.chat_template = template
    return tokenizer


def turns(*contents: str) -> list[Message]:
    return [{"role": ("user", "assistant")[i % 2], "content": c} for i, c in enumerate(contents)]


def tool_turns(text: str = "") -> list[Message]:
    call: JsonValue = {"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
    return [
        {"role": "user", "content": "Q"},
        {"role": "assistant", "content": text, "tool_calls": [call]},
        {"role": "tool", "content": "result"},
        {"role": "assistant", "content": "A"},
    ]
