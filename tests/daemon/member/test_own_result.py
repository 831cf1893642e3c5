"""Whether the end of a run waits for a member's result on its own data."""

from pathlib import Path
from types import SimpleNamespace as Stub

import pytest
from protocol_builders import BOOT, training
from tiny_run import new_run

from p2pdiloco.protocol import events
from p2pdiloco_daemon.member.own_result import OwnResult
from p2pdiloco_daemon.status.stages import MemberStage


@pytest.mark.parametrize(
    ("came_in_time", "has_trained", "stage"),
    [
        (True, False, MemberStage.FINISHED),
        (True, True, MemberStage.EVALUATING),
        (False, False, MemberStage.EVALUATING),
    ],
    ids=["its first load", "a restart of its learner", "it has come for its result"],
)
def test_only_a_load_that_the_end_has_overtaken_is_not_waited_for(
    tmp_path: Path, came_in_time: bool, has_trained: bool, stage: MemberStage
) -> None:
    script = training()
    script.beat(BOOT, is_owner=True, has_learner=False, is_ending=not came_in_time)
    if has_trained:
        script.do(events.StepsDone(1, 100, 1.0))
    storage = Stub(store=Stub(directory=tmp_path))
    shell = Stub(node=script.node, storage=storage, finished=Stub(is_set=lambda: True))
    opened = Stub(shell=shell, average=None)
    result = OwnResult(new_run(), opened, Stub(is_up=False), is_held_out=True, is_hidden=False)
    assert result.report().stage is stage
    assert ("during the load" in str(result.rows())) == (stage is MemberStage.FINISHED)
