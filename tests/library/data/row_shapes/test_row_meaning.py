"""What a row says is honoured or named, in the formats of other trainers."""

import csv
import json
from itertools import groupby
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pyarrow
import pytest
from openpyxl import Workbook
from pyarrow import parquet
from token_builders import CALLS, PROMPT, chatml, small_tokenizer, turns

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import Conversation, DataReport
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.task_reader import TaskReader
from p2pdiloco.errors import UserError
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec

PLAIN = "{{ tools or '' }}" + chatml("{{ m.content }}" + CALLS)
USER = {"role": "user", "content": "Q"}
GOOD = {"role": "assistant", "content": "good"}
BAD = {"role": "assistant", "content": "bad"}
PAIR = {"prompt": "Q", "completion": "good"}


def thinking(key: str) -> str:
    block = "{% if m.role == 'assistant' %}<think>{{ m." + key + " }}</think>{% endif %}"
    return chatml(block + "{{ m.content }}", PROMPT.replace("\n", "\n<think>"))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def saved(rows: tuple[Any, ...], ending: str = "jsonl") -> DataSpec:
    path = Path(f"rows.{ending}")
    if ending == "parquet":
        parquet.write_table(pyarrow.Table.from_pylist(list(rows)), path)
    elif ending == "csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerow(rows[0])
            for row in rows:
                cells = (json.dumps(c) if isinstance(c, list | dict) else c for c in row.values())
                csv.writer(file).writerow(cells)
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return DataSpec(source="files", paths=(path.name,), sequence_length=512)


class Learnt:
    """The texts of some rows, their runs of targets without the end token, and the remarks."""

    def __init__(
        self,
        *rows: Any,
        ending: str = "jsonl",
        template: str = PLAIN,
        task: TaskName = "chat",
        **keys: Any,
    ) -> None:
        tokenizer, report = small_tokenizer(template), DataReport()
        self.texts, self.targets = [], []
        spec = saved(rows, ending).model_copy(update=keys)
        data = Preparation(spec, task, tokenizer, Path(), report)
        for example in data.examples()[1]:
            self.texts.append(str(tokenizer.decode(example.tokens)))
            for is_target, run in groupby(range(len(example.tokens)), example.is_target.item):
                text = str(tokenizer.decode(example.tokens[list(run)])).removesuffix("<end>")
                self.targets += [text] if is_target and text else []
        self.remarks = "\n".join(line for line in report.lines() if not line.startswith("read"))
        self.left_out = report.left_out_line()


def answered(content: object, **keys: object) -> dict[str, object]:
    return {"messages": [USER, {"role": "assistant", "content": content, **keys}]}


@pytest.mark.parametrize("ending", ["jsonl", "csv", "parquet"])
@pytest.mark.parametrize(
    ("column", "yes", "no"),
    [
        ("label", True, False),
        ("Label", 1, 0),
        ("Label", "desirable", "undesirable"),
        ("kto_tag", True, False),
        ("weight", 1.0, 0.0),
        ("doNotTrain", False, True),
    ],
)
def test_marked_rows_are_left_out_even_if_they_are_most(
    ending: str, column: str, yes: object, no: object
) -> None:
    bad = [(BAD | {"content": f"bad {n}"}, no) for n in range(7)]
    rows = [{"messages": [USER, answer], column: mark} for answer, mark in [(GOOD, yes), *bad]]
    learnt = Learnt(*rows, ending=ending, label_means="verdict" if column == "Label" else None)
    assert learnt.targets == ["good"]
    assert learnt.remarks.startswith("skipped") and learnt.remarks.endswith("2 more (7 in all)")


def test_one_row_that_reasons_turns_thinking_on_wherever_it_stands() -> None:
    last = answered("good", reasoning_content="why")
    with patch.object(TaskReader, "rows_surveyed", 2):
        learnt = Learnt(*[PAIR] * 5, last, template=thinking("reasoning_content"))
    assert "why" in learnt.targets[-1]


def test_labels_that_are_classes_are_no_marks() -> None:
    learnt = Learnt(*({**PAIR, "label": label} for label in (2, 0, 1)))
    assert len(learnt.targets) == 3 and not learnt.remarks


def labelled(answers: list[str], labels: list[object]) -> list[dict[str, object]]:
    return [answered(a) | {"label": label} for a, label in zip(answers, labels, strict=True)]


@pytest.mark.parametrize("ending", ["jsonl", "csv", "parquet"])
@pytest.mark.parametrize("answer", ["{label}", "That is {label}, since {row}."])
@pytest.mark.parametrize(
    "names",
    [["negative", "positive", "neutral"], ["incorrect", "correct"], ["spam", "ham"], [0, 1]],
)
def test_a_label_that_its_answers_state_is_a_class(
    names: list[object], answer: str, ending: str
) -> None:
    labels = names * 2
    answers = [answer.format(label=label, row=f"#{n}x") for n, label in enumerate(labels)]
    assert Learnt(*labelled(answers, labels), ending=ending).targets == answers


@pytest.mark.parametrize("meaning", [None, "verdict"])
def test_two_labels_in_unknown_words_are_refused_unless_they_are_classes(meaning: str) -> None:
    rows = labelled(list("abcd"), ["schlecht", "gut"] * 2)
    with pytest.raises(UserError, match=r"label is schlecht.*--label-means class.*true and false"):
        Learnt(*rows, label_means=meaning)
    assert Learnt(*rows, label_means="class").targets == list("abcd")


def test_more_labels_in_unknown_words_are_classes() -> None:
    assert len(Learnt(*labelled(list("abc"), ["Karte", "Konto", "Kredit"])).targets) == 3


@pytest.mark.parametrize(
    ("answers", "labels"),
    [
        (["a", "b", "c", "d"], [0, 1, 0, 1]),
        (["spam", "ham", "spam", "ham"], [False, True, False, True]),
        (["a", "b", "c", "d"], ["bad", "good", "bad", "neutral"]),
        (["a", "b", "c", "d"], ["incorrect", "correct"] * 2),
        (["a", "b", "c", "d"], ["thumbs_down", "thumbs_up"] * 2),
        (["a", "b", "c", "d"], ["Negative", "Positive"] * 2),
        (["a", "b", "c", "d"], [-1, 1] * 2),
        (["No idea.", "Gladly."] * 2, [0, 1] * 2),
        (["No idea.", "Gladly."] * 2, ["bad", "good"] * 2),
    ],
)
def test_a_label_that_may_be_a_class_or_a_verdict_is_refused_until_a_flag_settles_it(
    answers: list[str], labels: list[object]
) -> None:
    rows = labelled(answers, labels)
    refusal = rf"column label is {labels[0]} .*line 1\..*--label-means class.*verdict"
    with pytest.raises(UserError, match=refusal):
        Learnt(*rows)
    assert Learnt(*rows, label_means="class").targets == answers
    assert Learnt(*rows, label_means="verdict").targets == answers[1::2]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"messages": [{"role": "customer", "content": "Q"}, GOOD]}, "role"),
        ({"messages": [USER]}, "no assistant message"),
        (PAIR | {"completion": "nan"}, "missing value"),
        (answered("[object Object]"), "missing value"),
        ({"messages": [{"role": "system", "content": "!"}, USER, GOOD]}, "template refuses"),
    ],
)
def test_more_than_one_bad_row_in_a_hundred_is_refused_unless_a_flag_accepts_it(
    row: object, cause: str
) -> None:
    template = "{{ raise_exception('no') if messages[0].content == '!' else '' }}" + PLAIN
    unlearnt = [PAIR | {"weight": 0}] * 5
    assert len(Learnt(*[PAIR] * 99, row, *unlearnt, template=template).targets) == 99
    with pytest.raises(UserError, match=rf"(?s)1 of the 99 rows.*line 99: .*{cause}.*--skip-bad"):
        Learnt(*[PAIR] * 98, row, *unlearnt, template=template)
    assert len(Learnt(PAIR, row, row, template=template, skip_bad_rows=True).targets) == 1


def rows_in_folder(files: dict[str, str], **keys: Any) -> int:
    """Returns the number of examples in a folder with 100 good rows and these files."""
    Path("data").mkdir(exist_ok=True)
    for name, text in {"jan.csv": "question,answer\n" + "Q,good\n" * 100, **files}.items():
        Path("data", name).write_text(text)
    return len(Learnt(PAIR, paths=("data",), **keys).targets)


@pytest.mark.parametrize(
    ("name", "text", "count"),
    [
        ("feb.csv", "Anliegen,Reaktion\n" + 'Q,"a\nb"\n' * 100, "100"),
        ("feb.tsv", "Where is it?\tIt is here.\n" * 101, "100"),
        ("feb.jsonl", '{"anliegen": "Q"}\n' * 100, "100"),
        ("feb.csv", "Anliegen,Reaktion\n" + "Where is it?,Here\n" * 50_500, r"50,\d+"),
        ("feb.jsonl", '{"anliegen": "Q"}\n' * 5000, r"[45],\d+"),
    ],
    ids=["csv", "no header", "jsonl", "long csv", "long jsonl"],
)
def test_the_rows_of_a_table_that_cannot_be_read_are_bad(name: str, text: str, count: str) -> None:
    with pytest.raises(UserError, match=rf"(?s)^{count} of the .*{name}.*--skip-bad-rows"):
        rows_in_folder({name: text})
    assert rows_in_folder({name: text}, skip_bad_rows=True) == 100


def test_files_that_are_no_data_have_no_bad_rows() -> None:
    lines = '{"id": 1}\n' * 9
    files = {"metadata.jsonl": lines, "trainer_log.jsonl": lines, "README.md": "About"}
    assert rows_in_folder(files | {"users.json": json.dumps([{"id": 1}] * 9)}) == 100


@pytest.mark.parametrize("title", ["February", "README", "test"])
def test_the_rows_of_a_sheet_that_cannot_be_read_are_bad_if_it_is_data(title: str) -> None:
    book = Workbook()
    for name, header in {"January": ["question", "answer"], title: ["Frage", "Reaktion"]}.items():
        sheet = book.create_sheet(name)
        for row in [header, *([question, "good"] for question in "VWXYZ")]:
            sheet.append(row)
    figures = book.create_sheet("Times")
    for row in [["Ticket", "Minutes", "Channel"], *([n, 7, "mail"] for n in range(9))]:
        figures.append(row)
    book.save("book.xlsx")
    if title == "February":
        with pytest.raises(UserError, match=r"5 of the 10 rows.*sheet February"):
            Learnt(PAIR, paths=("book.xlsx",))
    assert len(Learnt(PAIR, paths=("book.xlsx",), skip_bad_rows=title == "February").targets) == 5


@pytest.mark.parametrize("ending", ["jsonl", "csv"])
@pytest.mark.parametrize("answer", ["NULL", "null", "NaN"])
def test_a_missing_value_is_refused_until_a_flag_drops_or_learns_it(
    answer: str, ending: str
) -> None:
    pairs = [PAIR, PAIR | {"completion": answer}]
    for rows in (pairs, [answered("good"), answered(answer)]):
        with pytest.raises(UserError, match=r"(?s)--nan-is-text.*--skip-bad-rows"):
            Learnt(*rows, ending=ending)
        assert Learnt(*rows, ending=ending, skip_bad_rows=True).targets == ["good"]
        assert Learnt(*rows, ending=ending, nan_is_text=True).targets == ["good", answer]


@pytest.mark.parametrize("answer", ["None", "N/A", "Nan"])
def test_an_answer_that_may_name_a_class_is_learnt(answer: str) -> None:
    assert Learnt(answered(answer), PAIR | {"completion": answer}).targets == [answer] * 2


def test_a_marked_document_is_left_out() -> None:
    learnt = Learnt({"text": "a", "train": False}, {"text": "b", "label": 0}, task="text")
    assert learnt.texts == ["<s>b</s>"] and "warning" not in learnt.remarks


@pytest.mark.parametrize(
    "mark",
    [
        *({key: 0} for key in ("weight", "loss_weight", "loss_scale", "step_loss_mask")),
        *({key: False} for key in ("loss", "train", "trainable", "label")),
        *({key: True} for key in ("masked", "ignore", "no_loss")),
        {"Training": "false"},
        {"weight": 1, "loss": False},
        {"content": [{"type": "text", "text": "bad", "weight": 0}]},
    ],
    ids=str,
)
def test_a_marked_turn_is_context(mark: dict[str, object]) -> None:
    learnt = Learnt({"messages": [{**USER, "loss_weight": 0}, {**BAD, **mark}, USER, GOOD]})
    assert (learnt.targets, learnt.remarks) == (["good"], "")
    assert "bad" in learnt.texts[0]


def part(text: str, train: bool = True, kind: str = "text") -> dict[str, object]:
    return {"type": kind, kind: text, "train": train}


@pytest.mark.parametrize(
    ("row", "targets"),
    [
        (answered([part("no ", False), part("yes")]), ["yes"]),
        (answered([part("x "), part("Alas", False), part(" x")]), ["x", " x"]),
        (answered([part("x"), part("x", False), part("y", False)]), ["x"]),
        (answered([part("hm", False, "thinking"), part("yes")]), ["</think>yes"]),
        (answered([part("<think>hm</think>", False), part("yes")]), ["yes"]),
        (answered("yes", reasoning_content=[part("hm"), part("no", False)]), ["hm", "</think>yes"]),
        (
            answered("abcdef", train_detail=[{"begin_offset": 0, "end_offset": 2, "train": True}]),
            ["abc"],
        ),
    ],
)
def test_a_marked_part_is_context(row: object, targets: list[str]) -> None:
    learnt = Learnt(row, template=thinking("reasoning_content"))
    assert (learnt.targets, learnt.remarks) == (targets, "")


def test_the_text_task_learns_no_marked_answer() -> None:
    in_part = answered(
        [{"type": "text", "text": "bad", "weight": 0}, {"type": "text", "text": "!"}]
    )
    learnt = Learnt({"messages": [USER, {**BAD, "weight": 0}, USER, GOOD]}, in_part, task="text")
    assert learnt.texts == Learnt(PAIR, task="text").texts
    assert "marked not to be learnt" in learnt.remarks


EARLIER = [{**USER, "content": "P"}, {**GOOD, "content": "before"}, USER]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Q", "chosen": "good", "rejected": "bad"},
        {"question": "Q", "chosen_response": "good", "rejected_response": "bad"},
        {"prompt": EARLIER, "chosen": [GOOD], "rejected": [BAD]},
        {"chosen": [*EARLIER, GOOD], "rejected": [*EARLIER, BAD]},
        {"prompt": "Q", "chosen": [USER, GOOD], "rejected": [USER, BAD], "score_chosen": 8},
        {"messages": [USER, GOOD], "chosen": [USER, GOOD], "rejected": [USER, BAD]},
        {"messages": [USER, BAD], "chosen": "good", "rejected": "bad"},
        {"conversations": EARLIER, "chosen": {"from": "gpt", "value": "good"}, "rejected": BAD},
        {"chosen_messages": [USER, GOOD], "rejected_messages": [USER, BAD]},
        {"messages": [*EARLIER, GOOD], "rejected_response": "bad"},
        {"input": {"messages": [USER]}, "preferred_output": [GOOD], "non_preferred_output": [BAD]},
    ],
    ids=" ".join,
)
def test_of_a_preference_pair_the_chosen_answer_is_learnt(row: dict[str, object]) -> None:
    for ending in ("jsonl", "parquet") if "input" in row else ("jsonl", "parquet", "csv"):
        learnt = Learnt(row, ending=ending)
        assert learnt.targets == ["good"]
        assert learnt.texts[0].count("Q") == 1 and "bad" not in learnt.texts[0]
        [remark] = learnt.remarks.splitlines()
        assert remark.startswith("left out: the rejected answers")


REASONED = [
    answered("<think>\nhm\n</think>\n\nyes"),
    answered("hm</think>yes"),
    answered("<think>hm</think>yes", reasoning_content="hm"),
    *(answered("yes", **{key: "hm"}) for key in ("reasoning_content", "reasoning", "thinking")),
    answered([{"type": "thinking", "thinking": "hm", "signature": "x"}, "yes"]),
    answered([{"type": "reasoning", "value": "hm"}, {"type": "text", "value": "yes"}]),
    answered([{"text": "hm", "thought": True}, {"text": "yes"}]),
]


@pytest.mark.parametrize("key", ["reasoning_content", "thinking"])
def test_reasoning_goes_where_the_template_takes_it(key: str) -> None:
    learnt = Learnt(*REASONED, template=thinking(key))
    assert (learnt.targets, learnt.remarks) == (["hm</think>yes"] * len(REASONED), "")


def test_reasoning_that_a_template_has_no_place_for_is_learnt_in_its_think_block() -> None:
    learnt = Learnt(*REASONED, template=thinking("nothing"))
    assert (learnt.targets, learnt.remarks) == (["hm</think>yes"] * len(REASONED), "")


def test_the_text_task_names_reasoning_that_a_template_has_no_place_for() -> None:
    learnt = Learnt(*REASONED, template=thinking("nothing"), task="text")
    assert all(text.count("</think>") == 1 for text in learnt.texts)
    assert "left out: reasoning" in learnt.remarks and "(9 in all)" in learnt.remarks


def test_a_think_block_stays_where_the_template_knows_none() -> None:
    assert Learnt(answered("<think>hm</think>yes")).targets == ["<think>hm</think>yes"]


ANTHROPIC = {
    "system": [{"type": "text", "text": "S", "cache_control": {"type": "ephemeral"}}],
    "tools": [{"name": "f", "input_schema": {"type": "object"}}],
    "messages": [
        USER,
        {"role": "assistant", "content": [{"type": "tool_use", "name": "f", "input": {"x": 1}}]},
        {"role": "user", "content": [{"type": "tool_result", "content": [part('{"y": 2}')]}]},
        GOOD,
    ],
}
GEMINI = {
    "systemInstruction": {"role": "system", "parts": [{"text": "S"}]},
    "tools": [{"functionDeclarations": [{"name": "f", "parameters": {"type": "object"}}]}],
    "contents": [
        {"role": "user", "parts": [{"text": "Q"}]},
        {"role": "model", "parts": [{"functionCall": {"name": "f", "args": {"x": 1}}}]},
        {"role": "user", "parts": [{"functionResponse": {"name": "f", "response": {"y": 2}}}]},
        {"role": "model", "parts": [{"text": "good"}]},
    ],
}


@pytest.mark.parametrize("row", [ANTHROPIC, GEMINI])
def test_calls_and_results_may_be_parts(row: object) -> None:
    learnt = Learnt(row)
    assert (learnt.targets, learnt.remarks) == (['f{"x": 1}', "good"], "")
    for words in ("'parameters': {'type'", "system\nS<end>", '<go>tool\n{"y": 2}<end>'):
        assert words in learnt.texts[0]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (answered([{"type": "image_url", "image_url": {"url": "a.png"}}]), 'type "image_url"'),
        (answered([{"inlineData": {"data": "AAAA"}}]), 'type "inlinedata"'),
        (answered([{"type": "input_audio"}]), 'type "input_audio"'),
        ({"prompt": "<image>\nQ", "completion": "A", "image": "a.png"}, "refer to column image"),
    ],
)
def test_a_row_that_needs_a_picture_is_skipped(row: object, cause: str) -> None:
    learnt = Learnt(PAIR, row, skip_bad_rows=True)
    assert learnt.targets == ["good"] and cause in learnt.remarks


def test_pictures_in_parquet_are_named_without_being_read() -> None:
    row = {**PAIR, "images": [{"bytes": b"\xff\xd8", "path": None}]}
    assert Learnt(row, ending="parquet").left_out == "images"
    with pytest.raises(UserError, match="refer to column images"):
        Learnt({**row, "prompt": "<image>Q"}, ending="parquet")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("story", "Once upon a time. " * 20),
        ("complex_cot", "Let me think. " * 20),
        ("videos", ["a.mp4"]),
        ("weight", 0.5),
        ("rating", 1),
        ("reward", -0.3),
        ("usable", False),
        ("flagged", True),
        ("status", "rejected"),
        ("option_b", "x"),
        ("sql_context", "CREATE TABLE"),
        ("complex_cot", "hm"),
        ("correct_answer", "x"),
        ("chat_template_kwargs", {"enable_thinking": False}),
    ],
    ids=lambda value: str(value)[:20],
)
def test_an_unused_field_is_named_without_a_warning(name: str, value: object) -> None:
    for row in (PAIR, {"text": "T"}):
        for ending in ("jsonl", "csv", "parquet"):
            report = DataReport()
            list(read_records(saved(({**row, name: value},) * 3, ending), Path(), report))
            assert report.columns_with("left out") == [name]
            assert not report.warnings
    assert f"messages[].{name} (1)" in Learnt(answered("good", **{name: value})).remarks
    in_part = answered([{"type": "text", "text": "good", name: value}])
    assert f"messages[].content[].{name} (1)" in Learnt(in_part).remarks


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
@pytest.mark.parametrize("mask", [{"mask": 1}, {"mask": 0}, {"loss_mask": [0, 1]}], ids=str)
def test_a_mask_that_cannot_be_followed_is_refused(mask: dict[str, object], ending: str) -> None:
    for row in (PAIR | mask, answered("good", **mask)):
        with pytest.raises(UserError, match=r"rename mask|only whole rows"):
            Learnt(row, ending=ending)


@pytest.mark.parametrize(
    "row",
    [
        {**PAIR, "metadata": {"train": False}},
        answered("", tool_calls=[{"name": "f", "weight": 0}]),
    ],
)
def test_a_mark_in_metadata_or_on_a_call_is_obeyed(row: object) -> None:
    assert Learnt(row, answered("other")).targets == ["other"]


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"messages": [{**USER, "train": True}, GOOD]}, "a message which is no answer"),
        (answered([{"type": "redacted_thinking"}, "good"]), "redacted"),
        ({"instruction": "Q", "input": "NaN", "output": "good"}, "column input holds a missing"),
    ],
)
def test_what_is_left_out_on_purpose_is_in_one_line(row: object, words: str) -> None:
    learnt = Learnt(row)
    assert words in learnt.left_out and "warning" not in learnt.remarks
    assert learnt.texts == Learnt(PAIR).texts


def test_reasoning_in_a_channel_is_not_learnt_as_an_answer() -> None:
    with pytest.raises(UserError, match="channel analysis"):
        Learnt({"messages": [USER, {**BAD, "channel": "analysis"}, GOOD]})


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": "Q", "context": "", "response": "A", "category": "open_qa"},
        {"prompt": "Q", "prompt_id": "f0e1", "messages": [USER, GOOD], "source": "web"},
        {"problem": "Q", "solution": "good", "messages": [USER, GOOD], "problem_type": "algebra"},
        {"query": "Q", "response": "A", "original_question": "P", "type": "rephrased"},
        {"prompt": [USER], "completion": [GOOD], "messages": [USER, GOOD], "images": []},
        {"conversation": [{**USER, "toxic": False}, {**GOOD, "name": "a"}], "redacted": False},
        {"messages": [{**USER, "masked": True, "eot": True}, {**GOOD, "ipython": False}]},
        {**PAIR, "split": "train", "correct": True, "row_no": 1, "input_length": 0},
        {"text": "T", "url": "u", "language_score": 0.9, "score": 2.5, "image_url": "a.png"},
        {"text": "T", "label": 0, "title": "A title", "contents": "T", "meta": {"set": "web"}},
    ],
    ids=" ".join,
)
def test_clean_data_gets_no_warning(row: object) -> None:
    report = DataReport()
    assert len(list(read_records(saved((row,)), Path(), report))) == 1
    assert not (report.warnings or report.skipped)


@pytest.mark.parametrize(
    "contents", [["Q", "An Apple " * 20_000], ["Q", "é🙂" * 30_000], ["Q", "A"] * 3000]
)
def test_of_a_long_row_only_the_beginning_is_tokenized(contents: list[str]) -> None:
    tokenizer, chat = small_tokenizer(chatml()), Conversation(turns(*contents), "")
    whole = tokenizer.apply_chat_template(chat.messages, return_dict=False)
    with (
        patch.object(tokenizer, "_encode_plus", wraps=tokenizer._encode_plus) as encode,
        patch.object(
            tokenizer, "apply_chat_template", wraps=tokenizer.apply_chat_template
        ) as jinja,
    ):
        [example] = to_examples(iter([chat]), DataSpec(), "chat", tokenizer, DataReport())[1]
    assert example.tokens.tolist() == whole[:128]
    assert 0 < max(len(str(call)) for call in encode.call_args_list) < 5000
    assert max(len(str(call.args[0])) for call in jinja.call_args_list) < 30_000


def test_a_row_of_long_tokens_that_fits_is_kept_whole() -> None:
    tokenizer, report = small_tokenizer(chatml()), DataReport()
    tokenizer.add_tokens(["=" * 40])
    chat = Conversation(turns("Q", "=" * 4000), "")
    [example] = to_examples(iter([chat]), DataSpec(), "chat", tokenizer, report)[1]
    assert (example.num_targets, report.warnings) == (101, {})
