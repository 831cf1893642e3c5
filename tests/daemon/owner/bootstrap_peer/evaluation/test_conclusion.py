"""The bootstrap peer tells its owner the result, and then its command."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Stub
from unittest.mock import Mock

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation import conclusion as conclusions
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.conclusion import Conclusion
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_evaluation import RunEvaluation
from p2pdiloco_daemon.status.findings import Remaining
from p2pdiloco_daemon.status.whole_run import Evaluation
from p2pdiloco_daemon.system.waiting import Changes
from tests.daemon.owner.bootstrap_peer.test_app import FOLLOWED, options_of


@pytest.mark.parametrize("why_not_evaluated", [None, "no room"])
def test_it_concludes_after_the_farewell_and_until_the_run_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why_not_evaluated: str | None
) -> None:
    said, finished = list[str](), asyncio.Event()
    progress = Stub(tokens_merged=100, end_explanation="confirmed", is_ending=True)
    node = Stub(read=Stub(progress=lambda: progress))
    conclusion = Conclusion.__new__(Conclusion)
    changes = Changes()
    conclusion._shell = Stub(node=node, finished=finished, changes=changes)
    conclusion._told_at_tokens = None
    conclusion._is_evaluated_here = not why_not_evaluated
    conclusion.concluded, woken = asyncio.Event(), asyncio.Event()
    conclusion._evaluations = Stub(wake_up=woken.set, changes=changes, skipping=asyncio.Event())
    conclusion.results = None
    conclusion._publish = lambda: asyncio.sleep(0)
    conclusion.after_result = lambda: None
    options = replace(options_of(FOLLOWED, tmp_path), say=said.append)
    conclusion._peer = Stub(options=options, status=Stub(results=list, general=lambda: None))
    conclusion._evaluator = evaluator = Stub(
        save_choice=lambda: asyncio.sleep(0), is_up_to_date=False, status=Evaluation
    )

    async def concludes() -> bool:
        changes.notify()
        await asyncio.sleep(5)
        return conclusion.concluded.is_set()

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks:
            telling = tasks.create_task(conclusion._follow_ends())
            assert not await concludes()
            finished.set()
            assert await concludes() == bool(why_not_evaluated)
            assert woken.is_set() != bool(why_not_evaluated), "the final evaluation starts at once"
            evaluator.is_up_to_date = True
            assert await concludes() and said[-1].startswith("the run is finished after 100 ")
            finished.clear()
            assert not await concludes()
            finished.set()
            assert await concludes()
            assert sum(words.startswith("the run is finished") for words in said) == 1
            progress.tokens_merged = 200
            assert await concludes()
            assert said[-1].startswith("the run is finished after 200 ")
            telling.cancel()

    monkeypatch.setattr(conclusions, "final_model_saved", lambda _: asyncio.sleep(0))
    run_virtual(main())


@pytest.mark.parametrize(
    ("counts", "is_ending", "orders"),
    [
        ([0, 1, 2, 3], False, [Finish()]),
        ([0, 1, 0, 1], False, []),
        ([0, 1, 2], True, []),
        ([5, 5, 0], False, []),
    ],
)
def test_patience_ends_a_running_run_once_and_only_at_a_new_score(
    monkeypatch: pytest.MonkeyPatch, counts: list[int], is_ending: bool, orders: list[Finish]
) -> None:
    issued, evaluation = list[Finish](), RunEvaluation.__new__(RunEvaluation)
    evaluation._shell = Stub(node=Stub(read=Stub(progress=lambda: Stub(is_ending=is_ending))))
    evaluation._options, evaluation._evaluator = Stub(issue=issued.append), Stub()

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks:
            stopping = tasks.create_task(evaluation._stop_early(2))
            for count in counts:
                evaluation._evaluator.num_evaluations_since_best = count
                await asyncio.sleep(5)
            stopping.cancel()

    monkeypatch.setattr(asyncio, "to_thread", lambda call, order: asyncio.sleep(0, call(order)))
    run_virtual(main())
    assert issued == orders


def test_the_owner_hears_once_that_the_end_waits_for_a_pause() -> None:
    said: list[str] = []
    progress = Stub(is_ending=False)
    conclusion = Conclusion.__new__(Conclusion)
    conclusion._shell = Stub(node=Stub(read=Stub(progress=lambda: progress)), changes=Changes())
    conclusion.concluded = asyncio.Event()
    conclusion._evaluations = Stub(is_paused=True)
    conclusion._peer = Stub(options=Stub(say=said.append))

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks:
            telling = tasks.create_task(conclusion._tell_of_pause())
            for is_ending in (False, True, True):
                progress.is_ending = is_ending
                conclusion._shell.changes.notify()
                await asyncio.sleep(1)
                assert len(said) == progress.is_ending
            telling.cancel()

    run_virtual(main())
    assert "`p2pdiloco resume`" in said[0]


def ended(**changes: object) -> Conclusion:
    """The conclusion of a `train` whose run is finished, and whose evaluation has yet to come."""
    facts = Stub(is_finished=True, is_ending=True, has_check=False, is_member_drained=False)
    vars(facts).update(is_evaluated=False, is_paused=False, is_exported=False)
    vars(facts).update({"orders": (), "checksum": 0} | changes)
    members = [Stub(heartbeat=Stub(is_drained=facts.is_member_drained, orders=None))]
    read = Stub(progress=lambda: facts, members=lambda: members, orders=lambda: facts)
    conclusion = Conclusion.__new__(Conclusion)
    conclusion._shell = Stub(node=Stub(is_finished=facts.is_finished, read=read))
    conclusion._is_evaluated_here = True
    conclusion.results = conclusion.own_result = None
    conclusion.is_exported = facts.is_exported
    conclusion._evaluator = Stub(is_up_to_date=facts.is_evaluated)
    conclusion._evaluations = facts
    return conclusion


CHECKING = {"is_finished": False, "has_check": True}


@pytest.mark.parametrize(
    ("changes", "remaining"),
    [
        ({}, Remaining.EVALUATION),
        ({"is_paused": True}, Remaining.RESUME),
        ({"is_evaluated": True, "is_paused": True}, Remaining.EXPORT),
        ({"is_evaluated": True, "is_exported": True}, None),
        (CHECKING, Remaining.CHECK),
        (CHECKING | {"is_paused": True}, Remaining.RESUME),
        (CHECKING | {"is_ending": False}, None),
        (CHECKING | {"is_ending": False, "is_member_drained": True}, Remaining.CHECK),
        (CHECKING | {"is_ending": False, "is_member_drained": True, "orders": ("amend",)}, None),
    ],
)
def test_it_knows_what_is_left_after_the_training(
    changes: dict[str, object], remaining: Remaining | None
) -> None:
    assert ended(**changes).remaining() is remaining


@pytest.mark.parametrize("holdup", ["is_paused", "has_check"])
def test_each_final_model_is_offered_for_saving_once_but_not_in_a_pause_or_a_check(
    holdup: str,
) -> None:
    conclusion = ended(**{holdup: True})
    conclusion._announced_model = None
    conclusion.concluded = asyncio.Event()
    changes = conclusion._shell.changes = Changes()
    offered: list[int] = []
    models = [1]
    conclusion._final_model_tag = lambda: models[-1]

    async def save() -> None:
        while await conclusion.until_evaluating():
            offered.append(models[-1])

    async def offers() -> list[int]:
        changes.notify()
        await asyncio.sleep(1)
        return offered

    async def main() -> None:
        saving = asyncio.create_task(save())
        assert await offers() == []
        setattr(conclusion._evaluations, holdup, False)
        assert await offers() == [1] and await offers() == [1]
        models.append(2)
        assert await offers() == [1, 2]
        conclusion.concluded.set()
        await saving

    run_virtual(main())


def test_a_skip_reaches_the_evaluations_and_the_wait_for_results() -> None:
    conclusion = ended(skipping=asyncio.Event(), wake_up=lambda: None)
    conclusion.results = Mock()
    conclusion.skip_evaluation()
    assert conclusion.is_skipping and conclusion.results.end_wait.called
