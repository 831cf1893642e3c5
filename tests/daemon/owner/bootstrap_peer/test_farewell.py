"""The owner's terminal at the end of a run."""

from dataclasses import replace
from pathlib import Path

import pytest
from rich.cells import cell_len

from p2pdiloco_daemon.owner.bootstrap_peer.messages import farewell
from p2pdiloco_daemon.status.whole_run import Answer, Evaluation, GeneralResult, Sample
from p2pdiloco_daemon.system.private_text import unmarked
from tests.daemon.owner.bootstrap_peer.test_app import FOLLOWED, options_of

SCORES = Evaluation(
    loss=2.0,
    best_loss=2.0,
    comparison="held-out loss: 3.0000 before training, 2.0000 after",
    samples=[Sample("2+2?", Answer("I think", is_cut=True), Answer("4", is_cut=False))],
)


def lines_of(directory: Path, scores: Evaluation, width: int, exports: bool = False) -> list[str]:
    options = replace(options_of(FOLLOWED, directory), exports=exports)
    return unmarked(farewell(options, 100, "confirmed", scores, width)).split("\n")


def test_a_wide_terminal_has_columns_and_a_narrow_one_stacks_them(tmp_path: Path) -> None:
    wide, narrow = (lines_of(tmp_path, SCORES, width) for width in (100, 50))
    assert ["I", "think", "[cut]", "4"] in [line.split() for line in wide]
    assert narrow[3:6] == ["prompt:  2+2?", "before:  I think [cut]", "after:   4"]
    assert SCORES.comparison in wide and wide[-1].endswith("until you press Ctrl-C")
    assert wide[-2].startswith("the final model (held-out loss 2.0000): p2pdiloco export")


def test_a_command_that_exports_gets_the_result_alone(tmp_path: Path) -> None:
    assert lines_of(tmp_path, SCORES, 100, exports=True)[-1] == SCORES.comparison
    earlier = replace(SCORES, best_loss=1.5, best_tokens=50)
    assert lines_of(tmp_path, earlier, 100, exports=True)[-1].endswith(" --best")


def test_the_general_chats_have_a_line_a_warning_and_each_models_answer(tmp_path: Path) -> None:
    sample = Sample("Why?", *(Answer(text, is_cut=False) for text in ("base", "last", "earlier")))
    general = GeneralResult(sample=sample, words="general chats: 3, 9", warning="it has forgotten")
    options = options_of(FOLLOWED, tmp_path)
    text = unmarked(farewell(options, 100, "confirmed", SCORES, 50, (), general))
    assert "prompt:  Why?\nbefore:  base\nbest:    earlier\nfinal:   last\n" in text
    assert "general chats: 3, 9\nwarning: it has forgotten\n" in text


def test_it_says_why_there_is_no_score(tmp_path: Path) -> None:
    lines = lines_of(tmp_path, Evaluation(loss=2.0, problem="no memory"), 100)
    assert lines[1] == "there is no final held-out loss: no memory" and "2.0" not in lines[2][:20]


@pytest.mark.parametrize("width", [30, 100])
def test_data_and_answers_cannot_steer_the_terminal(tmp_path: Path, width: int) -> None:
    text = "\x1b[2J\r\x9b\u202e\n[/b]:smile:\np2pdiloco:x\n" + "漢" * 200 + "\na" * 100
    sample = Sample(text[:60], Answer(text, is_cut=False), Answer("", is_cut=False))
    shown = lines_of(tmp_path, replace(SCORES, samples=[sample]), width)[3:-3]
    assert all(line.isprintable() and cell_len(line) <= width for line in shown)
    assert all(line.startswith((" ", "prompt:", "before:", "after:")) for line in shown if line)
    assert all(each in "".join(shown) for each in (r"\x1b[2J", "[/b]:smile:", "[cut]", "[nothing]"))


def test_the_joiners_and_spaces_of_ordinary_text_stay(tmp_path: Path) -> None:
    sample = replace(SCORES.samples[0], prompt="a\u200cb\xa0c")
    assert "prompt:  a\u200cb\xa0c" in lines_of(tmp_path, replace(SCORES, samples=[sample]), 100)


@pytest.mark.parametrize("exports", [False, True])
def test_an_earlier_model_is_named_with_the_way_to_the_final_one(
    tmp_path: Path, exports: bool
) -> None:
    scores = replace(SCORES, best_loss=1.5, best_tokens=50, earlier_model="one was better")
    text = "\n".join(lines_of(tmp_path, scores, 100, exports))
    assert "one was better" in text and " --newest" in text and "--best" not in text
