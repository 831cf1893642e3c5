"""Counts how often a virtual swarm reads each example.

Real cores, shells and streams run on the virtual clock; the learners only count what they read.
"""

import asyncio
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.drifting_trainer import (
    NEW_RUN,
    TOKENS_PER_STEP,
    DriftingTrainer,
    Step,
    drifting_swarm,
)
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.data.sharding.stream import DealtStream, ShardStream
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.spec import InnerSpec, SecuritySpec
from p2pdiloco.spec.files import SHARDS_AHEAD, first_shard, shard_name
from p2pdiloco.spec.genesis import Manifest, RunFile
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

BATCH = 4
POLL_S = 0.25
FETCH_S = 5.0


@dataclass(frozen=True, slots=True)
class Case:
    """`changes` are (share of the epoch, member): it is killed if it runs, and started if not.
    Members in `late` do not run at first. A step of speed 1 takes `step_s`."""

    speeds: tuple[float, ...]
    step_s: float = 0.2
    num_rows: int = 7473
    num_shards: int = 1
    changes: tuple[tuple[float, int], ...] = ()
    late: tuple[int, ...] = ()
    epochs: int = 1
    sync: tuple[tuple[str, Any], ...] = tuple(NEW_RUN.items())
    tamper: Callable[[NodeShell], None] = lambda shell: None
    """Is applied to member 0."""


CASES = {
    "3 members, epoch of 125 s": Case((1, 1, 1)),
    "3 members, epoch of 12 s": Case((1, 1, 1), step_s=0.02),
    "speeds 1 : 2 : 4, 3 epochs": Case((1, 2, 4), epochs=3),
    "speeds 1 : 1 : 3 : 50": Case((1, 1, 3, 50), step_s=3),
    "2 of 4 join late": Case((1, 1, 1, 1), changes=((0.3, 2), (0.6, 3)), late=(2, 3)),
    "1 of 3 is killed": Case((1, 1, 1), changes=((0.4, 1),)),
    "1 of 3 restarts": Case((1, 1, 1), changes=((0.4, 1), (0.45, 1))),
    "4 that gossip": Case((1, 1, 1, 1), sync=(("strategy", "gossip"),)),
    "4 members, 16 shards": Case((1, 1, 1, 1), step_s=0.4, num_shards=16),
    "16 members": Case((1,) * 16, step_s=1.5),
}


class CountingTrainer(DriftingTrainer):
    """It holds the shard that it asks for and those after it, each `FETCH_S` after the last."""

    def __init__(self, swarm: VirtualSwarm, name: str, case: Case, seen: list[int]) -> None:
        super().__init__(fragments_of(swarm.spec), name)
        self._case, self._seen, self._data = case, seen, swarm.directory / "data"
        self._folder = Path(tempfile.mkdtemp(dir=swarm.directory))
        key = swarm.identity(name).peer_id
        self._own = ShardStream(self._folder, case.num_shards, swarm.spec.seed, key)
        self._stream = DealtStream(self._own)
        self._fetched_at = 0.0
        self._fetch(first_shard(swarm.spec.seed, key, case.num_shards))

    def deal(self, spans: Sequence[Span]) -> None:
        self._stream.deal(spans)

    def step(self) -> Step:
        self._seen += [int(example.tokens[0]) for example in self._stream.next_batch(BATCH)]
        if (now := asyncio.get_running_loop().time()) >= self._fetched_at + FETCH_S:
            self._fetched_at = now
            self._fetch(self._own.wanted_shard(self._stream.turns))
        return super().step()._replace(blocks=self._stream.begun)

    def _fetch(self, wanted: int) -> None:
        for ahead in range(1 + SHARDS_AHEAD):
            name = shard_name((wanted + ahead) % self._case.num_shards)
            if not (self._folder / name).exists():
                (self._folder / name).symlink_to(self._data / name)
                return


def times_read(directory: Path, case: Case, is_dealt: bool = True, seed: int = 0) -> list[float]:
    """Returns the shares of the examples that were read 0, 1, 2, ... times."""
    swarm, seen = _swarm(directory, case, is_dealt, seed), list[int]()
    total = case.epochs * case.num_rows

    async def toggle(index: int) -> None:
        if (name := f"m{index}") in swarm.shells:
            await swarm.kill(name)
            return
        trainer = CountingTrainer(swarm, name, case, seen)
        member = Member(name, trainer, case.step_s / case.speeds[index])
        swarm.start(member if index else replace(member, tamper=case.tamper))

    async def scenario() -> None:
        first = [(0.0, i) for i in range(len(case.speeds)) if i not in case.late]
        for share, index in (*first, *case.changes):
            while len(seen) < share * total:
                await swarm.train(POLL_S)
            await toggle(index)
        while len(seen) < total:
            await swarm.train(POLL_S)

    swarm.play(scenario)
    counts = Counter(seen[:total])
    times = np.bincount([counts[row] for row in range(case.num_rows)], minlength=case.epochs + 2)
    return [float(num) / case.num_rows for num in times]


def write_numbered_shards(folder: Path, num_rows: int, num_shards: int) -> None:
    """The first token of each example is its number."""
    folder.mkdir(parents=True)
    for index in range(num_shards):
        rows = [np.array([row, 0], "<u4").tobytes() for row in range(index, num_rows, num_shards)]
        Shard.write(folder / shard_name(index), (4, 0), rows)


def _swarm(directory: Path, case: Case, is_dealt: bool, seed: int) -> VirtualSwarm:
    write_numbered_shards(directory / "data", case.num_rows, case.num_shards)
    inner = InnerSpec(schedule="linear")
    # Members read in orders of their own if the run does not know the size of an epoch.
    epoch_tokens = case.num_rows * TOKENS_PER_STEP // BATCH if is_dealt else None
    sync = {"inner_steps": 20, **dict(case.sync)}
    swarm = drifting_swarm(
        directory, sync, seed, epoch_tokens, inner=inner, security=SecuritySpec(robust=False)
    )
    names = [f"data/{shard_name(index)}" for index in range(case.num_shards)]
    files = tuple(RunFile(name=name, num_bytes=1, sha256="0" * 64) for name in names)
    manifest = Manifest(task="text", files=files, footprint=None, versions={})
    assert swarm.spec.genesis
    spec = swarm.spec.with_genesis(swarm.spec.genesis.model_copy(update={"manifest": manifest}))
    anchors = [np.zeros(fragment.size, np.float32) for fragment in fragments_of(spec)]
    return VirtualSwarm(directory, spec, anchors, seed)
