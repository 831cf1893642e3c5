"""A GGUF file's template ignores the date that llama.cpp passes to every template."""

from family_templates import LLAMA3_1, QWEN3
from token_builders import turns

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, with_defaults
from p2pdiloco.export.llama_cpp_template import template_for_llama_cpp


def test_a_prompt_has_the_date_of_the_training_although_a_program_passes_another() -> None:
    tokenizer = with_defaults(LLAMA3_1.tokenizer(), PromptDefaults("Be kind."))
    options = {"chat_template": template_for_llama_cpp(tokenizer), "date_string": "04 Jan 2027"}
    asked = tokenizer.apply_chat_template(turns("Q"), tokenize=False, **options)
    assert asked == tokenizer.apply_chat_template(turns("Q"), tokenize=False)


def test_a_template_without_a_date_stays_as_it_is() -> None:
    assert template_for_llama_cpp(QWEN3.tokenizer()) == QWEN3.template
