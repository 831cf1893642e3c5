"""The owner's table of the results that members report on their own data."""

import asyncio

import pytest
from pydantic import ValidationError

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.learn.member_result import MemberResult, Scores
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_reports import (
    WAIT_S,
    MemberResults,
    MemberStages,
)
from p2pdiloco_daemon.status.stages import REPORT_BYTES_MAX, MemberStage, StageReport

MODEL = 2**32 - 1


def result(loss: float, accuracy: float | None = None, **facts: object) -> MemberResult:
    before = Scores(loss=16 / 3, accuracy=1 / 300)
    after = Scores(loss=loss, accuracy=accuracy)
    usual = MemberResult(model=MODEL, before=before, after=after, num_examples=30)
    return usual.model_copy(update=facts)


def told(stage: MemberStage = MemberStage.FINISHED, **sent: MemberResult | None) -> MemberResults:
    """Returns the results of an owner who has got these reports, and has then restarted."""
    registry = MemberRegistry(None)
    stages = MemberStages(registry)
    for peer, each in sent.items():
        body = StageReport(stage=stage, result=each).model_dump_json(exclude_none=True)
        assert len(body) <= REPORT_BYTES_MAX
        registry.update(peer, invite_name=peer, tokens_merged=1)
        stages.take(peer, StageReport.model_validate_json(body))
    stages.refresh(sent)
    file = registry.file(is_running=False)
    restored = MemberRegistry(file.model_validate_json(file.model_dump_json()))
    return MemberResults(restored, lambda: MODEL, "exact match")


@pytest.mark.parametrize(
    ("bens", "sign"),
    [
        (result(0.45, 0.47), None),
        (result(4.5), None),
        (result(4.5, before=None), None),
        (result(5.3, is_from_base=False), None),
        (result(0.9, 0.0, num_examples=3), None),
        (result(1.88, 0.04), "4% of it right, and 83% of another"),
        (result(5.3), "less than 5%"),
        (result(6.0), "has risen"),
    ],
)
def test_data_that_was_hardly_learnt_is_named(bens: MemberResult, sign: str | None) -> None:
    anna, ben = told(anna=result(1 / 7, 5 / 6), ben=bens).rows()
    assert anna.words == "held-out loss 5.333 -> 0.143, exact match 0% -> 83%, 30 examples"
    assert anna.warning is None
    assert sign in str(ben.warning) if sign else ben.warning is None


@pytest.mark.parametrize(
    ("facts", "note"), [({"is_held_out": False}, "trained on"), ({"num_examples": 3}, "too few")]
)
def test_a_weak_result_says_so_and_sets_no_standard(facts: dict[str, object], note: str) -> None:
    anna, ben = told(anna=result(0.01, 1.0, **facts), ben=result(0.5, 0.4)).rows()
    assert note in anna.words and ben.warning is None


def test_the_result_of_an_earlier_end_is_not_shown() -> None:
    [anna] = told(anna=result(0.2, model=7)).rows()
    assert anna.loss is None and "absent at the end" in anna.words


@pytest.mark.parametrize("loss", ["NaN", "Infinity", "-1", '"/home/anna"'])
def test_a_score_is_a_plain_number(loss: str) -> None:
    with pytest.raises(ValidationError):
        Scores.model_validate_json(f'{{"loss": {loss}}}')


@pytest.mark.parametrize("stage", MemberStage)
def test_a_member_is_awaited_until_its_last_report_and_not_for_ever(stage: MemberStage) -> None:
    is_last = stage in (MemberStage.FINISHED, MemberStage.PAUSED, MemberStage.STOPPED)
    wait_s = 0 if is_last else WAIT_S
    said: list[str] = []

    async def waited_s() -> float:
        now = asyncio.get_running_loop().time
        started = now()
        await told(stage, anna=None).wait(said.append)
        return now() - started

    assert run_virtual(waited_s()) == pytest.approx(wait_s)
    assert ("10 min for the results of anna" in "".join(said)) == bool(wait_s)


def test_the_owner_can_end_the_wait() -> None:
    results = told(MemberStage.EVALUATING, anna=None)

    async def ended() -> None:
        asyncio.get_running_loop().call_later(1, results.end_wait)
        async with asyncio.timeout(2):
            await results.wait(lambda _: None)

    run_virtual(ended())


def test_a_skip_that_came_earlier_ends_the_wait_too_and_is_told() -> None:
    said: list[str] = []
    run_virtual(told(MemberStage.EVALUATING, anna=None).wait(said.append, is_skipped=True))
    [line] = said
    assert line.startswith("the evaluation was cut short, without the results of anna")


def test_the_last_result_ends_the_wait_at_once() -> None:
    registry = MemberRegistry(None)
    registry.update("anna", tokens_merged=1, stage=MemberStage.EVALUATING.words)

    async def waited_s() -> float:
        loop = asyncio.get_running_loop()
        started = loop.time()
        loop.call_later(0.01, lambda: registry.update("anna", result=result(0.2)))
        await MemberResults(registry, lambda: MODEL, "exact match").wait(lambda _: None)
        return loop.time() - started

    assert run_virtual(waited_s()) == pytest.approx(0.01)
