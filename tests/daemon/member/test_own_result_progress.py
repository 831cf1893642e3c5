"""A member counts the examples of its result over both models."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

from p2pdiloco.planning.evaluation import UNKNOWN_SIZE, Costs
from p2pdiloco_daemon.member.own_result import OwnResult
from p2pdiloco_daemon.training.learner.messages import IncomingEvaluated


def test_the_final_model_continues_the_count_of_the_base(tmp_path: Path) -> None:
    counts: list[tuple[int, int | None]] = []

    async def evaluate_anchors(*_: object, **__: object) -> IncomingEvaluated:
        counts.extend((meter.done, meter.total) for meter in result.meters())
        return IncomingEvaluated(1.0, was_evaluated=True, answers="[]")

    node = Mock(average=None)
    node.shell.changes = AsyncMock()
    node.shell.storage.compute = AsyncMock(return_value=["base"])
    node.shell.storage.store.directory = tmp_path
    node.shell.storage.replica.anchors.return_value = ["final"]
    learner = Mock(is_failing=False, evaluate_anchors=evaluate_anchors)
    learner.evaluations = Mock(counts=(3, 16), held_out=UNKNOWN_SIZE)
    learner.evaluations.account.costs.return_value = Costs(0.0, 0.0, 0.0)
    result = OwnResult(Mock(), node, learner, is_held_out=True, is_hidden=False)
    asyncio.run(result._result(0, None))
    assert counts == [(3, 32), (19, 32)]
