"""Published chat templates take defaults, and then make the prompts of the examples."""

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, Thinking, defaults_in, with_defaults
from p2pdiloco.data.chat.row_defaults import defaults_of_rows
from p2pdiloco.data.records import Conversation, DataReport, Example, Message
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.export.conventions import ChatConventions, conventions_of, tokenizer_as_trained
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.spec import DataSpec, RunSpec

SYSTEM = "Say \"é\" \\n {{ 1 + 1 }} -%} {# VALUE #}\r\n\x01\u2028\U0001f600 'so'."
QUESTION: Message = {"role": "user", "content": "Q?"}
PLAIN = "\n  {% for m in messages %}[{{ m.role }}]{{ m.content }}\n{% endfor %}.\n"
SAME_OPENING = Thinking(header="[assistant]", empty_block="<think></think>")
OFF, ON = Thinking({"enable_thinking": False}), Thinking({"enable_thinking": True})


def with_template(template: str | dict[str, str]) -> PreTrainedTokenizerBase:
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = template
    return tokenizer


def published(name: str) -> PreTrainedTokenizerBase:
    trl = Path(find_spec("trl").origin).parent
    return with_template((trl / "chat_templates" / f"{name}.jinja").read_text())


def system(text: str) -> Message:
    return {"role": "system", "content": text}


def prompt(tokenizer: PreTrainedTokenizerBase, *messages: Message, **arguments: object) -> str:
    options = {"add_generation_prompt": True, "tokenize": False, **arguments}
    return str(tokenizer.apply_chat_template(list(messages), **options))


def chat(*, reasons: bool) -> Conversation:
    answer: Message = {"role": "assistant", "content": "ANSWER"}
    if reasons:
        answer["reasoning_content"] = "REASON"
    return Conversation([system(SYSTEM), QUESTION, answer], "")


def example(tokenizer: PreTrainedTokenizerBase, *, reasons: bool) -> Example:
    data = DataSpec(sequence_length=2048)
    [made] = to_examples(iter([chat(reasons=reasons)]), data, "chat", tokenizer, DataReport())[1]
    return made


def trained(tokenizer: PreTrainedTokenizerBase, *chats: Conversation) -> PreTrainedTokenizerBase:
    found = conventions_of((), tokenizer, defaults_of_rows(chats, tokenizer), DataReport())
    recorded = ChatConventions.model_validate_json(found.model_dump_json())
    return tokenizer_as_trained(RunSpec(name="a"), tokenizer, recorded)


@pytest.mark.parametrize("thinking", [Thinking(), OFF], ids=["usual", "off"])
def test_a_chat_gets_the_system_message_unless_it_has_its_own(thinking: Thinking) -> None:
    bare = with_template(PLAIN)
    asking = with_defaults(bare, PromptDefaults(SYSTEM, thinking))
    assert prompt(asking, QUESTION) == prompt(bare, system(SYSTEM), QUESTION)
    assert prompt(asking, system(""), QUESTION) == prompt(bare, QUESTION)
    for own in (system("Mine."), {"role": "developer", "content": "Mine."}):
        assert prompt(asking, own, QUESTION) == prompt(bare, own, QUESTION)


@pytest.mark.parametrize("template", [PLAIN, {"default": PLAIN, "tool_use": "T"}], ids=range(2))
def test_defaults_are_read_back_and_replace_earlier_ones(template: str | dict[str, str]) -> None:
    bare = tokenizer = with_template(template)
    for defaults in (
        PromptDefaults(SYSTEM, OFF),
        PromptDefaults("Other.", Thinking(opening="<a>\n")),
        PromptDefaults("{%- set thinking = true -%}", SAME_OPENING),
        PromptDefaults(None, replace(SAME_OPENING, opening="[assistant]")),
        PromptDefaults(None, ON),
        PromptDefaults(),
    ):
        tokenizer = with_defaults(tokenizer, defaults)
        assert defaults_in(tokenizer) == defaults
    assert tokenizer.chat_template == bare.chat_template == template


def test_tools_that_are_written_into_the_system_message_follow_the_default_one() -> None:
    bare, tools = with_template(PLAIN), [{"type": "function", "function": {"name": "add"}}]
    asking = Prompter(with_defaults(bare, PromptDefaults(SYSTEM)), ())
    expected = Prompter(bare, ()).chat_prompt([system(SYSTEM), QUESTION], tools)
    assert asking.chat_prompt([QUESTION], tools) == expected


def test_the_date_is_fixed_in_the_template_but_not_in_its_system_message() -> None:
    text = "Explain strftime_now('%Y')."
    asking = with_defaults(with_template("{{ strftime_now('%Y') }}" + PLAIN), PromptDefaults(text))
    rendered = asking.decode(Prompter(asking, ()).chat_prompt([QUESTION]))
    assert rendered.startswith("2025") and text in rendered


@pytest.mark.parametrize(
    ("name", "reasons"),
    [
        *((name, False) for name in ("qwen3", "qwen3_5_think", "deepseek_r1_distill", "smollm2")),
        *((name, True) for name in ("qwen3_5_think", "qwen3_5_nothink")),
    ],
)
def test_a_prompt_ends_where_the_examples_begin_to_answer_or_reason(
    name: str, reasons: bool
) -> None:
    asking = trained(published(name), chat(reasons=reasons))
    text = asking.decode(example(asking, reasons=reasons).tokens)
    assert prompt(asking, QUESTION) == text.partition("REASON" if reasons else "ANSWER")[0]


@pytest.mark.parametrize("name", ["qwen3", "qwen3_5_nothink", "deepseek_r1_distill", "gemma4"])
def test_an_export_ignores_the_switch_for_thinking_if_no_example_reasons(name: str) -> None:
    asking = trained(published(name), chat(reasons=False))
    assert prompt(asking, QUESTION, enable_thinking=True) == prompt(asking, QUESTION)


@pytest.mark.parametrize("name", ["qwen3", "deepseek_r1_distill"])
def test_a_request_to_our_api_may_switch_thinking_on_again(name: str) -> None:
    bare = published(name)
    api = Prompter(trained(bare, chat(reasons=False)), ())
    asked = api.chat_prompt([QUESTION], arguments={"enable_thinking": True})
    assert bare.decode(asked) == prompt(bare, system(SYSTEM), QUESTION)
    assert asked != api.chat_prompt([QUESTION])


def test_a_request_may_switch_off_the_thinking_of_a_model_that_reasons() -> None:
    asking = trained(published("qwen3_5_nothink"), chat(reasons=True))
    assert prompt(asking, QUESTION, enable_thinking=False).endswith("</think>\n\n")


def test_an_answer_that_has_a_think_block_gets_no_second_one() -> None:
    asking = trained(published("qwen3"), chat(reasons=False))
    text = asking.apply_chat_template(chat(reasons=True).messages, tokenize=False)
    assert text.count("<think>") == 1


def test_a_model_that_has_learnt_both_decides_by_itself_whether_to_think() -> None:
    asking = trained(published("qwen3"), *[chat(reasons=False)] * 99, chat(reasons=True))
    assert defaults_in(asking).thinking == Thinking()


def test_a_later_run_teaches_thinking_anew_and_documents_leave_it_as_it_was() -> None:
    bare = published("qwen3")
    earlier = trained(bare, chat(reasons=False))
    later = trained(earlier, chat(reasons=True))
    assert later.chat_template == trained(bare, chat(reasons=True)).chat_template
    assert trained(earlier).chat_template == earlier.chat_template
