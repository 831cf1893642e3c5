"""Trained samples per hour of four members on home links, against one member's.

    python -m benchmarks.rl.links

Core, plan, codecs, dispatcher and share receiver are the product's, on a virtual clock
(`harness/virtual_swarm.py`), so the figures do not depend on the machine. Workers and learners only
take their time. Encoding and merging take none.

The workload: a step has 128 episodes of 6 kB, which take four members a minute and one member four.
Learning takes 0.1 s for each. An update weighs 18 M values, as LoRA of rank 16 on 1.7 B does, and
each uplink has 10 Mbit/s. The settings are those that `new` gives such a run.

The metric: the episodes in the merges of steps 3 to 12, by the time that those took.
"""

import argparse
import asyncio
import random
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

from benchmarks.harness.drifting_trainer import TARGET, DriftingTrainer, Step, drifting_swarm
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.virtual_learner import VirtualLearner
from benchmarks.harness.virtual_network import VirtualNetwork
from benchmarks.harness.virtual_swarm import Member, VirtualNode, VirtualSwarm
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.recipes.resolve import with_defaults
from p2pdiloco.rollout.request import Token
from p2pdiloco.spec import DEFAULTS, AdapterSpec, ModelSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco.tasks.rl.checks import Verdict
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, TurnId
from p2pdiloco.tasks.rl.episodes import pack
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of, step_of
from p2pdiloco_daemon.network.client import Exchange, Refused
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.rl.dispatch import share_receiver as shares
from p2pdiloco_daemon.training.rl.dispatch.checker import Checker
from p2pdiloco_daemon.training.rl.dispatch.dispatcher import Dispatcher
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.worker.interface import Played, RolloutsBusy, WorkerLoad
from p2pdiloco_daemon.training.rl.worker.trajectories import LocalWorker

EPISODE_BYTES, LEARN_S, ROWS = 6000, 0.1, 8


@dataclass(frozen=True, kw_only=True)
class Workload:
    num_values: float = 18e6
    uplink_mbit_s: float = 10.0
    rollouts_s: float = 240.0
    """What a step's episodes take one member."""
    num_groups: int = 8
    steps: tuple[int, int] = (2, 12)
    """The versions between which is measured."""
    defaults: str = DEFAULTS
    sync: dict[str, object] = field(default_factory=dict)
    """Keys that the draft sets."""


ARMS = {
    "a minute of rollouts for four": Workload(),
    "the same, with the settings of 0.3": Workload(defaults="0.3"),
    "the same, on 100 Mbit/s": Workload(uplink_mbit_s=100.0),
    "a minute of rollouts for one": Workload(rollouts_s=60.0),
}


class CountingTrainer(DriftingTrainer):
    """Counts the episodes of each step as its tokens."""

    def __init__(self, spec: RunSpec, name: str) -> None:
        super().__init__(fragments_of(spec), name)
        self.parts: deque[int] = deque()

    def step(self) -> Step:
        num, before = self.parts.popleft(), self.tokens[0]
        super().step()
        self.tokens[0] = before + num
        return Step(1.0, num)


class PacedLearner(VirtualLearner):
    def __init__(
        self, spec: RunSpec, name: str, on_event: Callable[[learners.LearnerEvent], None]
    ) -> None:
        self._trainer, self._inner_steps = CountingTrainer(spec, name), spec.sync.inner_steps
        super().__init__(self._trainer, 0.0, on_event)

    def learn(self, _step: int, episodes: Sequence[bytes]) -> bool:
        num = len(episodes) // self._inner_steps
        self._trainer.parts += [num] * self._inner_steps
        self.step_s = LEARN_S * max(1, num)
        self._commanded.set()
        return True

    def _can_step(self) -> bool:
        return super()._can_step() and bool(self._trainer.parts)


class PacedNode:
    """A node's part in an rl run. It is its own worker, and generates one episode at a time."""

    is_ready = True

    def __init__(
        self, node: VirtualNode, swarm: VirtualSwarm, all_: dict[str, "PacedNode"], turn_s: float
    ) -> None:
        spec, self.view, self._turn_s = swarm.spec, SwarmView(node.shell), turn_s
        self._rules_of, self._device = partial(rulebook_of, spec, "run"), asyncio.Lock()
        me, rl = self.view.me, rl_of(spec)
        learner = PacedLearner(spec, me, node.shell.strategy.on_learner)
        checker = Checker(
            own=lambda: cast(LocalWorker, self),
            rulebook_of=self._rules_of,
            replayed_share=0.0,
            rng=random.Random(0),
        )
        self.receiver = shares.ShareReceiver(
            self.view, rl.group_size, checker, lambda: cast(learners.Learner, learner)
        )
        remote = partial(Remote, swarm.network, all_, me)
        self.dispatcher = Dispatcher(
            self.view,
            lambda peer: self if peer == me else remote(peer),
            self.receiver,
            cast(Exchange, Sharing(remote)),
            lambda version: step_of(self._rules_of(version)),
            Rules(),
            spec.sync.inner_steps,
            checker,
        )
        node.start_learner(learner)
        node.tasks.create_task(self.dispatcher.run(), name="dispatcher")

    async def load(self) -> WorkerLoad:
        token_s = ((1, self._turn_s), (ROWS, ROWS * self._turn_s))
        load = Load(num_rows=ROWS, cache_tokens=1 << 20, prefill_tokens_per_s=1e6, token_s=token_s)
        return WorkerLoad(self.view.version, load)

    async def held(self, step: int, trajectory: int) -> Played:
        raise RolloutsBusy("it holds nothing")

    async def play(self, turn: TurnId, history: bytes) -> Played:
        async with self._device:
            await asyncio.sleep(self._turn_s)
        talk = self._rules_of(turn.step).conversation(turn.trajectory)
        talk.answered([Token(ord("1"), -1.0, turn.step)])
        assert talk.episode
        return Played(Held(turn, Holding.ENDED, len(talk.tokens)), 0, pack(talk.episode))

    async def check(
        self, step: int, episodes: Sequence[bytes], replayed: Collection[int], *, ended: bool
    ) -> list[Verdict]:
        return [Verdict()] * len(episodes)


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
        await self.network.respond(self.me, self.peer, EPISODE_BYTES)
        return played


@dataclass
class Sharing:
    """The requests of an `Exchange` that shares take."""

    remote: Callable[[str], Remote]

    async def hand(self, peer: str, path: str, body: bytes) -> None:
        remote, episodes = self.remote(peer), shares.unpack_share(body)
        node = await remote.reach(EPISODE_BYTES * len(episodes))
        await node.receiver.take(remote.me, int(path.rpartition("/")[2]), episodes)

    async def get(self, peer: str, path: str, _max_bytes: int) -> bytes:
        remote = self.remote(peer)
        groups = (await remote.reach()).receiver.groups(int(path.rpartition("/")[2]))
        await remote.network.respond(remote.me, peer)
        if groups is None:
            raise Refused(peer, 404, "no share was taken here")
        return shares.pack_groups(groups)


def measure(workload: Workload, num_members: int, directory: Path) -> dict[str, float]:
    """Returns samples per hour, and the last merges' mean members and share of the values."""
    draft = RunSpec(
        name="links",
        defaults=workload.defaults,
        model=ModelSpec(checkpoint="base"),
        adapter=AdapterSpec(),
        sync=SyncSpec.model_validate({"num_fragments": 1, **workload.sync}),
        rl=RlSpec(environment="sums", turns_max=1, num_groups=workload.num_groups),
    )
    new = with_defaults(draft)
    tables = {"outer": new.outer, "security": new.security, "rl": new.rl}
    swarm = drifting_swarm(directory, dict(new.sync), 0, None, **tables)
    swarm.charges_merges = True
    swarm.network.payload_scale = workload.num_values / TARGET.size
    turn_s = workload.rollouts_s / (workload.num_groups * rl_of(new).group_size)
    names, nodes = [f"member-{n}" for n in range(num_members)], dict[str, PacedNode]()

    async def reach(version: int) -> float:
        async with asyncio.timeout(10 * workload.rollouts_s * version + 600):
            while swarm.versions()[0] < version:
                await swarm.train(0.5)
        return asyncio.get_running_loop().time()

    async def scenario() -> dict[str, float]:
        for name in names:
            trainer = CountingTrainer(swarm.spec, name)
            swarm.start(Member(name, trainer, uplink_mbit_s=workload.uplink_mbit_s, loading_s=1e9))
        await swarm.train(0.1)
        nodes.update(
            {swarm.peer(n): PacedNode(swarm.nodes[n], swarm, nodes, turn_s) for n in names}
        )
        first, last = workload.steps
        began_s, ended_s = await reach(first), await reach(last)
        chains = (node.node.state.registers[0].chain for node in swarm.nodes.values())
        newest = max(filter(None, chains), key=lambda chain: chain.version)
        records = [record for record in newest.records if first < record.version <= last]
        return {
            "samples_per_hour": 3600 * sum(r.tokens for r in records) / (ended_s - began_s),
            "step_s": (ended_s - began_s) / len(records),
            "members": sum(len(r.contributors) for r in records) / len(records),
            "merge_density": sum(r.density or 1.0 for r in records) / len(records),
        }

    return swarm.play(scenario)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--arms", type=int, default=len(ARMS), help="run only the first so many")
    parser.add_argument("--results", type=Path, default=RESULTS / "rl_links")
    arguments = parser.parse_args()
    results, rows = {}, []
    for name, workload in list(ARMS.items())[: arguments.arms]:
        with TemporaryDirectory() as folder:
            one, four = (measure(workload, num, Path(folder, str(num))) for num in (1, 4))
        ratio = four["samples_per_hour"] / one["samples_per_hour"]
        results[name] = {"one": one, "four": four, "ratio": ratio}
        rates = (f"{each['samples_per_hour']:,.0f}" for each in (one, four))
        of_four = (
            f"{four['step_s']:.1f} s",
            f"{four['members']:.1f}",
            f"{four['merge_density']:.0%}",
        )
        rows.append((name, *rates, f"{ratio:.2f}", *of_four))
    heads = ("one member", "four", "ratio", "their step", "members per merge", "values in a merge")
    text = (
        "# Rollouts over home links\n\nTrained samples per hour, with updates of 18 M values on"
        " 10 Mbit/s, in simulated time (`benchmarks/rl/links.py` says how)."
        " It does not show what is learnt from a sample.\n\n"
    )
    write(arguments.results, results, text + table(("arm", *heads), rows), {"arms": ARMS})


if __name__ == "__main__":
    main()
