"""Dispatches the rollouts of an RL run while this node is elected.

Each version of the model has one step. Its dispatcher has the members' workers generate episodes,
one turn at a time, and scores each group as soon as it has ended. It then sends each learner its
share of them, and the merge of what they learn makes the next version.

    wait --elected--> roll out --all are scored--> share --next version--> wait

A step in which no episode has a reward is not shared, so nothing is merged or counted. It is rolled
out again with other tasks, and `RewardWatch` pauses a node on which the reward keeps failing.

The core elects a dispatcher for each version. If the dispatcher or the lineage changes in mid-step,
all state here is dropped: the successor asks workers what they hold and members what they accepted.
It scores the groups again, while members keep the shares that they have.
Two nodes that both believe they are elected only duplicate work, since members accept shares by
their own view of the election (`SwarmView.may_dispatch`).

A node that is not elected watches the dispatcher instead, and has the core elect another if it
stays idle.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import batched

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco.tasks.rl.dispatch.reputation import WorkerRecord, WorkerReputation
from p2pdiloco.tasks.rl.dispatch.step_size import LastStep, StepSize
from p2pdiloco.tasks.rl.dispatch.timeout import PATIENCE_S, DispatcherTimeout
from p2pdiloco.tasks.rl.dispatch.turns import Step
from p2pdiloco.tasks.rl.episodes import pack, unpack
from p2pdiloco.tasks.rl.scoring import Scored, score_episodes
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.reward_watch import RewardWatch
from p2pdiloco_daemon.training.rl.dispatch.share_receiver import ShareReceiver
from p2pdiloco_daemon.training.rl.dispatch.share_sender import ShareSender
from p2pdiloco_daemon.training.rl.dispatch.step_rollout import WORKERS_MAX, StepRollout
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.dispatch.worker_replies import checked_load, request_load
from p2pdiloco_daemon.training.rl.worker.interface import Worker, WorkerLoad
from p2pdiloco_daemon.training.shell.interface import Expected

PING_S = 15.0
"""Every member is pinged this often, several times within its dispatcher timeout."""
POLL_S = 0.25
"""The interval between checks of whether this node is elected."""
RETRY_S = 1.0
"""The delay before a step without any reward is rolled out again."""

logger = logging.getLogger(__name__)

type _Groups = dict[int, list[bytes]]
"""The packed episodes of each group."""


class Dispatcher:
    """Dispatches each step for which this node is elected. `run` never returns."""

    def __init__(
        self,
        swarm: SwarmView,
        worker_of: Callable[[PeerId], Worker],
        receiver: ShareReceiver,
        exchange: Exchange,
        step_of: Callable[[int, int, int], Step],
        size: StepSize,
        rules: Rules,
        inner_steps: int,
        intake: Intake,
        watch: RewardWatch,
    ) -> None:
        """Creates an idle dispatcher.

        `step_of` builds a step in a thread. It takes the version, the *draw* that numbers the set
        of tasks, and the *growth* that multiplies their count. `rules` are the settings for placing
        turns on workers. `receiver` takes this node's own share.
        """
        self._swarm = swarm
        self._worker_of = worker_of
        self._receiver = receiver
        self._exchange = exchange
        self._step_of = step_of
        self._size = size
        self._rules = rules
        self._inner_steps = inner_steps
        self._intake = intake
        self._watch = watch
        self._reputation = WorkerReputation()
        self._rollout: StepRollout | None = None
        self._sender: ShareSender | None = None
        self._timeout = DispatcherTimeout()
        self._num_requests = 0

    def status(self) -> view.Dispatching:
        rollout = self._rollout
        sender = self._sender
        assignment = sender.assignment if sender else None
        records = self._reputation.records
        total_tokens = sum(record.tokens for record in records.values())
        if sender:
            phase = "sharing"
        elif rollout:
            phase = "scoring" if rollout.is_over else "rolling out"
        else:
            phase = "waiting"
        return view.Dispatching(
            step=rollout.step.number if rollout else None,
            phase=phase,
            trajectories=rollout.stage_counts() if rollout else {},
            groups_waiting=assignment.num_waiting if assignment else 0,
            workers=[
                _worker(peer, records[peer], total_tokens)
                for peer in sorted(records, key=lambda peer: (-records[peer].turns, peer))
            ],
        )

    def on_request(self, peer: PeerId) -> None:
        """Counts a rollout request from the elected dispatcher, which shows that it is active."""
        if peer == self._swarm.dispatcher:
            self._num_requests += 1

    async def run(self) -> None:
        while True:
            if own := self._own_step():
                await self._run_while_elected(*own)
            else:
                self._check_timeout()
            await asyncio.sleep(POLL_S)

    def _check_timeout(self) -> None:
        """Skips an elected dispatcher that stays idle."""
        swarm = self._swarm
        now = asyncio.get_running_loop().time()
        has_share = self._receiver.groups(swarm.version) is not None
        is_waiting = swarm.me in swarm.learners() and not has_share
        # Each request restarts the timeout. None holds it off while this node needs no share.
        signs = self._num_requests if is_waiting else None
        if self._timeout.is_over(swarm.version, swarm.dispatcher, signs, now):
            swarm.skip_synchronizer(
                f"step {swarm.version} has not been dispatched for {PATIENCE_S:.0f} s"
            )

    def _own_step(self) -> tuple[int, str | None] | None:
        """Returns the version and state digest to dispatch for, if this node is elected."""
        swarm = self._swarm
        # The version is negative while this node has no model.
        is_mine = swarm.version >= 0 and swarm.dispatcher == swarm.me
        return (swarm.version, swarm.head) if is_mine else None

    async def _run_while_elected(self, version: int, head: str | None) -> None:
        """Runs a step until this node is no longer elected for it."""
        task = asyncio.create_task(self._step(version), name=f"dispatch step {version}")
        try:
            while self._own_step() == (version, head) and not task.done():
                await asyncio.wait((task,), timeout=POLL_S)
        finally:
            if not task.done():
                task.cancel()
                await asyncio.wait((task,))
            self._rollout = None
            self._sender = None
        if task.done() and not task.cancelled():
            task.result()  # raises the step's error, if it had one

    async def _step(self, version: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            pings = tasks.create_task(self._ping_all(), name="ping all")
            await self._dispatch(version)
            pings.cancel()

    async def _dispatch(self, version: int) -> None:
        """Generates a step's episodes, and then offers the shares until it is cancelled."""
        rollout, groups = await self._roll_out(version)
        if not groups:
            self._swarm.note(f"step {version} brought no reward, so other tasks are drawn")
        while not groups:
            self._watch.draw_failed(rollout.step)
            await asyncio.sleep(RETRY_S)
            rollout, groups = await self._roll_out(version)
        self._watch.rewarded()
        self._sender = ShareSender(
            rollout.step, groups, self._inner_steps, self._swarm, self._receiver, self._exchange
        )
        await self._sender.run()

    async def _roll_out(self, version: int) -> tuple[StepRollout, _Groups]:
        """Draws tasks for the step, rolls them out, and scores them as `_score_all` does."""
        now = asyncio.get_running_loop().time
        began = now()
        known = self._swarm.workers()[:WORKERS_MAX]
        loads = await self._poll([each for each in known if self._reputation.may_ask(each, began)])
        last = LastStep(self._receiver.growth, self._swarm.step_s)
        growth = self._size.growth([checked_load(each.load) for each in loads.values()], last)
        draw = self._watch.next_draw(version)
        step = await asyncio.to_thread(self._step_of, version, draw, growth)
        rollout = StepRollout(
            step, self._rules, self._swarm, self._worker_of, self._reputation, self._intake
        )
        self._rollout = rollout
        async with asyncio.TaskGroup() as tasks:
            scoring = tasks.create_task(self._score_all(rollout), name="score groups")
            await rollout.run(loads)
            self._rules = self._rules.after_step_of(now() - began)
        return rollout, scoring.result()

    async def _score_all(self, rollout: StepRollout) -> _Groups:
        """Scores the groups as they end. Returns them, or nothing if no episode has a reward."""
        groups: _Groups = {}
        has_reward = False
        with suppress(asyncio.QueueShutDown):
            while True:
                group, episodes = await rollout.finished.get()
                scored, groups[group] = await self._score(rollout.step.number, episodes)
                self._watch.on_scored(scored)
                has_reward |= scored.has_reward
        return dict(sorted(groups.items())) if has_reward else {}

    async def _score(self, step: int, episodes: Sequence[bytes]) -> tuple[Scored, list[bytes]]:
        """Scores one group in a thread, and packs its episodes again."""

        def score() -> tuple[Scored, list[bytes]]:
            scored = score_episodes(self._intake.rulebook_of(step), list(map(unpack, episodes)))
            return scored, list(map(pack, scored.episodes))

        return await asyncio.to_thread(score)

    async def _ping_all(self) -> None:
        """Polls every member now and then, so that none takes this dispatcher to be idle."""
        while True:
            await asyncio.sleep(PING_S)
            for workers in batched(self._swarm.workers(), WORKERS_MAX, strict=False):
                await self._poll(workers)

    async def _poll(self, workers: Sequence[PeerId]) -> dict[PeerId, WorkerLoad]:
        """Asks these workers for their loads at once. Returns those that arrive in time."""
        loads: dict[PeerId, WorkerLoad] = {}

        async def poll(worker: PeerId) -> None:
            try:
                loads[worker] = await request_load(self._worker_of(worker))
            except Expected as error:
                logger.debug("no load of %s: %s", worker, error)

        async with asyncio.TaskGroup() as tasks:
            for worker in workers:
                tasks.create_task(poll(worker), name=f"load of {worker}")
        return loads


def _worker(peer: PeerId, record: WorkerRecord, total_tokens: int) -> view.DispatchedWorker:
    prompts = record.prompt_tokens
    return view.DispatchedWorker(
        peer=peer,
        turns=record.turns,
        tokens=record.tokens,
        token_share=record.tokens / total_tokens if total_tokens else None,
        cached_share=record.reused / prompts if prompts else None,
        failures=record.failures,
        last_problem=record.last_problem,
    )
