"""Text that begins as the template begins a chat is never wrapped again."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from family_templates import FAMILY_TEMPLATES
from token_builders import chatml, each, small_tokenizer, turns
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import template_marks
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.errors import UserError
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.spec import DataSpec
from p2pdiloco.tasks.rl.model_formats import ChatFormat

ASKED = "<s><go>user\nQ<end>\n<go>assistant\n"
SYSTEM = {"role": "system", "content": "Be brief."}
TOKENIZER = small_tokenizer(chatml())


@pytest.fixture(autouse=True)
def in_scratch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def learnt(
    row: object, task: str = "chat", tokenizer: PreTrainedTokenizerBase = TOKENIZER, **keys: Any
) -> list[tuple[str, str]]:
    """Returns what is only read, and what is learnt, for each sequence of a row."""
    Path("a.jsonl").write_text(json.dumps(row) + "\n")
    data = DataSpec(source="files", paths=("a.jsonl",), **{"sequence_length": 400} | keys)
    _, examples = Preparation(data, task, tokenizer, Path(), DataReport()).examples()
    return [
        (tokenizer.decode(one.tokens[~one.is_target]), tokenizer.decode(one.tokens[one.is_target]))
        for example in examples
        for one in example.sequences(2 if task == "dpo" else 1)
    ]


def read_in_rl(prompt: object, tokenizer: PreTrainedTokenizerBase = TOKENIZER) -> object:
    tokens = ChatFormat(Prompter(tokenizer, ())).opening(Mock(prompt=prompt, tools=()))
    return tokenizer.decode(tokens)


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": ASKED, "completion": "B"},
        {"prompt": ASKED, "completion": "B<end>"},
        {"prompt": ASKED, "completion": ASKED + "B<end>"},
        {"question": ASKED.removeprefix("<s>"), "answer": "B"},
        {"instruction": ASKED, "input": "Q", "system": "S", "output": "B"},
        {"question": ASKED, "choices": ["x", "y"], "answer": "B"},
        {"messages": turns(ASKED, "B")},
        {"messages": [SYSTEM, *turns(ASKED, "B")]},
    ],
)
def test_a_rendered_question_is_read_as_it_stands_in_any_column(row: object) -> None:
    assert learnt(row) == learnt(row, system="Other.") == [(ASKED, "B<end>")]


@pytest.mark.parametrize("family", FAMILY_TEMPLATES)
@pytest.mark.parametrize("messages", [turns("Q"), [SYSTEM, *turns("Q")]], ids=["plain", "system"])
def test_every_task_knows_the_text_of_every_template(family: str, messages: list[Any]) -> None:
    tokenizer = FAMILY_TEMPLATES[family].tokenizer()
    asked = str(tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False))
    saved = asked.removeprefix(tokenizer.bos_token or "")
    [(prompt, answer)] = learnt({"prompt": saved, "completion": "B"}, tokenizer=tokenizer)
    sides = learnt({"prompt": asked, "chosen": "B", "rejected": "C"}, "dpo", tokenizer)
    assert prompt == asked and answer.removeprefix("B") in tokenizer.get_added_vocab()
    assert sides == [(asked, answer), (asked, answer.replace("B", "C", 1))]
    assert read_in_rl(saved + "Step one:", tokenizer) == asked + "Step one:"
    assert read_in_rl(turns(asked), tokenizer) == asked


def test_a_whole_chat_gets_no_second_end() -> None:
    good, bad = (f"{ASKED}{answer}<end>\n" for answer in "BC")
    assert learnt({"chosen": good, "rejected": bad}, "dpo") == [
        (ASKED, "B<end>\n"),
        (ASKED, "C<end>\n"),
    ]
    ended = f"{ASKED}B</s>\n"
    assert learnt({"text": ended}, "text") == [("", ended)]


def test_a_long_answer_stays_behind_its_rendered_question() -> None:
    row = {"prompt": ASKED, "completion": "B" * 99}
    [(prompt, _)] = learnt(row, sequence_length=40, long_rows="split")
    assert prompt == ASKED


def test_a_template_without_special_tokens_is_known_by_its_words() -> None:
    template = each("### {{ m.role }}:\n{{ m.content }}</s>")
    marks = template_marks(small_tokenizer(template))
    assert marks.is_rendered("### user:\nQ") and marks.is_rendered("### system:\nS")
    assert not marks.is_rendered("### Why?")


@pytest.mark.parametrize("question", ["What is <go>?", "<s>Old</s> or new?", "Is <end> a tag?"])
def test_a_question_that_only_mentions_a_token_is_wrapped(question: str) -> None:
    asked = ASKED.replace("Q", question)
    assert learnt({"prompt": question, "completion": "B"})[0][0].startswith(asked)
    assert read_in_rl(question) == asked


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"prompt": "Q", "completion": ASKED + "B"}, "already in the chat template"),
        ({"messages": turns(ASKED, "B", "R", "C")}, "already in the chat template"),
        ({"prompt": "<go>user\nQ<end>\n", "completion": "B"}, "lacks the header"),
    ],
)
def test_a_row_that_is_rendered_in_part_is_refused(row: object, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        learnt(row)
