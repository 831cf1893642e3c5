"""A Modelfile asks as the chat template does, or the export says how it differs.

These tests run the layout in Python. `tests/clients/` shows that Ollama runs it alike.
"""

import itertools
import json
import re
from collections.abc import Callable
from importlib.resources import files
from pathlib import Path

import pytest
from costly_cases import exhaustive, exhaustive_but
from family_templates import FAMILY_TEMPLATES, GEMMA, LLAMA3_1, MISTRAL, QWEN3, QWEN3_5
from token_builders import chatml, each, small_tokenizer
from transformers import GenerationConfig, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, Thinking, with_defaults
from p2pdiloco.data.chat.row_defaults import thinking_off, thinking_on
from p2pdiloco.export.expected_prompts import PROMPTS_FILE, ExpectedPrompts
from p2pdiloco.export.modelfile import adds_bos, write_modelfile
from p2pdiloco.export.ollama.chats import Call, Chat, Tool, Turn, prompt_of
from p2pdiloco.export.ollama.probing import ReplyFormat, layout_of, reply_format_of

THINK = ("<think>", "</think>")
QUESTION = Turn("user", " Où est <b>?\n")


def tool_with(properties: dict[str, object], required: list[str]) -> Tool:
    parameters = {"type": "object", "properties": properties, "required": required}
    function = {"name": "area", "description": "Multiplies.", "parameters": parameters}
    return {"type": "function", "function": function}


SIDES: dict[str, object] = {"width": {"type": "integer"}, "height": {"type": "integer"}}
AREA = tool_with(SIDES, ["width", "height"])


def written(
    folder: Path, tokenizer: PreTrainedTokenizerBase, *examples: str
) -> tuple[str, list[str]]:
    """Returns the Modelfile and the warnings."""
    weights = folder / "a-f16.gguf"
    warnings = write_modelfile(weights, tokenizer, GenerationConfig(), examples=examples)
    return (folder / "Modelfile").read_text(), warnings


def exchanges(has_tools: bool) -> list[list[Turn]]:
    """Returns the turns that may follow a question, up to the next question."""
    answers = [[Turn("assistant", "Here.", thinking)] for thinking in ("", "Hm.")]
    call = Call("abcdefghi", "area", {"width": 2, "height": 3})
    result = Turn("tool", 'It is "6".', call_id=call.id, tool_name=call.name)
    calls = [
        [Turn("assistant", text, thinking, (call,) * count), *[result] * count, *answers[0]]
        for text, thinking, count in itertools.product(("", "Wait."), ("", "Hm."), (1, 3))
    ]
    return answers + calls if has_tools else answers


@pytest.mark.parametrize("name", exhaustive_but(FAMILY_TEMPLATES, "qwen3", "mistral"))
def test_a_layout_writes_every_prompt_of_a_chat_as_the_template_does(name: str) -> None:
    family = FAMILY_TEMPLATES[name]
    tokenizer = with_defaults(family.tokenizer(), PromptDefaults("The default."))
    layout = layout_of(tokenizer)
    tools = [AREA] * 3 if family.has_tools else []
    choices = exchanges(family.has_tools)
    for first, second in zip(choices, reversed(choices), strict=True):
        turns = [QUESTION, *first, QUESTION, *second]
        ends = [index for index, turn in enumerate(turns) if turn.role == "assistant"]
        for end, system, is_off in itertools.product(ends, (None, "", "Mine. "), (False, True)):
            chat = Chat(turns[:end], system, tools, is_off)
            assert prompt_of(chat, tokenizer) in (layout.prompt_of(chat), None)


@pytest.mark.parametrize("name", ["qwen3", "qwen3_5_think", "llama3_1"])
def test_a_published_template_is_translated_without_a_warning(tmp_path: Path, name: str) -> None:
    template = files("trl").joinpath(f"chat_templates/{name}.jinja").read_text()
    assert written(tmp_path, small_tokenizer(template), json.dumps(AREA))[1] == []


def test_a_system_message_that_the_template_refuses_goes_into_the_first_question() -> None:
    refusal = "{{ raise_exception('No.') if messages[0].role == 'system' else '' }}"
    layout = layout_of(small_tokenizer(refusal + chatml()))
    chat = Chat([Turn("user", "Q")], "S")
    assert layout.prompt_of(chat) == "<s><go>user\nS\n\nQ<end>\n<go>assistant\n"


def test_a_chat_that_ollama_has_cut_before_an_answer_keeps_its_system_message() -> None:
    chat = Chat([Turn("assistant", "A"), QUESTION], "Be kind.")
    assert "Be kind." in layout_of(GEMMA.tokenizer()).prompt_of(chat)


def test_calls_that_the_template_takes_only_one_by_one_are_all_kept() -> None:
    calls = tuple(Call("abcdefghi", name, {}) for name in ("first", "second"))
    chat = Chat([QUESTION, Turn("assistant", calls=calls), Turn("tool", "1")], tools=[AREA])
    assert '"second"' in layout_of(LLAMA3_1.tokenizer()).prompt_of(chat)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tokenizer", "examples", "expected"),
    [
        (QWEN3.tokenizer(), [], ReplyFormat(THINK, "<tool_call>")),
        (QWEN3_5.tokenizer(), [], ReplyFormat(THINK, parser="qwen3.5")),
        (LLAMA3_1.tokenizer(), [], ReplyFormat()),
        (GEMMA.tokenizer(), ["<think>Hm.</think>"], ReplyFormat(THINK)),
        (MISTRAL.tokenizer(), [], ReplyFormat(None, "[TOOL_CALLS] [")),
    ],
    ids=FAMILY_TEMPLATES,
)
def test_ollama_is_told_how_reasoning_and_calls_begin(
    tokenizer: PreTrainedTokenizerBase, examples: list[str], expected: ReplyFormat
) -> None:
    assert reply_format_of(tokenizer, layout_of(tokenizer), examples) == expected


def test_the_reply_of_a_model_that_does_not_think_is_not_taken_for_reasoning() -> None:
    off = PromptDefaults(thinking=Thinking({"enable_thinking": False}))
    tokenizer = with_defaults(QWEN3_5.tokenizer(), off)
    replies = reply_format_of(tokenizer, layout_of(tokenizer), ["<think>\n\n</think>"])
    assert replies == ReplyFormat(parser="qwen3-coder")


@pytest.mark.parametrize(
    ("tool", "trained", "asked"),
    [
        (tool_with(SIDES, []), '"properties": {"width"', '"properties": {"height"'),
        (tool_with({"a": {"type": "integer", "default": 1}}, []), '"default": 1', '"integer"}}'),
    ],
    ids=["order", "unknown key"],
)
def test_a_tool_of_the_examples_that_ollama_changes_is_shown_both_ways(
    tmp_path: Path, tool: Tool, trained: str, asked: str
) -> None:
    tokenizer = QWEN3.tokenizer()
    example = prompt_of(Chat([QUESTION], tools=[AREA, tool]), tokenizer)
    (warning,) = written(tmp_path, tokenizer, '{"broken', example)[1]
    _, in_training, in_ollama = warning.splitlines()
    assert trained in in_training
    assert asked in in_ollama


@pytest.mark.parametrize(
    ("template", "words"),
    [
        (each("{{ loop.index }} {{ m.content }}"), "in Ollama: "),
        ("{{ messages[-1].content }}", "cannot be put into a Modelfile"),
        (each("{{ m.content | upper }}"), "cannot be put into a Modelfile"),
        ("{{ tools or '' }}" + chatml(), "without tool calls"),
    ],
    ids=["numbered turns", "no history", "changed text", "tools as Python"],
)
def test_what_a_modelfile_lacks_of_a_template_is_told(
    tmp_path: Path, template: str, words: str
) -> None:
    assert words in written(tmp_path, small_tokenizer(template))[1][0]


def published(name: str) -> PreTrainedTokenizerBase:
    return small_tokenizer(files("trl").joinpath(f"chat_templates/{name}.jinja").read_text())


def expected_in(folder: Path) -> ExpectedPrompts:
    return ExpectedPrompts.model_validate_json((folder / PROMPTS_FILE).read_bytes())


@pytest.mark.parametrize(("name", "size"), [("gemma4_v5", "small"), ("gemma4_v10", "large")])
@pytest.mark.parametrize(
    ("decide", "parser"), [(thinking_on, "gemma4"), (thinking_off, "gemma4-no-thinking")]
)
def test_gemma_4_gets_the_renderer_of_its_template_and_thinks_only_if_it_has_learnt_to(
    tmp_path: Path,
    name: str,
    size: str,
    decide: Callable[[PreTrainedTokenizerBase], Thinking],
    parser: str,
) -> None:
    thinking = decide(published(name))
    tokenizer = with_defaults(published(name), PromptDefaults(thinking=thinking))
    modelfile, warnings = written(tmp_path, tokenizer)
    assert f"\nRENDERER gemma4-{size}\nPARSER {parser}\n" in modelfile
    assert not warnings and not adds_bos(tokenizer)
    assert thinking.empty_block is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["qwen3", "gemma4_v5", *map(exhaustive, ("qwen3_5_think", "llama3_1", "gptoss"))]
)
@pytest.mark.parametrize("system", [None, "Be kind."])
@pytest.mark.parametrize("tools", [[], [AREA]], ids=["no tools", "tools"])
def test_ollama_is_asked_for_tools_only_if_the_run_has_some_and_never_for_the_run_s_own(
    tmp_path: Path, name: str, system: str | None, tools: list[Tool]
) -> None:
    tokenizer = published(name)
    written(tmp_path, tokenizer, prompt_of(Chat([QUESTION], system, tools), tokenizer))
    assert any(chat.request["tools"] for chat in expected_in(tmp_path).chats) == bool(tools)
    assert "Multiplies" not in (tmp_path / PROMPTS_FILE).read_text()


@pytest.mark.parametrize(("name", "day"), [("gptoss", "1999-12-31"), ("llama3_2", "31 Dec 1999")])
def test_a_prompt_of_another_day_is_no_difference(tmp_path: Path, name: str, day: str) -> None:
    tokenizer = published(name)
    written(tmp_path, tokenizer)
    expected = expected_in(tmp_path)
    chat = expected.chats[0]
    tokenizer.chat_template = re.sub(r"strftime_now\(.*?\)", repr(day), tokenizer.chat_template)
    other = prompt_of(Chat([Turn("user", "Question?")]), tokenizer)
    assert other != chat.prompt and expected.difference(chat, other) is None
    assert expected.difference(chat, other + " ")


def test_a_run_whose_tools_begin_with_required_gets_no_warning(tmp_path: Path) -> None:
    parameters = {"type": "object", "required": ["width", "height"], "properties": SIDES}
    tool = {"type": "function", "function": {"name": "area", "parameters": parameters}}
    assert written(tmp_path, QWEN3.tokenizer(), json.dumps(tool))[1] == []


def test_a_modelfile_without_tools_does_not_make_ollama_offer_them(tmp_path: Path) -> None:
    assert ".Tool" not in written(tmp_path, GEMMA.tokenizer())[0]
