"""Published chat templates take defaults, and then make the prompts of the examples."""

from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, Thinking, defaults_in, with_defaults
from p2pdiloco.data.chat.rendering import ChatTemplate
from p2pdiloco.data.records import Conversation, DataReport, Example, Message
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.export.asking import tokenizer_as_trained
from p2pdiloco.export.conventions import ChatConventions, conventions_of
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.spec import RunSpec

SYSTEM = "Say \"é\" \\n {{ 1 + 1 }} -%} {# VALUE #}\r\n\x01\u2028\U0001f600 'so'."
QUESTION: Message = {"role": "user", "content": "Q?"}
PLAIN = "\n  {% for m in messages %}[{{ m.role }}]{{ m.content }}\n{% endfor %}.\n"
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


def example(tokenizer: PreTrainedTokenizerBase, *, reasons: bool) -> Example:
    answer: Message = {"role": "assistant", "content": "ANSWER"}
    if reasons:
        answer["reasoning_content"] = "REASON"
    template = ChatTemplate(tokenizer, DataReport())
    chat = template.render(Conversation([system(SYSTEM), QUESTION, answer], ""))
    start, _ = next(template.answer_spans(chat))
    tokens = np.array(list(chat.text.encode()))
    return Example(tokens, np.arange(len(tokens)) >= len(chat.text[:start].encode()))


def trained(tokenizer: PreTrainedTokenizerBase, *examples: Example) -> PreTrainedTokenizerBase:
    recorded = conventions_of(examples, tokenizer).model_dump_json()
    return tokenizer_as_trained(
        RunSpec(name="a"), tokenizer, ChatConventions.model_validate_json(recorded)
    )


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
    learnt = example(tokenizer := published(name), reasons=reasons)
    text = tokenizer.decode(learnt.tokens)
    expected = text.partition("REASON" if reasons else "ANSWER")[0]
    assert prompt(trained(tokenizer, learnt), QUESTION) == expected


@pytest.mark.parametrize("name", ["qwen3", "deepseek_r1_distill"])
def test_a_request_may_switch_thinking_on_again(name: str) -> None:
    bare = published(name)
    asking = trained(bare, example(bare, reasons=False))
    expected = prompt(bare, system(SYSTEM), QUESTION)
    assert prompt(asking, QUESTION, enable_thinking=True) == expected != prompt(asking, QUESTION)


def test_a_model_that_has_learnt_both_decides_by_itself_whether_to_think() -> None:
    bare = published("qwen3")
    asking = trained(bare, example(bare, reasons=False), example(bare, reasons=True))
    assert defaults_in(asking).thinking == Thinking()


def test_a_later_run_teaches_thinking_anew_and_documents_leave_it_as_it_was() -> None:
    bare = published("qwen3")
    earlier = trained(bare, example(bare, reasons=False))
    reasoning = example(earlier, reasons=True)
    assert reasoning.is_target.tolist() == example(bare, reasons=True).is_target.tolist()
    assert defaults_in(trained(earlier, reasoning)) == PromptDefaults(SYSTEM)
    document = Example(np.arange(97, 123), np.ones(26, np.bool_))
    assert defaults_in(trained(earlier, document)) == PromptDefaults(SYSTEM, OFF)
