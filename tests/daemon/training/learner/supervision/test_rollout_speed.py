"""A learner whose groups all tie has the speed at which its rollouts come."""

import asyncio
from types import SimpleNamespace as Stub

import pytest
from protocol_builders import Script, make_node

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.shell.strategies.quorum.handlers import QuorumHandlers

TIED = messages.StepsDone(step=1, steps=4, tokens=1200, step_s=4e-5, stall_s=0.0, loss=0.0)


@pytest.mark.parametrize("wait_s", [6, 30, 600])
def test_steps_that_take_no_time_do_not_make_a_learner_fast(wait_s: float) -> None:
    core = Script(make_node())
    storage = Stub(replica=Stub(is_robust=False, fragments=()))
    shell = Stub(storage=storage, node=core.node, post=core.do, processed_per_target=None)
    handlers = QuorumHandlers(shell, False)

    async def main() -> None:
        handlers.on_learner(messages.Ready(5, "cpu", 0))
        for _ in range(30):
            handlers.on_learner(messages.Idle())
            await asyncio.sleep(wait_s)
            handlers.on_learner(TIED)
            assert core.node.state.tokens_per_s == pytest.approx(TIED.tokens / wait_s)

    run_virtual(main())
