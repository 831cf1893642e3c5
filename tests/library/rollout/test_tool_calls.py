"""Tool calls with the chat templates of real models, as the trl package carries them."""

import json
from importlib.metadata import distribution

import pytest
from pydantic import JsonValue

from p2pdiloco.data.records import Message
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.rollout.call_syntax import CALLS_MAX
from p2pdiloco.rollout.prompting import Prompter

ENDS = ["</s>", "<|im_end|>", "<|eot_id|>", "<|call|>", "<|observation|>", "<end_of_turn>"]
SCHEMAS: JsonValue = {"city": {"type": "string"}, "days": {"type": "integer"}}
PARAMETERS: JsonValue = {"type": "object", "properties": SCHEMAS}
TOOLS: list[JsonValue] = [
    {
        "type": "function",
        "function": {"name": "weather", "description": "Forecasts.", "parameters": PARAMETERS},
    }
]
ASKED: Message = {"role": "user", "content": "Rain?"}
ARGUMENTS = '{"city": "12", "days": 3}'
HERMES = f'<tool_call>\n{{"name": "weather", "arguments": {ARGUMENTS}}}\n</tool_call>'
XML = (
    "<tool_call>\n<function=weather>\n<parameter=city>\n12\n</parameter>\n"
    "<parameter=days>\n3\n</parameter>\n</function>\n</tool_call>"
)
LISTING = (
    "{{ tools | tojson }}{% for m in messages %}[{{ m.role }}]{{ m.content }}"
    "{% if m.tool_calls %}[TOOL_CALLS] [{% for c in m.tool_calls %}{{ c.function | tojson }}"
    "{{ '' if loop.last else ', ' }}{% endfor %}]{% endif %}"
    "{% if m.role == 'tool' %}{{ m.tool_call_id + '' }}{% endif %}</s>{% endfor %}"
)
"""Calls in one JSON list, and results that need an id, as in Mistral 7B."""
CALLS = {
    "qwen2_5": HERMES,
    "qwen3": HERMES,
    "smollm2": HERMES,
    "gemma": HERMES,
    "llama3_1": f'<|python_tag|>{{"name": "weather", "parameters": {ARGUMENTS}}}',
    "mistral_medium_3_5": f"[TOOL_CALLS]weather[ARGS]{ARGUMENTS}",
    "listing": f'[TOOL_CALLS][{{"name": "weather", "arguments": {ARGUMENTS}}}]',
    "qwen3_coder": XML,
    "qwen3_5_think": XML,
    "glm4moe": (
        "<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>12</arg_value>\n"
        "<arg_key>days</arg_key>\n<arg_value>3</arg_value>\n</tool_call>"
    ),
}
WEATHER = {"name": "weather", "arguments": {"city": "12", "days": 3}}


def prompter_of(name: str) -> Prompter:
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": "</s>"})
    tokenizer.add_tokens(ENDS, special_tokens=True)
    path = distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja")
    tokenizer.chat_template = LISTING if name == "listing" else path.read_text("utf-8")
    return Prompter(tokenizer, tokenizer.convert_tokens_to_ids(ENDS))


def functions_in(message: Message) -> list[object]:
    return [call["function"] for call in json.loads(json.dumps(message.get("tool_calls", [])))]


@pytest.mark.parametrize("name", CALLS)
def test_the_model_sees_its_tools_is_understood_and_gets_the_result(name: str) -> None:
    prompter = prompter_of(name)
    assert "Forecasts." in prompter.decode(prompter.chat_prompt([ASKED], TOOLS))
    message = prompter.message(CALLS[name], TOOLS)
    assert (message["content"], functions_in(message)) == ("", [WEATHER])
    assert message == prompter_of(name).message(CALLS[name], TOOLS)
    result: Message = {"role": "tool", "content": "sunny"}
    reply = prompter.chat_continuation([ASKED, message], [result], TOOLS, has_end_token=True)
    text = prompter.tokenizer.decode(reply)
    assert "sunny" in text and "days" not in text


@pytest.mark.parametrize("name", ["qwen3", "mistral_medium_3_5", "qwen3_coder", "glm4moe"])
def test_several_calls_are_found_beside_text(name: str) -> None:
    message = prompter_of(name).message(f"Let me see.\n{CALLS[name]}\n{CALLS[name]}", TOOLS)
    assert (message["content"], functions_in(message)) == ("Let me see.", [WEATHER] * 2)


@pytest.mark.parametrize("name", CALLS)
def test_arguments_in_json_can_be_put_into_a_call(name: str) -> None:
    prompter = prompter_of(name)
    around = prompter.tool_format.around_arguments("weather")
    assert (around is not None) == (ARGUMENTS in CALLS[name])
    if around:
        message = prompter.message(ARGUMENTS.join(around), TOOLS)
        assert (message["content"], functions_in(message)) == ("", [WEATHER])


def test_a_tagged_value_keeps_its_lines_and_a_call_needs_no_arguments() -> None:
    prompter = prompter_of("qwen3_coder")
    [call] = functions_in(prompter.message(XML.replace("12", "  a\n\nb\n"), TOOLS))
    assert call == {"name": "weather", "arguments": {"city": "  a\n\nb\n", "days": 3}}
    bare = prompter.message("<tool_call><function=now></function></tool_call>", TOOLS)
    assert functions_in(bare) == [{"name": "now", "arguments": {}}]


def test_a_malformed_call_stays_text() -> None:
    prompter = prompter_of("smollm2")
    values = ["NaN", "1e999", '"\\ud800"', "9" * 5000, "print(1)"]
    values += ["[" * depth + "]" * depth for depth in (40, 5000)]
    answers = [HERMES.replace("3", value) for value in values]
    answers += [HERMES[:-3], HERMES.replace(ARGUMENTS, "[]"), "<tool_call>" * 10_000]
    for answer in answers:
        assert prompter.message(answer, TOOLS) == {"role": "assistant", "content": answer}
    message = prompter.message(f"{answers[0]}\n{HERMES}\n{answers[1]}", TOOLS)
    assert functions_in(message) == [WEATHER]
    assert message["content"] == f"{answers[0]}\n\n{answers[1]}"
    assert len(functions_in(prompter.message(HERMES * 100, TOOLS))) == CALLS_MAX


def test_only_a_model_with_tools_calls_them_and_json_in_a_sentence_is_no_call() -> None:
    assert "tool_calls" not in prompter_of("qwen3").message(HERMES)
    assert "tool_calls" not in prompter_of("llama3_1").message(f"Try {CALLS['llama3_1']}", TOOLS)


def test_a_template_that_ignores_tools_gets_them_as_text() -> None:
    prompter = prompter_of("smollm2")
    system: Message = {"role": "system", "content": "Be brief."}
    chat = [system, ASKED, prompter.message(HERMES, TOOLS), {"role": "tool", "content": "sunny"}]
    text = prompter.decode(prompter.chat_prompt(chat, TOOLS))
    assert text.startswith("<|im_start|>system\nBe brief.\n\nYou can call these functions:")
    assert text.endswith(
        f"assistant\n{HERMES}<|im_end|>\n<|im_start|>user\n<tool_response>\nsunny\n"
        "</tool_response><|im_end|>\n<|im_start|>assistant\n"
    )


@pytest.mark.parametrize(
    ("name", "cause"),
    [("lfm2", "leaves out their calls"), ("olmo3_instruct", r"cannot be read.*f\(x=")],
)
def test_a_format_that_cannot_be_read_is_refused(name: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        prompter_of(name).chat_prompt([ASKED], TOOLS)


def test_the_tokenizers_own_parser_reads_a_format_that_is_unknown_here() -> None:
    prompter = prompter_of("gemma4")
    calls = {
        "open_pattern": r"<\|tool_call>call:(?P<name>\w+)",
        "close": "<tool_call|>",
        "repeats": True,
        "content": "json",
        "content_args": {"unquoted_keys": True, "string_delims": [['<|"|>', '<|"|>']]},
        "transform": {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}},
    }
    fields = {"tool_calls": calls, "content": {"content": "text"}}
    prompter.tokenizer.response_template = {"start_anchor": "<|turn>model\n", "fields": fields}
    answer = '<|tool_call>call:weather{city:<|"|>12<|"|>,days:3}<tool_call|>'
    assert functions_in(prompter.message(answer, TOOLS)) == [WEATHER]
    broken = answer.replace("3}", "")
    assert prompter.message(broken, TOOLS) == {"role": "assistant", "content": broken}
