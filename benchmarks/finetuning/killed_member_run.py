"""One simulated run of `benchmarks.finetuning.killed_member`, with real learners.

The clock is virtual and its costs are constants, so the machine's load cannot move a kill, a round
or a batch size. Real daemons would need a core each for that. Links and merges are charged as for
the adapter of a model of 8 B.

A killed node gets no notice, and keeps only what is on its disk. It returns with a new learner,
whose optimizer starts afresh, as it does before its first checkpoint.
"""

import asyncio
import gc
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.harness.convergence.adapter_cell import REAL_VALUES
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER
from benchmarks.harness.shared_decoding import shared_decoding
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.models.memory.fit import Device, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.node import STOPPED
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.spec import AdapterSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.strategies.quorum import timing
from p2pdiloco.tasks.chat import ChatTask
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.training.shell.periodic import SAVE_PERIOD_S

MEMORY_BYTES = 8 * 10**9
POLL_S = 1.0
RUN_S_MAX = 7200.0
FIRST_STEP_S_MAX = 300.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """The machines of a run, and their failures."""

    num_members: int
    has_kills: bool = False
    example_s: float = 1.5
    """The time for an example, as in the cells `qlora` of `benchmarks.worth`."""
    overhead_s: float = 5.0
    """The fixed cost of an update. It has the ratio to `example_s` that short chats have on a
    CPU, so that members choose the batches that they would there."""
    uplink_mbit_s: float = 20.0
    alive_s: tuple[float, float] = (90.0, 150.0)
    """The range of the time from a life's first step to its kill: two or three merges."""
    dead_s: float = 60.0
    last_kill_share: float = 0.75
    """Kills stop when this share of the run is merged, so that the member returns in time."""


class SimulatedRun:
    """The members and the bootstrap peer of the run whose files are in `directory`."""

    def __init__(self, spec: RunSpec, directory: Path, conditions: Conditions) -> None:
        self._spec = spec
        self._directory = directory
        self._conditions = conditions
        self._names = [f"m{index}" for index in range(conditions.num_members)]
        anchors = genesis_anchors(directory, spec)
        self._swarm = VirtualSwarm(directory / "nodes", spec, anchors, spec.seed)
        self._swarm.save_period_s = SAVE_PERIOD_S
        self._swarm.charges_merges = True
        self._swarm.network.payload_scale = _payload_scale(spec)

    def task(self) -> ChatTask:
        return ChatTask(self._spec, RunFiles.in_directory(self._directory))

    def play(self) -> tuple[dict[str, Any], list[Vector]]:
        """Returns the run's figures and its final model."""
        slowest_pull = timing.PULL_BYTES_PER_S_MIN / _payload_scale(self._spec)
        with patch.object(timing, "PULL_BYTES_PER_S_MIN", slowest_pull), shared_decoding():
            return self._swarm.play(self._scenario)

    async def _scenario(self) -> tuple[dict[str, Any], list[Vector]]:
        swarm = self._swarm
        bootstrap_peer = Member(BOOTSTRAP_PEER, None, uplink_mbit_s=self._conditions.uplink_mbit_s)
        swarm.start(*map(self._member, self._names), bootstrap_peer)
        kills = await self._kill_repeatedly(self._names[-1]) if self._conditions.has_kills else []
        async with asyncio.timeout(RUN_S_MAX):
            await swarm.train(POLL_S)
            while not all(swarm.shells[name].finished.is_set() for name in self._names):
                await swarm.train(POLL_S)
        ledgers = [self._ledger(name) for name in self._names]
        figures = {
            "simulated_s": round(asyncio.get_running_loop().time()),
            "merges": min(swarm.versions()),
            "named": sorted({peer for name in self._names for peer in swarm.flagged_by(name)}),
            "tokens_trained": self._tokens(sum(ledger.processed for ledger in ledgers)),
            "tokens_merged": self._tokens_merged(),
            "tokens_merged_by_member": [self._tokens(ledger.merged) for ledger in ledgers],
            "tokens_lost_to_kills": self._tokens(ledgers[-1].lost.get(STOPPED, 0)),
            "kills": kills,
            "have_one_model": len(set(map(swarm.digests, self._names))) == 1,
        }
        return figures, [anchor.copy() for anchor in swarm.anchors(self._names[0])]

    async def _kill_repeatedly(self, name: str) -> list[dict[str, int]]:
        """Returns each kill's time, the tokens pending at it, and those merged in the next life."""
        conditions = self._conditions
        now = asyncio.get_running_loop().time
        rng = random.Random(self._spec.seed)
        end_tokens = self._spec.end_tokens
        assert end_tokens
        kills = []
        await self._live(name, rng.uniform(*conditions.alive_s))
        while self._tokens_merged() < conditions.last_kill_share * end_tokens and now() < RUN_S_MAX:
            kill = {"at_s": round(now()), "pending": self._tokens(self._ledger(name).pending)}
            await self._swarm.kill(name)
            await self._swarm.train(conditions.dead_s)
            gc.collect()  # the dead learner's model
            self._swarm.start(self._member(name))
            kill["merged_after"] = await self._live(name, rng.uniform(*conditions.alive_s))
            kills.append(kill)
        return kills

    async def _live(self, name: str, seconds: float) -> int:
        """Lets a started member train for so long after its first step. Returns its merged tokens.

        By that step it has caught up, so the merges of its earlier life are not counted.
        """
        await self._swarm.train(POLL_S)
        node = self._swarm.nodes[name]
        async with asyncio.timeout(FIRST_STEP_S_MAX):
            while not (any(node.learner.trainer.tokens) or node.shell.finished.is_set()):
                await self._swarm.train(POLL_S)
        merged_before = self._ledger(name).merged
        await self._swarm.train(seconds)
        return self._tokens(self._ledger(name).merged - merged_before)

    def _member(self, name: str) -> Member:
        task = self.task()
        device = Device(MEMORY_BYTES, cpu_threads=1, prefix_tokens=task.prefix_tokens())
        fit = plan_fit(self._spec, device, Preferences())
        return Member(
            name,
            task.trainer(task.fitted_model(fit, "cpu"), name, "cpu", fit),
            step_s=self._conditions.example_s * self._spec.inner.step_examples,
            overhead_s=self._conditions.overhead_s,
            uplink_mbit_s=self._conditions.uplink_mbit_s,
        )

    def _ledger(self, name: str) -> Totals:
        return self._swarm.nodes[name].node.state.ledger.totals()

    def _tokens_merged(self) -> int:
        return self._tokens(sum(self._ledger(name).merged for name in self._names))

    def _tokens(self, token_fragments: int) -> int:
        """Converts from the unit of a ledger, which counts each token once for each fragment."""
        return round(token_fragments / self._spec.sync.num_fragments)


def _payload_scale(spec: RunSpec) -> float:
    """Returns how many times larger the adapter is for which the links are meant."""
    assert spec.genesis and spec.adapter
    return REAL_VALUES / spec.genesis.num_parameters * spec.adapter.rank / AdapterSpec().rank
