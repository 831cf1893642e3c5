"""The speed of an RL run on four gaming cards with home links, against the best card alone.

    python -m benchmarks.rl.links

Core, plan, codecs, dispatcher and share receiver are the product's, on a virtual clock
(`harness/virtual_swarm.py`), so the figures do not depend on the machine. Workers and learners only
take their time, and **their speeds are assumptions** (`CARDS`). A worker decodes all its rows in
one pass (`harness/placement/engine.py`), so a step lasts about as long as its longest answers.
Drafts are not modelled, and every group has a gradient.

The workload is GRPO on Qwen3-4B in 4 bits, with the settings that `new` gives such a run. A step
has a multiple of 12 prompts of 280 tokens, and 8 answers to each. The product chooses it.
Answers have about 600 tokens on average, and one in six is cut at 1,000. An update weighs 16.5 M
values, as the default adapter does, and each uplink has 10 Mbit/s.

The metric: the generated tokens in the merges of steps 3 to 6, by the time that those took.
"""

import argparse
import asyncio
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import cast
from unittest.mock import patch

from benchmarks.harness.drifting_trainer import TARGET, DriftingTrainer, Step, drifting_swarm
from benchmarks.harness.placement.engine import Machine, SimulatedEngine
from benchmarks.harness.placement.world import Job
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.virtual_learner import VirtualLearner
from benchmarks.harness.virtual_network import VirtualNetwork
from benchmarks.harness.virtual_swarm import Member, VirtualNode, VirtualSwarm
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.recipes.resolve import with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, ModelSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco.strategies.quorum import timing
from p2pdiloco.tasks.rl.dispatch import turns
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, TurnId
from p2pdiloco.tasks.rl.episodes import Answer, Episode, pack, unpack
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of, step_size_of
from p2pdiloco_daemon.network.client import Exchange, Refused
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.rl.dispatch import share_receiver as shares
from p2pdiloco_daemon.training.rl.dispatch.dispatcher import Dispatcher
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.reward_watch import RewardWatch
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.worker.interface import Played, RolloutsBusy, WorkerLoad

GROUP_SIZE = 8
PROMPT_TOKENS = 280
ANSWER_TOKENS_MAX = 1000
TOKENS_MAX = PROMPT_TOKENS + ANSWER_TOKENS_MAX
LENGTH_SPREAD = 0.425
"""The deviation of an answer's log length within a group, and that of the groups' medians."""
NIGHT_S = 8 * 3600

PASS_S = 0.05
PASS_TOKEN_S = 0.0003
"""A pass of the best card takes `PASS_S`, and this for each row that it decodes or token that it
prefills. That is 50 ms for one row, and 76 ms for 88."""
LEARNT_TOKENS_PER_S = 1500.0
"""The generated tokens on which the best card trains in a second, their prompts included."""


CRAWL = 30.0


@dataclass(frozen=True)
class Card:
    num_rows: int
    """The trajectories of the greatest length that its worker's cache holds."""
    slowness: float
    """Its passes and its learning take this many times as long as those of the best card."""


CARDS = {
    "8 GB": Card(num_rows=14, slowness=3.0),
    "12 GB": Card(num_rows=33, slowness=2.0),
    "16 GB": Card(num_rows=51, slowness=1.5),
    "24 GB": Card(num_rows=88, slowness=1.0),
}
"""The rows are those of the product's plan; see `benchmarks.devices.rl_cards`."""
BEST = CARDS["24 GB"]


@dataclass(frozen=True, kw_only=True)
class Workload:
    cards: tuple[Card, ...]
    """The card of each member."""
    num_values: float = 16.5e6
    uplink_mbit_s: float = 10.0
    num_groups: int | None = None
    """The prompts of a step that does not grow. None stands for the defaults."""
    growth_max: int = RlSpec().growth_max
    answer_tokens_median: int = 560
    seed: int = 0
    steps: tuple[int, int] = (2, 6)
    """The versions between which is measured."""
    sync: dict[str, object] = field(default_factory=dict)
    """Keys that the draft sets."""
    crawls_from: int | None = None
    """The step from which the last member learns `CRAWL` times as slowly."""

    def answer_tokens(self, turn: TurnId) -> int:
        """Draws an answer's length, which is the same for whichever worker generates it."""
        group = f"{self.seed}/{turn.step}/{turn.trajectory // GROUP_SIZE}"
        of_group = random.Random(group).lognormvariate(0, LENGTH_SPREAD)
        own = random.Random(f"{group}/{turn.trajectory}").lognormvariate(0, LENGTH_SPREAD)
        return min(ANSWER_TOKENS_MAX, math.ceil(self.answer_tokens_median * of_group * own))


ALONE = "the 24 GB card alone"
ARMS = {
    ALONE: Workload(cards=(BEST,)),
    "the same, with 12 prompts": Workload(cards=(BEST,), num_groups=12),
    "the same, with 96 prompts": Workload(cards=(BEST,), num_groups=96),
    "four such cards": Workload(cards=(BEST,) * 4),
    "the same, with `rl.growth_max = 16`": Workload(cards=(BEST,) * 4, growth_max=16),
    "cards of 8, 12, 16 and 24 GB": Workload(cards=tuple(CARDS.values())),
    "those, with `rl.growth_max = 16`": Workload(cards=tuple(CARDS.values()), growth_max=16),
}


class CountingTrainer(DriftingTrainer):
    """Counts the generated tokens of each part of a share."""

    def __init__(self, spec: RunSpec, name: str) -> None:
        super().__init__(fragments_of(spec), name)
        self.parts: deque[int] = deque()

    def step(self) -> Step:
        num, before = self.parts.popleft(), self.tokens[0]
        super().step()
        self.tokens[0] = before + num
        return Step(1.0, num)


class PacedLearner(VirtualLearner):
    """Takes the card's time for each share."""

    def __init__(
        self,
        spec: RunSpec,
        name: str,
        card: Card,
        on_event: Callable[[learners.LearnerEvent], None],
        crawls_from: int | None,
    ) -> None:
        self._trainer, self._inner_steps = CountingTrainer(spec, name), spec.sync.inner_steps
        self._token_s = card.slowness / LEARNT_TOKENS_PER_S
        self._crawls_from = math.inf if crawls_from is None else crawls_from
        self._work: deque[tuple[float, int]] = deque()
        """The seconds of each waiting part, and its tokens with the prompts."""
        self._tell = on_event
        super().__init__(self._trainer, 0.0, self._with_processed_tokens)

    def learn(self, step: int, episodes: Sequence[bytes], _growth: int) -> bool:
        part_tokens = sum(unpack(data).num_generated for data in episodes) // self._inner_steps
        self._trainer.parts += [part_tokens] * self._inner_steps
        part_s = self._token_s * max(1, part_tokens * (CRAWL if step >= self._crawls_from else 1))
        prompt_tokens = len(episodes) * PROMPT_TOKENS // self._inner_steps
        self._work += [(part_s, part_tokens + prompt_tokens)] * self._inner_steps
        self.step_s = self._work[0][0]
        self._commanded.set()
        return True

    def _with_processed_tokens(self, event: learners.LearnerEvent) -> None:
        if isinstance(event, messages.StepsDone):
            event = replace(event, processed_tokens=self._work.popleft()[1])
            self.step_s = self._work[0][0] if self._work else 0.0
        self._tell(event)

    def _can_step(self) -> bool:
        return super()._can_step() and bool(self._trainer.parts)


class PacedEngine:
    """Runs a card's `SimulatedEngine` on the event loop's clock."""

    def __init__(self, card: Card, prefix_tokens: int) -> None:
        machine = Machine(
            name="card",
            step_s=card.slowness * PASS_S,
            token_s=card.slowness * PASS_TOKEN_S,
            num_rows=card.num_rows,
            cache_tokens=prefix_tokens,
            rtt_s=0.0,
        )
        self._engine = SimulatedEngine(machine)
        self.load = replace(self._engine.load(), row_tokens=card.num_rows * TOKENS_MAX)
        self._results: dict[Job, asyncio.Future[int]] = {}
        self._changed = asyncio.Event()

    async def run(self) -> None:
        while True:
            self._advance()
            self._changed.clear()
            next_s = self._engine.next_s
            with suppress(TimeoutError):
                async with asyncio.timeout_at(next_s if next_s < math.inf else None):
                    await self._changed.wait()

    async def generate(self, job: Job) -> int:
        """Returns the number of the prompt's tokens that were cached, once the answer has ended."""
        self._engine.submit(job, self._advance())
        self._changed.set()
        result: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._results[job] = result
        try:
            return await asyncio.shield(result)
        finally:
            if self._results.pop(job, None):  # The turn was withdrawn.
                self._engine.cancel(job, self._advance())
                self._changed.set()

    def _advance(self) -> float:
        """Brings the engine up to the present, and returns the time."""
        now = asyncio.get_running_loop().time()
        for finished in self._engine.advance(now):
            if result := self._results.pop(finished.job, None):
                result.set_result(finished.num_reused)
        return now


class PacedNode:
    """A node's part in an RL run. It is its own worker."""

    is_ready = True

    def __init__(
        self,
        node: VirtualNode,
        swarm: VirtualSwarm,
        all_: dict[str, PacedNode],
        workload: Workload,
        card: Card,
        crawls_from: int | None,
    ) -> None:
        spec, self.view, self._workload = swarm.spec, SwarmView(node.shell), workload
        me = self.view.me
        self.answers: Counter[int] = Counter()
        """The answers that this worker has generated, by step."""
        self._requests = count()
        """Numbers the engine's jobs, since two dispatchers may ask for the same turn."""
        self._rl = rl_of(spec)
        self._engine = PacedEngine(card, self._rl.num_groups_max * PROMPT_TOKENS)
        learner = PacedLearner(spec, me, card, node.shell.strategy.on_learner, crawls_from)
        intake = Intake(partial(rulebook_of, spec, "run"), draft_from=lambda _episode: None)
        self.receiver = shares.ShareReceiver(
            self.view, GROUP_SIZE, intake, lambda: cast(learners.Learner, learner)
        )
        remote = partial(Remote, swarm.network, all_, me)
        self.dispatcher = Dispatcher(
            self.view,
            lambda peer: self if peer == me else remote(peer),
            self.receiver,
            cast(Exchange, Sharing(remote)),
            self._step,
            step_size_of(spec),
            Rules(turns_max=1, tokens_max=TOKENS_MAX, answer_tokens_max=ANSWER_TOKENS_MAX),
            spec.sync.inner_steps,
            intake,
            RewardWatch(self.view, self._rl.num_groups_min, GROUP_SIZE),
        )
        node.start_learner(learner)
        node.tasks.create_task(self._engine.run(), name="engine")
        node.tasks.create_task(self.dispatcher.run(), name="dispatcher")

    def _step(self, number: int, draw: int, growth: int) -> turns.Step:
        prompts = (PROMPT_TOKENS,) * growth * self._rl.num_groups_min
        return turns.Step(
            number=number, prompt_tokens=prompts, group_size=GROUP_SIZE, draw=draw, growth=growth
        )

    async def load(self) -> WorkerLoad:
        return WorkerLoad(self.view.version, self._engine.load)

    async def held(self, step: int, trajectory: int) -> Played:
        raise RolloutsBusy("it holds nothing")

    async def play(self, turn: TurnId, history: bytes) -> Played:
        num = self._workload.answer_tokens(turn)
        # Each step has other prompts, so the engine must not take its groups for earlier ones.
        group = turn.step * self._rl.num_groups_max + turn.trajectory // GROUP_SIZE
        job = Job((next(self._requests), 0), group, PROMPT_TOKENS, PROMPT_TOKENS, num)
        num_reused = await self._engine.generate(job)
        self.answers[turn.step] += 1
        episode = Episode(
            step=turn.step,
            trajectory=turn.trajectory,
            tokens=(0,) * (PROMPT_TOKENS + num),
            answers=(Answer(PROMPT_TOKENS, (-1.0,) * num, (turn.step,) * num),),
            reward=float(turn.trajectory % 2),
        )
        return Played(Held(turn, Holding.ENDED, len(episode.tokens)), num_reused, pack(episode))


@dataclass
class Remote:
    """A peer's worker, across the links."""

    network: VirtualNetwork
    nodes: dict[str, PacedNode]
    me: PeerId
    peer: str

    async def reach(self, num_bytes: int = 0) -> PacedNode:
        await self.network.request(self.me, self.peer, num_bytes)
        if (node := self.nodes.get(self.peer)) is None:
            raise Refused(self.peer, 404, "it has no worker")
        node.dispatcher.on_request(self.me)
        return node

    async def load(self) -> WorkerLoad:
        load = await (await self.reach()).load()
        await self.network.respond(self.me, self.peer, 1000)
        return replace(load, rtt_s=2 * self.network.latency_s)

    async def held(self, step: int, trajectory: int) -> Played:
        return await (await self.reach()).held(step, trajectory)

    async def play(self, turn: TurnId, history: bytes) -> Played:
        played = await (await self.reach()).play(turn, history)
        await self.network.respond(self.me, self.peer, len(played.episode))
        return played


@dataclass
class Sharing:
    """The requests of an `Exchange` that shares take."""

    remote: Callable[[str], Remote]

    async def hand(self, peer: str, path: str, body: bytes) -> None:
        remote, share = self.remote(peer), shares.unpack_share(body)
        node = await remote.reach(len(body))
        await node.receiver.take(
            remote.me, int(path.rpartition("/")[2]), share.episodes, share.growth
        )

    async def get(self, peer: str, path: str, _max_bytes: int) -> bytes:
        remote = self.remote(peer)
        groups = (await remote.reach()).receiver.groups(int(path.rpartition("/")[2]))
        await remote.network.respond(remote.me, peer)
        if groups is None:
            raise Refused(peer, 404, "no share was taken here")
        return shares.pack_groups(groups)


@dataclass(frozen=True, kw_only=True)
class Measured:
    tokens_per_hour: float
    answers_per_step: float
    step_s: float
    steps_s: tuple[float, ...]
    """The time of each step."""
    members: float
    """The mean number of contributors to a merge."""
    merge_density: float
    """The mean share of the values in a merge."""
    answer_shares: tuple[float, ...]
    """The share of the answers that each member has generated."""
    num_failures: int
    """The turns that have failed or timed out."""


def measure(workload: Workload, directory: Path) -> Measured:
    """Runs the workload on a virtual swarm, whose nodes keep their files in `directory`."""
    swarm = _swarm(workload, directory)
    cards = {f"member-{n}": card for n, card in enumerate(workload.cards)}
    nodes: dict[str, PacedNode] = {}

    async def reach(version: int) -> float:
        async with asyncio.timeout(3600 * (version + 1)):
            while swarm.versions()[0] < version:
                await swarm.train(0.5)
        return asyncio.get_running_loop().time()

    async def scenario() -> Measured:
        for name in cards:
            trainer = CountingTrainer(swarm.spec, name)
            swarm.start(Member(name, trainer, uplink_mbit_s=workload.uplink_mbit_s, loading_s=1e9))
        await swarm.train(0.1)
        for name, card in cards.items():
            crawls_from = workload.crawls_from if len(nodes) == len(cards) - 1 else None
            nodes[swarm.peer(name)] = PacedNode(
                swarm.nodes[name], swarm, nodes, workload, card, crawls_from
            )
        first, last = workload.steps
        times_s = [await reach(version) for version in range(first, last + 1)]
        began_s, ended_s = times_s[0], times_s[-1]
        chains = (node.node.state.registers[0].chain for node in swarm.nodes.values())
        newest = max(filter(None, chains), key=lambda chain: chain.version)
        records = [record for record in newest.records if first < record.version <= last]
        answers = [
            sum(node.answers[step] for step in range(first, last)) for node in nodes.values()
        ]
        workers = [each for node in nodes.values() for each in node.dispatcher.status().workers]
        return Measured(
            tokens_per_hour=3600 * sum(r.tokens for r in records) / (ended_s - began_s),
            answers_per_step=sum(answers) / len(records),
            step_s=(ended_s - began_s) / len(records),
            steps_s=tuple(end - start for start, end in pairwise(times_s)),
            members=fmean(len(r.contributors) for r in records),
            merge_density=fmean(r.density or 1.0 for r in records),
            answer_shares=tuple(num / sum(answers) for num in answers),
            num_failures=sum(worker.failures for worker in workers),
        )

    # A round's deadline follows the payloads' own bytes, each of which weighs more on the links.
    least_rate = timing.PULL_BYTES_PER_S_MIN / swarm.network.payload_scale
    with patch.object(timing, "PULL_BYTES_PER_S_MIN", least_rate):
        return swarm.play(scenario)


def _swarm(workload: Workload, directory: Path) -> VirtualSwarm:
    draft = RunSpec(
        name="links",
        model=ModelSpec(checkpoint="base"),
        adapter=AdapterSpec(),
        sync=SyncSpec.model_validate({"num_fragments": 1, **workload.sync}),
        data=DataSpec(sequence_length=TOKENS_MAX),
        rl=RlSpec(
            turns_max=1,
            growth_max=workload.growth_max,
            group_size=GROUP_SIZE,
            answer_tokens_max=ANSWER_TOKENS_MAX,
        ).model_copy(update={"num_groups": workload.num_groups} if workload.num_groups else {}),
    )
    new = with_defaults(draft)
    tables = {"data": new.data, "outer": new.outer, "security": new.security, "rl": new.rl}
    swarm = drifting_swarm(directory, dict(new.sync), workload.seed, None, **tables)
    swarm.charges_merges = True
    swarm.network.payload_scale = workload.num_values / TARGET.size
    return swarm


def report(results: dict[str, Measured]) -> str:
    heads = (
        "members",
        "gain",
        "a step",
        "its answers",
        "answers in 8 hours",
        "answers by member",
        "failed turns",
        "members per merge",
        "values in a merge",
    )
    rows = [
        (
            name,
            f"{found.tokens_per_hour / results[ALONE].tokens_per_hour:.2f}",
            f"{found.step_s:.0f} s",
            f"{found.answers_per_step:.0f}",
            f"{round(NIGHT_S / found.step_s * found.answers_per_step, -2):,.0f}",
            ", ".join(f"{share:.0%}" for share in found.answer_shares),
            found.num_failures,
            f"{found.members:.1f}",
            f"{found.merge_density:.0%}",
        )
        for name, found in results.items()
    ]
    return (
        "# RL on gaming cards over home links\n\nGRPO on a base of 4 B, with uplinks of 10 Mbit/s,"
        " in simulated time. The cards' speeds are assumed, and nothing ran on a GPU"
        " (`benchmarks/rl/links.py` says how). The gain is in trained tokens per hour."
        " It does not show what is learnt from them.\n\n" + table(heads, rows)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--arms", type=int, default=len(ARMS), help="run only the first so many")
    parser.add_argument("--results", type=Path, default=RESULTS / "rl_links")
    arguments = parser.parse_args()
    results = {}
    for name, workload in list(ARMS.items())[: arguments.arms]:
        with TemporaryDirectory() as folder:
            results[name] = measure(workload, Path(folder))
    settings = {
        "arms": ARMS,
        "pass_s": PASS_S,
        "pass_token_s": PASS_TOKEN_S,
        "learnt_tokens_per_s": LEARNT_TOKENS_PER_S,
    }
    write(arguments.results, results, report(results), settings)


if __name__ == "__main__":
    main()
