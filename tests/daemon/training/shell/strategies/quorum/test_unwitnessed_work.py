"""Real shells and storage: two members that have trained apart find one lineage again."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.drifting_trainer import SCALED_RUN, drifting_swarm, member
from benchmarks.harness.virtual_swarm import Member
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco_daemon.storage import write_budget
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner.messages import Alive, HeldOutScore
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


def records_of(shell: NodeShell) -> list[Record]:
    return [record for r in shell.node.state.registers if r.chain for record in r.chain.records]


def scoring(each: Member, refuses: bool) -> Member:
    """If it `refuses`, the member finds that any unwitnessed work of another doubles the loss."""

    def tamper(shell: NodeShell) -> None:
        async def score(anchors: object) -> HeldOutScore:
            unwitnessed = {r.synchronizer for r in records_of(shell) if not r.witnesses}
            return HeldOutScore(2.0 if refuses and unwitnessed - {shell.node.state.me} else 1.0)

        shell.held_out_loss = score

    return replace(each, tamper=tamper)


@pytest.mark.exhaustive
@pytest.mark.parametrize("bytes_per_day", [write_budget.BYTES_PER_DAY, 1], ids=["disk", "memory"])
def test_a_witnessed_merge_outlasts_the_unwitnessed_work_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bytes_per_day: int
) -> None:
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", bytes_per_day)
    swarm = drifting_swarm(tmp_path, **SCALED_RUN)

    def witnessed(name: str) -> set[Record]:
        return {record for record in records_of(swarm.shells[name]) if record.witnesses}

    async def scenario() -> None:
        swarm.start(scoring(member(swarm, "anna"), False), scoring(member(swarm, "bert"), True))
        await swarm.train(10)
        while not (missed := witnessed("anna") - witnessed("bert")):
            await swarm.train(0.005)
        swarm.network.hung.add(swarm.peer("bert"))
        await swarm.train(100)
        last = missed.pop()
        assert last not in witnessed("bert")
        assert swarm.nodes["anna"].versions[last.fragment] > last.version + 32
        swarm.network.hung.clear()
        await swarm.train(30)
        assert last in witnessed("anna") & witnessed("bert")

    swarm.play(scenario)


def test_the_others_hear_that_a_learner_scores(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path, **SCALED_RUN)

    async def is_heard_evaluating(activity: Activity) -> bool:
        swarm.shells["anna"].strategy.on_learner(Alive(activity.name))
        await swarm.train(5)
        members = swarm.shells["bert"].node.state.membership.members
        return members[swarm.peer("anna")].heartbeat.is_scoring

    async def scenario() -> None:
        swarm.start(member(swarm, "anna"), member(swarm, "bert"))
        await swarm.train(5)
        assert await is_heard_evaluating(Activity.EVALUATING)
        await is_heard_evaluating(Activity.TRAINING)
        assert not await is_heard_evaluating(Activity.TRAINING)

    swarm.play(scenario)
