from collections.abc import Iterable

import pytest

from benchmarks.rl.agent_policy import PRACTICE
from benchmarks.rl.coding_agent import TURNS_PER_EDIT, Edit, Renames, Session
from p2pdiloco.data.records import Message
from p2pdiloco.tasks.rl.environments import Completion, Ended, Replied

EDIT = Edit("twice", "def twice(x):\n    return x + x.x", "x", "item")


def play(session: Session, answers: Iterable[Message]) -> list[Replied | Ended]:
    return [session.step(Completion("", answer, (0,))) for answer in answers]


def calling(name: str, **arguments: str) -> Message:
    return {"tool_calls": [{"function": {"name": name, "arguments": {**arguments}}}]}


def test_an_edit_renames_the_parameter_and_no_attribute() -> None:
    assert EDIT.result == "def twice(item):\n    return item + item.x"


@pytest.mark.parametrize("task", [Renames(), PRACTICE])
@pytest.mark.parametrize("seed", range(3))
def test_ideal_answers_earn_the_whole_reward(task: Renames, seed: int) -> None:
    answers = [answer for edit in task.edits(seed) for answer in edit.ideal_answers()]
    assert play(task.begin(seed), answers)[-1] == Ended(1.0)


def test_the_agent_is_not_measured_on_what_it_practised() -> None:
    assert set(PRACTICE.modules).isdisjoint(Renames().modules)


@pytest.mark.parametrize(
    "call",
    [
        calling("write", source=EDIT.source),
        calling("write", source="def twice(:"),
        calling("write", source="\0"),
        calling("write", source=EDIT.result.replace("twice", "other")),
        calling("write"),
        calling("read", function="other"),
        calling("delete"),
    ],
)
def test_wrong_calls_are_answered_and_earn_nothing(call: Message) -> None:
    *replies, end = play(Session([EDIT]), [call] * TURNS_PER_EDIT)
    assert all(isinstance(each, Replied) and each.messages[0]["role"] == "tool" for each in replies)
    assert end == Ended(0.0)
