"""The example that writes questions about documents asks for every sentence, and loses no file."""

import json
import runpy
import sys
from pathlib import Path

import pytest

EXAMPLE = runpy.run_path(str(Path(__file__).parents[1] / "examples/questions_from_documents.py"))


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_sentences_and_list_items_are_found_across_lines(line_end: str) -> None:
    lines = [
        "# The pumps of our works",
        "",
        "The pump weighs 1.5 kg, e.g. when it is",
        "dry. It was built in 1980.",
    ]
    lines += ["- Oil it once a week", "- Never run it dry"]
    assert list(EXAMPLE["sentences_of"](line_end.join(lines))) == [
        "The pump weighs 1.5 kg, e.g. when it is dry.",
        "It was built in 1980.",
        "Oil it once a week",
        "Never run it dry",
    ]


@pytest.mark.parametrize(
    ("reply", "question"),
    [(" Who built it? Ada did.\nMore", "Who built it?"), ("Ada built it.", None), ("", None)],
)
def test_only_a_question_is_kept(reply: str, question: str | None) -> None:
    assert EXAMPLE["question_in"](reply) == question


def test_each_question_is_answered_by_its_sentence_and_no_file_is_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("notes.md").write_text("The pump was built in 1980.")
    monkeypatch.setattr(sys, "argv", ["", "notes.md", "--model=any", "--questions=2"])
    main = EXAMPLE["main"]
    monkeypatch.setitem(main.__globals__, "ask", lambda *_, seed=0: "When?")
    main()
    written = Path("questions.jsonl").read_text()
    row = {"question": "When?", "answer": "The pump was built in 1980."}
    assert list(map(json.loads, written.splitlines())) == [row, row]
    with pytest.raises(SystemExit, match="exists"):
        main()
    assert Path("questions.jsonl").read_text() == written
