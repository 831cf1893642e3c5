"""Targets that nobody would want get a warning, and usual ones get none."""

import base64

import pytest
from token_builders import each, small_tokenizer

from p2pdiloco.data.checks.judgement import Judge
from p2pdiloco.data.records import Conversation, DataReport
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.spec import DataSpec

TURNS = each("{{ m.role }}: {{ m.content }}</s>\n")
TOKENIZER = small_tokenizer(TURNS + "{% if add_generation_prompt %}assistant: {% endif %}")
QUESTION = "The ferry leaves the north pier at noon. When does it leave?"


def warnings_for(answers: list[str], question: str = QUESTION) -> list[str]:
    chats = (
        Conversation(
            [{"role": "user", "content": question}, {"role": "assistant", "content": answer}], "a"
        )
        for answer in answers
    )
    data = DataSpec(sequence_length=1024)
    task, examples = to_examples(chats, data, "chat", TOKENIZER, DataReport())
    judge = Judge(task, TOKENIZER)
    list(judge.observed(examples))
    return list(judge.warnings(DataReport(), data, None))


@pytest.mark.parametrize(
    ("answer", "fault"),
    [
        ("['noon']", "a list or object"),
        ("{'text': array(['noon'], dtype=object)}", "a list or object"),
        ('{"text": ["noon"], "answer_start": [35]}', "a list or object"),
        ('[{"user": "When?", "assistant": "Noon."}]', "a list or object"),
        ('["A ferry lies at the pier.", "A ship."]', "a list or object"),
        ('["we show that a ferry can leave its pier at noon", "a ship"]', "a list or object"),
        ('["noon"]', "a list of just one"),
        ("assistant", "a role"),
        ("<ref-object><bbox>", "a placeholder"),
        ("Call {{Phone Number}}.", "a placeholder"),
        (base64.b64encode(bytes(range(200))).decode(), "binary data"),
        (QUESTION, "a copy"),
        (f"{QUESTION} At noon.", "a copy"),
    ],
)
def test_a_doubtful_target_is_warned_of(answer: str, fault: str) -> None:
    [warning] = warnings_for([answer])
    assert fault in warning


@pytest.mark.parametrize(
    "answer",
    [
        '{"pier": "north", "hour": 12}',
        '{"name": "Anna", "role": "captain"}',
        '["travel", "times"]',
        "6*2=<<6*2=12>>12\n#### 12",
        "<ref>ferry</ref><box>(1,2),(3,4)</box>",
        "```html\n<img>{{ hour }}\n```",
        "The ferry leaves the north pier at noon.",
        "ACGT" * 60,
        "Put `{{ hour }}` beside the `<img>`.",
        r"$\frac{{abc}}{{2}} + {{x}}^{{2}}$",
    ],
)
def test_a_usual_target_is_not(answer: str) -> None:
    assert warnings_for([answer]) == []


def test_most_lists_of_labels_may_have_only_one() -> None:
    assert warnings_for(['["travel"]'] * 9 + ['["travel", "times"]']) == []


def test_a_list_may_be_asked_for() -> None:
    assert warnings_for(["['noon']"], "Give the times as a Python list.") == []


def test_a_fault_at_the_end_of_the_data_is_found() -> None:
    assert warnings_for(["Noon."] * 600 + ["<bbox>"] * 60)


def test_a_translation_may_keep_its_variables() -> None:
    assert warnings_for(["Hallo {{name}}!"], "Hello {{name}}!") == []
