"""Adapts a chat template to the variables that llama.cpp passes without being asked to."""

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import start_of_own_text

_UNASKED_VARIABLES = ("date_string", "datetime")
"""llama.cpp sets these to today's date. Training leaves them undefined, so that Llama 3.1's
template, for example, writes a fixed date."""


def template_for_llama_cpp(tokenizer: PreTrainedTokenizerBase) -> str | dict[str, str] | None:
    """Returns the tokenizer's template or templates, with those variables undefined again."""
    templates = tokenizer.chat_template
    if isinstance(templates, dict):
        return {name: _adapted(each) for name, each in templates.items()}
    return _adapted(templates) if templates else None


def _adapted(template: str) -> str:
    used = (name for name in _UNASKED_VARIABLES if name in template)
    lines = "".join(f"{{% set {name} = undefined_as_in_training %}}\n" for name in used)
    start = start_of_own_text(template)
    return template[:start] + lines + template[start:]
