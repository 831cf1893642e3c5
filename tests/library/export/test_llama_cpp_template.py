"""A GGUF file's template ignores llama.cpp's date, and Ollama's order of a tool's keys."""

import json

from family_templates import LLAMA3_1, QWEN3
from token_builders import turns

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, with_defaults
from p2pdiloco.export.gguf_vocabulary import template_for_llama_cpp


def test_a_prompt_has_the_date_of_the_training_although_a_program_passes_another() -> None:
    tokenizer = with_defaults(LLAMA3_1.tokenizer(), PromptDefaults("Be kind."))
    options = {"chat_template": template_for_llama_cpp(tokenizer), "date_string": "04 Jan 2027"}
    asked = tokenizer.apply_chat_template(turns("Q"), tokenize=False, **options)
    assert asked == tokenizer.apply_chat_template(turns("Q"), tokenize=False)


def test_a_template_without_a_date_stays_as_it_is() -> None:
    assert template_for_llama_cpp(QWEN3.tokenizer()) == QWEN3.template


def test_a_tool_gets_the_order_of_keys_that_the_examples_have() -> None:
    schema = {"type": "object", "properties": {"a": {"type": "string"}}, "required": ["a"]}
    usual, moved = (
        {"type": "function", "function": {"name": "f", "parameters": {k: schema[k] for k in keys}}}
        for keys in (schema, ("type", "required", "properties"))
    )
    other = {"type": "function", "function": {"name": "g"}}
    tokenizer = QWEN3.tokenizer()
    for learnt in (usual, moved):
        template = template_for_llama_cpp(tokenizer, [json.dumps(learnt)])
        asked = tokenizer.apply_chat_template(
            turns("Q"), [moved, other], chat_template=template, tokenize=False
        )
        assert asked == tokenizer.apply_chat_template(turns("Q"), [learnt, other], tokenize=False)
