"""Preference pairs become examples with both answers, or the report says why not."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
from pyarrow import parquet
from token_builders import CALLS, chatml, small_tokenizer, tool_turns, turns

from p2pdiloco.data.records import Conversation, DataReport, Example
from p2pdiloco.data.sharding.shards import write_shards
from p2pdiloco.data.tokenizing.pairs import PairEncoder
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

USER, GOOD, _, BAD = turns("Q", "good", "", "bad")
TEMPLATE = chatml("{{ m.content }}" + CALLS)
PAIR = {"prompt": "Q", "chosen": "good", "rejected": "bad"}
ASKED = "<s><go>user\nQ<end>\n<go>assistant\n"
SIDES = [(ASKED, "good<end>\n"), (ASKED, "bad<end>\n")]
FORMS = [
    PAIR,
    {"prompt": [USER], "chosen": [GOOD], "rejected": [BAD]},
    {"chosen": [USER, GOOD], "rejected": [USER, BAD]},
    {"prompt": "Q", "chosen": [USER, GOOD], "rejected": [USER, BAD], "messages": [USER, GOOD]},
    {"conversations": [USER], "chosen": GOOD, "rejected": BAD},
    {"system": "", "Question": "Q", "chosen_response": "good", "rejected_response": "bad"},
    {"input": {"messages": [USER]}, "preferred_output": [GOOD], "non_preferred_output": [BAD]},
    *({"messages": [USER, GOOD], "rejected_response": bad} for bad in ("bad", BAD, [BAD])),
    {"messages": [USER, GOOD], "rejected_messages": [USER, BAD]},
    {"chosen": [USER, GOOD], "rejected": "bad"},
    {"query": "Q", "response": "good", "rejected_response": "bad"},
    {"prompt": "Q\n", "chosen": [USER, GOOD], "rejected": [USER, BAD]},
    {"conversation": [{"input": "Q"}], "chosen": [USER, GOOD], "rejected": [USER, BAD]},
]
NAMED = {"chosen_column": "Better one", "rejected_column": "worse"}


def read(
    path: Path, *rows: Any, task: str | None = "dpo", **keys: Any
) -> tuple[list[tuple[str, str]], str]:
    """Returns the prompt and the targets of each sequence, and the remarks."""
    if path.suffix == ".parquet":
        parquet.write_table(pyarrow.Table.from_pylist(list(rows)), path)
    elif path.suffix == ".csv":
        cells = ([c if isinstance(c, str) else json.dumps(c) for c in row.values()] for row in rows)
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *cells])
    else:
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    keys = {"sequence_length": 64} | keys
    data = DataSpec(source="files", paths=(path.name,), **keys)
    tokenizer, report = small_tokenizer(TEMPLATE), DataReport()
    sides = [
        (tokenizer.decode(e.tokens[~e.is_target]), tokenizer.decode(e.tokens[e.is_target]))
        for example in Preparation(data, task, tokenizer, path.parent, report).examples()[1]
        for e in example.sequences(2 if task == "dpo" else 1)
    ]
    return sides, "\n".join(line for line in report.lines() if not line.startswith("read"))


@pytest.mark.parametrize("row", FORMS, ids=" ".join)
def test_each_form_gives_both_answers_to_one_prompt(tmp_path: Path, row: Any) -> None:
    is_flat = row.keys().isdisjoint({"input", "conversation"})
    for name in ("a.jsonl", "a.parquet", "a.csv") if is_flat else ("a.jsonl", "a.parquet"):
        assert read(tmp_path / name, row) == (SIDES, "")


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"Ticket": "Q", "Better one": "good", "worse": "bad"}, "ticket"),
        ({"Ticket": [USER], "Better one": [GOOD], "worse": "bad"}, "ticket"),
        ({"Better one": [USER, GOOD], "worse": [USER, BAD]}, None),
        ({"Better one": [USER, GOOD], "worse": "bad"}, None),
        ({"prompt": "Q", "Better one": "good", "worse": "bad", "rejected": "x"}, "prompt"),
    ],
)
def test_the_spec_names_the_columns_of_a_pair(
    tmp_path: Path, row: object, prompt: str | None
) -> None:
    for name in ("a.jsonl", "a.parquet", "a.csv"):
        assert read(tmp_path / name, row, prompt_column=prompt, **NAMED) == (SIDES, "")


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"chosen_column": "a"}, "belong together"),
        ({"rejected_column": "a", "prompt_column": "b"}, "belong together"),
        ({"prompt_column": "a"}, "with chosen_column and rejected_column"),
        (NAMED | {"completion_column": "a"}, "cannot be combined"),
        (NAMED | {"prompt_column": "Worse"}, "different columns"),
    ],
)
def test_columns_that_make_no_pair_are_refused(
    tmp_path: Path, keys: dict[str, Any], words: str
) -> None:
    with pytest.raises((ValueError, UserError), match=words):
        read(tmp_path / "a.jsonl", PAIR, **keys)


@pytest.mark.parametrize("rejected", [[BAD], [*tool_turns("x")[1:3], BAD]], ids=["text", "tools"])
def test_a_rejected_answer_follows_a_tool_s_result_unless_it_has_its_own(
    tmp_path: Path, rejected: list[Any]
) -> None:
    row = {"messages": tool_turns(), "rejected_response": rejected}
    sides, _ = read(tmp_path / "a.jsonl", row, sequence_length=256)
    assert [(prompt + answer).count("result") for prompt, answer in sides] == [1, 1]
    assert ("result" in sides[1][0]) == (rejected == [BAD])


@pytest.mark.parametrize("system", [None, "Be kind."])
@pytest.mark.parametrize(
    ("chosen", "rejected"),
    [("good", "bad"), ("I will.", "I won't."), ([GOOD], [BAD]), ([GOOD], "bad")],
)
def test_answers_without_their_questions_are_refused(
    tmp_path: Path, chosen: object, rejected: object, system: str | None
) -> None:
    row = {"id": "7", "Customer message": "It is late.", "chosen": chosen, "rejected": rejected}
    by_chance = row | {"chosen": "I am so glad.", "rejected": "I am so sad."}
    with pytest.raises(UserError, match=r"2 of the 3 rows.*--prompt-column customer_message"):
        read(tmp_path / "a.csv", by_chance, row, row, system=system)


@pytest.mark.parametrize(
    "row",
    [
        {"chosen": "I will.", "rejected": "I won't."},
        {"system": "Rhyme.", "chosen": [GOOD], "rejected": [BAD]},
    ],
)
def test_a_short_start_is_the_prompt_unless_a_column_could_be(tmp_path: Path, row: Any) -> None:
    sides, remarks = read(tmp_path / "a.jsonl", row)
    assert len(sides) == 2 and remarks == ""
    with pytest.raises(UserError, match="--prompt-column ticket"):
        read(tmp_path / "a.jsonl", row | {"ticket": "So late."})


@pytest.mark.parametrize("start", ["The sky is", "今日の天気はとても"])
def test_a_prompt_at_the_start_of_both_texts_gets_no_warning(tmp_path: Path, start: str) -> None:
    row = {"chosen": f"{start} blue", "rejected": f"{start} red", "source": "web"}
    assert read(tmp_path / "a.jsonl", row)[1] == ""


@pytest.mark.parametrize("note", [{"source": "my notes"}, {"rejected_reason": "The sum is wrong."}])
def test_a_note_is_not_advised_as_the_prompt(tmp_path: Path, note: dict[str, str]) -> None:
    sides, remarks = read(tmp_path / "a.jsonl", {"chosen": "3+1=4", "rejected": "3+1=5"} | note)
    assert len(sides) == 2 and remarks == ""


def test_an_empty_list_is_a_gap_in_a_pair(tmp_path: Path) -> None:
    row = {"ticket": "Q", "Better one": [GOOD], "worse": [BAD]}
    keys: dict[str, Any] = NAMED | {"prompt_column": "ticket", "labelled": True}
    rows = [row | {"Better one": []}, row]
    sides, remarks = read(tmp_path / "a.jsonl", *rows, skip_bad_rows=True, **keys)
    assert sides == SIDES and "column better_one is empty" in remarks


def test_a_system_message_that_is_left_out_is_named(tmp_path: Path) -> None:
    texts = {"chosen": "The sky is blue", "rejected": "The sky is red"}
    rendered = PAIR | {"prompt": ASKED}
    for row, remark in (
        (texts, "left out: the system message"),
        (rendered, "left out: a system"),
    ):
        sides, remarks = read(tmp_path / "a.jsonl", row, system="Rhyme.")
        assert "Rhyme." not in sides[0][0] and remark in remarks


@pytest.mark.parametrize(
    ("chosen", "rejected", "words"),
    [
        ([GOOD], [BAD | {"content": [{"type": "redacted_thinking"}, "bad"]}], "redacted"),
        ([GOOD], turns("", "x", "y", "z")[1:], "differ before their last answer"),
    ],
)
def test_a_remark_covers_both_sides_and_counts_a_pair_once(
    tmp_path: Path, chosen: list[Any], rejected: list[Any], words: str
) -> None:
    row = {"chosen": [USER, *chosen], "rejected": [USER, *rejected]}
    [remark] = read(tmp_path / "a.jsonl", row, row, sequence_length=256)[1].splitlines()
    assert words in remark and remark.endswith("(2 in all)")


def test_reasoning_that_the_template_does_not_print_is_compared_too(tmp_path: Path) -> None:
    row = {
        "chosen": [USER, GOOD | {"reasoning": "aha"}],
        "rejected": [USER, BAD | {"thought": "hm"}],
    }
    (chosen, rejected), remarks = read(tmp_path / "a.jsonl", row, sequence_length=256)
    assert chosen[1].startswith("<think>\naha\n</think>\n\n")
    assert rejected[1].startswith("<think>\nhm\n</think>\n\n")
    assert not remarks


def test_the_share_that_is_cut_off_covers_both_sides() -> None:
    bad = Conversation(turns("Q", "bad " * 250), "")
    pair = Conversation(turns("Q", "good"), "", rejected=bad)
    report = DataReport()
    encoder = PairEncoder(DataSpec(sequence_length=500), small_tokenizer(TEMPLATE), report)
    assert len(list(encoder.examples([pair]))) == 1
    assert report.num_characters_lost == pytest.approx(500, rel=0.1)


def test_the_padding_of_the_shorter_side_is_not_counted(tmp_path: Path) -> None:
    pair = Example.joined([Example(np.arange(size), np.arange(size) > 1) for size in (3, 9)])
    written = write_shards([pair], "dpo", small_tokenizer(), 64, tmp_path)
    assert (written.num_tokens, written.num_targets) == (12, 8)


@pytest.mark.parametrize("row", [*FORMS, {"chosen": "Q good", "rejected": "Q bad"}], ids=" ".join)
def test_pairs_without_the_task_get_a_hint_of_it(tmp_path: Path, row: object) -> None:
    assert "--task dpo" in read(tmp_path / "a.jsonl", row, task=None)[1]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (PAIR | {"rejected": "good"}, "are the same"),
        (PAIR | {"rejected": ""}, "missing or empty"),
        (PAIR | {"rejected": [USER]}, "column rejected"),
        (PAIR | {"rejected": ["bad", "worse"]}, "a list, not text"),
        (PAIR | {"chosen": " "}, "column chosen is empty"),
        (PAIR | {"chosen": turns("Q", "")[1:]}, "the chosen answer is empty"),
        ({"chosen": turns("Q", " "), "rejected": [USER, BAD]}, "the chosen answer is empty"),
        ({"chosen": "Al: Is it? Bo: ", "rejected": "Al: Is it? Bo: No."}, "answer is empty"),
        ({"prompt": "", "chosen": "I am so glad", "rejected": "I am so sad"}, "prompt is empty"),
        ({"chosen": "good", "rejected": "bad"}, "have no prompt"),
        ({"chosen": turns("", "good"), "rejected": turns("", "bad")}, "have no prompt"),
        (PAIR | {"prompt": "Q " * 99}, "data.sequence_length = 64"),
        ({"chosen": [USER, GOOD], "rejected": turns("R", "bad")}, "same prompt"),
        ({"messages": [USER, GOOD]}, "not a preference pair"),
        ({"text": "Q " * 99_999}, "not a preference pair"),
    ],
)
def test_a_row_without_a_preference_is_skipped_with_its_cause(
    tmp_path: Path, row: object, cause: str
) -> None:
    sides, remarks = read(tmp_path / "a.jsonl", PAIR, row, skip_bad_rows=True)
    assert (
        sides == SIDES
        and cause in remarks
        and remarks.endswith(": " + str(tmp_path / "a.jsonl") + ", line 2")
    )


def test_a_long_answer_is_cut_or_its_pair_skipped(tmp_path: Path) -> None:
    path, long = tmp_path / "a.jsonl", PAIR | {"rejected": "bad " * 99}
    sides, remarks = read(path, long)
    assert sides[0] == SIDES[0] and "<end>" not in sides[1][1] and "ends of rows" in remarks
    assert read(path, PAIR, long, long_rows="skip")[0] == SIDES


def test_other_tasks_learn_a_pair_whose_rejected_side_is_broken(tmp_path: Path) -> None:
    [(_, targets)], _ = read(tmp_path / "a.jsonl", PAIR | {"rejected": [USER]}, task="chat")
    assert targets == "good<end>"
