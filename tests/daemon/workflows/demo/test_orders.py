"""The task of `demo --task agent`: what it rewards, and that only the tools lead there."""

import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from command_lines import options_of

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import demo
from p2pdiloco_daemon.storage.files import locked_scratch
from p2pdiloco_daemon.training.rl.user_code.conventions import Attempt, UserCode, score_group
from p2pdiloco_daemon.workflows.demo import orders, orders_tools
from p2pdiloco_daemon.workflows.demo.orders_tools import FIELDS, WORDS, Shop
from p2pdiloco_daemon.workflows.demo.warm_start import NUM_DEMONSTRATIONS

CODE = UserCode(orders_tools)
ROWS: list[Any] = list(orders.questions())


def facts_of(order: int) -> dict[str, str]:
    shop = Shop()
    shop.reset(order)
    return shop.facts


def call(attempt: Attempt, tool: str, **arguments: object) -> str:
    calls = [{"type": "function", "function": {"name": tool, "arguments": arguments}}]
    message = {"role": "assistant", "content": "", "tool_calls": calls}
    return str(attempt.step("", message)["reply"][0]["content"])


def answer(attempt: Attempt, text: str) -> float:
    assert attempt.step(text, {"role": "assistant", "content": text}) == {}
    return reward_of(attempt)


def reward_of(attempt: Attempt) -> float:
    return float(score_group(CODE, [attempt], [[]])["totals"][0])


@pytest.mark.parametrize("field", orders.QUESTIONS)
def test_the_first_call_gives_the_key_of_the_second_and_that_the_answer(field: str) -> None:
    row = next(row for row in ROWS if row["field"] == field)
    table = next(table for table, fields in FIELDS.items() if field in fields)
    attempt, facts = Attempt(CODE, row, 0), facts_of(row["order"])
    order = call(attempt, "get_order", id=row["order"])
    assert facts[table] in order and facts[field] not in order
    assert facts[field] in call(attempt, f"get_{table}", name=facts[table])
    assert answer(attempt, f"It is {facts[field]}.") == 1


def test_a_wrong_key_gets_an_error() -> None:
    attempt = Attempt(CODE, ROWS[0], 0)
    assert "no such order" in call(attempt, "get_order", id=ROWS[1]["order"])
    assert "no such customer" in call(attempt, "get_customer", name=ROWS[0]["order"])


def test_nothing_but_the_one_right_answer_earns_anything() -> None:
    row = next(row for row in ROWS if row["field"] == "city")
    facts = facts_of(row["order"])
    for text in ("", facts["language"], f"{facts['city']} {facts['language']}", WORDS["city"]):
        assert answer(Attempt(CODE, row, 0), text) == 0
    cut_off = Attempt(CODE, row, 0)
    call(cut_off, "get_order", id=row["order"])
    call(cut_off, "get_customer", name=facts["customer"])
    assert reward_of(cut_off) == 0


def test_no_answer_without_tools_is_right_more_often_than_stated() -> None:
    for field in orders.QUESTIONS:
        values = Counter(facts_of(row["order"])[field] for row in ROWS if row["field"] == field)
        assert len(values) * orders.TOOLLESS_REWARD == 1
        assert max(values.values()) / values.total() < 1.25 * orders.TOOLLESS_REWARD


def test_no_order_is_in_two_rows_or_in_a_row_and_a_demonstration() -> None:
    chats: list[Any] = list(orders.demonstrations(NUM_DEMONSTRATIONS))
    shown = [chat[1]["tool_calls"][0]["function"]["arguments"]["id"] for chat in chats]
    assert len({*shown, *(row["order"] for row in ROWS)}) == len(shown) + len(ROWS)


@pytest.mark.parametrize("option", ["--preset=tiny", "--data=chats.jsonl", "--strategy=gossip"])
def test_options_of_other_demos_are_refused(option: str) -> None:
    with pytest.raises(UserError, match="--task agent"):
        demo._draft(options_of(["demo", "--task", "agent", option]))


def prepare(monkeypatch: pytest.MonkeyPatch, *options: str, error: BaseException | None) -> Path:
    """Prepares the agent demo with a warm start that meets the error while it saves."""

    def write(_checkpoint: str, folder: Path) -> None:
        folder.mkdir()
        (folder / "config.json").touch()
        if error:
            raise error

    monkeypatch.setattr(demo, "write_warm_start", write)
    arguments = options_of(["demo", "--task", "agent", *options])
    return demo._prepare_directory(arguments)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), UserError("no space left on device")])
def test_a_warm_start_that_is_broken_off_leaves_nothing(
    error: BaseException, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo, "data_directory", lambda: tmp_path)
    for options in ((), ("--dir", str(tmp_path / "demo"))):
        with pytest.raises(type(error)):
            prepare(monkeypatch, *options, error=error)
        assert not list((tmp_path / "demo").iterdir())


def test_a_demo_starts_where_a_warm_start_was_killed_but_not_where_one_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    with locked_scratch(first, demo._UNFINISHED):
        shutil.copytree(first, second)  # as a kill leaves it: nobody holds the lock
        with pytest.raises(UserError, match="is not empty"):
            prepare(monkeypatch, "--dir", str(first), error=None)
    work = prepare(monkeypatch, "--dir", str(second), error=None)
    assert (work / orders.WARM_START / "config.json").exists()
    assert (work / orders.CODE_FILE).exists() and not list(work.glob(f"{demo._UNFINISHED}*"))
